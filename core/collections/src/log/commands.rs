//! The commands of a log other than appends, and their replies.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use smalti_base::id::PeerId;
use smalti_base::text::{DisplayText, escape_within};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::bounded_list;

use super::ids::IDS_MAX;
use super::keys::{KEY_LEN_MAX, MessageKey};
use crate::sessions::{EXPIRIES_MAX, Renewal, SessionId};

/// The maximum length of the name of a producer or a consumer group, in bytes.
pub const NAME_LEN_MAX: usize = 255;
/// The maximum number of named producers.
pub const PRODUCERS_MAX: usize = 4_096;
pub(super) const CONSUMER_GROUPS_MAX: usize = 256;

/// The maximum number of queues in a command or a query. It exceeds the number of queues of a log,
/// so a full query names a missing queue, and is answered immediately.
pub const QUEUES_MAX: usize = 4 * CONSUMER_GROUPS_MAX;

/// The maximum number of messages that one consumer claims, acknowledges or reads at a time.
pub const BATCH_MAX: usize = 4_096;

/// The maximum number of messages in one [`LogChore`](super::LogChore).
pub(super) const CHORE_LEN_MAX: usize = 4_096;

/// The number of messages at which a command claims no further batch, which bounds the size of its
/// reply. It is also the maximum number of messages that a command returns.
pub(super) const CLAIMS_MAX: usize = 8_192;

/// Returns the reason for a dead letter, which is truncated to 256 bytes.
#[must_use]
pub fn to_reason(text: &str) -> DisplayText {
    escape_within(text, 256).into()
}

/// Identifies a member of a consumer group among those of one node.
pub type ConsumerId = u64;

/// The settings of a consumer group. A field that is `None` keeps its current or default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerSettings {
    /// The time within which a delivery must be acknowledged.
    pub ack_timeout: Option<Duration>,
    /// The number of deliveries after which a message becomes a dead letter. By default, only lost
    /// deliveries count.
    pub max_deliveries: Option<u32>,
    /// The maximum number of messages that are in flight, or wait for a retry or for a worker.
    pub max_pending: Option<u32>,
}

/// One of the two queues of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Queue {
    /// The messages of the log.
    Messages,
    /// The messages that were rejected, or have reached the limit on their deliveries.
    DeadLetters,
}

/// The name of a consumer group, and one of its queues.
pub type QueueName = (Arc<str>, Queue);

/// A node that requests messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claimant {
    pub(super) node: PeerId,
    pub(super) session: Option<SessionId>,
}

/// Identifies the deliveries of one update, which delivers each message at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UpdateId {
    pub(super) session: SessionId,
    pub(super) sequence: u64,
}

/// A delivery of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claimed {
    /// The offset of the message.
    pub offset: u64,
    pub(super) update: UpdateId,
    /// The number of moves of the consumer group before the delivery.
    pub(super) moves: u64,
}

/// A copy of a message, with which a dead letter survives retention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMessage {
    /// The stored event, including its key.
    pub event: Bytes,
    /// The time of the append.
    pub timestamp: WallTime,
}

