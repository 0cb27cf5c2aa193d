//! The public API of producers.

use std::any::{TypeId, type_name};
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, ready};
use std::{fmt, vec};

use futures_sink::Sink;
use smalti_base::error::{Error, ErrorKind};
use smalti_base::id::{PeerId, StreamId};
use smalti_consensus::entries::Retention;
use smalti_discovery::{LocalChange, PeerInfo, STREAMS_MAX, StreamInfo};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::ProducerInstance;
use smalti_messaging::streams::capacity::Capacity;
use smalti_messaging::streams::history::HistoryLimits;
use smalti_messaging::streams::producer::{Config, Event, HandleId, Input, PushError, SendMode};

use super::condition::StreamConditions;
use super::error::{TrySendError, send_error};
use super::fanout::FanoutMachine;
use super::folding::{Fold, Folding};
use super::handle::{Admission, RegisteredProducer, Streams, compared_type, name};
use super::shared::{ProducerCore, ProducerCoreConfig, ProducerGuard, segment_len, selects};
use super::subscription_table::{Stats, SubscriptionTable};
use super::undelivered::UndeliveredSink;
use super::{producer_worker, undelivered};
use crate::discovery::{PeerCondition, PeerPredicate};
use crate::meters::Direction;
use crate::observer;
use crate::task::events::{BACKLOG, EventSender, Events, WeakEventSender};
use crate::task::stopped::Stopped;
use crate::tickets::{TicketValidator, Validators};

/// The number of consecutive sends after which a handle yields to the executor. Without consumers,
/// or with very fast ones, it would otherwise never yield.
const READY_MAX: u32 = 1_024;

/// The number of messages of a batch that are enqueued per lock acquisition.
const SEND_BATCH_LEN: usize = 256;

/// The sending end of a stream.
///
/// While the producer is [offline](ProducerBuilder::online_when) or its queue is full,
/// [`send`](Self::send) waits, whereas [`try_send`](Self::try_send) returns an error. A producer
/// also implements [`Sink`].
///
/// Clones are handles to the same producer. Messages sent through one handle arrive in order. They
/// are transmitted automatically, so flushing has no effect.
///
/// When the last handle is dropped or closed, the stream is no longer announced, and a new producer
/// of the stream can be built immediately. `SinkExt::close` waits for the acknowledgements of the
/// consumers, and fails if one of them may have missed a message. After a drop, consumers have 5 s
/// to receive the queued messages.
///
/// # Cancel safety
/// If the future of `SinkExt::close` is dropped after its first poll, the handle is closed and the
/// queued messages are still delivered.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use futures_util::SinkExt;
///
/// let mut producer = network.streams().produce::<String>();
/// producer.send("hello".to_owned()).await?;
/// producer.close().await?;
/// # Ok(()) }
/// ```
///
/// # Closing
/// `close` on the last handle waits until every ordinary consumer has acknowledged that its buffer
/// has all messages, or has unsubscribed. It has no timeout while the consumers read, and does not
/// wait for a [stopped](ProducerBuilder::disconnect_lagging) one.
///
/// `close` fails if a consumer may have missed a message at any time since it first subscribed. The
/// error names the consumer's node and the cause, such as a lost connection, a disconnection, or a
/// node that did not answer the new producer. The other consumers are drained nevertheless, and a
/// loss that a history has repaired does not count. `close` can also fail although all messages
/// have arrived, if an acknowledgement is lost or the consumer has stopped. It does not report a
/// consumer that never subscribed because its node was unknown or unreachable.
///
/// If the node builds a new producer of the stream, a slow consumer first receives the rest of the
/// old producer's messages. Its buffer grows to at most 64 MiB for this. The new producer skips a
/// consumer that needs over 10 s to receive that rest, and its `close` reports the loss. To prevent
/// this, await `close` before you build the next producer.
#[doc(alias("publish", "publisher"))]
pub struct Producer<D> {
    core: Arc<ProducerCore>,
    /// Keeps the producer open. `None` after this handle has been closed.
    handle: Option<Arc<ProducerGuard>>,
    id: HandleId,
    /// The number of sends since this handle last yielded.
    ready: AtomicU32,
    /// The next sequence number at the close, while this handle waits for the result.
    closed_at: Option<u64>,
    message: PhantomData<fn(D)>,
}

impl<D: Datum> Producer<D> {
    fn new(handle: Arc<ProducerGuard>) -> Self {
        let core = handle.core.clone();
        Self {
            id: core.handle_id(),
            core,
            handle: Some(handle),
            closed_at: None,
            ready: AtomicU32::new(0),
            message: PhantomData,
        }
    }

