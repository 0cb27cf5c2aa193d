//! The producing end, as applications see it.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::{fmt, vec};

use bytes::Bytes;
use futures_sink::Sink;
use smalti_base::id::{Digest, PeerId, StreamId};
use smalti_base::schema::Schema;
use smalti_discovery::{LocalChange, PeerInfo, STREAMS_MAX, StreamInfo};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::ProducerInstance;
use smalti_messaging::streams::history::{History, MessageType};
use smalti_messaging::streams::producer::{Config, Event, Machine};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use super::archive::{DataDir, Writing};
use super::capacity::Capacity;
use super::condition::{Subscribers, When};
use super::error::{NotSynced, SendError, TrySendError};
use super::fanout::PushError;
use super::folding::{Fold, Folding};
use super::handle::{Admission, Registered, Registry, Streams, name};
use super::roster::Stats;
use super::shared::{Core, Handle, Queue, selects};
use super::undelivered::UndeliveredSink;
use super::{producer_worker, undelivered};
use crate::discovery::{Error as DiscoveryError, PeerPredicate};
use crate::meters::Direction;
use crate::observer;
use crate::runtime::Clock;
use crate::task::events::{BACKLOG, Events};
use crate::task::stopped::Stopped;
use crate::tickets::{TicketValidator, Validators};

/// How often in a row a `Sink` is ready before it lets the executor's other tasks run: where nobody
/// consumes, or everybody at once, it would never wait by itself.
const READY_MAX: u32 = 1_024;

/// So many messages of a batch are put into the queue at a time, while nobody else has access to it.
const TOGETHER: usize = 256;

/// Sends messages to all who consume their stream.
///
/// A clone is another handle of the same producer. It is a [`Sink`], which waits while nobody is there to
/// send to and while the queue is full; [`try_send`](Self::try_send) says so instead. Where somebody is there, but nobody whose
/// type can read the messages, both fail with an error that names the difference; they may be called again. What was sent leaves by itself:
/// flushing does nothing more. Messages of one handle arrive in the order in which they were sent.
///
/// When the last handle is dropped or closed the producer ends: consumers are given some seconds to take what
/// is queued, and the stream is no longer announced. A new producer of the stream can be built
/// immediately, also with the same durable history.
///
/// # Cancel safety
/// If the future of `SinkExt::send` is dropped before it completes, the message is dropped and has
/// not been sent. If the future of `SinkExt::close` is dropped after its first poll, the handle is
/// closed and the queued messages are still delivered.
#[doc(alias("publish", "publisher"))]
pub struct Producer<D> {
    core: Arc<Core>,
    /// Keeps the producer from ending; `None` once this handle is closed.
    handle: Option<Arc<Handle>>,
    /// Names this handle among those who wait for room.
    sender: u64,
    /// How often in a row this handle was ready.
    ready: u32,
    message: PhantomData<fn(D)>,
}

impl<D: Datum> Producer<D> {
    fn new(handle: Arc<Handle>) -> Self {
        let core = handle.0.clone();
        Self {
            sender: core.senders.fetch_add(1, Ordering::Relaxed),
            core,
            handle: Some(handle),
            ready: 0,
            message: PhantomData,
        }
    }

    /// Sends `message` if that is possible at once.
    ///
    /// # Errors
    /// [`TrySendError`], which gives the message back.
    pub fn try_send(&self, message: D) -> Result<(), TrySendError<D>> {
        if self.handle.is_none() {
            return Err(TrySendError::Closed(message, Stopped::Closed));
        }
        self.push(&message, false).map_err(|error| match error {
            PushError::Offline => TrySendError::Offline(message),
            PushError::Unreadable((peer, difference)) => TrySendError::IncompatibleSchema {
                message,
                peer,
                difference,
            },
            PushError::Full => TrySendError::Full(message),
            PushError::Closed => TrySendError::Closed(message, self.why_closed()),
            PushError::Encode(error) => TrySendError::Encode { message, error },
            PushError::TooLarge(error) => TrySendError::TooLarge {
                message,
                len: error.len,
            },
        })
    }

