//! Message histories: what a producer retains, and what a late consumer receives.
//!
//! Applications configure a history with [`History`] and [`Start`]. The other types implement it
//! without I/O:
//!
//! - [`Buffer`] retains segments in memory and enforces the limits.
//! - [`Index`] describes the files of a durable history, and [`Record`] is their format.
//! - [`Cursor`] tracks a subscription until it has caught up.
//! - [`Scan`] assembles records into batches, and [`Replay`] converts batches into the frames for
//!   one consumer.
//!
//! Sequence numbers restart at zero in each [`Run`] of a producer. A durable history therefore
//! addresses messages by their *offset*, which counts the messages of all runs.

mod buffer;
mod cursor;
mod index;
mod record;
mod replay;
mod scan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::time::Duration;

pub use self::buffer::{BLOCK_LEN, Buffer, Follower, RETAINED_MIN, RetainedSegment, SEGMENT_SPAN};
pub use self::cursor::{CatchUp, Cursor, Source};
pub use self::index::{FileInfo, Index, Origin};
pub use self::record::{MessageType, Record, Run};
pub use self::replay::{Replay, Selects};
pub use self::scan::{Batch, Found, Scan, Step};
use super::{Beginning, Place};

/// The most bytes that are kept unless another number is given: 256 MiB.
const BYTES_MAX: u64 = 256 << 20;
/// The most bytes that are kept on disk unless another number is given: 1 GiB.
const STORED_BYTES_MAX: u64 = 1 << 30;

/// How much a producer keeps of what it has sent, and where. All limits hold at once.
///
/// ```
/// use std::time::Duration;
/// # use smalti_messaging::streams::history::History;
///
/// let history = History::last(100_000)
///     .within(Duration::from_secs(3_600))
///     .max_bytes(64 << 20);
/// # let _ = history;
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct History {
    /// What it is called on disk; `None` where it is in memory.
    #[doc(hidden)]
    pub name: Option<String>,
    messages: u64,
    age: Duration,
    bytes: u64,
}

impl History {
    /// Keeps the last `messages` messages in memory, one at least, of any age, and of 256 MiB together at most.
    pub const fn last(messages: u64) -> Self {
        Self {
            name: None,
            messages: if messages == 0 { 1 } else { messages },
            age: Duration::MAX,
            bytes: BYTES_MAX,
        }
    }

    /// What is kept for those who were sent a state, until they have caught up.
    #[doc(hidden)]
    pub const fn beside_a_state() -> Self {
        Self::last(1_000_000).max_bytes(BYTES_MAX / 4)
    }

    /// Keeps 1 GiB of messages on disk, in the node's data directory, under a name of up to 64 letters, digits, `-` and `_`, which belongs to one producer at a time. The
    /// producer has them again after a restart.
    ///
    /// Messages are written every 100 ms; `synced` waits for that. A crash takes those that were not written: consumers may have had some of
    /// them. A disk that is too slow, full, or fails holds up the producer once 64 MiB wait for it.
    ///
    /// Whole files are dropped, of 16 MiB as a rule, so that there may be some more than the limits say. Those of a history that is not used any more stay: stop the node and remove
    /// `stream-NAME-*`.
    pub fn durable(name: impl Into<String>) -> Self {
        Self {
            name: Some(name.into()),
            messages: u64::MAX,
            age: Duration::MAX,
            bytes: STORED_BYTES_MAX,
        }
    }

    /// Keeps no more than the last `messages` messages, and one at least.
    pub const fn max_messages(mut self, messages: u64) -> Self {
        self.messages = if messages == 0 { 1 } else { messages };
        self
    }

    /// Whether the history can be called so on disk.
    #[doc(hidden)]
    pub fn has_good_name(&self) -> bool {
        let is_good = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        self.name
            .as_ref()
            .is_none_or(|name| (1..=64).contains(&name.len()) && name.bytes().all(is_good))
    }

    /// Keeps no message for longer than `age`, by the node's wall clock. Default: any age. On disk they go by files, each of which takes messages for an eighth of that time
    /// at most.
    pub const fn within(mut self, age: Duration) -> Self {
        self.age = age;
        self
    }

    /// Keeps no more than `bytes` bytes, what keeping them takes included. The newest messages are there whatever the limits, up to 1 MiB of them, for consumers that
    /// are about to catch up.
    pub const fn max_bytes(mut self, bytes: u64) -> Self {
        self.bytes = bytes;
        self
    }
}

/// Where a consumer begins with each producer that it meets for the first time.
///
/// All but [`Now`](Self::Now) reach back as far as the producer keeps what it has sent
/// (`with_history`), and begin with now where it keeps nothing.
///
/// Whatever the choice: where a subscription is lost, the next one to that producer goes on where it ended, as far as the producer's history reaches back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// With what is sent after it has subscribed.
    #[default]
    Now,
    /// With the last so many messages of each producer. Those count too that the consumer's criteria do not choose.
    Last(u64),
    /// Where another consumer stood, as its `position` says. Of producers that it had not met: with all that they
    /// keep. If a producer no longer has the history that the position belongs to, the consumer
    /// reports `ConsumerEvent::HistoryLost` and starts with the oldest retained message.
    After(Position),
    /// With all that each producer keeps.
    Oldest,
}

/// Where a consumer stands with each of its producers. It can be stored, and is then the place to go on from: no two
/// messages ever have the same.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Position(BTreeMap<PeerId, Place>);

impl Position {
    /// The number of the message of `producer` that comes next; `None` where nothing was received of it.
    #[must_use]
    pub fn next(&self, producer: &PeerId) -> Option<u64> {
        self.0.get(producer).map(|place| place.next)
    }

    /// The consumer now stands here with `producer`.
    #[doc(hidden)]
    pub fn set(&mut self, producer: PeerId, place: Place) {
        self.0.insert(producer, place);
    }

    pub(crate) const fn places(&self) -> &BTreeMap<PeerId, Place> {
        &self.0
    }
}

impl Start {
    /// Where to begin with a producer that is not met before.
    pub(crate) const fn beginning(&self) -> Beginning {
        match self {
            Self::Now => Beginning::Now,
            Self::Last(messages) => Beginning::Last(*messages),
            Self::After(_) | Self::Oldest => Beginning::Oldest,
        }
    }
}