    /// Sends `message`, and waits while the producer is offline or its queue is full.
    ///
    /// The method returns once the message is queued, which does not mean that a consumer has
    /// received it. Several tasks can send through one handle concurrently.
    ///
    /// A new producer without a history first waits until the consumers that its node knows have
    /// subscribed. It does not wait for a node that is unreachable, or that has not answered after
    /// 10 s. A call that has waited for 10 s logs a warning with the reason.
    ///
    /// The wait starts once the node has synced its catalog with a peer, or has failed to reach
    /// one. A new node knows few others if all of its bootstrap peers are stopping, or have not
    /// joined the network yet. If a consumer needs the first messages, use
    /// [`online_when`](ProducerBuilder::online_when), a history or a log.
    ///
    /// The method has no timeout. Tasks that send to each other without reading can deadlock, so
    /// read in another task.
    ///
    /// # Errors
    /// Fails if the producer is closed, or if the message cannot be encoded or
    /// exceeds 16 MiB. The message has not been sent.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, the message is dropped and has not been sent.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(producer: smalti::Producer<u64>)
    /// #     -> Result<(), smalti::Error> {
    /// producer.send(42).await?;
    /// # Ok(()) }
    /// ```
    pub async fn send(&self, message: D) -> Result<(), Error> {
        poll_fn(|cx| self.poll_turn(cx)).await?;
        let mut pushed = self.push(&message, SendMode::CanWait);
        if matches!(pushed, Err(PushError::Offline | PushError::Full)) {
            // A handle stores one waker, so each waiting call uses its own clone.
            let waiter = self.clone();
            let room = poll_fn(|cx| waiter.poll_room(cx)).await;
            pushed = room.and_then(|()| self.push(&message, SendMode::HasWaited));
        }
        self.count_sends(true, 1);
        pushed.map_err(|error| send_error(error, || self.close_reason()))
    }

    /// Sends `message` without waiting, even for the known consumers of a new producer.
    ///
    /// # Errors
    /// On any error, the message has not been sent and is returned in the error.
    ///
    /// - [`TrySendError::Offline`] if the producer is offline.
    /// - [`TrySendError::Full`] if the queue is full.
    /// - [`TrySendError::Closed`] if this handle or the producer is closed.
    /// - [`TrySendError::Encode`] or [`TrySendError::TooLarge`] if the message cannot be encoded or
    ///   exceeds 16 MiB.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(producer: smalti::Producer<u64>) {
    /// if let Err(error) = producer.try_send(42) {
    ///     eprintln!("dropped a sample: {error}");
    /// }
    /// # }
    /// ```
    pub fn try_send(&self, message: D) -> Result<(), TrySendError<D>> {
        if self.handle.is_none() {
            return Err(TrySendError::Closed(message, Stopped::Closed));
        }
        self.push(&message, SendMode::CannotWait)
            .map_err(|error| match error {
                PushError::Offline => TrySendError::Offline(message),
                PushError::Full => TrySendError::Full(message),
                PushError::Closed => TrySendError::Closed(message, self.close_reason()),
                PushError::Encode(error) => TrySendError::Encode { message, error },
                PushError::TooLarge(error) => TrySendError::TooLarge {
                    message,
                    len: error.len,
                },
            })
    }

    /// Sends all `messages` in order, and waits while the producer is offline or its queue is full.
    ///
    /// For small messages, this is several times faster than sending them individually. See also
    /// [`Consumer::recv_many`](super::Consumer::recv_many).
    ///
    /// # Errors
    /// Fails if the producer is closed, or if a message cannot be encoded or
    /// exceeds 16 MiB. All messages before the failed one have been sent, and none after it.
    ///
    /// # Cancel safety
    /// If the future is dropped, a prefix of `messages` has been sent and the rest is dropped. The
    /// producer remains usable.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(producer: smalti::Producer<u64>)
    /// #     -> Result<(), smalti::Error> {
    /// producer.send_many(0..1_000).await?;
    /// # Ok(()) }
    /// ```
    pub async fn send_many(&self, messages: impl IntoIterator<Item = D>) -> Result<(), Error> {
        // A handle stores one waker, so each call uses its own clone.
        let mut messages = messages.into_iter();
        let waiter = self.clone();
        loop {
            let batch: Vec<D> = messages.by_ref().take(SEND_BATCH_LEN).collect();
            if batch.is_empty() {
                return Ok(());
            }
            let mut batch = batch.into_iter();
            poll_fn(|cx| self.poll_send_many(cx, waiter.id, &mut batch)).await?;
        }
    }

