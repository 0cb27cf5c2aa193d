//! The record of a group's committed deletions.

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Origin};

/// The number of deletions that a node remembers for one group.
const DELETIONS_MAX: usize = 32;

/// The origins of a group's most recently deleted generations, each with the epoch of its deletion.
///
/// A deletion ends every generation with the same origin. The epochs only decide which deletions
/// are retained: an unrelated generation can have a lower epoch, so they never imply a deletion.
/// Merging is commutative and idempotent, so nodes that exchange their records converge.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Deletions(pub(crate) [Option<(u32, Origin)>; DELETIONS_MAX]);

impl Deletions {
    /// The record of a group that was never deleted.
    pub const NONE: Self = Self([None; _]);

    /// Returns this record with the deletion of `generation`, whose epoch is `epoch`. A new
    /// deletion gets the highest epoch, so that it is evicted last.
    #[must_use]
    pub fn with(&self, epoch: u32, generation: Generation) -> Self {
        if self.contains(&generation) {
            return *self;
        }
        let added = (epoch.max(self.next_epoch()), generation.origin());
        Self::latest(self.entries().chain([added]))
    }

    /// Adds the deletions of `other`, and returns whether the record has changed.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let merged = Self::latest(self.entries().chain(other.entries()));
        std::mem::replace(self, merged) != merged
    }

    fn latest(entries: impl Iterator<Item = (u32, Origin)>) -> Self {
        let mut entries: Vec<_> = entries.collect();
        entries.sort_unstable();
        let mut latest = Self::NONE;
        let mut len = 0;
        for entry in entries.into_iter().rev() {
            if len < DELETIONS_MAX && !latest.names(entry.1) {
                latest.0[len] = Some(entry);
                len += 1;
            }
        }
        latest
    }

    fn entries(&self) -> impl Iterator<Item = (u32, Origin)> {
        self.0.iter().map_while(|entry| *entry)
    }

    pub(crate) fn origins(&self) -> impl Iterator<Item = Origin> {
        self.entries().map(|(_, origin)| origin)
    }

    pub(crate) fn names(&self, origin: Origin) -> bool {
        self.origins().any(|deleted| deleted == origin)
    }

    /// Returns whether the origin of `generation` is recorded as deleted.
    #[must_use]
    pub fn contains(&self, generation: &Generation) -> bool {
        self.names(generation.origin())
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
        let delete = |record: Deletions, number| record.with(0, generation(number));
        let mut old = (0..5).rev().fold(Deletions::NONE, delete);
        let mut new = (10..38).rev().fold(old, delete);
        assert_eq!(new.next_epoch(), 33);
        assert!(new.contains(&generation(3)) && !new.contains(&generation(4)));
        assert!(!new.merge(&old));
        assert!(old.merge(&new));
        assert_eq!(old, new);
    }

    #[test]
    fn a_deletion_covers_exactly_the_generations_of_one_origin() {
        let recovered = generation(2).with_origin(generation(1).origin());
        let record = Deletions::NONE.with(7, recovered);
        assert!(record.contains(&generation(1)) && !record.contains(&generation(2)));
        assert_eq!(record.with(9, generation(1)), record);
    }
}
