//! The consuming end, as applications see it.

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
use smalti_base::id::{Digest, PeerId, StreamId, Tag};
use smalti_base::time::WallTime;
use smalti_discovery::{OneOrMany, PeerEntry, PeerInfo};
use smalti_messaging::datum::{Datum, decode_by};
use smalti_messaging::streams::consumer::{Config, Event, Machine};
use smalti_messaging::streams::history::{Position, Start};
use smalti_messaging::streams::{Backoff, ConsumerNumber, Criteria, Subscribe};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use super::capacity::Capacity;
use super::condition::{Subscribers, When};
use super::consumer_worker;
use super::error::{ConsumerError, TryRecvError};
use super::handle::{Streams, name};
use super::inbox::{Delivery, Inbox};
use super::preference::Preference;
use super::roster::{Roster, Stats};
use crate::discovery::PeerPredicate;
use crate::meters::Direction;
use crate::runtime::Runtime;
use crate::task::Tasks;
use crate::task::events::{BACKLOG, Events};
use crate::task::stopped::Stopped;
use crate::task::watched::Watched;
use crate::tickets::{TicketValidator, Validators};

/// Messages that one call gives, at most: producers that are fast could keep it from ever returning.
const TOGETHER_MAX: usize = 16_384;

/// Receives the messages of all producers of a stream, also of those that come later.
///
/// It is a [`Stream`], which ends when the node shuts down. Messages of one producer come in the order in which they
/// were sent, and those of several in the order of arrival. An application that does not take them holds up
/// the producers, and may be disconnected by those without a history: what it then misses is counted
/// ([`stats`](Self::stats), [`events`](Self::events)). Dropping the consumer unsubscribes.
///
/// # Cancel safety
/// The subscription belongs to the consumer, so dropping the future of [`recv`](Self::recv) or of a
/// [condition](Self::when) neither ends the subscription nor loses a message. After the consumer is
/// dropped, a new consumer can subscribe immediately.
#[doc(alias("subscribe", "subscriber"))]
pub struct Consumer<D> {
    stream: StreamId,
    pub(super) inbox: Arc<Inbox>,
    /// What is being taken now.
    current: Option<Delivery>,
    /// Where it stands after the last segment of each producer of which it has taken all.
    position: Position,
    pub(super) roster: Arc<Watched<Roster>>,
    pub(super) events: broadcast::WeakSender<Event>,
    /// Ends the consumer when it is cancelled.
    pub(super) close: CancellationToken,
    runtime: Arc<dyn Runtime>,
    message: PhantomData<fn() -> D>,
}

/// Where a message comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Meta {
    /// The node that has sent it.
    pub producer: PeerId,
    /// Its number among the messages that the producer has sent since it was made: what is missing leaves a hole. A producer that starts again begins at 0, also one
    /// with a durable history: to go on later, store the consumer's [position](Consumer::position).
    pub sequence: u64,
    /// The producer's wall clock when it began the segment in which the message came: at the message, or shortly before it
    /// where many are sent.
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
    pub async fn recv(&mut self) -> Option<D> {
        self.recv_with_meta().await.map(|(message, _)| message)
    }

    /// The next message, and where it comes from; `None` once the node has shut down. Cancellation safe.
    pub async fn recv_with_meta(&mut self) -> Option<(D, Meta)> {
        poll_fn(|cx| self.poll_recv(cx)).await
    }

    /// Waits for the next message, and appends it to `messages` with all that have arrived behind it, up to `limit` in all and 16,384 at a time. Gives how many those are: 0
    /// where the node has shut down, or `limit` is 0. Cancellation safe.
    ///
    /// For small messages this is faster than to take them one by one. [`Producer::send_many`](super::Producer::send_many) is its other end.
    pub async fn recv_many(&mut self, messages: &mut Vec<D>, limit: usize) -> usize {
        let (mut received, limit) = (0, limit.min(TOGETHER_MAX));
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

    /// The next message, if it has arrived.
    ///
    /// # Errors
    /// [`TryRecvError`] where there is none.
    pub fn try_recv(&mut self) -> Result<D, TryRecvError> {
        match self.poll_recv(&Context::from_waker(Waker::noop())) {
            Poll::Ready(Some((message, _))) => Ok(message),
            Poll::Ready(None) => Err(TryRecvError::Closed(
                self.stopped().unwrap_or(Stopped::ShutDown),
            )),
            Poll::Pending => Err(TryRecvError::Empty),
        }
    }

    fn poll_recv(&mut self, cx: &Context<'_>) -> Poll<Option<(D, Meta)>> {
        loop {
            let Some(delivery) = &mut self.current else {
                match self.inbox.poll_take(cx) {
                    Poll::Ready(Some(delivery)) => self.current = Some(delivery),
                    Poll::Ready(None) => return Poll::Ready(None),
                    Poll::Pending => return Poll::Pending,
                }
                continue;
            };
            let timestamp = delivery.segment.at();
            let Some((sequence, bytes)) = delivery.segment.take() else {
                if let Some((producer, place)) = delivery.place() {
                    self.position.set(producer, place);
                }
                self.current = None;
                continue;
            };
            let producer = delivery.from.peer;
            match decode_by(bytes, delivery.from.writer.get()) {
                Ok(message) => {
                    let meta = Meta {
                        producer,
                        sequence,
                        timestamp,
                    };
                    return Poll::Ready(Some((message, meta)));
                }
                // Those after it can be read all the same.
                Err(error) => {
                    delivery.from.pass_over(sequence, &error);
                    self.tell(Event::Lagged {
                        peer: producer,
                        messages: 1,
                    });
                }
            }
        }
    }
}

