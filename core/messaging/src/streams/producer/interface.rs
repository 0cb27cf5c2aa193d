//! The configuration, the arguments and the results of a producer's state machine.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::CloseCode;

use crate::datum::EncodeError;
use crate::streams::capacity::Capacity;
use crate::streams::history::HistoryLimits;
use crate::streams::losses::{ConsumerKey, Loss};
use crate::streams::segment::{DatumTooLarge, SEGMENT_LEN};
use crate::streams::slow_consumers::{QUEUE_LIMIT, ReadState};
use crate::streams::{
    Criteria, MessageType, ProducerPosition, StartAt, Subscribe, SubscriptionRefusal,
    UnsubscribeReason,
};

/// The upper bound of [`Config::max_consumers`].
pub const CONSUMERS_MAX: usize = 131_072;
/// The upper bound of [`Config::max_waiting`].
pub const WAITING_MAX: usize = 1_024;

/// The configuration of a producer.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The maximum number of consumers. The default and upper bound is [`CONSUMERS_MAX`].
    pub max_consumers: usize,
    /// The maximum length of the waiting list. The default and upper bound is [`WAITING_MAX`].
    /// Further consumers are refused and retry later.
    pub max_waiting: usize,
    /// Whether an ordinary consumer may be evicted, and whether the drain disconnects a consumer
    /// that has stopped reading. Defaults to `true`.
    pub disconnect_lagging: bool,
    /// The time that consumers have to receive the queued messages once the application no longer
    /// waits for that. Defaults to 5 s. Consumers that take longer are disconnected as too slow.
    pub drain_timeout: Duration,
    /// The message type, if the producer uses its default stream id. Defaults to `None`, which
    /// accepts consumers of any type.
    pub message_type: Option<MessageType>,
    /// The buffer of each subscription.
    pub capacity: Capacity,
    /// The size in bytes at which the queues accept no further message.
    pub queue_limit: usize,
    /// The size in bytes at which a segment is full.
    pub segment_len: usize,
    /// Whether the producer is offline without an ordinary consumer. Defaults to `true`.
    pub needs_consumer: bool,
    /// Whether the senders that can wait do so until [`Input::Answered`]. Defaults to `false`.
    pub awaits_consumers: bool,
    /// The limits of the history. By default, there is no history.
    pub history: Option<HistoryLimits>,
    /// Whether the history retains each message until a fold has processed it.
    pub has_fold: bool,
    /// Whether the producer collects the messages that no subscription has taken.
    pub collects_undelivered: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            max_consumers: CONSUMERS_MAX,
            max_waiting: WAITING_MAX,
            disconnect_lagging: true,
            drain_timeout: Duration::from_secs(5),
            message_type: None,
            capacity: Capacity::default(),
            queue_limit: QUEUE_LIMIT,
            segment_len: SEGMENT_LEN,
            needs_consumer: true,
            awaits_consumers: false,
            history: None,
            has_fold: false,
            collects_undelivered: false,
        }
    }
}

/// The id of a subscription or subscription request, which is unique within its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(pub u64);

/// The id of a handle, which is unique within its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandleId(pub u64);

/// The time of an operation. It is evaluated on demand, because reading a clock costs more than
/// queueing a small message.
pub trait ProducerClock {
    /// Returns the monotonic time.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time.
    fn wall(&self) -> WallTime;

    /// Returns how often the node has been paused for so long that its connections have closed.
    fn long_pauses(&self) -> u64;
}

/// A consumer's request for a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionRequest<C> {
    /// The id of the request, and of the subscription if the request is accepted. Ids increase.
    pub id: SubscriptionId,
    /// The consumer's node.
    pub peer: PeerId,
    /// The driver's channel to the consumer.
    pub channel: C,
    /// The consumer and its criteria.
    pub subscribe: Subscribe,
    /// The requested start position.
    pub start_at: StartAt,
    /// The consumer's message type, if the consumer uses its default stream id.
    pub message_type: Option<MessageType>,
    /// Whether the application's predicates and ticket validators accept the node.
    pub is_authorized: bool,
}

impl<C> SubscriptionRequest<C> {
    pub(super) const fn consumer(&self) -> ConsumerKey {
        ConsumerKey {
            peer: self.peer,
            number: self.subscribe.consumer,
        }
    }
}

/// An input from the producer's worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input<C> {
    /// A consumer requests a subscription.
    Subscribe(Box<SubscriptionRequest<C>>),
    /// The application's predicates or ticket validators no longer accept these nodes.
    Rejected(BTreeSet<PeerId>),
    /// A subscribed or waiting consumer has acknowledged the end of the stream, or has
    /// unsubscribed. This input is optional if the state machine ended the subscription.
    Ended(SubscriptionId),
    /// A subscription has ended in any other way.
    Lost(SubscriptionId),
    /// A consumer is unsubscribing gracefully, and receives only the messages that are already
    /// queued.
    Leave(SubscriptionId),
    /// A consumer has reported whether its application reads.
    Reported(SubscriptionId, ReadState),
    /// The new producer no longer waits for the known consumers.
    Answered {
        /// The nodes that have not answered their invitations in time.
        missing: Vec<PeerId>,
    },
    /// The response to [`Output::CheckConnections`].
    Resumed {
        /// The [long pauses](ProducerClock::long_pauses) before the check.
        pauses: u64,
        /// The subscriptions and waiting requests whose connections are closed.
        lost: Vec<SubscriptionId>,
    },
    /// The last handle was dropped, or the node is shutting down.
    Retire,
    /// The node is shutting down, so the drain has a timeout even while a handle waits for it.
    ShutDown,
    /// The node cannot wait any longer for the end of the drain.
    Abort,
    /// The worker has stopped, so all subscriptions end immediately.
    Cancel,
}