    fn poll_send_many(
        &self,
        cx: &Context<'_>,
        waiter: HandleId,
        messages: &mut vec::IntoIter<D>,
    ) -> Poll<Result<(), Error>> {
        ready!(self.poll_turn(cx))?;
        let core = &self.core;
        let encode = |message: &D, out: &mut _| core.encoder.encode(message, out);
        let sent = core.fanout.update(|machine| {
            machine.poll_push_many(waiter, cx.waker(), messages, encode, &core.tasks)
        });
        self.count_sends(sent.is_ready(), SEND_BATCH_LEN as u32);
        if matches!(sent, Poll::Ready(Ok(()))) {
            observer::report(observer::Event::Sent(self.core.stream));
        }
        sent.map_err(|error| send_error(error, || self.close_reason()))
    }

    fn poll_room(&self, cx: &Context<'_>) -> Poll<Result<(), PushError>> {
        let core = &self.core;
        core.fanout
            .update(|machine| machine.poll_room(self.id, cx.waker(), &core.tasks))
    }

    fn push(&self, message: &D, mode: SendMode) -> Result<(), PushError> {
        let core = &self.core;
        let encode = |message: &D, out: &mut _| core.encoder.encode(message, out);
        core.fanout
            .update(|machine| machine.push(message, mode, encode, &core.tasks))?;
        observer::report(observer::Event::Sent(self.core.stream));
        Ok(())
    }
}

impl<D> Producer<D> {
    fn end_closing(&mut self) {
        if self.closed_at.take().is_some() {
            let now = self.core.tasks.runtime().now();
            self.core.fanout.update(|machine| machine.end_close(now));
            self.core.fanout.worker.notify_one();
        }
    }

    /// Returns the reason why the queue is closed although this handle is open.
    fn close_reason(&self) -> Stopped {
        // During a shutdown, the queue closes while the worker is still draining it.
        self.core.table.stopped().unwrap_or(Stopped::ShutDown)
    }

    /// Counts sends towards the next yield, or restarts the count if the task has to wait anyway.
    /// Concurrent calls may lose an update, which only delays the yield.
    fn count_sends(&self, is_ready: bool, sends: u32) {
        let count = self.ready.load(Ordering::Relaxed) + sends;
        self.ready
            .store(if is_ready { count } else { 0 }, Ordering::Relaxed);
    }

    /// Checks that this handle is open, and periodically yields to the executor.
    fn poll_turn(&self, cx: &Context<'_>) -> Poll<Result<(), Error>> {
        if self.handle.is_none() {
            return Poll::Ready(Err(send_error(PushError::Closed, || Stopped::Closed)));
        }
        if self.ready.load(Ordering::Relaxed) >= READY_MAX {
            self.ready.store(0, Ordering::Relaxed);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the id of the stream.
    #[must_use]
    pub fn stream_id(&self) -> StreamId {
        self.core.stream
    }

    /// Returns a factory for conditions on this producer's subscriptions.
    pub fn when(&self) -> StreamConditions {
        StreamConditions::new(self.core.table.clone())
    }

    /// Returns whether the [`online_when`](ProducerBuilder::online_when) condition is met, so that
    /// messages can be sent.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.core.table.get().is_online()
    }

    /// Returns the state and counters of each subscription.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.core.table.get().stats(self.core.tasks.runtime().now())
    }

    /// Returns the nodes of the subscribed consumers. A node appears once for each of its
    /// consumers that is not best effort.
    #[must_use]
    pub fn consumers(&self) -> Vec<PeerId> {
        self.core.table.get().peers().collect()
    }

    /// Returns a receiver of future events, such as new, ended and refused subscriptions.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(producer: smalti::Producer<String>) {
    /// use futures_util::StreamExt;
    ///
    /// let mut events = producer.events();
    /// while let Some(event) = events.next().await {
    ///     println!("{event:?}");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn events(&self) -> Events<Event> {
        self.core.events.subscribe()
    }
}

impl<D: Datum> Sink<D> for Producer<D> {
    type Error = Error;

    fn poll_ready(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        ready!(self.poll_turn(cx))?;
        let room = self.poll_room(cx);
        self.count_sends(room.is_ready(), 1);
        room.map_err(|error| send_error(error, || self.close_reason()))
    }

