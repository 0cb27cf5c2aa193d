//! The public API of consumers.

use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use futures_core::Stream;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::error::{Error, ErrorKind, shutting_down};
use smalti_base::id::{Digest, PeerId, StreamId, Tag};
use smalti_base::time::WallTime;
use smalti_base::value::DecodeError;
use smalti_discovery::{OneOrMany, PeerInfo};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::capacity::Capacity;
use smalti_messaging::streams::consumer::{Config, ConsumerMachine, Event};
use smalti_messaging::streams::history::{Position, Start};
use smalti_messaging::streams::{Backoff, ConsumerNumber, Criteria, Subscribe};
use tokio_util::sync::CancellationToken;

use super::condition::StreamConditions;
use super::consumer_worker;
use super::error::TryRecvError;
use super::handle::{Streams, compared_type, name};
use super::inbox::{ConsumerInbox, Delivery};
use super::preference::Preference;
use super::subscription_table::{Stats, SubscriptionTable};
use crate::discovery::PeerCondition;
use crate::discovery::PeerPredicate;
use crate::meters::Direction;
use crate::runtime::Runtime;
use crate::task::HandleGuard;
use crate::task::Tasks;
use crate::task::events::{BACKLOG, EventSender, Events, WeakEventSender};
use crate::task::stopped::Stopped;
use crate::tickets::{TicketValidator, Validators};
use crate::watch;

/// The maximum number of messages per `recv_many` call. Without a limit, fast producers could
/// prevent the call from returning.
const RECV_BATCH_MAX: usize = 16_384;

/// The receiving end of a stream.
///
/// A consumer subscribes to all producers of its stream, including those that appear later. It
/// implements [`Stream`], which ends when the node shuts down. Dropping the consumer unsubscribes.
///
/// Messages of one producer are received in the order in which they were sent. Messages of
/// different producers are interleaved in order of arrival.
///
/// A consumer that stops receiving applies backpressure to its producers, and producers without a
/// history may disconnect it. Missed messages are reported by [`stats`](Self::stats) and
/// [`events`](Self::events). They include messages that the consumer of a stream skips because it
/// [cannot decode](Event::Undecodable) them.
///
/// A connection can fail just before the producer writes to it, for example on a suspended machine.
/// The consumer reports those messages as missed. If a producer does not wait for an older
/// consumer, the messages that it sends before the consumer discovers it are reported too. That
/// does not apply with [`with_max_producers`](ConsumerBuilder::with_max_producers), or if the
/// producer closes before it is discovered.
///
/// Dropping a consumer does not recall the messages that are in flight. If you replace the consumer
/// of a long history faster than a slow link delivers them, it makes no progress, so reuse
/// consumers.
///
/// # Cancel safety
/// The subscription belongs to the consumer, so dropping the future of [`recv`](Self::recv) or of a
/// [condition](Self::when) neither ends the subscription nor loses a message. After the consumer is
/// dropped, a new consumer can subscribe immediately.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) {
/// let mut consumer = network.streams().consume::<String>();
/// while let Some(message) = consumer.recv().await {
///     println!("{message}");
/// }
/// # }
/// ```
#[doc(alias("subscribe", "subscriber"))]
pub struct Consumer<D> {
    stream: StreamId,
    pub(super) inbox: Arc<ConsumerInbox>,
    /// The segment that is currently being read.
    current: Option<Delivery>,
    /// The position after the last fully consumed segment of each producer.
    position: Position,
    skips_undecodable: bool,
    /// The error for the undecodable message at which the consumer has stopped.
    failure: Option<Stopped>,
    pub(super) table: watch::Sender<SubscriptionTable>,
    pub(super) events: WeakEventSender<Event>,
    /// Cancelled to close the consumer.
    pub(super) close: CancellationToken,
    runtime: Arc<dyn Runtime>,
    _handle: HandleGuard,
    message: PhantomData<fn() -> D>,
}