    /// Sends all of `messages`, in order, and waits while the queue is full and while nobody is there to send to.
    ///
    /// For small messages this is several times as fast as to send them one by one. [`Consumer::recv_many`](super::Consumer::recv_many) is its other end.
    ///
    /// # Errors
    /// [`SendError`]. All messages before the one that could not be sent are sent, and none after it.
    ///
    /// # Cancel safety
    /// If the future is dropped, a prefix of `messages` has been sent and the rest is dropped. The
    /// producer remains usable.
    pub async fn send_many(
        &mut self,
        messages: impl IntoIterator<Item = D>,
    ) -> Result<(), SendError> {
        let mut messages = messages.into_iter();
        loop {
            let batch: Vec<D> = messages.by_ref().take(TOGETHER).collect();
            if batch.is_empty() {
                return Ok(());
            }
            let mut batch = batch.into_iter();
            poll_fn(|cx| self.poll_send_many(cx, &mut batch)).await?;
        }
    }

    fn poll_send_many(
        &mut self,
        cx: &Context<'_>,
        messages: &mut vec::IntoIter<D>,
    ) -> Poll<Result<(), SendError>> {
        ready!(self.poll_turn(cx))?;
        let core = &self.core;
        let wall = || Clock::wall(&*core.runtime);
        let sent = core.fanout.poll_push_many(cx, self.sender, messages, wall);
        self.ready = if sent.is_ready() {
            self.ready + TOGETHER as u32
        } else {
            0
        };
        if matches!(sent, Poll::Ready(Ok(()))) {
            observer::report(observer::Event::Sent(self.core.stream));
        }
        sent.map_err(|error| SendError::of(error, || self.why_closed()))
    }

    fn push(&self, message: &D, force: bool) -> Result<(), PushError> {
        let runtime = &self.core.runtime;
        self.core
            .fanout
            .push(message, force, || Clock::wall(&**runtime))?;
        observer::report(observer::Event::Sent(self.core.stream));
        Ok(())
    }
}

impl<D> Producer<D> {
    /// Returns the reason why the queue is closed although this handle is open.
    fn why_closed(&self) -> Stopped {
        // During a shutdown, the queue closes while the worker is still draining it.
        self.core.roster.stopped().unwrap_or(Stopped::ShutDown)
    }

    /// Whether this handle may go on; now and then it lets the executor's other tasks run first.
    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<Result<(), SendError>> {
        if self.handle.is_none() {
            return Poll::Ready(Err(SendError::Closed(Stopped::Closed)));
        }
        if self.ready >= READY_MAX {
            self.ready = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// The stream.
    #[must_use]
    pub fn stream_id(&self) -> StreamId {
        self.core.stream
    }

    /// Conditions on who consumes.
    pub fn when(&self) -> When {
        When::new(self.core.roster.clone())
    }

    /// Whether messages can be sent: what `online_when` asks for is met.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.core.roster.get().is_online()
    }

    /// How it goes with each consumer.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.core.roster.get().stats(self.core.runtime.now())
    }

    /// The nodes of the consumers that are subscribed now, each once for each of its consumers.
    #[must_use]
    pub fn consumers(&self) -> Vec<PeerId> {
        self.core.roster.get().peers().collect()
    }

    /// Completes when all that was sent before the call, by any handle, is on disk, and outlives a crash. It is written at once then, without waiting for more. While
    /// the disk is full or fails this goes on waiting: use a time-out. Cancellation safe.
    ///
    /// # Errors
    /// [`NotSynced`] where nothing is written to disk, or the producer has ended before all was.
    pub async fn synced(&self) -> Result<(), NotSynced> {
        let archive = self.core.archive.as_ref().ok_or(NotSynced::InMemory)?;
        if archive.synced(self.core.fanout.next()).await {
            Ok(())
        } else {
            Err(NotSynced::Ended)
        }
    }

    /// What happens from now on: who subscribes, who leaves, who is refused.
    #[must_use]
    pub fn events(&self) -> Events<Event> {
        Events::new(&self.core.events)
    }
}

impl<D: Datum> Sink<D> for Producer<D> {
    type Error = SendError;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        ready!(self.poll_turn(cx))?;
        let room = self.core.fanout.poll_room(cx, self.sender);
        self.ready = if room.is_ready() { self.ready + 1 } else { 0 };
        room.map_err(|error| SendError::of(error, || self.why_closed()))
    }

    fn start_send(self: Pin<&mut Self>, message: D) -> Result<(), SendError> {
        if self.handle.is_none() {
            return Err(SendError::Closed(Stopped::Closed));
        }
        // There was room when this handle was ready. Others may have taken it since: the queue then holds one
        // more for each handle.
        self.push(&message, true)
            .map_err(|error| SendError::of(error, || self.why_closed()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        Poll::Ready(Ok(()))
    }

    /// Completes when all that was sent has left the queue. This handle sends nothing more; others do.
    ///
    /// Closing the last handle ends the producer, which bounds the wait: what a consumer has not taken by the end of
    /// the drain timeout is dropped. While there are other handles, a consumer that lags and is not disconnected
    /// holds it up.
    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        self.handle = None;
        self.core.fanout.poll_empty(cx, self.sender).map(Ok)
    }
}