    fn start_send(self: Pin<&mut Self>, message: D) -> Result<(), Error> {
        if self.handle.is_none() {
            return Err(send_error(PushError::Closed, || Stopped::Closed));
        }
        // Other handles may have filled the queue since `poll_ready`, so the queue can exceed its
        // capacity by one message per handle.
        self.push(&message, SendMode::HasWaited)
            .map_err(|error| send_error(error, || self.close_reason()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    /// Closes this handle. Closing the last handle ends the producer, and waits until every
    /// ordinary consumer has all messages in its buffer.
    ///
    /// The wait has no timeout while the consumers read. It ends for a consumer that unsubscribes,
    /// loses its connection, or has [stopped](ProducerBuilder::disconnect_lagging). If other
    /// handles exist, the call only waits until the messages have left the queue, and succeeds.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Unavailable`] if an ordinary consumer may have missed a message since
    /// it first subscribed. The error names that consumer's node and the cause, such as a lost
    /// connection or a disconnection. The other consumers have been drained nevertheless. A loss
    /// that a history has repaired does not count. The call can fail although all messages have
    /// arrived, because an acknowledgement can be lost.
    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.handle.is_some() {
            // The state machine must know of the wait before the last handle is gone.
            self.closed_at = Some(self.core.fanout.update(FanoutMachine::begin_close));
            self.handle = None;
        }
        let core = &self.core;
        let end = (!core.retire.is_cancelled()).then(|| self.closed_at.unwrap_or_default());
        let result = ready!(
            core.fanout
                .update(|it| it.poll_close(self.id, cx.waker(), end))
        );
        self.end_closing();
        Poll::Ready(result.map_err(|loss| {
            let stream = self.core.stream.label();
            Error::new(
                ErrorKind::Unavailable,
                format!("stream {stream} has ended, but {loss}"),
            )
        }))
    }
}

impl<D> Clone for Producer<D> {
    fn clone(&self) -> Self {
        Self {
            core: self.core.clone(),
            handle: self.handle.clone(),
            closed_at: None,
            id: self.core.handle_id(),
            ready: AtomicU32::new(0),
            message: PhantomData,
        }
    }
}

impl<D> Drop for Producer<D> {
    fn drop(&mut self) {
        self.end_closing();
        self.core.fanout.update(|it| it.remove_handle(self.id));
    }
}

impl<D> fmt::Debug for Producer<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer")
            .field("stream", &self.stream_id())
            .finish_non_exhaustive()
    }
}

/// A builder for a [`Producer`], created by [`Streams::producer`].
///
/// # Examples
/// ```no_run
/// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::streams::Retention;
///
/// let producer = network
///     .streams()
///     .producer::<String>()
///     .with_stream_id("logs")
///     .with_history(Retention::default().max_messages(10_000))
///     .build()?;
/// # Ok(()) }
/// ```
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

struct ProducerSettings<D> {
    stream: Option<StreamId>,
    predicates: Vec<PeerPredicate>,
    validators: Validators,
    /// The configured condition. The default depends on whether there is a history.
    online_when: Option<PeerCondition>,
    config: Config,
    max_egress: Option<u64>,
    undelivered: Option<UndeliveredSink<D>>,
    folding: Option<Folding>,
}

impl<D: Datum> ProducerBuilder<D> {
    fn new(streams: Streams) -> Self {
        let settings = ProducerSettings {
            stream: None,
            predicates: Vec::new(),
            validators: Validators::default(),
            online_when: None,
            config: Config::default(),
            max_egress: None,
            undelivered: None,
            folding: None,
        };
        Self { streams, settings }
    }

    /// Sets the stream id. By default, the id is [derived](Datum::stream_id) from the message type.
    ///
    /// If neither end sets an id, the producer [refuses](super::SubscriptionRefusal::TypeDiffers) a
    /// consumer whose type has another name, crate or module. If either end sets one, the types are
    /// not compared. Pass `D::stream_id()` to skip the comparison without changing the id.
    pub fn with_stream_id(mut self, stream: impl Into<StreamId>) -> Self {
        self.settings.stream = Some(stream.into());
        self
    }

    /// Accepts only consumers whose node satisfies `predicate` and all previously added predicates.
    ///
    /// The predicate is evaluated again whenever the node's catalog entry or round-trip time
    /// changes. A node is rejected while it is not in the catalog.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(builder: smalti::streams::ProducerBuilder<String>) {
    /// let builder = builder.require(|peer| peer.has_tag(&"eu".into()));
    /// # }
    /// ```
    pub fn require(
        mut self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.settings.predicates.push(Arc::new(predicate));
        self
    }

    /// Adds a predicate on consumers. This is an alias of [`require`](Self::require).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.streams().producer::<String>();
    /// let producer = builder.accept_if(|peer| peer.has_tag(&"eu".into())).build()?;
    /// # Ok(()) }
    /// ```
    pub fn accept_if(
        self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.require(predicate)
    }

