//! Consumers of the events that a group emits.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::error::{Error, shutting_down};
use smalti_base::id::{PeerId, StreamId};
use smalti_base::mutant;
use smalti_base::text::Name;
use smalti_collections::log::split_key;
use smalti_consensus::clients::{FollowEnd, GatewayRefusal, KeyFilter};
use smalti_consensus::event_log::{
    EventBatch, EventEpoch, EventPosition, EventStart, PositionError,
};
use smalti_consensus::events::{FilteredEvents, FollowStep, SelectedEvent};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::segment::{Header, Segment};
use smalti_messaging::streams::{ProducerInstance, ProducerPosition};
use tokio::sync::OwnedSemaphorePermit;

use super::access::check_key;
use super::error::LogError;
use crate::groups::clients::{EventClient, Followed};
use crate::groups::{Group, GroupBuilder, GroupCredentials, Groups, StateMachine, Stopped};
use crate::store::events::reader::EventStore;
use crate::streams::{Consumer, ConsumerEvent, ConsumerFeed, Position, Start, SubscriptionRefusal};
use crate::task::warn_limited;

/// A builder for a [`Consumer`] of a log or of a group's outputs.
///
/// The consumer reads from one member at a time, and prefers the local node. If that member fails
/// or loses contact with the leader, the consumer continues at another member without a gap or a
/// duplicate. [`Meta::sequence`](crate::streams::Meta::sequence) is the offset of a message. If an
/// upgrade changes the events that a command emits, members can have different events at one
/// offset.
///
/// If messages are no longer retained, the consumer skips them and reports
/// [`ConsumerEvent::Lagged`]. The consumer stops with [`Stopped::OffsetsReused`] if the group has
/// lost messages that the consumer has received, and with [`Stopped::InvalidOffset`] if it starts
/// beyond the end. If the log is deleted while the consumer is disconnected, the consumer keeps
/// waiting.
///
/// At a message that it cannot decode, the consumer stops with [`Stopped::UndecodableMessage`]. Its
/// [position](Consumer::position) stays before that message, so an upgraded consumer receives it.
/// To skip the message instead, [start at](Start::Offset) the next offset, or use
/// [`skip_undecodable`](Self::skip_undecodable).
///
/// If the log is deleted, a connected consumer stops with [`Stopped::Deleted`]. A consumer that was
/// disconnected stops with [`Stopped::OffsetsReused`] once the log is created again.
///
/// # Examples
/// ```no_run
/// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
/// let mut consumer = log.consumer().start(smalti::streams::Start::Oldest).build()?;
/// while let Some((message, meta)) = consumer.recv_with_meta().await {
///     println!("{}: {message}", meta.sequence);
/// }
/// eprintln!("stopped: {:?}", consumer.stopped());
/// # Ok(()) }
/// ```
#[must_use]
pub struct OutputConsumerBuilder<E> {
    target: Result<(Groups, Name, GroupCredentials), Error>,
    start: Result<EventStart, Position>,
    /// This node's events, if the builder was created by a member.
    pub(super) local: Option<Arc<EventStore>>,
    skips_undecodable: bool,
    /// Whether the events are the messages of a log, which can have keys.
    is_log: bool,
    filter: Option<KeyFilter>,
    /// See [`outputs_with_keys`](crate::internal::raw::outputs_with_keys).
    pub(crate) retains_keys: bool,
    message: PhantomData<fn() -> E>,
}

impl<M: StateMachine> GroupBuilder<M> {
    /// Returns a builder for a consumer of the group's [events](crate::groups::ApplyContext::emit),
    /// without joining the group.
    ///
    /// The consumer uses the keys and the required tickets of this builder. It needs no write key,
    /// but it needs the [write verifier](Self::with_write_verifier) if the group has one.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let group = network.groups().with_key(smalti::GroupKey::named("sequencer"));
    /// let blocks = group.outputs::<Vec<String>>().build()?;
    /// # Ok(()) }
    /// ```
    pub fn outputs<E: Datum>(self) -> OutputConsumerBuilder<E> {
        OutputConsumerBuilder {
            is_log: false,
            ..OutputConsumerBuilder::new(self.into_reader())
        }
    }
}

