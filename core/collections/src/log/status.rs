//! The reports about a log and its consumer groups.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use smalti_base::text::{DisplayText, Name};
use smalti_base::time::WallTime;
use smalti_base::wire::bounded_list;

use super::commands::CONSUMER_GROUPS_MAX;
use super::keys::MessageKey;

/// The state of one member's copy of a log.
///
/// The statistics are part of inspections and metrics, so they contain no keys or messages.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// fn dead_letters(stats: &smalti::logs::LogStats) -> u64 {
///     stats.consumer_groups.iter().map(|(_, status)| status.dead_letters).sum()
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LogStats {
    /// The offsets of the retained messages.
    pub offsets: Range<u64>,
    /// The size in bytes of the files that hold the messages, on disk or in memory.
    pub bytes: u64,
    /// The number of named producers.
    pub producers: u64,
    /// The name and the progress of each consumer group, in the order of the names.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, CONSUMER_GROUPS_MAX>")]
    pub consumer_groups: Vec<(Name, ConsumerStatus)>,
    /// The consumer group of the key with the most waiting messages, if the maximum of a million
    /// messages wait for their keys. Later messages then wait regardless of their key.
    /// `Log::blocking_key` returns that key.
    pub blocking_consumer_group: Option<Name>,
}

/// The progress of a consumer group.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// fn is_drained(status: smalti::logs::ConsumerStatus) -> bool {
///     status.lag == 0 && status.dead_letters == 0
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The offset of the first message that is neither pending, waiting nor complete.
    pub next: u64,
    /// The number of messages that are in flight, or that wait for a retry or for a worker. Dead
    /// letters do not count.
    pub pending: u64,
    /// The number of messages before `next` that wait for an earlier message of their key.
    pub waiting: u64,
    /// The number of messages that are not complete: the pending and the waiting ones, and those
    /// from `next` on.
    pub lag: u64,
    /// The number of dead letters that have not been acknowledged.
    pub dead_letters: u64,
    /// The total number of deliveries that have failed because the worker's node could not decode
    /// or read the message.
    pub unreadable: u64,
    /// The highest number of attempts of a pending message, or zero if none has been delivered. A
    /// number that continues to grow indicates a message that always fails.
    pub highest_attempt: u32,
    /// The offset of the oldest pending message with that number of attempts, if it is above zero.
    pub highest_attempt_offset: Option<u64>,
}

/// A message that no worker could process.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// fn describe(letter: smalti::logs::DeadLetter) -> String {
///     format!("offset {} has failed {} times", letter.offset, letter.attempts)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The offset of the message.
    pub offset: u64,
    /// The number of deliveries, including those to dead-letter handlers.
    pub attempts: u32,
    /// The key of the message, if it has one.
    pub key: Option<MessageKey>,
    /// The leader's wall-clock time when the message became a dead letter.
    pub time: WallTime,
    /// The reason why its last delivery to a worker has ended, in at most 256 bytes.
    pub reason: DisplayText,
}
