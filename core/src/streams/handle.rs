//! The public handle of streams, and what a node's producers share.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, PeerId, StreamId};
use smalti_base::schema::{Difference, Schema};
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode, decode};
use smalti_discovery::{LocalChange, STREAMS_MAX, StreamInfo};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::history::{History, MessageType, Position, Start};
use smalti_messaging::streams::{
    BEGINNINGS_SINCE, Beginning, ConsumerNumber, HANDSHAKE_LEN_MAX, ProducerInstance, Refusal,
    STREAMS_ALPN, Subscribe, SubscribeFrom, consumer as consumer_machine,
    producer as producer_machine,
};
use tokio::sync::{Notify, Semaphore, broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use super::answer::Answer;
use super::archive::{Archive, DataDir, Writing};
use super::capacity::Capacity;
use super::condition::Subscribers;
use super::consumer::{self, Consumer, ConsumerBuilder, ConsumerSettings};
use super::error::{ConsumerError, ProducerError};
use super::folding::Fold;
use super::inbox::Inbox;
use super::producer::{Core, Handle, Producer, ProducerBuilder, ProducerSettings, Queue, selects};
use super::producer_worker::{self, Event, Request};
use super::roster::Roster;
use super::view::ViewBuilder;
use super::{consumer_worker, undelivered};
use crate::connections::link::{Link, Protocol};
use crate::connections::{Connections, LinkError, Listener};
use crate::discovery::{Discovery, Error as DiscoveryError};
use crate::meters::{Direction, StreamMeters, StreamMetrics};
use crate::runtime::Disk;
use crate::task::Tasks;
use crate::task::events::BACKLOG;
use crate::task::watched::Watched;
use crate::tickets::{Gate, Gates};

/// Streams that peers have opened and not been answered on. Beyond it they wait.
const UNANSWERED_MAX: usize = 1_024;
/// How long a peer that has opened a stream is given to say what it wants.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a consumer waits until its node is known: what the catalog says of it, and its tickets. Shorter than consumers wait for an answer.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// What consumers say to producers. The way back is not of messages.
pub(crate) struct Subscriptions;

impl Protocol for Subscriptions {
    const ALPN: Alpn = STREAMS_ALPN;
    const MESSAGE_LEN_MAX: usize = HANDSHAKE_LEN_MAX;
    type Message = Subscribe;
}

/// Produces and consumes streams of messages. A clone is the same node's.
#[derive(Clone)]
pub struct Streams(Arc<Shared>);

struct Shared {
    /// Workers, readers and writers.
    tasks: Tasks,
    connections: Connections,
    discovery: Discovery,
    gates: Gates,
    registry: Mutex<Registry>,
    /// Told when what is announced may not be what is produced.
    changed: Notify,
    consumers: AtomicU64,
    meters: StreamMeters,
    /// The data directory, if the node has one.
    disk: DataDir,
    shutdown: CancellationToken,
}

/// The node's producers.
#[derive(Default)]
struct Registry {
    producers: BTreeMap<StreamId, Registered>,
    /// The writer of the durable history of each name: one at a time.
    histories: BTreeMap<String, Arc<Semaphore>>,
    generations: u64,
}

struct Registered {
    schema: Digest,
    /// The schema as bytes, for consumers of other types; none where it cannot be told.
    description: Option<Bytes>,
    /// What its history is called on disk.
    history: Option<String>,
    handle: Weak<Handle>,
    requests: mpsc::Sender<Event>,
    admission: Admission,
    archive: Option<Arc<Archive>>,
    /// The state that it folds its messages into.
    state: Option<Digest>,
    generation: u64,
}

/// What has to be known of a consumer's node before it is accepted or refused.
#[derive(Clone)]
struct Admission {
    /// The tickets that it has.
    gate: Option<Gate>,
    /// What the catalog says of it.
    reads_entries: bool,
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
        changed: Notify::new(),
        consumers: AtomicU64::new(0),
        meters: StreamMeters::default(),
        disk: DataDir::new(disk),
        shutdown: CancellationToken::new(),
    }));
    tasks.spawn("accept subscriptions", streams.clone().accept(listener));
    tasks.spawn("announce streams", streams.clone().announce());
    streams
}