impl<M: StateMachine> Group<M> {
    /// Returns a builder for a consumer of the group's [events](crate::groups::ApplyContext::emit).
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(group: smalti::Group) -> Result<(), smalti::Error> {
    /// let start = smalti::streams::Start::Offset(1_000);
    /// let blocks = group.outputs::<Vec<String>>().start(start).build()?;
    /// # Ok(()) }
    /// ```
    pub fn outputs<E: Datum>(&self) -> OutputConsumerBuilder<E> {
        let credentials = GroupCredentials::new(self.id());
        let target = (self.groups().clone(), self.name().clone(), credentials);
        OutputConsumerBuilder {
            local: Some(self.member().events().clone()),
            is_log: false,
            ..OutputConsumerBuilder::new(Ok(target))
        }
    }
}

impl<E: Datum> OutputConsumerBuilder<E> {
    pub(crate) const fn new(target: Result<(Groups, Name, GroupCredentials), Error>) -> Self {
        Self {
            target,
            start: Ok(EventStart::Last(0)),
            local: None,
            skips_undecodable: false,
            is_log: true,
            filter: None,
            retains_keys: false,
            message: PhantomData,
        }
    }

    /// Sets the first message. The default is [`Start::Now`].
    ///
    /// `Start::Now` and [`Start::Last`] refer to the end of the log. For every kind of handle, that
    /// end is fixed by the time that the consumer has first
    /// [subscribed](crate::streams::StreamConditions::subscribed), and the consumer receives every
    /// message that is appended afterwards. Until then, its position can be empty.
    ///
    /// If the builder comes from a member that has been online, for example from `online_writer`,
    /// [`build`](Self::build) already fixes the start. That does not apply to a client, or to a
    /// `writer` that is still joining.
    ///
    /// With [`Start::After`], the consumer checks that the group still has the history that the
    /// position belongs to. An empty position starts with the oldest retained message.
    pub fn start(mut self, start: Start) -> Self {
        self.start = match start {
            Start::Last(count) => Ok(EventStart::Last(count)),
            Start::Oldest => Ok(EventStart::Oldest),
            Start::After(position) if position == Position::default() => Ok(EventStart::Oldest),
            Start::After(position) => Err(position),
            Start::Offset(next) => Ok(EventStart::At(EventPosition {
                epoch: EventEpoch::NONE,
                next,
            })),
            _ => Ok(EventStart::Last(0)),
        };
        self
    }

    /// Receives only the messages of a log that were appended [with `key`](super::Log::with_key).
    /// This replaces any earlier filter.
    ///
    /// The serving member scans all messages from the [start](Self::start) on, and compares their
    /// keys without decoding them. The [position](Consumer::position) advances over the skipped
    /// messages, so a consumer that resumes there does not scan them again. Between matches, the
    /// position can be 2 s old. [`Start::Last`] and [`ConsumerEvent::Lagged`] count all messages,
    /// including those with other keys.
    ///
    /// [`ConsumerEvent::Live`] reports that the scan has reached the end of the log, after which
    /// [`try_recv`](Consumer::try_recv) returns the remaining matches. Keep receiving while you
    /// wait for that event, because a full buffer pauses the scan.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let start = smalti::streams::Start::Oldest;
    /// let mut order = log.consumer().with_key("order 17").start(start).build()?;
    /// println!("{:?}", order.recv().await);
    /// # Ok(()) }
    /// ```
    #[doc(alias("filter", "subject"))]
    pub fn with_key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.filter = Some(KeyFilter::Exact(Bytes::copy_from_slice(key.as_ref())));
        self
    }