/// A command that concerns a named producer or consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogControl {
    /// Forgets the sequence numbers of the producer.
    ForgetProducer,
    /// Updates the settings of the consumer group. If it does not exist, creates it at this offset,
    /// or at the oldest retained message.
    Join(Option<u64>, ConsumerSettings),
    /// Deletes the consumer group.
    Delete,
    /// Completes the messages of these deliveries.
    Acknowledge(#[serde(deserialize_with = "bounded_list::vec::<_, _, BATCH_MAX>")] Vec<Claimed>),
    /// Completes the messages that wait for this key.
    DiscardWaiting(MessageKey),
    /// Ends a delivery without an acknowledgement. The delay replaces the backoff.
    Retry(Claimed, Option<Duration>),
    /// Ends a delivery, and turns its message into a dead letter with this reason.
    Reject(Claimed, DisplayText),
    /// Restarts the timeout of a delivery.
    Extend(Claimed),
    /// Provides the keys of the messages from this offset on.
    Admit(
        u64,
        #[serde(deserialize_with = "bounded_list::vec::<_, _, CHORE_LEN_MAX>")]
        Vec<Option<MessageKey>>,
    ),
    /// Provides the payloads of dead letters, and stops waiting for those that are lost.
    Store(
        #[serde(deserialize_with = "bounded_list::vec::<_, _, CHORE_LEN_MAX>")]
        Vec<(u64, StoredMessage)>,
    ),
    /// Returns the dead letters at these offsets to the workers.
    RequeueDeadLetters(Range<u64>),
    /// Completes the dead letters at these offsets.
    DropDeadLetters(Range<u64>),
    /// Turns the pending message at this offset into a dead letter.
    RejectPending(u64),
    /// Makes the consumer group continue at this offset.
    Move(u64),
    /// Restores the default rule for dead letters.
    UnsetMaxDeliveries,
}

impl LogControl {
    /// Returns the release of the group's rules that has introduced the command, or zero if all
    /// releases have it.
    #[must_use]
    pub const fn release(&self) -> u16 {
        match self {
            Self::UnsetMaxDeliveries => 4,
            _ => 0,
        }
    }
}

/// The deliveries that a node returns without an acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Release {
    /// The application has not received these messages.
    Unreceived(
        Arc<str>,
        #[serde(deserialize_with = "bounded_list::vec::<_, _, BATCH_MAX>")] Vec<Claimed>,
    ),
    /// The node cannot decode or read this message, for the given reason.
    Unreadable(Arc<str>, Claimed, DisplayText),
    /// The node has not received the reply to the update with this sequence number.
    Unanswered(u64),
    /// This consumer was dropped or its node shuts down, so its other deliveries have failed.
    Abandoned(ConsumerId),
}

impl Release {
    /// Returns the number of messages that the release counts for.
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Unreceived(_, deliveries) => deliveries.len().max(1),
            Self::Unreadable(..) | Self::Unanswered(_) | Self::Abandoned(_) => 1,
        }
    }
}

fn decode_releases<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Release>, D::Error> {
    bounded_list::nested(from, CLAIMS_MAX, Release::weight)
}

/// A consumer's request for up to `limit` messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClaimRequest {
    pub(super) consumer: ConsumerId,
    pub(super) group: Arc<str>,
    pub(super) queue: Queue,
    pub(super) limit: u32,
}

/// Renews a session, returns deliveries, and then claims messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WorkerUpdate {
    pub(super) renewal: Renewal,
    #[serde(deserialize_with = "decode_releases")]
    pub(super) releases: Vec<Release>,
    #[serde(deserialize_with = "bounded_list::vec::<_, _, CLAIMS_MAX>")]
    pub(super) requests: Vec<ClaimRequest>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WorkerOperation {
    Update(WorkerUpdate),
    /// Ends the sessions whose last update still has the given sequence number.
    Expire(
        #[serde(deserialize_with = "bounded_list::vec::<_, _, EXPIRIES_MAX>")]
        Vec<(SessionId, u64)>,
    ),
}

/// A command of a [`WorkerClient`](super::WorkerClient).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCommand(pub(super) WorkerOperation);

impl WorkerCommand {
    /// Creates the command that removes sessions, unless they have had a later update.
    #[must_use]
    pub const fn expire(sessions: Vec<(SessionId, u64)>) -> Self {
        Self(WorkerOperation::Expire(sessions))
    }
}

/// The result of one request for messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grant {
    /// The consumer group has delivered messages, or had none for the node.
    Messages {
        /// The offset and the attempt of each delivery.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, BATCH_MAX>")]
        messages: Vec<(u64, u32)>,
        /// The time within which the deliveries must end.
        ack_timeout: Duration,
        /// The number of times that the consumer group has been moved.
        moves: u64,
    },
    /// The consumer group has skipped this many messages instead of delivering any.
    Missed(u64),
    /// The consumer group does not exist.
    UnknownGroup,
}