/// What messages of `D` are.
fn message_type<D: Datum>() -> MessageType {
    let description = D::description().and_then(Schema::to_bytes);
    MessageType {
        schema: D::schema(),
        description: description.map(Bytes::from),
    }
}

/// The name of a stream of `D` for people: what the application has named it by, or else its messages' type.
fn name<D: Datum>(stream: StreamId) -> String {
    let by_type = || D::description().and_then(Schema::name).map(str::to_owned);
    let name = stream.name().map(str::to_owned).or_else(by_type);
    name.unwrap_or_else(|| stream.short())
}

/// What the peer asks for, and where it is to begin if it says so.
async fn ask(
    link: &mut Link<Subscriptions>,
) -> Result<Option<(Subscribe, Option<Beginning>)>, LinkError> {
    if link.lease().version() < BEGINNINGS_SINCE {
        let subscribe = link.recv().await?;
        return Ok(subscribe.map(|subscribe| (subscribe, None)));
    }
    let Some(frame) = link.recv_frame().await? else {
        return Ok(None);
    };
    match decode(&frame) {
        Ok(SubscribeFrom {
            subscribe,
            beginning,
        }) => Ok(Some((subscribe, Some(beginning)))),
        Err(error) => Err(link.violation(error.into())),
    }
}

impl Streams {
    /// A producer of `D` under the name that follows from its type: another handle of the one that this node
    /// has already, or a new one with all defaults.
    ///
    /// Where none can be made the producer that is returned has ended already;
    /// [`producer`](Self::producer) says why.
    #[must_use]
    pub fn produce<D: Datum>(&self) -> Producer<D> {
        match self.producer::<D>().build() {
            Ok(producer) | Err(ProducerError::AlreadyExists(producer)) => producer,
            Err(error) => {
                tracing::warn!(%error, "a stream cannot be produced");
                self.ended_producer()
            }
        }
    }

    /// Makes a producer of `D` that is not as by default.
    pub fn producer<D: Datum>(&self) -> ProducerBuilder<D> {
        ProducerBuilder::new(self.clone())
    }

    /// A consumer of `D` under the name that follows from its type, with all defaults. Each consumer gets
    /// every message, also where this node has several.
    ///
    /// Once the node has shut down, a consumer is returned that has ended already.
    #[must_use]
    pub fn consume<D: Datum>(&self) -> Consumer<D> {
        match self.consumer::<D>().build() {
            Ok(consumer) => consumer,
            Err(error) => {
                tracing::warn!(%error, "a stream cannot be consumed");
                self.ended_consumer()
            }
        }
    }

    /// Makes a consumer of `D` that is not as by default.
    pub fn consumer<D: Datum>(&self) -> ConsumerBuilder<D> {
        ConsumerBuilder::new(self.clone())
    }

    /// Makes a view of the state `S` that producers of `D` [keep](ProducerBuilder::with_fold).
    pub fn view<D: Datum, S: Fold<D>>(&self) -> ViewBuilder<D, S> {
        ViewBuilder::new(self.consumer())
    }