/// The metadata of a received message, returned by [`Consumer::recv_with_meta`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Meta {
    /// The node that sent the message.
    pub producer: PeerId,
    /// The sequence number of the message. Missed and filtered messages leave gaps.
    ///
    /// For a [log](crate::logs) or the outputs of a group, this is the message's offset. Otherwise,
    /// a restarted producer starts again at 0. To resume later, store the consumer's
    /// [position](Consumer::position) instead.
    pub sequence: u64,
    /// The producer's wall-clock time when it started the batch that contains the message. At high
    /// message rates, this is slightly before the message was sent.
    pub timestamp: WallTime,
}

impl<D: Datum> Consumer<D> {
    /// Waits for the next message.
    ///
    /// Returns `None` once the consumer has stopped, usually because the node has shut down.
    /// [`stopped`](Self::stopped) then returns the reason.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(mut consumer: smalti::Consumer<String>) {
    /// while let Some(message) = consumer.recv().await {
    ///     println!("{message}");
    /// }
    /// # }
    /// ```
    pub async fn recv(&mut self) -> Option<D> {
        self.recv_with_meta().await.map(|(message, _)| message)
    }

    /// Waits for the next message, and returns it with its metadata.
    ///
    /// Returns `None` once the consumer has stopped.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(mut consumer: smalti::Consumer<String>) {
    /// while let Some((message, meta)) = consumer.recv_with_meta().await {
    ///     println!("{} #{}: {message}", meta.producer, meta.sequence);
    /// }
    /// # }
    /// ```
    pub async fn recv_with_meta(&mut self) -> Option<(D, Meta)> {
        poll_fn(|cx| self.poll_recv(cx)).await
    }

    /// Waits for at least one message, and appends up to `limit` available messages to `messages`.
    ///
    /// Returns the number of appended messages, which is at most 16,384. The result is 0 only if
    /// the consumer has stopped or `limit` is 0.
    ///
    /// For small messages, this is faster than calling [`recv`](Self::recv) repeatedly. See also
    /// [`Producer::send_many`](super::Producer::send_many).
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(mut consumer: smalti::Consumer<u64>) {
    /// let mut batch = Vec::new();
    /// while consumer.recv_many(&mut batch, 1_024).await > 0 {
    ///     println!("sum: {}", batch.drain(..).sum::<u64>());
    /// }
    /// # }
    /// ```
    pub async fn recv_many(&mut self, messages: &mut Vec<D>, limit: usize) -> usize {
        let mut received = 0;
        let limit = limit.min(RECV_BATCH_MAX);
        poll_fn(|cx| {
            while received < limit {
                match self.poll_recv(cx) {
                    Poll::Ready(Some((message, _))) => {
                        messages.push(message);
                        received += 1;
                    }
                    Poll::Pending if received == 0 => return Poll::Pending,
                    Poll::Ready(None) | Poll::Pending => break,
                }
            }
            Poll::Ready(received)
        })
        .await
    }

    /// Returns the next message without waiting.
    ///
    /// # Errors
    /// - [`TryRecvError::Empty`] if no message is buffered.
    /// - [`TryRecvError::Closed`] if the consumer has stopped and its buffer is empty.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(mut consumer: smalti::Consumer<String>) {
    /// while let Ok(message) = consumer.try_recv() {
    ///     println!("{message}");
    /// }
    /// # }
    /// ```
    pub fn try_recv(&mut self) -> Result<D, TryRecvError> {
        match self.poll_recv(&Context::from_waker(Waker::noop())) {
            Poll::Ready(Some((message, _))) => Ok(message),
            Poll::Ready(None) => Err(TryRecvError::Closed(
                self.stopped().unwrap_or(Stopped::ShutDown),
            )),
            Poll::Pending => Err(TryRecvError::Empty),
        }
    }

    /// Polls for a message.
    fn poll_recv(&mut self, cx: &Context<'_>) -> Poll<Option<(D, Meta)>> {
        loop {
            let Some(delivery) = &mut self.current else {
                if self.failure.is_some() {
                    return Poll::Ready(None);
                }
                match self.inbox.poll_take(cx) {
                    Poll::Ready(Some(delivery)) => self.current = Some(delivery),
                    Poll::Ready(None) => return Poll::Ready(None),
                    Poll::Pending => return Poll::Pending,
                }
                continue;
            };
            let timestamp = delivery.segment.at();
            let Some((sequence, bytes)) = delivery.segment.take() else {
                if let Some((producer, producer_position)) = delivery.position() {
                    self.position.set(producer, producer_position);
                }
                self.current = None;
                continue;
            };
            self.inbox.count_read(1);
            let producer = delivery.from.peer;
            match delivery.from.decode(bytes) {
                Ok(message) => {
                    let meta = Meta {
                        producer,
                        sequence,
                        timestamp,
                    };
                    return Poll::Ready(Some((message, meta)));
                }
                Err(error) if !self.skips_undecodable => self.stop_before(sequence, error),
                // Skip the message, because later ones may still be decodable.
                Err(error) => {
                    delivery.from.skip_undecodable(sequence, &error);
                    self.emit(Event::Undecodable {
                        peer: producer,
                        sequence,
                        error,
                    });
                    self.emit(Event::Lagged {
                        peer: producer,
                        messages: 1,
                    });
                }
            }
        }
    }
}

impl<D> Consumer<D> {
    /// Returns the position after the last message that this consumer has returned from each
    /// producer.
    ///
    /// Pass the position to [`Start::After`] to resume with another consumer, even after the node
    /// has restarted. To process each message exactly once, store the position atomically with the
    /// results of processing.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::streams::Start;
    ///
    /// let mut consumer = network.streams().consume::<String>();
    /// consumer.recv().await;
    /// let start = Start::After(consumer.position());
    /// drop(consumer);
    ///
    /// let resumed = network.streams().consumer::<String>().start(start).build()?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn position(&self) -> Position {
        let mut position = self.position.clone();
        if let Some((producer, producer_position)) =
            self.current.as_ref().and_then(Delivery::position)
        {
            position.set(producer, producer_position);
        }
        let has_unread = self
            .current
            .as_ref()
            .is_some_and(|it| it.segment.left() > 0);
        if !has_unread && self.failure.is_none() {
            self.inbox.skip_empty(&mut position);
        }
        // Before the first message, the position is the start of the first subscription.
        if position == Position::default()
            && let Some((producer, start)) = self.inbox.first_position()
        {
            position.set(producer, start);
        }
        position
    }

