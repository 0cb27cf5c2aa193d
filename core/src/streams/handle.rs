//! The [`Streams`] handle, the registry of local producers, and the handling of subscription
//! requests.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use smalti_base::id::{Digest, PeerId, StreamId};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::value;
use smalti_base::wire::{Alpn, WireVersion};
use smalti_discovery::{EntryVersion, LocalChange};
use smalti_messaging::datum::{Datum, serde_schema};
use smalti_messaging::streams::sharing::Request;
use smalti_messaging::streams::{
    HANDSHAKE_LEN_MAX, MessageType, STREAMS_ALPN, StartAt, SubscriptionRefusal,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::invitations::ConsumerRegistry;
use super::json::Json;
use super::request::{Event, IncomingRequest};
use super::shared::ProducerGuard;
use super::shared_receiver::SharedReceivers;
use super::shared_sender::serve;
use crate::connections::link::{Access, Protocol};
use crate::connections::{Connections, Listener};
use crate::discovery::Discovery;
use crate::meters::{Direction, Retained, StreamMeters, StreamMetrics};
use crate::task::{Tasks, warn_limited};
use crate::tickets::{Gate, Gates};

/// The maximum time to wait for a consumer's catalog entry and ticket validation. It is shorter
/// than the consumer's reply timeout.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The subscription protocol. Only requests and invitations are typed messages, and the producer
/// writes raw frames.
pub(crate) struct Subscriptions;

impl Protocol for Subscriptions {
    const ALPN: Alpn = STREAMS_ALPN;
    const ACCESS: Access = Access::Tickets;
    const MESSAGE_LEN_MAX: usize = HANDSHAKE_LEN_MAX;
    type Message = Request;

    fn since(request: &Request) -> WireVersion {
        request.since()
    }
}

/// The entry point for creating producers, consumers and views.
///
/// [`Network::streams`](crate::Network::streams) returns this handle. Clones refer to the same
/// node.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let streams = network.streams();
/// let mut consumer = streams.consume::<String>();
/// let producer = streams.produce::<String>();
///
/// producer.send("hello".to_owned()).await?;
/// println!("{:?}", consumer.recv().await);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[doc(alias("pubsub", "topic"))]
pub struct Streams(pub(super) Arc<StreamsShared>);

pub(super) struct StreamsShared {
    /// The tasks of all workers, readers and writers.
    pub(super) tasks: Tasks,
    pub(super) connections: Connections,
    pub(super) discovery: Discovery,
    pub(super) gates: Gates,
    registry: Mutex<ProducerRegistry>,
    pub(super) consumer_registry: Mutex<ConsumerRegistry>,
    pub(super) receivers: SharedReceivers,
    pub(super) consumers: AtomicU64,
    pub(super) meters: StreamMeters,
    pub(super) shutdown: CancellationToken,
    /// Cancelled when the shutdown no longer waits for the producers.
    pub(super) abort: CancellationToken,
}

/// The node's producers.
#[derive(Default)]
pub(super) struct ProducerRegistry {
    pub(super) producers: BTreeMap<StreamId, RegisteredProducer>,
    pub(super) generations: u64,
}

pub(super) struct RegisteredProducer {
    /// The message type, which the schema digest does not identify.
    pub(super) type_id: TypeId,
    pub(super) type_name: &'static str,
    pub(super) schema: Digest,
    pub(super) handle: Weak<ProducerGuard>,
    pub(super) requests: mpsc::Sender<Event>,
    pub(super) admission: Admission,
    /// The digest of the folded state's type name.
    pub(super) state: Option<Digest>,
    pub(super) generation: u64,
}

/// The information about a consumer's node that a producer requires before it decides on a request.
#[derive(Clone)]
pub(super) struct Admission {
    /// The gate that validates the node's tickets.
    pub(super) gate: Option<Gate>,
    /// Whether the producer has predicates, which require the node's catalog entry.
    pub(super) reads_entries: bool,
}

/// The data of a registered producer that is needed to handle a request.
struct ProducerInfo {
    schema: Digest,
    requests: mpsc::Sender<Event>,
    admission: Admission,
    state: Option<Digest>,
}

/// Starts accepting subscription requests.
pub(crate) fn start(
    tasks: &Tasks,
    connections: &Connections,
    discovery: &Discovery,
    gates: &Gates,
    listener: Listener<Subscriptions>,
) -> Streams {
    let workers = tasks.child();
    let streams = Streams(Arc::new(StreamsShared {
        receivers: SharedReceivers::new(workers.clone(), connections.clone()),
        tasks: workers,
        connections: connections.clone(),
        discovery: discovery.clone(),
        gates: gates.clone(),
        registry: Mutex::default(),
        consumer_registry: Mutex::default(),
        consumers: AtomicU64::new(0),
        meters: StreamMeters::new(tasks),
        shutdown: CancellationToken::new(),
        abort: CancellationToken::new(),
    }));
    tasks.spawn("accept subscriptions", streams.clone().accept(listener));
    streams
}

/// Returns the message type that a producer or consumer must compare with the other end. With an
/// `explicit` id, the application has declared that the types of the stream belong together.
pub(super) fn compared_type<D: Datum>(explicit: Option<StreamId>) -> Option<MessageType> {
    match explicit {
        Some(_) => None,
        None => MessageType::of_default_stream::<D>(),
    }
}

/// Returns the display name of a stream, which is the name of its id or otherwise of its serde
/// type.
pub(super) fn name<D: Datum>(stream: StreamId) -> String {
    let by_type = || (D::schema() == serde_schema()).then(value::type_name::<D>);
    let name = stream.name().map(str::to_owned).or_else(by_type);
    name.unwrap_or_else(|| stream.short())
}

impl Streams {
    /// Closes all producers and consumers, and waits until the producers have drained.
    pub(crate) async fn shut_down(&self) {
        self.0.shutdown.cancel();
        self.0.tasks.ended().await;
    }

    /// Makes the producers discard and log the messages that [`shut_down`](Self::shut_down) has not
    /// delivered in time.
    pub(crate) fn abort(&self) {
        self.0.abort.cancel();
    }

    /// Unregisters a producer that is closing, so that a new producer can replace it.
    pub(super) fn retired(&self, stream: StreamId, generation: u64) {
        let mut registry = self.registry();
        if registry
            .producers
            .get(&stream)
            .is_some_and(|registered| registered.generation == generation)
        {
            registry.producers.remove(&stream);
            self.0.discovery.withdraw(LocalChange::RemoveStream(stream));
        }
    }

    pub(super) fn registry(&self) -> MutexGuard<'_, ProducerRegistry> {
        self.0.registry.lock().ignore_poison()
    }

    /// Returns the metrics of the node's streams.
    pub(crate) fn metrics(&self) -> Vec<StreamMetrics> {
        let mut streams = self.0.meters.read(|(stream, direction), name, meter| {
            StreamMetrics::new(stream, direction, name, meter)
        });
        let registry = self.registry();
        for stream in &mut streams {
            if stream.direction == Direction::Produced
                && let Some(registered) = registry.producers.get(&stream.stream)
                && let Some(handle) = registered.handle.upgrade()
            {
                stream.retained = handle.core.fanout.read(|machine| {
                    machine.history().map(|history| Retained {
                        messages: history.messages(),
                        bytes: history.bytes(),
                    })
                });
            }
        }
        streams
    }

    /// Accepts incoming subscription requests.
    async fn accept(self, listener: Listener<Subscriptions>) {
        let tasks = self.0.tasks.clone();
        let answer = |link, request, permit| async move {
            match request {
                Request::Invite(invitation) => self.serve_invitation(link, *invitation).await,
                request => serve(self, link, request, permit).await,
            }
        };
        listener.serve(tasks, "answer a subscription", answer).await;
    }

    /// Refuses a request or passes it to the producer. `timed_out` is the ticket version for which
    /// the admission of the same node has last timed out.
    pub(super) async fn answer(
        &self,
        request: IncomingRequest,
        tickets: Option<EntryVersion>,
        timed_out: &mut Option<Option<EntryVersion>>,
    ) {
        let peer = request.peer;
        let channel = request.channel.clone();
        let Some(produced) = self.produced(&request.subscribe.stream) else {
            return channel.refuse(SubscriptionRefusal::UnknownStream);
        };
        if let StartAt::State(requested) = request.start_at
            && produced.state != Some(requested)
        {
            return channel.refuse(SubscriptionRefusal::NoState);
        }
        // Bytes of another encoding could be misinterpreted without an error.
        if ![produced.schema, Json::schema()].contains(&request.subscribe.schema) {
            let stream = request.subscribe.stream.label();
            let peer = peer.short();
            warn_limited!(self.0.tasks, %stream, %peer, "consumer uses another encoding");
            return channel.refuse(SubscriptionRefusal::IncompatibleSchema);
        }
        // The requests of a node are handled in turn, so their timeouts must not add up.
        if *timed_out != Some(tickets)
            && !self
                .await_admission(&peer, tickets, &produced.admission)
                .await
        {
            *timed_out = Some(tickets);
        }
        let event = Event::IncomingRequest(Box::new(request));
        if produced.requests.send(event).await.is_err() {
            channel.refuse(SubscriptionRefusal::ShuttingDown);
        }
    }

    /// Waits until the consumer's node can be accepted or rejected. Returns `false` after a
    /// timeout, and the worker then rejects a node that is still unknown.
    async fn await_admission(
        &self,
        peer: &PeerId,
        tickets: Option<EntryVersion>,
        admission: &Admission,
    ) -> bool {
        let Admission {
            gate,
            reads_entries,
        } = admission;
        if gate.is_none() && !reads_entries {
            return true;
        }
        let decided = async {
            // The request of a newly started node can arrive before its catalog entry.
            let mut catalog = self.0.discovery.catalog_watch();
            let _ = catalog.wait_for(|it| it.get(peer).is_some()).await;
            if let Some(gate) = gate {
                gate.authorize(peer, tickets).await;
            }
        };
        let reason = "consumer authorization";
        let decided = self.0.tasks.timeout(ADMISSION_TIMEOUT, reason, decided);
        decided.await.is_some()
    }

    fn produced(&self, stream: &StreamId) -> Option<ProducerInfo> {
        let registry = self.registry();
        let registered = registry.producers.get(stream)?;
        Some(ProducerInfo {
            schema: registered.schema,
            requests: registered.requests.clone(),
            admission: registered.admission.clone(),
            state: registered.state,
        })
    }

    pub(super) fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams")
            .field("local", &self.0.discovery.local_id())
            .finish_non_exhaustive()
    }
}
