//! The producing end, as applications see it.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::{fmt, vec};

use bytes::Bytes;
use futures_sink::Sink;
use smalti_base::id::{PeerId, StreamId};
use smalti_base::schema::Schema;
use smalti_discovery::PeerEntry;
use smalti_messaging::datum::{Datum, decode_by};
use smalti_messaging::streams::Criteria;
use smalti_messaging::streams::egress::BURST;
use smalti_messaging::streams::history::{Follower, History, MessageType, Selects};
use smalti_messaging::streams::producer::{Config, Event};
use smalti_messaging::streams::segment::SEGMENT_LEN;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use super::archive::{Archive, DataDir};
use super::capacity::Capacity;
use super::condition::{Predicate, Subscribers, When};
use super::error::{NotSynced, ProducerError, SendError, TrySendError};
use super::fanout::{Fanout, PushError};
use super::folding::{Fold, Folding};
use super::handle::Streams;
use super::roster::{Roster, Stats};
use super::undelivered::{self, UndeliveredSink};
use crate::meters::Kept;
use crate::runtime::{Clock, Runtime};
use crate::task::events::Events;
use crate::task::watched::Watched;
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
/// is queued, and the stream is no longer announced.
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

/// What dropping or closing the last [`Producer`] drops.
pub(super) struct Handle(pub(super) Arc<Core>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.retire.cancel();
    }
}

/// What the handles of a producer, its worker and its writers share.
pub(super) struct Core {
    pub(super) stream: StreamId,
    pub(super) fanout: Fanout,
    pub(super) roster: Arc<Watched<Roster>>,
    pub(super) events: broadcast::WeakSender<Event>,
    /// Cancelled when the producer is to end.
    pub(super) retire: CancellationToken,
    pub(super) runtime: Arc<dyn Runtime>,
    /// The most bytes per second that a consumer is sent.
    pub(super) max_egress: Option<u64>,
    /// Chooses from what is kept.
    pub(super) selects: Selects,
    /// What its messages are.
    pub(super) message_type: MessageType,
    /// What is on disk of what was sent.
    pub(super) archive: Option<Arc<Archive>>,
    /// The state that its messages are folded into.
    pub(super) folding: Option<Arc<Folding>>,
    senders: AtomicU64,
}

/// What a [`Core`] is made with.
pub(super) struct Queue {
    pub(super) capacity: Capacity,
    pub(super) max_egress: Option<u64>,
    pub(super) keeps_undelivered: bool,
    pub(super) history: Option<History>,
    pub(super) folding: Option<Arc<Folding>>,
    pub(super) disk: DataDir,
    pub(super) selects: Selects,
    pub(super) message_type: MessageType,
}

/// Whether criteria choose the message that `encoded` is, which a type of the schema `writer` has written if that is given.
pub(super) fn selects<D: Datum>(
    criteria: &Criteria,
    encoded: Bytes,
    writer: Option<&Schema>,
) -> bool {
    decode_by::<D>(encoded, writer).is_ok_and(|message| message.is_wanted(criteria))
}

impl Queue {
    /// Segments are short where consumers are sent little, so that they get it evenly.
    fn segment_len(&self) -> usize {
        let burst = |rate: u64| {
            let len = u128::from(rate) * BURST.as_millis() / 1_000;
            usize::try_from(len).unwrap_or(usize::MAX)
        };
        self.max_egress
            .map_or(SEGMENT_LEN, |rate| burst(rate).clamp(1, SEGMENT_LEN))
    }
}