    /// Stops the consumer at the message that it has just taken from the current segment.
    #[cold]
    fn stop_before(&mut self, offset: u64, error: DecodeError) {
        // A position in a log names the epoch of the preceding message. At the start of a segment,
        // that message may have another epoch, and the stored position is already correct.
        if let Some(delivery) = self.current.take()
            && offset > delivery.segment.first()
            && let Some((key, mut position)) = delivery.position()
        {
            position.next = offset;
            self.position.set(key, position);
        }
        let reason = Stopped::UndecodableMessage { offset, error };
        self.table.end(reason.clone());
        self.failure = Some(reason);
        self.close.cancel();
    }

    pub(super) fn emit(&self, event: Event) {
        self.events.send(event);
    }

    /// Returns the id of the stream.
    #[must_use]
    pub const fn stream_id(&self) -> StreamId {
        self.stream
    }

    /// Returns the reason why the consumer has stopped, or `None` if it is running.
    #[must_use]
    pub fn stopped(&self) -> Option<Stopped> {
        self.failure.clone().or_else(|| self.table.stopped())
    }

    /// Returns a factory for conditions on this consumer's subscriptions.
    pub fn when(&self) -> StreamConditions {
        StreamConditions::new(self.table.clone())
    }

    /// Returns whether the [`online_when`](ConsumerBuilder::online_when) condition is met.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.table.get().is_online()
    }

    /// Returns the state and counters for each producer, including those that are not currently
    /// subscribed to.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.table.get().stats(self.runtime.now())
    }

    /// Returns the producers that the consumer is currently subscribed to.
    #[must_use]
    pub fn producers(&self) -> Vec<PeerId> {
        self.table.get().peers().collect()
    }

    /// Returns a receiver of future events, such as subscriptions, refusals and missed messages.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(consumer: smalti::Consumer<String>) {
    /// use futures_util::StreamExt;
    ///
    /// let mut events = consumer.events();
    /// while let Some(event) = events.next().await {
    ///     println!("{event:?}");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn events(&self) -> Events<Event> {
        self.events.subscribe()
    }
}