    pub(super) fn build_producer<D: Datum>(
        &self,
        settings: ProducerSettings<D>,
    ) -> Result<Producer<D>, ProducerError<D>> {
        let schema = D::schema();
        let stream = settings.stream.unwrap_or_else(D::stream_id);
        if settings.max_egress == Some(0) {
            return Err(ProducerError::NoEgress);
        }
        // A view gets the state, and the messages after it.
        let history = settings
            .history
            .or_else(|| settings.folding.is_some().then(History::beside_a_state));
        if history.is_some() && settings.undelivered.is_some() {
            return Err(ProducerError::HistoryAndUndelivered);
        }
        if settings.folding.is_some() && history.as_ref().is_some_and(|it| it.name.is_some()) {
            return Err(ProducerError::StateOfDurable);
        }
        if self.0.shutdown.is_cancelled() {
            return Err(ProducerError::ShuttingDown);
        }
        let mut registry = self.registry();
        if let Some(existing) = registry.producers.get(&stream)
            && let Some(handle) = existing.handle.upgrade()
        {
            return Err(if existing.schema == schema {
                ProducerError::AlreadyExists(Producer::new(handle))
            } else {
                let (existing, requested) = (existing.schema, schema);
                ProducerError::SchemaDiffers {
                    stream,
                    existing,
                    requested,
                }
            });
        }
        if registry.producers.len() >= STREAMS_MAX && !registry.producers.contains_key(&stream) {
            return Err(ProducerError::TooMany(STREAMS_MAX));
        }
        let generation = registry.generations;
        registry.generations += 1;
        let stored = self.stored::<D>(history.as_ref(), &registry)?;
        let message_type = message_type::<D>();
        // Late consumers get what is kept.
        let minimum = usize::from(history.is_none());
        let online_when = settings.online_when;
        let online_when = online_when.unwrap_or_else(|| Subscribers::default().minimum_of(minimum));
        let (notices, _) = broadcast::channel(BACKLOG);
        let core = self.core(
            stream,
            &Queue {
                capacity: settings.capacity,
                max_egress: settings.max_egress,
                keeps_undelivered: settings.undelivered.is_some(),
                history,
                folding: settings.folding.map(Arc::new),
                disk: self.0.disk.clone(),
                selects: selects::<D>,
                message_type: message_type.clone(),
            },
            notices.downgrade(),
        );
        if let Some(sink) = settings.undelivered {
            let passing_on = undelivered::pass_on(core.clone(), self.0.tasks.clone(), sink);
            self.0
                .tasks
                .spawn("pass on undelivered messages", passing_on);
        }
        let instance = ProducerInstance::from_bytes(self.0.tasks.runtime().seed("producer"));
        if let Some(folding) = &core.folding {
            let folding = folding.clone().run(core.clone());
            self.0.tasks.spawn("fold messages", folding);
        }
        if let (Some(archive), Some(name)) = (&core.archive, &stored) {
            let turn = registry.histories.entry(name.clone());
            let writing = archive.clone().write(Writing {
                core: core.clone(),
                instance,
                turn: turn.or_insert_with(|| Arc::new(Semaphore::new(1))).clone(),
            });
            // It ends by itself, when all is on disk.
            self.0.tasks.spawn_until_done("write a history", writing);
        }
        let name = name::<D>(stream);
        let admission = Admission {
            gate: self.0.gates.open(&*name, settings.validators),
            reads_entries: !settings.predicates.is_empty(),
        };
        let requests = producer_worker::start(
            &self.0.tasks,
            &self.0.discovery,
            producer_worker::Start {
                core: core.clone(),
                notices,
                machine: producer_machine::Machine::new(settings.config, instance),
                predicates: settings.predicates,
                gate: admission.gate.clone(),
                online_when,
                generation,
                streams: self.clone(),
                meter: self.0.meters.of(stream, &name, Direction::Produced),
            },
        );
        let archive = core.archive.clone();
        let state = core.folding.as_ref().map(|folding| folding.schema);
        let handle = Arc::new(Handle(core));
        let registered = Registered {
            schema,
            description: message_type.description,
            history: stored,
            handle: Arc::downgrade(&handle),
            requests,
            admission,
            archive,
            state,
            generation,
        };
        registry.producers.insert(stream, registered);
        drop(registry);
        self.0.changed.notify_one();
        Ok(Producer::new(handle))
    }

