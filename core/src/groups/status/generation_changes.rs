//! The history of a node's generation changes in a group.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::sync::IgnorePoison;

use super::event::{Discarded, Recovery};

/// The maximum number of changes that are retained until the application takes them.
const RETAINED_MAX: usize = 4;

/// A switch of this node from one generation of a group to another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GenerationChange {
    /// A split brain has ended, and this node's generation was discarded.
    Discarded(Arc<Discarded>),
    /// The group has recovered in a new generation, from the surviving state of the previous one.
    Recovered(Arc<Recovery>),
}

/// A bounded queue of the changes that the application has not taken yet.
#[derive(Debug, Default)]
pub(in crate::groups) struct GenerationChanges(Mutex<GenerationChangeQueue>);

#[derive(Debug, Default)]
struct GenerationChangeQueue {
    /// The changes with their sequence numbers.
    changes: VecDeque<(u64, GenerationChange)>,
    latest: u64,
}

impl GenerationChanges {
    /// Adds a change, and returns its sequence number.
    pub(in crate::groups) fn add(&self, change: GenerationChange) -> u64 {
        let mut inner = self.lock();
        inner.latest += 1;
        let number = inner.latest;
        // Evict the oldest change if the queue is full. The sequence numbers reveal the gap.
        if inner.changes.len() == RETAINED_MAX {
            inner.changes.pop_front();
        }
        inner.changes.push_back((number, change));
        number
    }

    pub(in crate::groups) fn take(&self) -> Vec<(u64, GenerationChange)> {
        std::mem::take(&mut self.lock().changes).into()
    }

    fn lock(&self) -> MutexGuard<'_, GenerationChangeQueue> {
        self.0.lock().ignore_poison()
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;
    use smalti_consensus::{self as consensus, Generation, Index, Version};

    use super::*;

    fn change(n: u8) -> GenerationChange {
        let generation = |n| Generation(Digest::from_bytes([n; 32]));
        GenerationChange::Discarded(Arc::new(Discarded::from(consensus::Discarded {
            version: Version {
                generation: generation(n),
                index: Index(1),
            },
            into: generation(n + 1),
            commands: 0,
            total_commands: 0,
            state: Vec::new(),
        })))
    }

    #[test]
    fn changes_are_retained_until_taken_and_numbers_reveal_evictions() {
        let generation_changes = GenerationChanges::default();
        assert_eq!(generation_changes.take(), []);
        for n in 1..=6 {
            assert_eq!(generation_changes.add(change(n)), u64::from(n));
        }
        let numbers: Vec<u64> = generation_changes
            .take()
            .iter()
            .map(|(number, _)| *number)
            .collect();
        assert_eq!(numbers, [3, 4, 5, 6]);
        generation_changes.add(change(7));
        assert_eq!(generation_changes.take(), [(7, change(7))]);
        assert_eq!(generation_changes.take(), []);
    }
}