    /// Like [`with_key`](Self::with_key), but receives the messages of all keys that start with
    /// `prefix`. A message without a key matches no prefix, not even the empty one.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let european = log.consumer().with_key_prefix("orders.eu.").build()?;
    /// # Ok(()) }
    /// ```
    pub fn with_key_prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.filter = Some(KeyFilter::Prefix(Bytes::copy_from_slice(prefix.as_ref())));
        self
    }

    /// Skips all messages that cannot be decoded, and reports them like the consumer of a stream.
    /// By default, the consumer stops with [`Stopped::UndecodableMessage`].
    ///
    /// The [position](Consumer::position) passes a skipped message, so a consumer that resumes from
    /// that position does not receive the message either.
    pub const fn skip_undecodable(mut self) -> Self {
        self.skips_undecodable = true;
        self
    }

    /// Creates the consumer, which waits for a member of the group in the background.
    ///
    /// Await `consumer.when().subscribed()` before you cause the messages that the consumer must
    /// receive, because its [start](Self::start) may not be fixed earlier.
    ///
    /// # Errors
    /// - [`LogError::Open`] if a key is empty or does not match the write verifier, or if the node
    ///   is shutting down. Its kind is [`LimitExceeded`](crate::ErrorKind::LimitExceeded) if the
    ///   node already has 2,048 consumers of logs and outputs. The slot of a dropped consumer
    ///   becomes free in the background.
    /// - [`LogError::ForeignPosition`] if the start position belongs to another log.
    /// - [`KeyTooLong`](super::LogRefusal::KeyTooLong) if the filter exceeds 256 bytes, and
    ///   [`LogError::UnsupportedFilter`] if the consumer has a filter but reads no log.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let consumer = log.consumer().build()?;
    /// consumer.when().subscribed().await?;
    /// log.append("the consumer receives this message".to_owned()).await?;
    /// # Ok(()) }
    /// ```
    pub fn build(self) -> Result<Consumer<E>, LogError> {
        let (groups, name, credentials) = self.target?;
        if let Some(KeyFilter::Exact(key) | KeyFilter::Prefix(key)) = &self.filter {
            check_key(Some(key))?;
            if !self.is_log {
                return Err(LogError::UnsupportedFilter);
            }
        }
        let stream = StreamId::from_bytes(*credentials.group().as_bytes());
        let key = ConsumerFeed::position_key(stream);
        let start = self.start.or_else(|position| {
            let ProducerPosition { instance, next } =
                position.get(&key).ok_or(LogError::ForeignPosition)?;
            let epoch = EventEpoch(*instance.as_bytes());
            Ok::<_, LogError>(EventStart::At(EventPosition { epoch, next }))
        })?;
        let local = self.local.filter(|_| matches!(start, EventStart::Last(_)));
        let resolved = local.and_then(|store| store.resolve(start));
        let start = resolved.map_or(start, EventStart::At);
        let mut position = Position::default();
        if let EventStart::At(start) = start {
            position.set(key, to_producer_position(start));
        }
        let slot = EventClient::reserve(&groups)?;
        let streams = &groups.context().streams;
        let (consumer, mut feed) = streams.feed(stream, &name, position, self.skips_undecodable);
        if feed.close.is_cancelled() {
            return Err(shutting_down().into());
        }
        // Safety: the consumer subscribes only once a member has resolved its start.
        if mutant!(SubscribedBeforeStart) {
            feed.set_source(Some(groups.context().local));
        }
        let worker = OutputWorker {
            client: EventClient::new(groups, name.clone(), credentials, start, self.filter),
            feed,
            name,
            is_subscribed: false,
            retains_keys: self.retains_keys,
            _slot: slot,
        };
        worker.spawn();
        Ok(consumer)
    }
}

impl<E> fmt::Debug for OutputConsumerBuilder<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutputConsumerBuilder")
            .finish_non_exhaustive()
    }
}

const fn to_producer_position(position: EventPosition) -> ProducerPosition {
    ProducerPosition {
        instance: ProducerInstance::from_bytes(position.epoch.0),
        next: position.next,
    }
}

fn to_segment(batch: &EventBatch, retains_keys: bool) -> Segment {
    let header = Header {
        first: batch.first,
        count: batch.count,
        at: batch.time.wall,
    };
    // Only the messages of a log are opaque, and can have keys.
    let strips_keys = !retains_keys
        && batch.digests.is_opaque
        && batch.iter().any(|(_, it)| split_key(&it).0.is_some());
    let mut stripped = Vec::new();
    for (_, event) in batch.iter().take_while(|_| strips_keys) {
        let (_, message) = split_key(&event);
        stripped.extend((message.len() as u32).to_le_bytes());
        stripped.extend_from_slice(message);
    }
    let messages = if strips_keys {
        &stripped[..]
    } else {
        &batch.bytes
    };
    Segment::from_parts(header, messages).expect("the follower has validated the events")
}

/// Returns the segment of consecutive `events` that have the same time.
fn selected_segment(events: &[SelectedEvent]) -> Segment {
    let header = Header {
        first: events[0].offset,
        count: events.len() as u32,
        at: events[0].time,
    };
    let mut messages = Vec::new();
    for event in events {
        messages.extend((event.message.len() as u32).to_le_bytes());
        messages.extend_from_slice(&event.message);
    }
    Segment::from_parts(header, &messages).expect("the follower has validated the events")
}