/// A subscription that starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acceptance<C> {
    /// The subscription.
    pub id: SubscriptionId,
    /// The consumer's node.
    pub peer: PeerId,
    /// The channel to the consumer.
    pub channel: C,
    /// The first message that the subscription receives or filters out.
    pub start: ProducerPosition,
    /// The criteria, which the writer must apply to the batches from the history.
    pub criteria: Option<Criteria>,
    /// Whether the subscription counts towards no condition.
    pub is_best_effort: bool,
    /// Whether the consumer has requested the folded state.
    pub is_view: bool,
    /// Whether the consumer has requested past messages but the producer has no history.
    pub lacks_history: bool,
}

/// An action for the producer's worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output<C> {
    /// Reply to the consumer, and start its writer.
    Accept(Acceptance<C>),
    /// Notify a consumer that it is on the waiting list. [`Accept`](Self::Accept) or
    /// [`Refuse`](Self::Refuse) follows, unless the request ends first.
    Wait {
        /// The request.
        id: SubscriptionId,
        /// The channel to the consumer.
        channel: C,
        /// The maximum number of consumers.
        max: u64,
    },
    /// Refuse a new or waiting request.
    Refuse(C, SubscriptionRefusal),
    /// End the channel of a subscription or waiting request immediately.
    Disconnect(C, CloseCode),
    /// A subscription receives no new messages, so it no longer counts towards any condition.
    Leaving {
        /// The subscription.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
    },
    /// Warn that an ordinary consumer on this node is disconnected as too slow.
    Evicted(PeerId),
    /// The node has been paused. Senders wait until the worker responds with [`Input::Resumed`].
    CheckConnections,
    /// The producer no longer accepts messages or subscriptions.
    Drain,
    /// The drain has ended for all ordinary consumers. This is the result of `close`.
    Closed(Result<(), Loss>),
    /// The producer has ended. It has no subscriptions and accepts no new ones.
    Ended,
    /// Report an event to the application.
    Event(Event),
}

/// An event in the subscriptions of a producer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A consumer has subscribed.
    Subscribed {
        /// The subscription.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
    },
    /// A subscription has ended.
    Unsubscribed {
        /// The subscription.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
        /// The reason, or `None` if the consumer left or is unreachable.
        reason: Option<UnsubscribeReason>,
    },
    /// A consumer has joined the waiting list. It is accepted or refused later, unless it cancels
    /// the request first.
    Waiting {
        /// The id that the subscription will have.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
    },
    /// A consumer was refused, or cannot decode any of the messages.
    Refused {
        /// The consumer's node.
        peer: PeerId,
        /// The reason for the refusal.
        refusal: SubscriptionRefusal,
    },
}

/// The way in which a message is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendMode {
    /// The sender waits if the message is not queued.
    CanWait,
    /// The sender never waits, even for the known consumers of a new producer.
    CannotWait,
    /// The sender has been told that there is room, so the message is accepted even if the queue
    /// has since become full or offline. A `Sink` must accept a message once it is ready.
    HasWaited,
}

/// The reason why a message was not queued.
#[derive(Debug)]
pub enum PushError {
    /// The producer is offline.
    Offline,
    /// The queue is full.
    Full,
    /// The producer has ended.
    Closed,
    /// The message cannot be encoded.
    Encode(EncodeError),
    /// The encoded message is too large.
    TooLarge(DatumTooLarge),
}

impl From<DatumTooLarge> for PushError {
    fn from(error: DatumTooLarge) -> Self {
        Self::TooLarge(error)
    }
}

/// The wait of the senders for one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendWait {
    /// The sequence number that the message will have.
    pub(super) sequence: u64,
    /// The start of the wait.
    pub since: Instant,
}

/// The reason why senders wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// A new producer waits for the answers to its invitations.
    #[error("the known consumers have not subscribed yet")]
    KnownConsumers,
    /// The producer is offline, and has no ordinary consumer.
    #[error("the stream has no consumer")]
    NoConsumer,
    /// The producer is offline for another reason.
    #[error("the condition of `online_when` is not met")]
    Condition,
    /// The buffer of a consumer on this node is full.
    #[error("a consumer on node {} is not reading", .0.short())]
    Consumer(PeerId),
    /// A task of the producer's own node has no room.
    #[error("the fold or the undelivered sink is behind")]
    FoldOrSink,
}

/// The result of a writer's request for the next batch.
#[derive(Debug, PartialEq, Eq)]
pub enum NextBatch {
    /// Live segments that contain this many messages.
    Segments(u64),
    /// Segments from the in-memory history, if any remain. Criteria have not been applied to them.
    Buffered {
        /// The requested sequence number. Any messages between it and the first segment have been
        /// evicted.
        from: u64,
        /// The number of messages in the segments.
        messages: u64,
        /// The next sequence number, if the subscription has caught up and joined the live queue.
        live: Option<u64>,
    },
    /// The subscription has received its last message.
    End,
}
