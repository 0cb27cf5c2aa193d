//! The public handle of streams, and what a node's producers share.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use smalti_base::id::{Digest, PeerId, StreamId};
use smalti_base::schema::{Difference, Schema};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_discovery::{EntryVersion, LocalChange};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::{
    Beginning, HANDSHAKE_LEN_MAX, STREAMS_ALPN, SubscribeFrom, SubscriptionRefusal,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::answer::Answer;
use super::archive::{Archive, DataDir};
use super::json::Json;
use super::request::{Event, Request};
use super::shared::Handle;
use crate::connections::link::{Access, Link, Protocol};
use crate::connections::{Connections, Listener, Permit};
use crate::discovery::Discovery;
use crate::meters::{Direction, StreamMeters, StreamMetrics};
use crate::runtime::Disk;
use crate::task::Tasks;
use crate::tickets::{Gate, Gates};

/// How long a consumer waits until its node is known: what the catalog says of it, and its tickets. Shorter than consumers wait for an answer.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// What consumers say to producers. The way back is not of messages.
pub(crate) struct Subscriptions;

impl Protocol for Subscriptions {
    const ALPN: Alpn = STREAMS_ALPN;
    const ACCESS: Access = Access::Tickets;
    const MESSAGE_LEN_MAX: usize = HANDSHAKE_LEN_MAX;
    type Message = SubscribeFrom;
}

/// Produces and consumes streams of messages. A clone is the same node's.
#[derive(Clone)]
#[doc(alias("pubsub", "topic"))]
pub struct Streams(pub(super) Arc<Shared>);

pub(super) struct Shared {
    /// Workers, readers and writers.
    pub(super) tasks: Tasks,
    pub(super) connections: Connections,
    pub(super) discovery: Discovery,
    pub(super) gates: Gates,
    registry: Mutex<Registry>,
    pub(super) consumers: AtomicU64,
    pub(super) meters: StreamMeters,
    /// The data directory, if the node has one.
    pub(super) disk: DataDir,
    pub(super) shutdown: CancellationToken,
}

/// The node's producers.
#[derive(Default)]
pub(super) struct Registry {
    pub(super) producers: BTreeMap<StreamId, Registered>,
    /// For each durable history, a token that is cancelled when its newest writer has finished.
    pub(super) histories: BTreeMap<String, CancellationToken>,
    pub(super) generations: u64,
}

pub(super) struct Registered {
    pub(super) schema: Digest,
    /// The schema as bytes, for consumers of other types; none where it cannot be told.
    pub(super) description: Option<Bytes>,
    /// What its history is called on disk.
    pub(super) history: Option<String>,
    pub(super) handle: Weak<Handle>,
    pub(super) requests: mpsc::Sender<Event>,
    pub(super) admission: Admission,
    pub(super) archive: Option<Arc<Archive>>,
    /// The state that it folds its messages into.
    pub(super) state: Option<Digest>,
    pub(super) generation: u64,
}

/// What has to be known of a consumer's node before it is accepted or refused.
#[derive(Clone)]
pub(super) struct Admission {
    /// The tickets that it has.
    pub(super) gate: Option<Gate>,
    /// What the catalog says of it.
    pub(super) reads_entries: bool,
}

/// What this node produces as a stream.
struct Produced {
    schema: Digest,
    description: Option<Bytes>,
    requests: mpsc::Sender<Event>,
    admission: Admission,
    archive: Option<Arc<Archive>>,
    state: Option<Digest>,
}

/// Starts to answer those who want to subscribe.
pub(crate) fn start(
    tasks: &Tasks,
    connections: &Connections,
    discovery: &Discovery,
    gates: &Gates,
    disk: Option<Arc<dyn Disk>>,
    listener: Listener<Subscriptions>,
) -> Streams {
    let streams = Streams(Arc::new(Shared {
        tasks: tasks.child(),
        connections: connections.clone(),
        discovery: discovery.clone(),
        gates: gates.clone(),
        registry: Mutex::default(),
        consumers: AtomicU64::new(0),
        meters: StreamMeters::new(tasks),
        disk: DataDir::new(disk),
        shutdown: CancellationToken::new(),
    }));
    tasks.spawn("accept subscriptions", streams.clone().accept(listener));
    streams
}

/// The name of a stream of `D` for people: what the application has named it by, or else its messages' type.
pub(super) fn name<D: Datum>(stream: StreamId) -> String {
    let by_type = || D::description().and_then(Schema::name).map(str::to_owned);
    let name = stream.name().map(str::to_owned).or_else(by_type);
    name.unwrap_or_else(|| stream.short())
}

impl Streams {
    /// Ends all producers and consumers; completes when consumers elsewhere have taken what was queued for
    /// them.
    pub(crate) async fn shut_down(&self) {
        self.0.shutdown.cancel();
        self.0.tasks.ended().await;
    }

    /// Lets go of the data directory, once no task of the node runs any more.
    pub(crate) fn close_disk(&self) {
        self.0.disk.close();
    }

    /// A producer has ended, or is about to: others may take its place.
    pub(super) fn retired(&self, stream: StreamId, generation: u64) {
        let mut registry = self.registry();
        if registry
            .producers
            .get(&stream)
            .is_some_and(|there| there.generation == generation)
        {
            registry.producers.remove(&stream);
            self.0.discovery.withdraw(LocalChange::RemoveStream(stream));
        }
    }

    pub(super) fn registry(&self) -> MutexGuard<'_, Registry> {
        self.0.registry.lock().ignore_poison()
    }

    /// What was counted of the node's streams.
    pub(crate) fn metrics(&self) -> Vec<StreamMetrics> {
        let mut streams = self.0.meters.read(StreamMetrics::new);
        let registry = self.registry();
        for stream in &mut streams {
            if stream.direction == Direction::Produced
                && let Some(there) = registry.producers.get(&stream.stream)
                && let Some(handle) = there.handle.upgrade()
            {
                stream.retained = handle.0.kept();
            }
        }
        streams
    }

    /// The consumers that are there and cannot read what this node produces.
    pub(crate) fn unread(&self) -> Vec<(StreamId, PeerId, Difference)> {
        let registry = self.registry();
        let producers = registry.producers.iter();
        let produced =
            producers.filter_map(|(stream, there)| Some((*stream, there.handle.upgrade()?)));
        let unread = produced.flat_map(|(stream, handle)| {
            let unsuitable = handle.0.roster.get().all_unsuitable();
            unsuitable
                .into_iter()
                .map(move |(peer, difference)| (stream, peer, (*difference).clone()))
        });
        unread.collect()
    }

    /// Answers peers that open streams.
    async fn accept(self, listener: Listener<Subscriptions>) {
        let tasks = self.0.tasks.clone();
        let answer = |link, request, permit| self.answer(link, request, permit);
        listener.serve(tasks, "answer a subscription", answer).await;
    }

    async fn answer(self, link: Link<Subscriptions>, request: SubscribeFrom, permit: Permit) {
        let peer = link.peer();
        let (lease, send, frames) = link.into_parts();
        let SubscribeFrom {
            subscribe,
            beginning,
            tickets,
        } = request;
        let produced = self.produced(&subscribe.stream);
        let mut request = Request {
            peer,
            subscribe,
            beginning,
            lease,
            answer: Answer::new(send),
            frames,
            permit: Some(permit),
        };
        let Some(produced) = produced else {
            request
                .refuse(SubscriptionRefusal::UnknownStream, &self.0.tasks)
                .await;
            return;
        };
        if let Beginning::State(asked) = beginning
            && produced.state != Some(asked)
        {
            request
                .refuse(SubscriptionRefusal::NoState, &self.0.tasks)
                .await;
            return;
        }
        let mut verdict = None;
        let is_opaque =
            produced.description.is_none() && request.subscribe.schema == Json::schema();
        if produced.schema != request.subscribe.schema && !is_opaque {
            let Some(description) = produced.description else {
                let difference = Difference::of_digests(produced.schema, request.subscribe.schema);
                let refusal = SubscriptionRefusal::IncompatibleSchema(difference);
                request.refuse(refusal, &self.0.tasks).await;
                return;
            };
            verdict = request.describe(description, &self.0.tasks).await;
            if verdict.is_none() {
                return;
            }
        }
        self.await_admission(&peer, tickets, &produced.admission)
            .await;
        let is_past = beginning != Beginning::Now;
        if let Some(archive) = produced.archive.filter(|_| is_past) {
            let (opened, reason) = (archive.opened(), "files of a history");
            let opened = self.0.tasks.timeout(ADMISSION_TIMEOUT, reason, opened);
            if opened.await.is_none() {
                // It asks again, and is not to miss what is there.
                request.answer.send.reset(CloseCode::TIMED_OUT);
                return;
            }
        }
        let event = Event::Request(Box::new(request), verdict.map(Box::new));
        let sent = produced.requests.send(event).await;
        if let Err(mpsc::error::SendError(Event::Request(request, _))) = sent {
            request
                .refuse(SubscriptionRefusal::ShuttingDown, &self.0.tasks)
                .await;
        }
    }

    /// Completes when it is known whether a consumer's node is accepted, or after a while: it is refused then.
    async fn await_admission(
        &self,
        peer: &PeerId,
        tickets: Option<EntryVersion>,
        admission: &Admission,
    ) {
        let Admission {
            gate,
            reads_entries,
        } = admission;
        if gate.is_none() && !reads_entries {
            return;
        }
        let decided = async {
            // A node that has just started may come before what it says of itself.
            let mut catalog = self.0.discovery.catalog_watch();
            let _ = catalog.wait_for(|it| it.get(peer).is_some()).await;
            if let Some(gate) = gate {
                gate.authorize(peer, tickets).await;
            }
        };
        let reason = "whether a node may consume";
        let _ = self
            .0
            .tasks
            .timeout(ADMISSION_TIMEOUT, reason, decided)
            .await;
    }

    fn produced(&self, stream: &StreamId) -> Option<Produced> {
        let registry = self.registry();
        let there = registry.producers.get(stream)?;
        Some(Produced {
            schema: there.schema,
            description: there.description.clone(),
            requests: there.requests.clone(),
            admission: there.admission.clone(),
            archive: there.archive.clone(),
            state: there.state,
        })
    }

    pub(super) fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    /// This node's id.
    #[must_use]
    pub fn local_id(&self) -> PeerId {
        self.0.discovery.local_id()
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams")
            .field("local", &self.local_id())
            .finish_non_exhaustive()
    }
}