/// The task that passes a group's events to a consumer.
struct OutputWorker {
    client: EventClient,
    feed: ConsumerFeed,
    /// The group's name in logs.
    name: Name,
    is_subscribed: bool,
    retains_keys: bool,
    _slot: OwnedSemaphorePermit,
}

impl OutputWorker {
    fn spawn(mut self) {
        let tasks = self.feed.tasks().clone();
        let close = self.feed.close.clone();
        tasks.spawn("consumer of outputs", async move {
            self.feed.failure = crate::select! {
                () = close.cancelled() => self.feed.stopped(),
                reason = self.run() => Some(reason),
            };
            if let Some(reason) = &self.feed.failure {
                tracing::warn!(group = %self.name, %reason, "consumer stopped");
            }
        });
    }

    async fn run(&mut self) -> Stopped {
        loop {
            match self.client.next().await {
                Followed::Step(peer, step) => self.step(peer, step).await,
                Followed::Ended(_, FollowEnd::Differs(offset)) => {
                    return Stopped::SourcesDiffer { offset };
                }
                // A member that has not accepted the position may belong to another generation.
                Followed::Ended(_, FollowEnd::Refused(GatewayRefusal::Deleted(_)))
                    if self.is_subscribed =>
                {
                    return Stopped::Deleted;
                }
                Followed::Ended(peer, end) => match end.position_error() {
                    Some(PositionError::Reused(offset)) => {
                        return Stopped::OffsetsReused { offset };
                    }
                    Some(PositionError::BeyondEnd { offset, end }) => {
                        return Stopped::InvalidOffset { offset, end };
                    }
                    None => self.ended(peer, end),
                },
            }
        }
    }

    async fn step(&mut self, peer: PeerId, step: FollowStep) {
        let (position, segment) = match step {
            FollowStep::Started(position) => {
                // The consumer must know its position when the application sees the subscription.
                self.push(peer, position, Segment::empty(position.next))
                    .await;
                self.is_subscribed = true;
                self.feed.set_source(Some(peer));
                return self.feed.emit(ConsumerEvent::Subscribed { peer });
            }
            FollowStep::Events(batch) => (batch.position(), to_segment(&batch, self.retains_keys)),
            FollowStep::Filtered(events) => return self.push_filtered(peer, events).await,
            FollowStep::Missed(messages, position) => {
                let tasks = self.feed.tasks();
                let group = &self.name;
                warn_limited!(tasks, %group, messages, "consumer missed removed or damaged messages");
                self.feed.miss(peer, messages);
                (position, Segment::empty(position.next))
            }
            FollowStep::Live => return self.feed.emit(ConsumerEvent::Live { peer }),
            FollowStep::Idle => return,
        };
        self.push(peer, position, segment).await;
    }

    async fn push_filtered(&mut self, peer: PeerId, events: FilteredEvents) {
        let is_run =
            |a: &SelectedEvent, b: &SelectedEvent| a.offset + 1 == b.offset && a.time == b.time;
        for run in events.selected.chunk_by(is_run) {
            self.push(peer, events.end, selected_segment(run)).await;
        }
        self.push(peer, events.end, Segment::empty(events.end.next))
            .await;
    }

    async fn push(&mut self, peer: PeerId, position: EventPosition, segment: Segment) {
        let position = to_producer_position(position);
        self.feed.push(peer, position, segment).await;
    }

    fn ended(&mut self, peer: PeerId, end: FollowEnd) {
        if std::mem::take(&mut self.is_subscribed) {
            self.feed.set_source(None);
            self.feed
                .emit(ConsumerEvent::Unsubscribed { peer, reason: None });
        }
        let tasks = self.feed.tasks();
        let group = &self.name;
        let member = peer.short();
        tracing::debug!(%group, %member, ?end, "subscription to outputs ended");
        if end == FollowEnd::InvalidTicket
            || matches!(end, FollowEnd::Refused(refusal) if refusal.is_unauthorized())
        {
            warn_limited!(tasks, %group, %member, %end, "consumer or member is not authorized");
            let refusal = SubscriptionRefusal::Rejected;
            self.feed.emit(ConsumerEvent::Refused { peer, refusal });
        } else if end == FollowEnd::Refused(GatewayRefusal::Damaged) {
            warn_limited!(tasks, %group, %member, "member lacks the next event; consumer retries");
        }
    }
}