impl<D: Datum> Stream for Consumer<D> {
    type Item = D;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<D>> {
        self.get_mut()
            .poll_recv(cx)
            .map(|received| received.map(|(message, _)| message))
    }
}

impl<D> Drop for Consumer<D> {
    fn drop(&mut self) {
        self.close.cancel();
    }
}

impl<D> fmt::Debug for Consumer<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("stream", &self.stream)
            .finish_non_exhaustive()
    }
}

/// The fields of a [`Consumer`] that do not depend on the message type.
pub(super) struct ConsumerParts {
    stream: StreamId,
    pub(super) inbox: Arc<ConsumerInbox>,
    pub(super) table: watch::Sender<SubscriptionTable>,
    events: WeakEventSender<Event>,
    pub(super) close: CancellationToken,
    runtime: Arc<dyn Runtime>,
    /// The initial position.
    pub(super) position: Position,
    pub(super) skips_undecodable: bool,
    handle: HandleGuard,
}

impl<D> From<ConsumerParts> for Consumer<D> {
    fn from(parts: ConsumerParts) -> Self {
        let ConsumerParts {
            stream,
            inbox,
            table,
            events,
            close,
            runtime,
            position,
            skips_undecodable,
            handle,
        } = parts;
        let current = None;
        let message = PhantomData;
        Self {
            stream,
            inbox,
            current,
            position,
            skips_undecodable,
            failure: None,
            table,
            events,
            close,
            runtime,
            _handle: handle,
            message,
        }
    }
}

/// A builder for a [`Consumer`], created by [`Streams::consumer`].
///
/// # Examples
/// ```no_run
/// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::streams::Start;
///
/// let consumer = network
///     .streams()
///     .consumer::<String>()
///     .with_stream_id("logs")
///     .start(Start::Last(100))
///     .build()?;
/// # Ok(()) }
/// ```
#[must_use]
pub struct ConsumerBuilder<D> {
    streams: Streams,
    settings: ConsumerSettings,
    message: PhantomData<fn() -> D>,
}

struct ConsumerSettings {
    stream: Option<StreamId>,
    capacity: Capacity,
    predicates: Vec<PeerPredicate>,
    excludes_local: bool,
    is_best_effort: bool,
    validators: Validators,
    preferences: Vec<Preference>,
    criteria: Option<Criteria>,
    online_when: PeerCondition,
    config: Config,
}

impl<D: Datum> ConsumerBuilder<D> {
    fn new(streams: Streams) -> Self {
        let settings = ConsumerSettings {
            stream: None,
            capacity: Capacity::default(),
            predicates: Vec::new(),
            excludes_local: false,
            is_best_effort: false,
            validators: Validators::default(),
            preferences: Vec::new(),
            criteria: None,
            online_when: PeerCondition::default(),
            config: Config::default(),
        };
        Self {
            streams,
            settings,
            message: PhantomData,
        }
    }

    /// Sets the stream id. By default, the id is [derived](Datum::stream_id) from the message type.
    ///
    /// If neither end sets an id, a producer whose type has another name, crate or module
    /// [refuses](super::SubscriptionRefusal::TypeDiffers) the consumer. If either end sets one, the
    /// types are not compared. Pass `D::stream_id()` to skip the comparison without changing the
    /// id.
    pub fn with_stream_id(mut self, stream: impl Into<StreamId>) -> Self {
        self.settings.stream = Some(stream.into());
        self
    }

