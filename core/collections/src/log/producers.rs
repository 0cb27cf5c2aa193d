//! Deduplicates the messages of a named producer, like the idempotent producer of Kafka.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_consensus::application::ApplyContext;

use super::ids::IdHash;

/// The maximum number of runs of consecutive offsets that a log remembers for each producer.
const RUNS_MAX: usize = 128;

/// A producer's name, and the sequence number of one of its messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerSequence {
    /// The name of the producer.
    pub producer: String,
    /// The number of the producer's earlier messages.
    pub sequence: u64,
}

/// The property by which a log recognizes a repeated message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deduplication {
    /// The message belongs to a named producer.
    Sequence(ProducerSequence),
    /// The message has an id.
    Id(IdHash),
}

/// The result of appending a message with an id or a sequence number.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// use smalti::logs::Appended;
///
/// assert_eq!(Appended::Duplicate(Some(7)).offset(), Some(7));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// The message was appended at this offset.
    New(u64),
    /// The log has ignored the message, because it has already seen the id or the sequence number.
    /// The offset of the original is known for every id, and for at least a producer's last 128
    /// messages.
    Duplicate(Option<u64>),
}

impl Appended {
    /// Returns the offset of the message, if it is known.
    #[must_use]
    pub const fn offset(self) -> Option<u64> {
        match self {
            Self::New(offset) => Some(offset),
            Self::Duplicate(offset) => offset,
        }
    }
}

/// The messages that a log has accepted from one producer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProducerProgress {
    /// The next sequence number.
    pub(super) next: u64,
    /// The sequence number and the offset at which each recent run starts.
    runs: VecDeque<(u64, u64)>,
    /// The group's time at the producer's last append, which may have been a duplicate.
    pub(super) active_at: Duration,
}

impl ProducerProgress {
    /// Returns the offset that `sequence` has in its run.
    pub(super) fn offset_of(&self, sequence: u64) -> Option<u64> {
        let (first, offset) = self.runs.iter().rfind(|(first, _)| *first <= sequence)?;
        Some(offset + (sequence - first))
    }

    /// Returns whether the log may forget the producer.
    pub(super) fn has_expired(&self, context: ApplyContext) -> bool {
        let is_idle =
            context.elapsed.saturating_sub(self.active_at) >= context.retention().producer_expiry;
        // Safety: a retry of a retained message must still be recognized as a duplicate.
        let is_retained = || {
            let last = self.next.checked_sub(1).and_then(|it| self.offset_of(it));
            last.is_some_and(|last| last >= context.first_retained(0))
        };
        is_idle && (!is_retained() || mutant!(RetainedProducerExpires))
    }

    /// Records the offset of the next message.
    pub(super) fn push(&mut self, offset: u64) {
        if self.offset_of(self.next) != Some(offset) {
            if self.runs.len() == RUNS_MAX {
                self.runs.pop_front();
            }
            self.runs.push_back((self.next, offset));
        }
        self.next += 1;
    }
}
