//! Message histories: what a producer retains, and what a late consumer receives.
//!
//! [`HistoryLimits`] and [`Start`] configure a history. The other types implement it without I/O:
//!
//! - [`Buffer`] retains segments in memory and enforces the limits.
//! - [`Cursor`] tracks a subscription until it has caught up.
//! - [`Replay`] converts segments into the frames for one consumer.

mod buffer;
mod cursor;
mod replay;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::time::Duration;

pub use self::buffer::{
    BLOCK_LEN, Buffer, RETAINED_MIN, RetainedSegment, SEGMENT_SPAN, UnfoldedBatch,
};
pub use self::cursor::{CatchUp, Cursor};
pub use self::replay::{Replay, Selects};
use super::{ProducerPosition, StartAt};

/// The default size limit of a history, 256 MiB.
const BYTES_MAX: u64 = 256 << 20;

/// The limits of a producer's history. The oldest messages are removed when any limit is exceeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The number of messages.
    pub messages: u64,
    /// The age, measured with the node's wall clock.
    pub age: Duration,
    /// The size in bytes, including overhead.
    pub bytes: u64,
}

impl HistoryLimits {
    /// The default of a producer that folds its messages into a state. A view first receives the
    /// state, and then reads the later messages from this history.
    pub const FOR_FOLD: Self = Self {
        bytes: BYTES_MAX / 4,
        ..Self::last(1_000_000)
    };

    /// Returns the limits for the last `messages` messages, with the default size and no age limit.
    #[must_use]
    pub const fn last(messages: u64) -> Self {
        Self {
            messages,
            age: Duration::MAX,
            bytes: BYTES_MAX,
        }
    }
}

/// The position at which a consumer starts its first subscription to each producer.
///
/// All variants except [`Now`](Self::Now) replay the producer's history, up to its limits. If
/// the producer has no history, they behave like `Now`.
///
/// Regardless of this setting, a consumer that loses a subscription resumes at its last position if
/// the producer still retains those messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// Receives only the messages that are sent after subscribing. This is the default.
    #[default]
    Now,
    /// Starts with this many of each producer's most recent messages. The count includes messages
    /// that do not match the consumer's criteria.
    Last(u64),
    /// Resumes at a position that `Consumer::position` returned.
    ///
    /// For producers that the position does not include, the consumer starts with the oldest
    /// retained message. If a producer no longer has the history that the position belongs to, the
    /// consumer reports `ConsumerEvent::HistoryLost` and also starts with the oldest retained
    /// message.
    After(Position),
    /// Starts with each producer's oldest retained message.
    Oldest,
    /// Starts with the message at this offset of a log or of a group's outputs. A stream has no
    /// offsets, so building its consumer fails.
    ///
    /// Unlike a [position](Self::After), an offset does not show whether a recovery or a restore
    /// has replaced the earlier messages.
    Offset(u64),
}

/// The position of a consumer in the sequence of each of its producers.
///
/// A position can be serialized, and passed to [`Start::After`] to resume later. It remains
/// unambiguous across producer restarts, because no two messages have the same position.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::streams::history as streams; }
/// use smalti::streams::{Position, Start};
///
/// fn resume(checkpoint: Option<Position>) -> Start {
///     checkpoint.map_or(Start::Oldest, Start::After)
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Position(BTreeMap<PeerId, ProducerPosition>);

impl Position {
    /// Returns the sequence number of the next message from `producer`, or `None` if the position
    /// does not include that producer.
    ///
    /// # Examples
    /// ```
    /// # mod smalti {
    /// #     pub use smalti_base::id::PeerId;
    /// #     pub use smalti_messaging::streams::history as streams;
    /// # }
    /// use smalti::PeerId;
    /// use smalti::streams::Position;
    ///
    /// fn is_processed(checkpoint: &Position, producer: &PeerId, sequence: u64) -> bool {
    ///     checkpoint.next(producer).is_some_and(|next| sequence < next)
    /// }
    /// ```
    #[must_use]
    pub fn next(&self, producer: &PeerId) -> Option<u64> {
        self.0.get(producer).map(|position| position.next)
    }

    /// Returns the position for `producer`.
    #[doc(hidden)]
    #[must_use]
    pub fn get(&self, producer: &PeerId) -> Option<ProducerPosition> {
        self.0.get(producer).copied()
    }

    /// Sets the position for `producer`.
    #[doc(hidden)]
    pub fn set(&mut self, producer: PeerId, position: ProducerPosition) {
        self.0.insert(producer, position);
    }

    pub(crate) const fn by_producer(&self) -> &BTreeMap<PeerId, ProducerPosition> {
        &self.0
    }
}

impl Start {
    /// Returns where to start with a producer if the consumer has no stored position for it.
    pub(crate) const fn initial_position(&self) -> StartAt {
        match self {
            Self::Now => StartAt::Now,
            Self::Last(messages) => StartAt::Last(*messages),
            Self::After(_) | Self::Oldest | Self::Offset(_) => StartAt::Oldest,
        }
    }
}