    /// Subscribes only to producers whose node satisfies `predicate` and all previously added
    /// predicates.
    ///
    /// The predicate is evaluated again whenever the node's catalog entry or round-trip time
    /// changes.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(builder: smalti::streams::ConsumerBuilder<String>) {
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

    /// Makes the consumer best effort, so that watching a stream does not change it.
    ///
    /// A producer never waits for a best-effort consumer. If its queue is full, the consumer misses
    /// messages, which it reports as [`Lagged`](Event::Lagged). The consumer counts towards none of
    /// the producer's conditions, so it does not bring the producer online. It causes no other
    /// consumer to be disconnected or to wait for a slot, and neither delays nor fails `close`. It
    /// still uses bandwidth, counts towards the producer's 64 criteria that are not indexed, and
    /// can delay the shutdown of the producer's node by 5 s.
    ///
    /// At its queue limit, a producer first disconnects the best-effort consumers until they
    /// together occupy less than one buffer, even if it has a history. Such a consumer
    /// resubscribes, and reports the gap before its next message.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let monitor = network.streams().consumer::<String>().best_effort().build()?;
    /// # Ok(()) }
    /// ```
    pub const fn best_effort(mut self) -> Self {
        self.settings.is_best_effort = true;
        self
    }

    /// Ignores the producer on this node. By default, a consumer also receives its own node's
    /// messages, with the same ordering and backpressure as those of other nodes.
    pub const fn exclude_local(mut self) -> Self {
        self.settings.excludes_local = true;
        self
    }

    /// Adds a predicate on producers. This is an alias of [`require`](Self::require).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.streams().consumer::<String>();
    /// let consumer = builder.subscribe_if(|peer| peer.has_tag(&"eu".into())).build()?;
    /// # Ok(()) }
    /// ```
    pub fn subscribe_if(
        self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.require(predicate)
    }

