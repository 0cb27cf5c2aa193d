//! Sets of events, such as those that a member stores.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::lineage::{EventEpoch, EventLineage};

/// Consecutive events of one epoch. The epoch and an offset identify an event in every history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EventRange {
    /// The epoch of the events.
    pub epoch: EventEpoch,
    /// The offset of the first event.
    pub first: u64,
    /// The offset after the last event.
    pub end: u64,
}

impl EventRange {
    /// Returns the offsets of the events.
    #[must_use]
    pub const fn offsets(&self) -> Range<u64> {
        self.first..self.end
    }

    /// Returns whether the two ranges have an event in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.first < other.end && other.first < self.end
    }
}

/// A set of events, which is stored as disjoint ranges that are not adjacent.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventSet {
    /// The end of each range, by its epoch and its first offset.
    ranges: BTreeMap<(EventEpoch, u64), u64>,
}

impl EventSet {
    pub(crate) fn insert(&mut self, range: EventRange) {
        let mut merged = range;
        while let Some(other) = self.last_from(range.epoch, merged.end)
            && other.end >= merged.first
        {
            self.ranges.remove(&(other.epoch, other.first));
            merged.first = merged.first.min(other.first);
            merged.end = merged.end.max(other.end);
        }
        self.put(merged);
    }

    pub(crate) fn remove(&mut self, range: EventRange) {
        while range.first < range.end
            && let Some(other) = self.last_from(range.epoch, range.end - 1)
            && other.overlaps(&range)
        {
            self.ranges.remove(&(other.epoch, other.first));
            self.put(EventRange {
                end: range.first,
                ..other
            });
            self.put(EventRange {
                first: range.end,
                ..other
            });
        }
    }

    /// Removes the events of all epochs before the offset `first`.
    pub(crate) fn remove_before(&mut self, first: u64) {
        for ((epoch, start), end) in std::mem::take(&mut self.ranges) {
            let first = start.max(first);
            self.put(EventRange { epoch, first, end });
        }
    }

    /// Returns the longest prefix of `range` that is in the set, unless that prefix is empty.
    pub(crate) fn prefix_of(&self, range: EventRange) -> Option<EventRange> {
        let end = self.last_from(range.epoch, range.first)?.end.min(range.end);
        (end > range.first).then_some(EventRange { end, ..range })
    }

    /// Returns the events of `lineage` from the offset `first` on that are not in the set.
    pub(crate) fn missing(&self, lineage: &EventLineage, first: u64) -> Vec<EventRange> {
        let mut missing = Vec::new();
        for mut rest in lineage.ranges_from(first) {
            while rest.first < rest.end {
                if let Some(stored) = self.prefix_of(rest) {
                    rest.first = stored.end;
                    continue;
                }
                let mut later = self
                    .ranges
                    .range((rest.epoch, rest.first)..(rest.epoch, rest.end));
                let end = later.next().map_or(rest.end, |((_, first), _)| *first);
                missing.push(EventRange { end, ..rest });
                rest.first = end;
            }
        }
        missing
    }

    #[cfg(feature = "testing")]
    pub(crate) fn ranges(&self) -> impl Iterator<Item = EventRange> {
        let ranges = self.ranges.iter();
        ranges.map(|(&(epoch, first), &end)| EventRange { epoch, first, end })
    }

    /// Returns the last range of `epoch` that starts at or before `offset`.
    fn last_from(&self, epoch: EventEpoch, offset: u64) -> Option<EventRange> {
        let (&(_, first), &end) = self
            .ranges
            .range((epoch, 0)..=(epoch, offset))
            .next_back()?;
        Some(EventRange { epoch, first, end })
    }

    fn put(&mut self, range: EventRange) {
        if range.first < range.end {
            self.ranges.insert((range.epoch, range.first), range.end);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const EPOCHS: [EventEpoch; 2] = [EventEpoch([1; 32]), EventEpoch([2; 32])];

    proptest! {
        #[test]
        fn missing_events_are_those_that_were_not_inserted_or_were_removed(
            changes in prop::collection::vec((0..5, 0..2_usize, 0..40_u64, 0..15_u64), 0..20),
        ) {
            let mut set = EventSet::default();
            let mut model = BTreeSet::new();
            for (kind, epoch, first, len) in changes {
                let range = EventRange { epoch: EPOCHS[epoch], first, end: first + len };
                let events = range.offsets().map(|offset| (range.epoch, offset));
                match kind {
                    0 => {
                        set.remove_before(len);
                        model.retain(|(_, offset)| *offset >= len);
                    }
                    1 => {
                        set.remove(range);
                        model = &model - &events.collect();
                    }
                    _ => {
                        set.insert(range);
                        model.extend(events);
                    }
                }
            }
            let mut lineage = EventLineage::default();
            lineage.extend(EPOCHS[0], 20);
            lineage.extend(EventEpoch::NONE, 5);
            lineage.extend(EPOCHS[1], 20);
            let retained = (3..20).map(|offset| (EPOCHS[0], offset));
            let retained = retained.chain((25..45).map(|offset| (EPOCHS[1], offset)));
            let expected = retained.filter(|event| !model.contains(event));
            let missing = set.missing(&lineage, 3);
            let offsets = missing.iter().flat_map(EventRange::offsets);
            prop_assert!(offsets.eq(expected.map(|(_, offset)| offset)));
        }
    }
}