impl<D> Consumer<D> {
    /// Where it stands with each producer: after the messages that it has given out. Another consumer can go on from here, also after a restart of the node, with
    /// [`Start::After`]. Store it in one write with what you have made of the messages: then each counts once.
    #[must_use]
    pub fn position(&self) -> Position {
        let mut position = self.position.clone();
        if let Some((producer, place)) = self.current.as_ref().and_then(Delivery::place) {
            position.set(producer, place);
        }
        position
    }

    fn tell(&self, event: Event) {
        if let Some(events) = self.events.upgrade() {
            // Fails only where nobody listens.
            let _ = events.send(event);
        }
    }

    /// The stream.
    #[must_use]
    pub const fn stream_id(&self) -> StreamId {
        self.stream
    }

    /// Returns the reason why the consumer has stopped, or `None` if it is running.
    #[must_use]
    pub fn stopped(&self) -> Option<Stopped> {
        self.roster.stopped()
    }

    /// Conditions on who produces.
    pub fn when(&self) -> When {
        When::new(self.roster.clone())
    }

    /// Whether what `online_when` asks for is met.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.roster.get().is_online()
    }

    /// How it goes with each producer, those included that are not subscribed to at present.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.roster.get().stats(self.runtime.now())
    }

    /// The producers that are subscribed to now.
    #[must_use]
    pub fn producers(&self) -> Vec<PeerId> {
        self.roster.get().peers().collect()
    }

    /// What happens from now on: to whom it subscribes, who refuses or ends it, what is missing.
    #[must_use]
    pub fn events(&self) -> Events<Event> {
        Events::new(&self.events)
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

/// What a [`Consumer`] is made of.
struct Parts {
    stream: StreamId,
    inbox: Arc<Inbox>,
    roster: Arc<Watched<Roster>>,
    events: broadcast::WeakSender<Event>,
    close: CancellationToken,
    runtime: Arc<dyn Runtime>,
    /// Where it stands with producers that it has not met yet.
    position: Position,
}

impl<D> From<Parts> for Consumer<D> {
    fn from(parts: Parts) -> Self {
        let Parts {
            stream,
            inbox,
            roster,
            events,
            close,
            runtime,
            position,
        } = parts;
        let (current, message) = (None, PhantomData);
        Self {
            stream,
            inbox,
            current,
            position,
            roster,
            events,
            close,
            runtime,
            message,
        }
    }
}

/// How a consumer is made. What is not set keeps its default.
#[must_use]
pub struct ConsumerBuilder<D> {
    streams: Streams,
    settings: ConsumerSettings,
    message: PhantomData<fn() -> D>,
}

/// What a [`ConsumerBuilder`] collects.
struct ConsumerSettings {
    stream: Option<StreamId>,
    capacity: Capacity,
    predicates: Vec<PeerPredicate>,
    excludes_local: bool,
    validators: Validators,
    preferences: Vec<Preference>,
    criteria: Option<Criteria>,
    online_when: Subscribers,
    config: Config,
}

impl<D: Datum> ConsumerBuilder<D> {
    fn new(streams: Streams) -> Self {
        let settings = ConsumerSettings {
            stream: None,
            capacity: Capacity::default(),
            predicates: Vec::new(),
            excludes_local: false,
            validators: Validators::default(),
            preferences: Vec::new(),
            criteria: None,
            online_when: Subscribers::default(),
            config: Config::default(),
        };
        Self {
            streams,
            settings,
            message: PhantomData,
        }
    }

    /// Names the stream. Default: the name that follows from the messages' type.
    pub fn with_stream_id(mut self, stream: impl Into<StreamId>) -> Self {
        self.settings.stream = Some(stream.into());
        self
    }

    /// Subscribes only to producers whose node satisfies `predicate` and all previously added
    /// predicates.
    ///
    /// The predicate is evaluated again whenever the node's catalog entry or round-trip time
    /// changes.
    pub fn require(
        mut self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.settings.predicates.push(Arc::new(predicate));
        self
    }

    /// Ignores the producer on this node. By default, a consumer also receives its own node's
    /// messages, with the same ordering and backpressure as those of other nodes.
    pub const fn exclude_local(mut self) -> Self {
        self.settings.excludes_local = true;
        self
    }

    /// The same as [`require`](Self::require).
    pub fn subscribe_if(
        self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.require(predicate)
    }

    /// Subscribes only to producers whose node has a [ticket](crate::tickets) that `validator` takes; where this is called several times, a good ticket for each. One whose
    /// ticket expires is unsubscribed from, unless it has another by then.
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.settings.validators.push(validator);
        self
    }

    /// The most messages that wait for the application, but for one segment of each producer. Default: 1,024, and more as long as
    /// they are less than 1 MiB together. More than 64 MiB do not wait, however few messages that is.
    pub const fn with_buffer_size(mut self, messages: usize) -> Self {
        self.settings.capacity = Capacity::of(messages);
        self
    }

    /// How long to wait before a producer that has failed or refused is asked again. Default: 100 ms, doubled each
    /// time up to 5 s, up to half of it taken away at random.
    pub const fn with_backoff(mut self, backoff: Backoff) -> Self {
        self.settings.config.backoff = backoff;
        self
    }

    /// Receives only the messages that `criteria` choose. Producers evaluate them, so that others are not even sent; they
    /// leave holes in the sequence numbers, and are not counted as missing. Default: all.
    ///
    /// A producer evaluates up to 64 different criteria, and refuses a consumer that has one more. Consumers with
    /// equal criteria share the work.
    pub fn with_criteria(mut self, criteria: Criteria) -> Self {
        self.settings.criteria = Some(criteria);
        self
    }

    /// Subscribes to no more producers than these, to the best by what is preferred. Default: to all. At least one.
    ///
    /// When one fails, refuses, or lets the consumer wait, the next best takes its place at once. A better one takes
    /// the place of another only after it has been better for five to ten seconds, for round-trip times by a quarter
    /// and two milliseconds at least. The consumer is subscribed to the new one then before the other is asked to
    /// end, so that nothing that the other has taken in by then is lost.
    pub const fn with_max_producers(mut self, max: usize) -> Self {
        self.settings.config.max_producers = Some(max);
        self
    }

    /// Prefers producers with a shorter round-trip time, where those preferences that were stated before leave a
    /// choice. It matters only with [`with_max_producers`](Self::with_max_producers).
    pub fn prefer_near(self) -> Self {
        self.prefer(Preference::Near)
    }

    /// Prefers producers that have more of `tags`, as [`prefer_near`](Self::prefer_near).
    pub fn prefer_tags<M>(self, tags: impl OneOrMany<Tag, M>) -> Self {
        let mut list = Vec::new();
        tags.append_to(&mut list);
        self.prefer(Preference::Tags(list.into_iter().collect()))
    }

    /// Prefers producers for which `cost` gives less, as [`prefer_near`](Self::prefer_near). It is asked when an entry
    /// changes, and every five seconds.
    pub fn prefer_by(self, cost: impl Fn(&PeerEntry) -> u64 + Send + Sync + 'static) -> Self {
        self.prefer(Preference::By(Arc::new(cost)))
    }

    fn prefer(mut self, preference: Preference) -> Self {
        self.settings.preferences.push(preference);
        self
    }

    /// Where to begin with each producer: with what it sends from now on (default), or with what it has [kept](super::ProducerBuilder::with_history). With
    /// [`with_max_producers`](Self::with_max_producers) this holds for each producer that takes the place of another, too.
    pub fn start(mut self, start: Start) -> Self {
        self.settings.config.start = start;
        self
    }

    /// Asks for a state of this type, and what came after it.
    pub(super) const fn viewing(mut self, state: Digest) -> Self {
        self.settings.config.state = Some(state);
        self
    }

    /// The same as [`build`](Self::build), with the tasks that the consumer is of.
    pub(super) fn build_with_tasks(self) -> Result<(Consumer<D>, Tasks), ConsumerError> {
        let tasks = self.streams.tasks().clone();
        Ok((self.build()?, tasks))
    }

    /// When the consumer counts as online. Default: while it is subscribed to any producer.
    pub fn online_when(mut self, condition: impl FnOnce(Subscribers) -> Subscribers) -> Self {
        self.settings.online_when = condition(Subscribers::default());
        self
    }

    /// Makes the consumer. It looks for producers at once, and as long as it lives.
    ///
    /// # Errors
    /// [`ConsumerError`].
    pub fn build(self) -> Result<Consumer<D>, ConsumerError> {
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
    /// Every consumer receives every message, even if a node has several consumers. After the node
    /// has shut down, the returned consumer is closed and reports [`Stopped::ShutDown`].
    #[must_use]
    pub fn consume<D: Datum>(&self) -> Consumer<D> {
        match self.consumer::<D>().build() {
            Ok(consumer) => consumer,
            Err(ConsumerError::ShuttingDown) => self.ended_consumer(Stopped::ShutDown),
            Err(error) => self.ended_consumer(Stopped::Failed(error.to_string())),
        }
    }

    /// Returns a builder for a consumer of `D`.
    pub fn consumer<D: Datum>(&self) -> ConsumerBuilder<D> {
        ConsumerBuilder::new(self.clone())
    }

    fn build_consumer<D: Datum>(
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
        let capacity = settings.capacity.varied(self.0.tasks.runtime().variation());
        let mut parts = self.consumer_parts(stream, capacity, notices.downgrade());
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
                excludes_local: settings.excludes_local,
                has_producer_limit: settings.config.max_producers.is_some(),
                machine: Machine::new(settings.config, rng),
                predicates: settings.predicates,
                gate: self.0.gates.open(&*name, settings.validators),
                preferences: settings.preferences,
                online_when: settings.online_when,
                inbox: parts.inbox.clone(),
                roster: parts.roster.clone(),
                notices,
                meter: self.0.meters.open((stream, Direction::Consumed), &name),
                close: parts.close.clone(),
                shutdown: self.0.shutdown.clone(),
            },
        );
        Ok(parts.into())
    }

    fn consumer_parts(
        &self,
        stream: StreamId,
        capacity: Capacity,
        events: broadcast::WeakSender<Event>,
    ) -> Parts {
        Parts {
            stream,
            inbox: Arc::new(Inbox::new(capacity)),
            roster: Arc::new(Watched::new(Roster::default())),
            events,
            close: self.0.shutdown.child_token(),
            runtime: self.0.tasks.runtime().clone(),
            position: Position::default(),
        }
    }

    fn ended_consumer<D: Datum>(&self, reason: Stopped) -> Consumer<D> {
        let (ended, _) = broadcast::channel(1);
        let parts = self.consumer_parts(D::stream_id(), Capacity::of(0), ended.downgrade());
        parts.inbox.close();
        parts.roster.end(reason);
        parts.into()
    }
}