    /// Under which name a history is on disk, if it is to be.
    fn stored<D>(
        &self,
        history: Option<&History>,
        registry: &Registry,
    ) -> Result<Option<String>, ProducerError<D>> {
        let Some((history, name)) = history.and_then(|it| Some((it, it.name.clone()?))) else {
            return Ok(None);
        };
        if !history.has_good_name() {
            return Err(ProducerError::HistoryName(name));
        }
        let mut others = registry.producers.values();
        if others.any(|it| it.history.as_ref() == Some(&name) && it.handle.strong_count() > 0) {
            return Err(ProducerError::HistoryInUse(name));
        }
        if self.0.disk.get().is_none() {
            return Err(ProducerError::NoDataDir);
        }
        Ok(Some(name))
    }

    fn core(
        &self,
        stream: StreamId,
        queue: &Queue,
        events: broadcast::WeakSender<producer_machine::Event>,
    ) -> Arc<Core> {
        let runtime = self.0.tasks.runtime().clone();
        let retire = self.0.shutdown.child_token();
        Arc::new(Core::new(stream, queue, runtime, retire, events))
    }

    fn ended_producer<D: Datum>(&self) -> Producer<D> {
        let nothing = Queue {
            capacity: Capacity::of(0),
            max_egress: None,
            keeps_undelivered: false,
            history: None,
            folding: None,
            disk: DataDir::default(),
            selects: selects::<D>,
            message_type: message_type::<D>(),
        };
        let (ended, _) = broadcast::channel(1);
        let core = self.core(D::stream_id(), &nothing, ended.downgrade());
        core.fanout.close();
        core.roster.end();
        Producer::new(Arc::new(Handle(core)))
    }

    pub(super) fn build_consumer<D: Datum>(
        &self,
        settings: ConsumerSettings,
    ) -> Result<Consumer<D>, ConsumerError> {
        if self.0.shutdown.is_cancelled() {
            return Err(ConsumerError::ShuttingDown);
        }
        if let Some(criteria) = &settings.criteria {
            criteria.check()?;
        }
        let schema = D::schema();
        let stream = settings.stream.unwrap_or_else(D::stream_id);
        let (notices, _) = broadcast::channel(BACKLOG);
        let mut parts = self.consumer_parts(stream, settings.capacity, notices.downgrade());
        if let Start::After(position) = &settings.config.start {
            parts.position = position.clone();
        }
        let rng = ChaCha8Rng::from_seed(self.0.tasks.runtime().seed("consumer"));
        let name = name::<D>(stream);
        consumer_worker::start(
            &self.0.tasks,
            &self.0.connections,
            &self.0.discovery,
            consumer_worker::Start {
                subscribe: Subscribe {
                    stream,
                    schema,
                    consumer: ConsumerNumber(self.0.consumers.fetch_add(1, Ordering::Relaxed)),
                    criteria: settings.criteria,
                },
                fit: D::fit,
                machine: consumer_machine::Machine::new(settings.config, rng),
                predicates: settings.predicates,
                gate: self.0.gates.open(&*name, settings.validators),
                preferences: settings.preferences,
                online_when: settings.online_when,
                inbox: parts.inbox.clone(),
                roster: parts.roster.clone(),
                notices,
                meter: self.0.meters.of(stream, &name, Direction::Consumed),
                close: parts.close.clone(),
            },
        );
        Ok(parts.into())
    }

    fn consumer_parts(
        &self,
        stream: StreamId,
        capacity: Capacity,
        events: broadcast::WeakSender<consumer_machine::Event>,
    ) -> consumer::Parts {
        consumer::Parts {
            stream,
            inbox: Arc::new(Inbox::new(capacity)),
            roster: Arc::new(Watched::new(Roster::default())),
            events,
            close: self.0.shutdown.child_token(),
            runtime: self.0.tasks.runtime().clone(),
            position: Position::default(),
        }
    }

