//! The history of a node's generation changes in a group.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use smalti_base::sync::IgnorePoison;
use smalti_collections::{Collection, collection};
use smalti_consensus as consensus;
use smalti_consensus::ids::{Generation, Version};
use smalti_consensus::storage::{ChunkReader, RestoreError};

use crate::groups::state::adapter::state_of;
use crate::groups::state::machine::Snapshot;

/// The maximum number of changes that are retained until the application takes them.
const RETAINED_MAX: usize = 4;

/// A switch of this node to another generation of a group, with the state that was discarded.
///
/// The new generation may lack acknowledged writes. The application decides whether to write them
/// again. Cloning a change is cheap.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::{Map, MapWriter};
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// for change in prices.take_generation_changes() {
///     for (name, price) in change.contents::<Map<String, u64>>()?.unwrap_or_default() {
///         // Restores the missing entries, and never overwrites one.
///         let _ = prices.compare_exchange(name, None, Some(price)).await?;
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct GenerationChange {
    /// The sequence number of the change, starting at 1 when this node joins the group.
    pub number: u64,
    /// The previous generation, and the last index that this node had applied in it.
    pub from: Version,
    /// The new generation.
    pub into: Generation,
    /// The cause of the change.
    pub cause: GenerationChangeCause,
    chunks: Option<Arc<[Bytes]>>,
}

/// The reason for a [`GenerationChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GenerationChangeCause {
    /// A split brain has ended, and this node's generation was discarded in favor of the other one.
    /// The pending commands of this node have failed.
    SplitBrain {
        /// The number of commands that this node's discarded state includes.
        commands: u64,
        /// The number of commands that the discarded generation has applied, which exceeds
        /// `commands` if this node had not caught up. The number is a lower bound, because the
        /// generation may have resumed while this node was unreachable.
        total_commands: u64,
    },
    /// The group has lost its quorum, and has recovered from the surviving state. Commands in
    /// flight fail with an unknown outcome.
    LostQuorum {
        /// Whether an in-memory group has recovered on proof that the previous generation could not
        /// continue. If `false`, an operator forced the recovery or
        /// [`recover_after`](consensus::config::Config::recover_after) expired.
        is_proved: bool,
    },
}

impl GenerationChange {
    /// Decodes the discarded state of a custom state machine. Returns `None` if the new generation
    /// includes all entries that this node knew to be committed.
    ///
    /// # Errors
    /// Fails if `S` is not the [snapshot type](crate::groups::StateMachine::Snapshot) of the
    /// group's state machine.
    pub fn state<S: Snapshot>(&self) -> Result<Option<S>, RestoreError> {
        let decode = |chunks| S::from_chunks(ChunkReader::new(state_of(chunks)));
        self.chunks.as_deref().map(decode).transpose()
    }

    /// Decodes the discarded contents of a collection. Returns `None` if the new generation
    /// includes all writes that this node knew to be committed. O(n log n).
    ///
    /// # Errors
    /// Fails if `C` is not the type of the collection, or cannot decode one of its values.
    pub fn contents<C: Collection>(&self) -> Result<Option<C>, RestoreError> {
        self.chunks.as_deref().map(collection).transpose()
    }

    pub(super) fn of_split_brain(discarded: consensus::driver::Discarded) -> Self {
        Self {
            number: 0,
            from: discarded.version,
            into: discarded.into,
            cause: GenerationChangeCause::SplitBrain {
                commands: discarded.commands,
                total_commands: discarded.total_commands,
            },
            chunks: Some(discarded.state.into()),
        }
    }

    pub(super) fn of_recovery(recovery: consensus::driver::Recovery) -> Self {
        let is_proved = recovery.is_proved;
        Self {
            number: 0,
            from: recovery.parent,
            into: recovery.generation,
            cause: GenerationChangeCause::LostQuorum { is_proved },
            chunks: recovery.state.map(Arc::from),
        }
    }
}

impl fmt::Debug for GenerationChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GenerationChange")
            .field("number", &self.number)
            .field("from", &self.from)
            .field("into", &self.into)
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}

/// A bounded queue of the changes that the application has not taken yet.
#[derive(Debug, Default)]
pub(in crate::groups) struct GenerationChanges(Mutex<GenerationChangeQueue>);

#[derive(Debug, Default)]
struct GenerationChangeQueue {
    changes: VecDeque<GenerationChange>,
    latest: u64,
}

impl GenerationChanges {
    /// Assigns the next sequence number to `change`, and adds a copy.
    pub(in crate::groups) fn add(&self, change: &mut GenerationChange) {
        let mut inner = self.lock();
        inner.latest += 1;
        change.number = inner.latest;
        // Evict the oldest change if the queue is full. The sequence numbers reveal the gap.
        if inner.changes.len() == RETAINED_MAX {
            inner.changes.pop_front();
        }
        inner.changes.push_back(change.clone());
    }

    pub(in crate::groups) fn take(&self) -> Vec<GenerationChange> {
        std::mem::take(&mut self.lock().changes).into()
    }

    fn lock(&self) -> MutexGuard<'_, GenerationChangeQueue> {
        self.0.lock().ignore_poison()
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;
    use smalti_consensus::ids::Index;

    use super::*;

    fn change(n: u8) -> GenerationChange {
        let generation = |n| Generation(Digest::from_bytes([n; 32]));
        GenerationChange::of_split_brain(consensus::driver::Discarded {
            version: Version {
                generation: generation(n),
                index: Index(1),
            },
            into: generation(n + 1),
            commands: 0,
            total_commands: 0,
            state: Vec::new(),
        })
    }

    #[test]
    fn changes_are_retained_until_taken_and_numbers_reveal_evictions() {
        let generation_changes = GenerationChanges::default();
        assert_eq!(generation_changes.take(), []);
        for n in 1..=6 {
            generation_changes.add(&mut change(n));
        }
        let numbers: Vec<u64> = generation_changes
            .take()
            .iter()
            .map(|change| change.number)
            .collect();
        assert_eq!(numbers, [3, 4, 5, 6]);
        let mut last = change(7);
        generation_changes.add(&mut last);
        assert_eq!(last.number, 7);
        assert_eq!(generation_changes.take(), [last]);
        assert_eq!(generation_changes.take(), []);
    }
}