impl<D> Clone for Producer<D> {
    fn clone(&self) -> Self {
        Self {
            core: self.core.clone(),
            handle: self.handle.clone(),
            sender: self.core.senders.fetch_add(1, Ordering::Relaxed),
            ready: 0,
            message: PhantomData,
        }
    }
}

impl<D> Drop for Producer<D> {
    fn drop(&mut self) {
        self.core.fanout.forget_sender(self.sender);
    }
}

impl<D> fmt::Debug for Producer<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer")
            .field("stream", &self.stream_id())
            .finish_non_exhaustive()
    }
}

/// How a producer is made. What is not set keeps its default.
#[must_use]
pub struct ProducerBuilder<D> {
    streams: Streams,
    settings: ProducerSettings<D>,
}

impl<D> fmt::Debug for ProducerBuilder<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProducerBuilder").finish_non_exhaustive()
    }
}

/// What a [`ProducerBuilder`] collects.
struct ProducerSettings<D> {
    stream: Option<StreamId>,
    capacity: Capacity,
    predicates: Vec<PeerPredicate>,
    validators: Validators,
    /// What was asked for; where that is nothing, it depends on the rest.
    online_when: Option<Subscribers>,
    config: Config,
    max_egress: Option<u64>,
    undelivered: Option<UndeliveredSink<D>>,
    history: Option<History>,
    folding: Option<Folding>,
}

impl<D: Datum> ProducerBuilder<D> {
    fn new(streams: Streams) -> Self {
        let settings = ProducerSettings {
            stream: None,
            capacity: Capacity::default(),
            predicates: Vec::new(),
            validators: Validators::default(),
            online_when: None,
            config: Config::default(),
            max_egress: None,
            undelivered: None,
            history: None,
            folding: None,
        };
        Self { streams, settings }
    }

    /// Names the stream. Default: the name that follows from the messages' type.
    pub fn with_stream_id(mut self, stream: impl Into<StreamId>) -> Self {
        self.settings.stream = Some(stream.into());
        self
    }

    /// Accepts only consumers whose node satisfies `predicate` and all previously added predicates.
    ///
    /// The predicate is evaluated again whenever the node's catalog entry or round-trip time
    /// changes. A node is rejected while it is not in the catalog.
    pub fn require(
        mut self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.settings.predicates.push(Arc::new(predicate));
        self
    }

    /// The same as [`require`](Self::require).
    pub fn accept_if(
        self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.require(predicate)
    }