fn decode_grants<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Grant>, D::Error> {
    bounded_list::nested(from, CLAIMS_MAX + BATCH_MAX, |grant| match grant {
        Grant::Messages { messages, .. } => messages.len(),
        Grant::Missed(_) | Grant::UnknownGroup => 1,
    })
}

/// The reply to a [`WorkerCommand`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReply {
    /// Whether the session exists after the update.
    pub(super) is_open: bool,
    /// The result of each request. The list is empty if the update was ignored.
    #[serde(deserialize_with = "decode_grants")]
    pub(super) grants: Vec<Grant>,
}

/// The reason why a log has rejected a command, which had no effect.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// use smalti::logs::LogRefusal;
///
/// fn resume_at(refusal: LogRefusal) -> Option<u64> {
///     match refusal {
///         LogRefusal::OutOfSequence { expected } => Some(expected),
///         _ => None,
///     }
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum LogRefusal {
    /// An earlier message of the producer is not in the log.
    #[error("the sequence number skips ahead; append the message with number {expected} first")]
    OutOfSequence {
        /// The next sequence number of the producer.
        expected: u64,
    },
    /// The log does not know the producer, and has forgotten idle producers. The earlier messages
    /// of this producer may have been appended, and its next message must have the number 0.
    #[error("the producer has expired, because it was idle and none of its messages is retained")]
    ProducerExpired,
    /// The name is empty or longer than 255 bytes.
    #[error("the name must have between 1 and {NAME_LEN_MAX} bytes")]
    InvalidName,
    /// The log already has 4,096 named producers.
    #[error("the log has the maximum of {PRODUCERS_MAX} producers; call `forget_producer`")]
    TooManyProducers,
    /// The log already has 256 consumer groups.
    #[error("the log has the maximum of {CONSUMER_GROUPS_MAX} consumer groups; delete one")]
    TooManyConsumerGroups,
    /// The consumer group has been deleted.
    #[error("the consumer group does not exist")]
    UnknownConsumerGroup,
    /// The delivery has timed out or was completed, so another member may have the message.
    #[error("the delivery has already ended")]
    DeliveryEnded,
    /// The encoded message and its key have more than 8 MiB minus 1 KiB.
    #[error("the message exceeds the maximum of 8,191 KiB")]
    TooLarge,
    /// The key is longer than 256 bytes.
    #[error("the key exceeds the maximum of {KEY_LEN_MAX} bytes")]
    KeyTooLong,
    /// No message of the key is in flight, or waits for a retry or for a worker.
    #[error("the consumer group has no pending message with this key")]
    KeyNotPending,
    /// The id of the message is empty.
    #[error("the id of a message must not be empty")]
    EmptyId,
    /// The log already has a million ids within its duplicate window. It accepts a new id as soon
    /// as the oldest one has expired.
    #[error(
        "the log has the maximum of {IDS_MAX} ids; retry later, or shorten the duplicate window"
    )]
    TooManyIds,
    /// The message is complete, is a dead letter, waits for its key, or has not been reached.
    #[error("the consumer group has no pending message at this offset")]
    NotPending,
    /// A consumer group cannot be moved to an offset outside the retained messages.
    #[error("the offset must be between {first} and {end}")]
    OffsetOutOfRange {
        /// The offset of the oldest retained message.
        first: u64,
        /// The offset of the next message.
        end: u64,
    },
}

smalti_base::classify! {
    type LogRefusal {
        Self::TooManyProducers | Self::TooManyConsumerGroups | Self::TooManyIds => LimitExceeded,
        Self::ProducerExpired | Self::KeyNotPending | Self::NotPending => FailedPrecondition,
        _ => InvalidInput,
    }
}