    /// Subscribes only to producers whose node has a [ticket](crate::tickets) that `validator`
    /// accepts.
    ///
    /// If this method is called several times, the node needs a valid ticket for each validator.
    /// The consumer unsubscribes when a ticket expires, unless the node has obtained another one.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network, keys: smalti::tickets::KeySet)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.streams().consumer::<String>();
    /// use smalti::tickets::Jwt;
    ///
    /// let validator = Jwt::with_keys(&keys).allow_issuer("ops");
    /// let consumer = builder.require_ticket(validator).build()?;
    /// # Ok(()) }
    /// ```
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.settings.validators.push(validator);
        self
    }

    /// Sets the maximum number of buffered messages, which can be exceeded by one batch per
    /// producer.
    ///
    /// The default is 1,024 messages or 1 MiB, whichever is larger. Regardless of this setting, the
    /// buffer holds at most 16 MiB, or a single batch.
    pub const fn with_buffer_size(mut self, messages: usize) -> Self {
        self.settings.capacity = Capacity::of(messages);
        self
    }

    /// Sets the retry delays after a producer has failed or refused the subscription.
    ///
    /// By default, the delay starts at 100 ms and doubles up to 5 s. Random jitter reduces each
    /// delay by up to half.
    pub const fn with_backoff(mut self, backoff: Backoff) -> Self {
        self.settings.config.backoff = backoff;
        self
    }

    /// Receives only the messages that match `criteria`. By default, all messages are received.
    ///
    /// Producers evaluate the criteria, so other messages are not sent over the network. Filtered
    /// messages leave gaps in the sequence numbers, but are not counted as missing.
    ///
    /// Producers index criteria that require [`is`](super::Field::is) or
    /// [`starts_with`](super::Field::starts_with), so a node can have a consumer for each of
    /// thousands of topics. A producer evaluates up to 64 [other criteria](Criteria#limits), and
    /// refuses consumers that would exceed this limit. [`Consumer::stats`] reports the refusal.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::Criteria;
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Order { amount: u64 }
    ///
    /// let large = Criteria::field("amount").above(1_000);
    /// let consumer = network.streams().consumer::<Order>().with_criteria(large).build()?;
    /// # Ok(()) }
    /// ```
    pub fn with_criteria(mut self, criteria: Criteria) -> Self {
        self.settings.criteria = Some(criteria);
        self
    }

    /// Subscribes to at most `max` producers, selected by the configured preferences. Zero is
    /// treated as one. By default, there is no limit.
    ///
    /// If a producer fails, refuses the subscription or is at capacity, the next best producer
    /// replaces it immediately.
    ///
    /// The consumer switches away from a working producer only after another one has been better
    /// for 5 to 10 s, or as soon as the round-trip time of a better one is first measured. A
    /// round-trip time counts as better only if it is lower by a quarter and by at least 2 ms. The
    /// consumer subscribes to the new producer before it leaves the old one. The old producer still
    /// delivers the messages that it has queued by then.
    pub const fn with_max_producers(mut self, max: usize) -> Self {
        self.settings.config.max_producers = Some(max);
        self
    }

    /// Prefers producers with a lower round-trip time.
    ///
    /// A producer ranks last until its round-trip time is measured, which can take 30 s or longer
    /// after the node has started.
    ///
    /// Preferences apply in the order in which they are added, so later ones only break ties. They
    /// have no effect without [`with_max_producers`](Self::with_max_producers).
    pub fn prefer_near(self) -> Self {
        self.prefer(Preference::Near)
    }

    /// Prefers producers that have more of `tags`. See [`prefer_near`](Self::prefer_near) for how
    /// preferences are combined.
    pub fn prefer_tags<M>(self, tags: impl OneOrMany<Tag, M>) -> Self {
        let mut list = Vec::new();
        tags.append_to(&mut list);
        self.prefer(Preference::Tags(list.into_iter().collect()))
    }

    fn prefer(mut self, preference: Preference) -> Self {
        self.settings.preferences.push(preference);
        self
    }

    /// Sets the position at which the first subscription to each producer starts.
    ///
    /// The default is [`Start::Now`]. Other positions replay the producer's
    /// [history](super::ProducerBuilder::with_history). With
    /// [`with_max_producers`](Self::with_max_producers), the setting also applies to each
    /// replacement producer.
    pub fn start(mut self, start: Start) -> Self {
        self.settings.config.start = start;
        self
    }

    /// Requests a folded state whose type name has this digest, followed by the later messages.
    pub(super) const fn with_state(mut self, state: Digest) -> Self {
        self.settings.config.state = Some(state);
        self
    }

    /// Builds the consumer like [`build`](Self::build), and also returns its task set.
    pub(super) fn build_with_tasks(self) -> Result<(Consumer<D>, Tasks), Error> {
        let tasks = self.streams.tasks().clone();
        Ok((self.build()?, tasks))
    }

    /// Sets the condition under which the consumer is online. By default, it is online while it is
    /// subscribed to at least one producer.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.streams().consumer::<String>();
    /// let consumer = builder.online_when(|producers| producers.minimum_of(2)).build()?;
    /// consumer.when().online().await?;
    /// # Ok(()) }
    /// ```
    pub fn online_when(mut self, condition: impl FnOnce(PeerCondition) -> PeerCondition) -> Self {
        self.settings.online_when = condition(PeerCondition::default());
        self
    }

    /// Creates the consumer, which discovers and subscribes to producers until it is dropped.
    ///
    /// # Errors
    /// Fails if the criteria exceed the limits, if the start is an offset, or if the node is
    /// shutting down.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut consumer = network.streams().consumer::<String>().build()?;
    /// while let Some(line) = consumer.recv().await {
    ///     println!("{line}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn build(self) -> Result<Consumer<D>, Error> {
        self.streams.build_consumer(self.settings)
    }
}

impl<D> fmt::Debug for ConsumerBuilder<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("stream", &self.settings.stream)
            .finish_non_exhaustive()
    }
}