    fn ended_consumer<D: Datum>(&self) -> Consumer<D> {
        let (ended, _) = broadcast::channel(1);
        let parts = self.consumer_parts(D::stream_id(), Capacity::of(0), ended.downgrade());
        parts.inbox.close();
        parts.roster.end();
        parts.into()
    }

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
            drop(registry);
            self.0.changed.notify_one();
        }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        // Every change is whole when the lock is released, also by a panic.
        self.0
            .registry
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// What was counted of the node's streams.
    pub(crate) fn metrics(&self) -> Vec<StreamMetrics> {
        let mut streams = self.0.meters.read();
        let registry = self.registry();
        for stream in &mut streams {
            if stream.direction == Direction::Produced
                && let Some(there) = registry.producers.get(&stream.stream)
                && let Some(handle) = there.handle.upgrade()
            {
                stream.kept = handle.0.kept();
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
    async fn accept(self, mut listener: Listener<Subscriptions>) {
        let unanswered = Arc::new(Semaphore::new(UNANSWERED_MAX));
        while let Some(link) = listener.accept().await {
            let Ok(permit) = unanswered.clone().acquire_owned().await else {
                return;
            };
            let streams = self.clone();
            self.0.tasks.spawn("answer a subscription", async move {
                streams.answer(link, permit).await;
            });
        }
    }

    async fn answer(
        self,
        mut link: Link<Subscriptions>,
        permit: tokio::sync::OwnedSemaphorePermit,
    ) {
        let asked = self
            .0
            .tasks
            .timeout(SUBSCRIBE_TIMEOUT, "what a peer wants", ask(&mut link))
            .await;
        let peer = link.peer();
        let (lease, mut send, frames) = link.into_parts();
        let (subscribe, beginning) = match asked {
            Some(Ok(Some(asked))) => asked,
            // It has broken the protocol, or left: the link has dealt with that.
            Some(Err(_)) => return,
            Some(Ok(None)) | None => {
                send.reset(CloseCode::TIMED_OUT);
                return;
            }
        };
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
            request.refuse(Refusal::UnknownStream, &self.0.tasks).await;
            return;
        };
        if let Some(Beginning::State(asked)) = beginning
            && produced.state != Some(asked)
        {
            request.refuse(Refusal::NoState, &self.0.tasks).await;
            return;
        }
        let mut verdict = None;
        if produced.schema != request.subscribe.schema {
            let Some(description) = produced.description else {
                let difference = Difference::of_digests(produced.schema, request.subscribe.schema);
                let refusal = Refusal::Unreadable(difference);
                request.refuse(refusal, &self.0.tasks).await;
                return;
            };
            verdict = request.describe(description, &self.0.tasks).await;
            if verdict.is_none() {
                return;
            }
        }
        self.await_admission(&peer, &produced.admission).await;
        let is_past = beginning.is_some_and(|it| it != Beginning::Now);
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
            request.refuse(Refusal::ShuttingDown, &self.0.tasks).await;
        }
    }

    /// Completes when it is known whether a consumer's node is accepted, or after a while: it is refused then.
    async fn await_admission(&self, peer: &PeerId, admission: &Admission) {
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
                gate.decided(peer).await;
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

    /// Keeps what the node says of itself in step with what it produces.
    async fn announce(self) {
        let mut announced: BTreeMap<StreamId, StreamInfo> = BTreeMap::new();
        loop {
            self.0.changed.notified().await;
            let produced: BTreeMap<StreamId, StreamInfo> = self
                .registry()
                .producers
                .iter()
                .map(|(&stream, there)| {
                    (
                        stream,
                        StreamInfo {
                            schema: there.schema,
                        },
                    )
                })
                .collect();
            let gone = announced
                .keys()
                .filter(|stream| !produced.contains_key(stream));
            let gone = gone.map(|&stream| LocalChange::RemoveStream(stream));
            let new = produced
                .iter()
                .filter(|(stream, info)| announced.get(stream) != Some(info));
            let new = new.map(|(&stream, &info)| LocalChange::SetStream(stream, info));
            let changes: Vec<LocalChange> = gone.chain(new).collect();
            for change in changes {
                match self.0.discovery.change(change).await {
                    Ok(()) => {}
                    Err(DiscoveryError::ShuttingDown) => return,
                    Err(error) => tracing::warn!(%error, "a stream cannot be announced"),
                }
            }
            announced = produced;
        }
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