    /// Accepts only consumers whose node has a [ticket](crate::tickets) that `validator` takes; where this is called several times, a good ticket for each. A node whose
    /// ticket expires is disconnected, unless it has another by then. One that does not show its tickets within 5 s is refused.
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.settings.validators.push(validator);
        self
    }

    /// The most consumers. Default, and most: 16,384. Others wait, and get a place each when one becomes free, in the
    /// order in which they came.
    pub const fn with_max_consumers(mut self, max: usize) -> Self {
        self.settings.config.max_consumers = max;
        self
    }

    /// The most consumers that wait for a place. Default, and most: 1,024. Further ones are refused, and ask again
    /// later.
    pub const fn with_max_waiting(mut self, max: usize) -> Self {
        self.settings.config.max_waiting = max;
        self
    }

    /// The most bytes per second that each consumer is sent; what has been sent less in the past 50 ms may be made up
    /// for. Default: no limit. As the queue is shared, messages are taken in no faster either, once it is full. A
    /// consumer that waits only for this never lags.
    pub const fn with_max_egress(mut self, bytes_per_second: u64) -> Self {
        self.settings.max_egress = Some(bytes_per_second);
        self
    }

    /// Gives to `sink` the messages that were sent and that no consumer was sent: since nobody was subscribed, nobody's
    /// criteria chose them, or those who were to get them left before. What was handed to a connection counts as
    /// sent, even if the connection is lost. Each comes once; some may come later than those sent after them. While
    /// the sink is not ready the queue fills. When it fails, no more are given. Default: they are dropped.
    ///
    /// Without consumers, messages are sent only where [`online_when`](Self::online_when) says so. Of each message that is
    /// encoded a note is kept until it is taken, and none is sent without a copy.
    pub fn with_undelivered_sink(mut self, sink: impl Sink<D> + Send + 'static) -> Self {
        self.settings.undelivered = Some(undelivered::sink(sink));
        self
    }

    /// The most messages that wait for the slowest consumer. Default: 1,024, and more as long as they are less than 1 MiB together. More than
    /// 64 MiB are never queued, however few messages that is.
    pub const fn with_buffer_size(mut self, messages: usize) -> Self {
        self.settings.capacity = Capacity::of(messages);
        self
    }

    /// Whether a consumer is disconnected that takes nothing from a full queue for a second (default), with
    /// [`STREAM_TOO_SLOW`](smalti_base::wire::CloseCode::STREAM_TOO_SLOW), or may hold up the producer for as long as it
    /// likes. Where there is a [history](Self::with_history) it is not disconnected, but sent later on what it misses.
    pub const fn disconnect_lagging(mut self, disconnect: bool) -> Self {
        self.settings.config.disconnect_lagging = disconnect;
        self
    }

    /// Keeps what is sent, within the limits of `history`. Consumers that [start](super::ConsumerBuilder::start) in the past are sent it, and then what is new.
    /// A consumer that was away for a while, or that does not keep up, is sent what it has missed. Default: nothing is kept.
    ///
    /// Messages can then be sent although nobody is subscribed, unless [`online_when`](Self::online_when) says otherwise: a consumer that starts with now misses the first ones. Consumers can have what is
    /// kept as long as the producer exists. It cannot be combined with [`with_undelivered_sink`](Self::with_undelivered_sink).
    pub fn with_history(mut self, history: History) -> Self {
        self.settings.history = Some(history);
        self.settings.config.keeps_history = true;
        self
    }

    /// Folds what is sent into a state `S`, which [views](super::Streams::view) elsewhere are sent, and then what is new: an order book instead of all orders. Default: nothing is folded.
    ///
    /// The messages after a state are kept for those who are sent it, by default up to a million and 64 MiB; a [history](Self::with_history) in memory says otherwise. The fold runs beside the
    /// producer, and holds it up once 64 MiB of messages wait for it. One that panics ends: views are refused from then on, and messages flow. The state is in memory, begins empty
    /// with the producer, and has 64 MiB at most, encoded. It cannot be combined with a durable history, nor with [`with_undelivered_sink`](Self::with_undelivered_sink).
    pub fn with_fold<S: Fold<D>>(mut self) -> Self {
        self.settings.folding = Some(Folding::new::<D, S>());
        self.settings.config.keeps_history = true;
        self
    }

    /// When messages can be sent. Default: while anybody is subscribed, and always where there is a [history](Self::with_history) or a [fold](Self::with_fold). With a minimum of zero, messages that
    /// nobody consumes are sent to nobody.
    pub fn online_when(mut self, condition: impl FnOnce(Subscribers) -> Subscribers) -> Self {
        self.settings.online_when = Some(condition(Subscribers::default()));
        self
    }

    /// Makes the producer. The stream is announced at once.
    ///
    /// # Errors
    /// [`ProducerError`]; where the producer is there already, the error holds it.
    pub fn build(self) -> Result<Producer<D>, ProducerError<D>> {
        self.streams.build_producer(self.settings)
    }
}

/// An error from building a producer.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ProducerError<D> {
    /// This node already produces the stream. The value is a handle to the existing producer, whose
    /// configuration is unchanged.
    #[error("this node has a producer of the stream already")]
    AlreadyExists(Producer<D>),
    /// This node already produces the stream with another message type.
    ///
    /// The default stream id is derived from the type's name, so two types with the same name
    /// require [explicit ids](ProducerBuilder::with_stream_id).
    #[error(
        "this node produces stream {} with another type of this name: give one of both an id by `with_stream_id`", stream.short()
    )]
    SchemaDiffers {
        /// The stream.
        stream: StreamId,
        /// The schema digest of the existing producer.
        existing: Digest,
        /// The schema digest of the requested producer.
        requested: Digest,
    },
    /// The egress limit is zero.
    #[error("with an egress of zero bytes per second nothing would ever be sent")]
    NoEgress,
    /// A history or a fold was combined with a sink for undelivered messages.
    #[error(
        "what a history or a fold keeps may still be taken, so that nothing is undelivered: leave out the sink, or both of them"
    )]
    HistoryAndUndelivered,
    /// A fold was combined with a durable history.
    #[error(
        "a state is kept of messages in memory alone: leave out the fold, or keep the history in memory"
    )]
    FoldWithDurableHistory,
    /// The history is durable, but the node has no
    /// [data directory](crate::NetworkBuilder::with_data_dir).
    #[error("a durable history takes a data directory: give the node one by `with_data_dir`")]
    NoDataDir,
    /// The name of the durable history is invalid.
    #[error("a history is called {0:?}, but a name has up to 64 letters, digits, '-' and '_'")]
    HistoryName(String),
    /// Another producer on this node uses a durable history with this name.
    #[error("another producer of this node has the history {0:?}: give this one another name")]
    HistoryInUse(String),
    /// The node produces the maximum number of streams that its catalog entry can list.
    #[error("this node produces {0} streams already, and no more can be announced")]
    TooMany(usize),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl<D> fmt::Debug for ProducerError<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProducerError({self})")
    }
}