impl Streams {
    /// Creates a consumer of `D` with default settings for the stream that is named after the type.
    ///
    /// The consumers of one node do not divide the messages, so each receives the whole stream.
    /// After the node has shut down, the returned consumer is closed and reports
    /// [`Stopped::ShutDown`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) {
    /// let mut consumer = network.streams().consume::<String>();
    /// let first = consumer.recv().await;
    /// # }
    /// ```
    #[must_use]
    pub fn consume<D: Datum>(&self) -> Consumer<D> {
        match self.consumer::<D>().build() {
            Ok(consumer) => consumer,
            Err(error) if error.kind() == ErrorKind::Stopped => {
                self.ended_consumer(Stopped::ShutDown)
            }
            Err(error) => self.ended_consumer(Stopped::Failed(error.to_string().into())),
        }
    }

    /// Returns a builder for a consumer of `D`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = network.streams().consumer::<String>();
    /// let consumer = builder.with_stream_id("logs").exclude_local().build()?;
    /// # Ok(()) }
    /// ```
    pub fn consumer<D: Datum>(&self) -> ConsumerBuilder<D> {
        ConsumerBuilder::new(self.clone())
    }

    fn build_consumer<D: Datum>(&self, settings: ConsumerSettings) -> Result<Consumer<D>, Error> {
        if self.0.shutdown.is_cancelled() {
            return Err(shutting_down());
        }
        if matches!(settings.config.start, Start::Offset(_)) {
            return Err(smalti_base::error::invalid_input(
                "a stream has no offsets; use Start::After with a position, or use a log",
            ));
        }
        if let Some(criteria) = &settings.criteria {
            criteria.check()?;
        }
        let schema = D::schema();
        let stream = settings.stream.unwrap_or_else(D::stream_id);
        let app_events = EventSender::new(BACKLOG);
        let capacity = settings
            .capacity
            .varied(self.0.tasks.runtime().variation().queue_len);
        let mut parts = self.consumer_parts(stream, capacity, app_events.downgrade());
        if let Start::After(position) = &settings.config.start {
            parts.position = position.clone();
        }
        let rng = ChaCha8Rng::from_seed(self.0.tasks.runtime().seed("consumer"));
        let name = name::<D>(stream);
        consumer_worker::start(
            self,
            consumer_worker::ConsumerWorkerParams {
                subscribe: Subscribe {
                    stream,
                    schema,
                    consumer: ConsumerNumber(self.0.consumers.fetch_add(1, Ordering::Relaxed)),
                    criteria: settings.criteria,
                    is_best_effort: settings.is_best_effort,
                },
                message_type: compared_type::<D>(settings.stream),
                has_producer_limit: settings.config.max_producers.is_some(),
                machine: ConsumerMachine::new(
                    Config {
                        created_at: self.0.tasks.runtime().now(),
                        ..settings.config
                    },
                    rng,
                ),
                criteria: consumer_worker::ProducerCriteria {
                    predicates: settings.predicates,
                    excludes_local: settings.excludes_local,
                    gate: self.0.gates.open(&*name, settings.validators),
                    preferences: settings.preferences,
                },
                online_when: settings.online_when,
                inbox: parts.inbox.clone(),
                table: parts.table.clone(),
                app_events,
                meter: self.0.meters.open((stream, Direction::Consumed), &name),
                close: parts.close.clone(),
            },
        );
        Ok(parts.into())
    }

    pub(super) fn consumer_parts(
        &self,
        stream: StreamId,
        capacity: Capacity,
        events: WeakEventSender<Event>,
    ) -> ConsumerParts {
        ConsumerParts {
            stream,
            inbox: Arc::new(ConsumerInbox::new(capacity)),
            table: watch::Sender::new(SubscriptionTable::default()),
            events,
            close: self.0.shutdown.child_token(),
            runtime: self.0.tasks.runtime().clone(),
            position: Position::default(),
            skips_undecodable: true,
            handle: self.0.tasks.open_handle(),
        }
    }

    fn ended_consumer<D: Datum>(&self, reason: Stopped) -> Consumer<D> {
        let parts = self.consumer_parts(D::stream_id(), Capacity::of(0), WeakEventSender::ended());
        parts.inbox.close();
        parts.table.end(reason);
        parts.into()
    }
}
