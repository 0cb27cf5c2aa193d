//! The history of one collection: the operations and observations of all hosts.

use std::collections::BTreeMap;

use smalti_core::collections::CollectionView;
use smalti_core::groups::{Generation, Index, Version};

use super::contents::Modelled;
use super::items::ItemHistory;
use super::slots::SlotHistory;
use super::views::Views;
use super::world::includes;

/// The highest acknowledged index in each generation of a collection.
pub(super) type Acknowledged = BTreeMap<Generation, Index>;

/// The history of one collection.
pub(super) struct CollectionHistory<C: Modelled> {
    pub(super) views: Views<C::Plain>,
    pub(super) slots: SlotHistory,
    pub(super) items: ItemHistory,
    pub(super) acknowledged: Acknowledged,
    /// The value of `acknowledged` at the end of the previous simulation step. Within a step, hosts
    /// run one after another but share the same simulated time. A write therefore counts as
    /// acknowledged before the current time only if it was acknowledged in an earlier step.
    pub(super) acknowledged_before: Acknowledged,
    /// The version of each host's final strong read.
    pub(super) settled: BTreeMap<usize, Version>,
    /// The final contents that each host has reported.
    pub(super) final_states: BTreeMap<usize, (Version, C::Plain)>,
}

impl<C: Modelled> Default for CollectionHistory<C> {
    fn default() -> Self {
        Self {
            views: Views::default(),
            slots: SlotHistory::default(),
            items: ItemHistory::default(),
            acknowledged: Acknowledged::new(),
            acknowledged_before: Acknowledged::new(),
            settled: BTreeMap::new(),
            final_states: BTreeMap::new(),
        }
    }
}

impl<C: Modelled> CollectionHistory<C> {
    /// Marks the end of a simulation step.
    pub(super) fn tick(&mut self) {
        self.acknowledged_before.clone_from(&self.acknowledged);
    }

    pub(super) fn acknowledge(&mut self, version: Version) {
        let index = self.acknowledged.entry(version.generation).or_default();
        *index = version.index.max(*index);
    }

    /// Checks and records the contents of a view.
    pub(super) fn record_view(&mut self, view: &CollectionView<C>) -> Result<(), String> {
        view.check_invariants()?;
        match view.version() {
            Some(version) => self.views.record(version, &view.plain()),
            None => Ok(()),
        }
    }
}

/// Checks that `version` includes every write that was acknowledged in its generation.
pub(super) fn check_fresh(version: Version, acknowledged: &Acknowledged) -> Result<(), String> {
    let behind = acknowledged.iter().find(|(generation, index)| {
        let acknowledged = Version {
            generation: **generation,
            index: **index,
        };
        !includes(version, acknowledged)
    });
    match behind {
        None => Ok(()),
        Some((_, index)) => Err(format!(
            "a read returned {version:?}, but {index} was acknowledged before the read began"
        )),
    }
}

/// Returns the version at `index` of a numbered generation, for tests.
#[cfg(test)]
pub(super) fn version(generation: u8, index: u64) -> Version {
    Version {
        generation: Generation(smalti_base::id::Digest::from_bytes([generation; 32])),
        index: Index(index),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_behind_an_acknowledged_write_is_stale() {
        let acknowledged = [version(1, 5), version(2, 9)].map(|it| (it.generation, it.index));
        let acknowledged = Acknowledged::from(acknowledged);
        check_fresh(version(1, 5), &acknowledged).unwrap();
        check_fresh(version(1, 4), &acknowledged).unwrap_err();
    }
}