impl Streams {
    /// Returns a producer of `D` for the stream that is named after the type.
    ///
    /// If this node already produces the stream, the result is another handle to that producer.
    /// Otherwise a producer with default settings is created. If that fails, the returned producer
    /// is closed, and sending or awaiting a condition returns the reason. Use
    /// [`producer`](Self::producer) to get the error immediately.
    #[must_use]
    pub fn produce<D: Datum>(&self) -> Producer<D> {
        match self.producer::<D>().build() {
            Ok(producer) | Err(ProducerError::AlreadyExists(producer)) => producer,
            Err(ProducerError::ShuttingDown) => self.ended_producer(Stopped::ShutDown),
            Err(error) => {
                tracing::warn!(%error, "failed to create a producer");
                self.ended_producer(Stopped::Failed(error.to_string()))
            }
        }
    }

    /// Returns a builder for a producer of `D`.
    pub fn producer<D: Datum>(&self) -> ProducerBuilder<D> {
        ProducerBuilder::new(self.clone())
    }

    fn build_producer<D: Datum>(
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
            return Err(ProducerError::FoldWithDurableHistory);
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
        // The entry changes under the registry's lock, so that both change in the same order.
        let change = LocalChange::SetStream(stream, StreamInfo { schema });
        match self.0.discovery.change(change) {
            Ok(()) => {}
            Err(DiscoveryError::ShuttingDown) => return Err(ProducerError::ShuttingDown),
            Err(_) => return Err(ProducerError::TooMany(registry.producers.len())),
        }
        let message_type = message_type::<D>();
        // Late consumers get what is kept.
        let minimum = usize::from(history.is_none());
        let online_when = settings.online_when;
        let online_when = online_when.unwrap_or_else(|| Subscribers::default().minimum_of(minimum));
        let (notices, _) = broadcast::channel(BACKLOG);
        let core = self.core(
            stream,
            &Queue {
                capacity: settings.capacity.varied(self.0.tasks.runtime().variation()),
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
            let folding = folding.clone().run(
                core.fanout.clone(),
                core.runtime.clone(),
                core.retire.clone(),
            );
            self.0.tasks.spawn("fold messages", folding);
        }
        if let (Some(archive), Some(name)) = (&core.archive, &stored) {
            registry
                .histories
                .retain(|_, writer| !writer.is_cancelled());
            let finished = CancellationToken::new();
            let writing = archive.clone().write(Writing {
                fanout: core.fanout.clone(),
                retire: core.retire.clone(),
                message_type: message_type.clone(),
                instance,
                predecessor: registry.histories.insert(name.clone(), finished.clone()),
                _finished: finished.drop_guard(),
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
                machine: Machine::new(settings.config, instance),
                predicates: settings.predicates,
                gate: admission.gate.clone(),
                online_when,
                generation,
                streams: self.clone(),
                meter: self.0.meters.open((stream, Direction::Produced), &name),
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
        Ok(Producer::new(handle))
    }

    /// Validates and returns the name of the history if it is durable.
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
        events: broadcast::WeakSender<Event>,
    ) -> Arc<Core> {
        let runtime = self.0.tasks.runtime().clone();
        let retire = self.0.shutdown.child_token();
        Arc::new(Core::new(stream, queue, runtime, retire, events))
    }

    fn ended_producer<D: Datum>(&self, reason: Stopped) -> Producer<D> {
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
        core.roster.end(reason);
        Producer::new(Arc::new(Handle(core)))
    }
}

fn message_type<D: Datum>() -> MessageType {
    let description = D::description().and_then(Schema::to_bytes);
    MessageType {
        schema: D::schema(),
        description: description.map(Bytes::from),
    }
}