    /// Accepts only consumers whose node has a [ticket](crate::tickets) that `validator` accepts.
    ///
    /// If this method is called several times, the node needs a valid ticket for each validator. A
    /// node that does not present its tickets within 5 s is refused. A node is disconnected when
    /// its ticket expires, unless it has obtained another one.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network, keys: smalti::tickets::KeySet)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.streams().producer::<String>();
    /// use smalti::tickets::Jwt;
    ///
    /// let validator = Jwt::with_keys(&keys).allow_issuer("ops");
    /// let producer = builder.require_ticket(validator).build()?;
    /// # Ok(()) }
    /// ```
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.settings.validators.push(validator);
        self
    }

    /// Sets the maximum number of consumers. The default and upper bound is 131,072.
    ///
    /// Up to 1,024 further consumers wait for a free slot in FIFO order. Any others are refused,
    /// and retry later. Best-effort consumers have as many separate slots, and do not wait.
    pub const fn with_max_consumers(mut self, max: usize) -> Self {
        self.settings.config.max_consumers = max;
        self
    }

    /// Sets the maximum number of consumers that wait for a slot. The default and upper bound is
    /// 1,024.
    ///
    /// Further consumers are refused and retry later.
    pub(crate) const fn with_max_waiting(mut self, max: usize) -> Self {
        self.settings.config.max_waiting = max;
        self
    }

    /// Limits the bytes per second that are sent to each consumer. By default, there is no limit.
    ///
    /// Bursts of up to 50 ms at the full rate are allowed. Once the queue is full, the limit also
    /// applies backpressure to senders.
    pub const fn with_max_egress(mut self, bytes_per_second: u64) -> Self {
        self.settings.max_egress = Some(bytes_per_second);
        self
    }

    /// Forwards undelivered messages to `sink`, like a dead-letter queue. By default, they are
    /// dropped.
    ///
    /// A message is undelivered if no consumer was subscribed, no criteria matched, or all its
    /// recipients left before it was transmitted. A message that was written to a connection counts
    /// as delivered, even if the connection is then lost.
    ///
    /// Each undelivered message is forwarded once, but not necessarily in order. A sink that is not
    /// ready applies backpressure to the producer. After the sink returns an error, further
    /// undelivered messages are dropped.
    ///
    /// Messages can be sent without consumers only if [`online_when`](Self::online_when) allows it.
    /// This option adds bookkeeping for each message and disables zero-copy sending.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.streams().producer::<String>();
    /// let dead_letters = futures_util::sink::unfold((), |(), line: String| async move {
    ///     eprintln!("undelivered: {line}");
    ///     Ok::<(), std::io::Error>(())
    /// });
    /// let producer = builder.with_undelivered_sink(dead_letters).build()?;
    /// # Ok(()) }
    /// ```
    pub fn with_undelivered_sink(mut self, sink: impl Sink<D> + Send + 'static) -> Self {
        self.settings.undelivered = Some(undelivered::sink(sink));
        self
    }

    /// Sets the size of each consumer's buffer at the producer, in messages.
    ///
    /// Sending waits while the buffers of all ordinary consumers are full. The default is 1,024
    /// messages or 1 MiB, whichever is larger. Regardless of this setting, a buffer is full at a
    /// quarter of the [queue limit](Self::with_queue_limit).
    pub const fn with_buffer_size(mut self, messages: usize) -> Self {
        self.settings.config.capacity = Capacity::of(messages);
        self
    }

    /// Limits the bytes that are queued for all consumers together. The default is 64 MiB.
    ///
    /// The limit determines how far a consumer can fall behind the fastest one before it is
    /// [disconnected](Self::disconnect_lagging). Consumers with equal criteria share their queued
    /// messages. Each batch of messages counts 128 bytes extra, and the queues can exceed the limit
    /// by one message for each waiting sender. Zero is treated as one.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// // A consumer of fresh prices is disconnected instead of reading old ones.
    /// let prices = network.streams().producer::<u64>().with_queue_limit(4 << 20).build()?;
    /// # Ok(()) }
    /// ```
    pub const fn with_queue_limit(mut self, bytes: usize) -> Self {
        self.settings.config.queue_limit = bytes;
        self
    }

    /// Sets whether a slow consumer is disconnected. The default is `true`.
    ///
    /// Sending then waits only for the fastest consumer. At the
    /// [queue limit](Self::with_queue_limit), the consumer that is furthest behind is disconnected
    /// if another one has already received later messages and has room for more. Otherwise, sending
    /// waits. Each consumer can buffer 16 MiB itself, so with a lower limit, even an equally slow
    /// consumer can fall that far behind.
    ///
    /// A consumer has *stopped* if its buffer is full and its application has read nothing for
    /// 10 s. It is disconnected once its buffer at the producer is full too, unless all consumers
    /// have stopped and the producer would be offline without them. `close` does not wait for it.
    ///
    /// The consumer receives the reason [`TooSlow`](super::UnsubscribeReason::TooSlow). If the
    /// producer has a [history](Self::with_history), the consumer catches up from the history
    /// instead of being disconnected. With `false`, sending and `close` wait for the slowest
    /// ordinary consumer, which can block the producer indefinitely. Sending then also waits while
    /// such a consumer replays the history.
    ///
    /// # Slow consumers with the defaults
    /// A message counts as received while it is in transit or in the consumer's own buffer. The
    /// backlogs of different criteria add up, so four consumers with different criteria reach the
    /// limit if each is 16 MiB behind.
    ///
    /// | Situation | Result |
    /// | --- | --- |
    /// | A sole consumer is slow, or all are equally slow | Sending waits, and nothing is lost |
    /// | 40 MB go to a local consumer and over a slow link | Nothing is lost, and `close` waits |
    /// | 160 MB go to the same consumers | The remote one is disconnected, and `close` fails |
    /// | 160 MB go to one topic, and another topic is idle | Sending waits, and nothing is lost |
    /// | The idle topic then gets one message | The busy topic's consumer can be disconnected |
    ///
    /// If the producer sends 2 MB/s and one of two consumers reads only 1 MB/s, that consumer is
    /// disconnected about once a minute.
    ///
    /// The producer logs a warning for each disconnection. The consumer reads the messages that it
    /// has buffered, resubscribes and reports the gap. Until then, a slow consumer occupies up to
    /// 64 MiB in each producer, reads messages that are that old, and delays `close`. It also
    /// delays a topic that was idle during those 64 MiB. Lower the queue limit if fresh messages
    /// matter more than old ones.
    ///
    /// Consumers that pause together lose nothing until one of them has resumed and caught up. A
    /// producer with a history needs no consumer, so even its only consumer can fall behind the
    /// history. A producer that sends nothing disconnects a stopped consumer only when it is
    /// closed.
    ///
    /// # Limits
    /// Pass `false` or use a history in these cases:
    ///
    /// - A producer cannot see how much a consumer has read. Equally slow consumers can therefore
    ///   lose messages if you lower the queue limit, or if one of them runs Smalti 0.1, which
    ///   buffers 64 MiB. With a lower limit, you can instead reduce each consumer's buffer to about
    ///   a quarter of the limit.
    /// - Messages of exactly 16 MiB can be lost if one node has a further consumer that is idle.
    /// - A consumer that needs over 10 s for one message counts as stopped while its buffer is
    ///   full. `close` then disconnects it and fails, even if it is the only consumer. Three
    ///   messages of 16 MB are enough.
    pub const fn disconnect_lagging(mut self, disconnect: bool) -> Self {
        self.settings.config.disconnect_lagging = disconnect;
        self
    }

    /// Retains sent messages within the limits of `retention`. By default, no messages are
    /// retained.
    ///
    /// Without a size limit, the history holds at most 256 MiB. The age is measured with the node's
    /// wall clock. The newest 1 MiB is retained regardless of all limits, for consumers that have
    /// almost caught up.
    ///
    /// Consumers that [start](super::ConsumerBuilder::start) in the past receive the history,
    /// followed by live messages. Consumers that reconnect or fall behind catch up from it. The
    /// history is stored in memory, and is available for as long as the producer exists. Use a
    /// durable [log](crate::logs) for messages that must survive a restart.
    ///
    /// A producer with a history can send without consumers, unless
    /// [`online_when`](Self::online_when) is set. A consumer with the default start position does
    /// not receive the messages that were sent before it subscribed.
    ///
    /// This option cannot be combined with [`with_undelivered_sink`](Self::with_undelivered_sink).
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(builder: smalti::streams::ProducerBuilder<String>) {
    /// use std::time::Duration;
    /// use smalti::streams::Retention;
    ///
    /// let builder = builder.with_history(Retention::default().max_age(Duration::from_secs(60)));
    /// # }
    /// ```
    pub fn with_history(mut self, retention: Retention) -> Self {
        let default = HistoryLimits::last(retention.messages.unwrap_or(u64::MAX));
        self.settings.config.history = Some(HistoryLimits {
            age: retention.age.unwrap_or(default.age),
            bytes: retention.bytes.unwrap_or(default.bytes),
            ..default
        });
        self
    }

    /// Folds the sent messages into a state `S`, such as an order book from orders.
    ///
    /// A [view](super::Streams::view) receives a snapshot of the state, followed by the later
    /// messages. The producer retains up to one million messages and 64 MiB for views that are
    /// catching up. A [history](Self::with_history) overrides these limits.
    ///
    /// The state is held in memory and starts as `S::default()`. Its encoding must not exceed 64
    /// MiB. The fold runs in the background, and applies backpressure once its backlog reaches 64
    /// MiB. If the fold panics or cannot decode a message, views are refused from then on, but
    /// ordinary consumers are unaffected.
    ///
    /// This option cannot be combined with [`with_undelivered_sink`](Self::with_undelivered_sink).
    ///
    /// See [`StreamView`](super::StreamView) for a complete example.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Total(u64);
    /// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
    /// // `Total` implements `Fold<u64>` by adding up the messages.
    /// let producer = network.streams().producer::<u64>().with_fold::<Total>().build()?;
    /// # Ok(()) }
    /// ```
    pub fn with_fold<S: Fold<D>>(mut self) -> Self {
        self.settings.folding = Some(Folding::new::<D, S>());
        self
    }

    /// Sets the condition under which the producer is online and accepts messages.
    ///
    /// By default, a producer is online while at least one consumer is subscribed. A producer with
    /// a [history](Self::with_history) or a [fold](Self::with_fold) is always online by default. If
    /// the condition requires a minimum of zero consumers, messages are accepted even if no
    /// consumer receives them. Best-effort consumers do not count.
    ///
    /// Without a history or a fold, sending also waits once until all known consumers have
    /// subscribed, regardless of the condition.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(builder: smalti::streams::ProducerBuilder<String>) {
    /// let builder = builder.online_when(|consumers| consumers.minimum_of(2));
    /// # }
    /// ```
    pub fn online_when(mut self, condition: impl FnOnce(PeerCondition) -> PeerCondition) -> Self {
        self.settings.online_when = Some(condition(PeerCondition::default()));
        self
    }

    /// Creates the producer and announces its stream.
    ///
    /// # Errors
    /// - [`ProducerError::AlreadyExists`], which contains a handle to the existing producer, or
    ///   [`ProducerError::TypeDiffers`] if this node already produces the stream.
    /// - [`ProducerError::NoEgress`] or [`ProducerError::HistoryAndUndelivered`] if the options are
    ///   invalid.
    /// - [`ProducerError::TooMany`] if the node cannot announce another stream.
    /// - [`ProducerError::ShuttingDown`] if the node is shutting down.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::streams::ProducerError;
    ///
    /// let producer = match network.streams().producer::<String>().build() {
    ///     Ok(producer) | Err(ProducerError::AlreadyExists(producer)) => producer,
    ///     Err(error) => return Err(error.into()),
    /// };
    /// # Ok(()) }
    /// ```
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
    #[error("this node already produces the stream")]
    AlreadyExists(Producer<D>),
    /// This node already produces the stream with another message type.
    ///
    /// The default stream id is derived from the type's name, so two types with the same name
    /// require [explicit ids](ProducerBuilder::with_stream_id).
    #[error(
        "this node already produces stream {} with type `{existing}` instead of `{requested}`; \
         set another id with `with_stream_id`", stream.label()
    )]
    TypeDiffers {
        /// The stream.
        stream: StreamId,
        /// The message type of the existing producer.
        existing: &'static str,
        /// The message type of the requested producer.
        requested: &'static str,
    },
    /// The egress limit is zero.
    #[error("the egress limit must be greater than zero")]
    NoEgress,
    /// A history or a fold was combined with a sink for undelivered messages.
    #[error("a sink for undelivered messages cannot be combined with a history or a fold")]
    HistoryAndUndelivered,
    /// The node produces the maximum number of streams that its catalog entry can list.
    #[error("this node already produces {0} streams and cannot announce more")]
    TooMany(usize),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl Streams {
    /// Returns a producer of `D` for the stream that is named after the type.
    ///
    /// The producer [refuses](super::SubscriptionRefusal::TypeDiffers) the consumers of other types
    /// that have the same default id.
    ///
    /// If this node already produces the stream, the result is another handle to that producer.
    /// Otherwise a producer with default settings is created. If that fails, the returned producer
    /// is closed, and sending or awaiting a condition returns the reason. Use
    /// [`producer`](Self::producer) to get the error immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let producer = network.streams().produce::<String>();
    /// producer.send("hello".to_owned()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn produce<D: Datum>(&self) -> Producer<D> {
        match self.producer::<D>().build() {
            Ok(producer) | Err(ProducerError::AlreadyExists(producer)) => producer,
            Err(ProducerError::ShuttingDown) => self.ended_producer(Stopped::ShutDown),
            Err(error) => {
                tracing::warn!(%error, "failed to create a producer");
                self.ended_producer(Stopped::Failed(error.to_string().into()))
            }
        }
    }

    /// Returns a builder for a producer of `D`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = network.streams().producer::<String>();
    /// let producer = builder.with_stream_id("logs").with_max_consumers(10).build()?;
    /// # Ok(()) }
    /// ```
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
        // A fold requires a history, because a view also receives the messages after its snapshot.
        let history = settings.config.history.clone().or_else(|| {
            settings
                .folding
                .is_some()
                .then_some(HistoryLimits::FOR_FOLD)
        });
        if history.is_some() && settings.undelivered.is_some() {
            return Err(ProducerError::HistoryAndUndelivered);
        }
        if self.0.shutdown.is_cancelled() {
            return Err(ProducerError::ShuttingDown);
        }
        let mut registry = self.registry();
        if let Some(existing) = registry.producers.get(&stream)
            && let Some(handle) = existing.handle.upgrade()
        {
            return Err(if existing.type_id == TypeId::of::<D>() {
                ProducerError::AlreadyExists(Producer::new(handle))
            } else {
                ProducerError::TypeDiffers {
                    stream,
                    existing: existing.type_name,
                    requested: type_name::<D>(),
                }
            });
        }
        if registry.producers.len() >= STREAMS_MAX && !registry.producers.contains_key(&stream) {
            return Err(ProducerError::TooMany(STREAMS_MAX));
        }
        let generation = registry.generations;
        registry.generations += 1;
        // Update the catalog entry under the registry's lock, so that the entry and the registry
        // change in the same order.
        let change = LocalChange::SetStream(stream, StreamInfo { schema });
        match self.0.discovery.change(change) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Stopped => {
                return Err(ProducerError::ShuttingDown);
            }
            Err(_) => return Err(ProducerError::TooMany(registry.producers.len())),
        }
        // With a history, no consumer is required, because late consumers can replay it.
        let minimum = usize::from(history.is_none());
        let invites = history.is_none();
        let online_when =
            (settings.online_when).unwrap_or_else(|| PeerCondition::default().minimum_of(minimum));
        let tasks = &self.0.tasks;
        let config = Config {
            message_type: compared_type::<D>(settings.stream),
            capacity: (settings.config.capacity).varied(tasks.runtime().variation().queue_len),
            segment_len: segment_len(settings.max_egress),
            needs_consumer: !online_when.is_met(&SubscriptionTable::default()),
            awaits_consumers: invites,
            history,
            has_fold: settings.folding.is_some(),
            collects_undelivered: settings.undelivered.is_some(),
            ..settings.config
        };
        let instance = ProducerInstance::from_bytes(tasks.runtime().seed("producer"));
        let app_events = EventSender::new(BACKLOG);
        let core = self.core(
            stream,
            ProducerCoreConfig {
                machine: FanoutMachine::new(config, instance, tasks),
                max_egress: settings.max_egress,
                folding: settings.folding.map(Arc::new),
                selects: selects::<D>,
                schema,
            },
            app_events.downgrade(),
        );
        if let Some(sink) = settings.undelivered {
            let forwarding = undelivered::forward(core.clone(), sink);
            tasks.spawn("forward undelivered messages", forwarding);
        }
        if let Some(folding) = &core.folding {
            let folding = folding.clone().run(
                core.fanout.clone(),
                tasks.runtime().clone(),
                core.retire.clone(),
            );
            self.0.tasks.spawn("fold messages", folding);
        }
        let name = name::<D>(stream);
        let admission = Admission {
            gate: self.0.gates.open(&*name, settings.validators),
            reads_entries: !settings.predicates.is_empty(),
        };
        let (requests, worker) = producer_worker::start(
            &self.0.discovery,
            producer_worker::ProducerWorkerParams {
                core: core.clone(),
                app_events,
                predicates: settings.predicates,
                gate: admission.gate.clone(),
                online_when,
                invites_as: invites.then_some(instance),
                generation,
                streams: self.clone(),
                meter: self.0.meters.open((stream, Direction::Produced), &name),
            },
        );
        let state = core.folding.as_ref().map(|folding| folding.digest);
        let handle = ProducerGuard::new(core, &self.0.tasks);
        let registered = RegisteredProducer {
            schema,
            type_id: TypeId::of::<D>(),
            type_name: type_name::<D>(),
            handle: Arc::downgrade(&handle),
            requests,
            admission,
            state,
            generation,
        };
        registry.producers.insert(stream, registered);
        drop(registry);
        // A stopped executor drops the worker immediately, and its destructor locks the registry.
        self.0.tasks.spawn("producer", worker);
        Ok(Producer::new(handle))
    }

    fn core(
        &self,
        stream: StreamId,
        config: ProducerCoreConfig,
        events: WeakEventSender<Event>,
    ) -> Arc<ProducerCore> {
        let tasks = self.0.tasks.clone();
        let retire = self.0.shutdown.child_token();
        Arc::new(ProducerCore::new(stream, config, tasks, retire, events))
    }

    fn ended_producer<D: Datum>(&self, reason: Stopped) -> Producer<D> {
        let tasks = &self.0.tasks;
        let instance = ProducerInstance::from_bytes([0; 32]);
        let mut machine = FanoutMachine::new(Config::default(), instance, tasks);
        machine.handle(Input::Cancel, tasks);
        machine.set_result(Ok(()));
        let empty_config = ProducerCoreConfig {
            machine,
            max_egress: None,
            folding: None,
            selects: selects::<D>,
            schema: D::schema(),
        };
        let core = self.core(D::stream_id(), empty_config, WeakEventSender::ended());
        core.table.end(reason);
        Producer::new(ProducerGuard::new(core, &self.0.tasks))
    }
}