impl Core {
    pub(super) fn new(
        stream: StreamId,
        queue: &Queue,
        runtime: Arc<dyn Runtime>,
        retire: CancellationToken,
        events: broadcast::WeakSender<Event>,
    ) -> Self {
        let segment_len = queue.segment_len();
        let mut fanout = Fanout::new(queue.capacity, segment_len, queue.keeps_undelivered);
        let mut archive = None;
        if let Some(history) = &queue.history {
            let disk = history.name.as_ref().map(|_| Follower::Disk);
            let fold = queue.folding.as_ref().map(|_| Follower::Fold);
            let followers: Vec<Follower> = disk.into_iter().chain(fold).collect();
            fanout = fanout.keeping(history.clone(), &followers);
            archive = history.name.clone().map(|name| {
                let (runtime, disk) = (runtime.clone(), queue.disk.clone());
                Arc::new(Archive::new(runtime, disk, name, history.clone()))
            });
        }
        Self {
            stream,
            fanout,
            roster: Arc::new(Watched::new(Roster::default())),
            events,
            retire,
            runtime,
            max_egress: queue.max_egress,
            selects: queue.selects,
            message_type: queue.message_type.clone(),
            archive,
            folding: queue.folding.clone(),
            senders: AtomicU64::new(0),
        }
    }
}

impl Core {
    /// What it keeps of what was sent.
    pub(super) fn kept(&self) -> Option<Kept> {
        let Some(archive) = &self.archive else {
            return self.fanout.kept();
        };
        let index = archive.index().unwrap_or_default();
        Some(Kept {
            messages: index.end() - index.first(),
            bytes: index.bytes(),
        })
    }
}

impl<D: Datum> Producer<D> {
    pub(super) fn new(handle: Arc<Handle>) -> Self {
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
            return Err(TrySendError::Closed(message));
        }
        self.push(&message, false).map_err(|error| match error {
            PushError::Offline => TrySendError::Offline(message),
            PushError::Unreadable((peer, difference)) => TrySendError::Unreadable {
                message,
                peer,
                difference,
            },
            PushError::Full => TrySendError::Full(message),
            PushError::Closed => TrySendError::Closed(message),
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
    /// Cancelled, it has sent the first ones, up to any message.
    ///
    /// # Errors
    /// [`SendError`]. All messages before the one that could not be sent are sent, and none after it.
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
        sent.map_err(SendError::from)
    }

    fn push(&self, message: &D, force: bool) -> Result<(), PushError> {
        let runtime = &self.core.runtime;
        self.core
            .fanout
            .push(message, force, || Clock::wall(&**runtime))
    }
}

impl<D> Producer<D> {
    /// Whether this handle may go on; now and then it lets the executor's other tasks run first.
    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<Result<(), SendError>> {
        if self.handle.is_none() {
            return Poll::Ready(Err(SendError::Closed));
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
        room.map_err(SendError::from)
    }

    fn start_send(self: Pin<&mut Self>, message: D) -> Result<(), SendError> {
        if self.handle.is_none() {
            return Err(SendError::Closed);
        }
        // There was room when this handle was ready. Others may have taken it since: the queue then holds one
        // more for each handle.
        self.push(&message, true).map_err(SendError::from)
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

/// What a [`ProducerBuilder`] collects.
pub(super) struct ProducerSettings<D> {
    pub(super) stream: Option<StreamId>,
    pub(super) capacity: Capacity,
    pub(super) predicates: Vec<Predicate>,
    pub(super) validators: Validators,
    /// What was asked for; where that is nothing, it depends on the rest.
    pub(super) online_when: Option<Subscribers>,
    pub(super) config: Config,
    pub(super) max_egress: Option<u64>,
    pub(super) undelivered: Option<UndeliveredSink<D>>,
    pub(super) history: Option<History>,
    pub(super) folding: Option<Folding>,
}

impl<D: Datum> ProducerBuilder<D> {
    pub(super) fn new(streams: Streams) -> Self {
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

    /// Accepts only consumers whose node `predicate` accepts, besides the predicates given before. It is asked again
    /// when the node's entry in the catalog changes; a node that is not in the catalog is refused until it is.
    pub fn require(
        mut self,
        predicate: impl Fn(&PeerEntry) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.settings.predicates.push(Arc::new(predicate));
        self
    }

    /// The same as [`require`](Self::require).
    pub fn accept_if(self, predicate: impl Fn(&PeerEntry) -> bool + Send + Sync + 'static) -> Self {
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
