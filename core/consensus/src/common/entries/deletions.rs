//! The record of a group's deleted generations.

use serde::{Deserialize, Serialize};

use crate::Generation;

/// The number of deleted generations that a node remembers for one group.
const GENERATIONS_MAX: usize = 8;

/// The number of generations that one deletion names. The others remain for earlier deletions.
const NAMED_MAX: usize = 4;

/// The most recently deleted generations of a group, each with the epoch of its deletion.
///
/// A deletion also ends every generation that was recovered from a deleted one. Merging is
/// commutative and idempotent, so nodes that exchange their records converge.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Deletions(pub(crate) [Option<(u32, Generation)>; GENERATIONS_MAX]);

impl Deletions {
    /// The record of a group that was never deleted.
    pub const NONE: Self = Self([None; _]);

    /// Returns this record with a further deletion of the first few of `generations`, whose epoch
    /// is `epoch`. The new deletion gets the highest epoch, so that it is evicted last.
    #[must_use]
    pub fn with(&self, epoch: u32, generations: impl IntoIterator<Item = Generation>) -> Self {
        let epoch = epoch.max(self.next_epoch());
        let added = generations.into_iter().take(NAMED_MAX);
        let added = added.filter(|generation| !self.contains(generation));
        Self::latest(self.entries().chain(added.map(|it| (epoch, it))))
    }

    /// Adds the deletions of `other`, and returns whether the record has changed.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let merged = Self::latest(self.entries().chain(other.entries()));
        std::mem::replace(self, merged) != merged
    }

    fn latest(entries: impl Iterator<Item = (u32, Generation)>) -> Self {
        let mut entries: Vec<_> = entries.collect();
        entries.sort_unstable();
        let mut latest = Self::NONE;
        let mut len = 0;
        for entry in entries.into_iter().rev() {
            if len < GENERATIONS_MAX && !latest.contains(&entry.1) {
                latest.0[len] = Some(entry);
                len += 1;
            }
        }
        latest
    }

    fn entries(&self) -> impl Iterator<Item = (u32, Generation)> {
        self.0.iter().flatten().copied()
    }

    pub(crate) fn generations(&self) -> impl Iterator<Item = Generation> {
        self.entries().map(|(_, generation)| generation)
    }

    /// Returns whether `generation` is recorded as deleted.
    #[must_use]
    pub fn contains(&self, generation: &Generation) -> bool {
        self.generations().any(|deleted| deleted == *generation)
    }

    /// Returns whether no deletion is recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries().next().is_none()
    }

    /// Returns the lowest epoch that exceeds those of all deletions.
    pub(crate) fn next_epoch(&self) -> u32 {
        let after = self.entries().map(|(epoch, _)| epoch.saturating_add(1));
        after.max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;

    fn generation(number: u8) -> Generation {
        Generation(Digest::from_bytes([number; 32]))
    }

    #[test]
    fn records_converge_on_the_latest_deletions() {
        let delete = |record: Deletions, number| record.with(0, [generation(number)]);
        let mut old = (0..5).rev().fold(Deletions::NONE, delete);
        let mut new = (10..16).rev().fold(old, delete);
        assert_eq!(new.next_epoch(), 11);
        assert!(new.contains(&generation(10)) && !new.contains(&generation(4)));
        assert!(!new.merge(&old));
        assert!(old.merge(&new));
        assert_eq!(old, new);
    }
}
