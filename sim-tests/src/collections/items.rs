//! The checker for lists and queues: each inserted item is present once and is removed by at most
//! one operation.

use std::collections::{BTreeMap, BTreeSet};

use smalti_core::groups::{Generation, Index, Version};
use smalti_sim::history::ClientId;

use super::contents::ItemEffect;

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOutcome<T> {
    /// The write is pending, or its outcome is unknown.
    Unknown,
    /// The write has had no effect and never will.
    Rejected,
    /// The write took effect at this version.
    Done(Version, T),
}

impl<T> WriteOutcome<T> {
    /// Applies `map` to the result of a successful write.
    pub(super) fn map<U>(self, map: impl FnOnce(T) -> U) -> WriteOutcome<U> {
        match self {
            Self::Unknown => WriteOutcome::Unknown,
            Self::Rejected => WriteOutcome::Rejected,
            Self::Done(version, output) => WriteOutcome::Done(version, map(output)),
        }
    }
}

/// The end from which an item is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalEnd {
    First,
    Last,
    /// Any position.
    Any,
}

struct Put {
    handle: ClientId,
    /// Whether the item was appended at the back.
    is_appended: bool,
    outcome: WriteOutcome<()>,
}

struct Take {
    from: RemovalEnd,
    outcome: WriteOutcome<Option<u64>>,
}

/// A removal that does not report which items it removed.
struct BulkRemoval {
    /// Whether the change feed reports the removal as a single change.
    is_one_change: bool,
    /// The outcome, with the number of removed items.
    outcome: WriteOutcome<u64>,
}

/// A swap of the items at two positions.
struct Swap {
    positions: [u64; 2],
    outcome: WriteOutcome<()>,
}

/// The insertion and removal of an item, as observed in change feeds.
#[derive(Clone, Copy, Default)]
struct ItemObservation {
    inserted_at: Option<Index>,
    removal: Option<ObservedRemoval>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct ObservedRemoval {
    at: Index,
    is_first: bool,
    is_last: bool,
    /// Whether the item was part of a bulk removal that was reported as a single change.
    is_bulk: bool,
}

/// The history of all insertions into and removals from one collection. Items are numbered in the
/// order in which their insertions start.
#[derive(Default)]
pub(super) struct ItemHistory {
    puts: BTreeMap<u64, Put>,
    takes: Vec<Take>,
    bulk_removals: Vec<BulkRemoval>,
    swaps: Vec<Swap>,
    observations: BTreeMap<(Generation, u64), ItemObservation>,
    /// The swaps that were observed in change feeds.
    swapped: BTreeSet<(Generation, Index, [u64; 2])>,
}

impl ItemHistory {
    pub(super) fn begin_put(&mut self, item: u64, handle: ClientId, is_appended: bool) {
        let put = Put {
            handle,
            is_appended,
            outcome: WriteOutcome::Unknown,
        };
        self.puts.insert(item, put);
    }

    pub(super) fn put(&mut self, item: u64, outcome: WriteOutcome<()>) {
        if let Some(put) = self.puts.get_mut(&item) {
            put.outcome = outcome;
        }
    }

    /// Records the start of a removal, and returns its index.
    pub(super) fn begin_take(&mut self, from: RemovalEnd) -> usize {
        self.takes.push(Take {
            from,
            outcome: WriteOutcome::Unknown,
        });
        self.takes.len() - 1
    }

    pub(super) fn taken(&mut self, index: usize, outcome: WriteOutcome<Option<u64>>) {
        self.takes[index].outcome = outcome;
    }

    /// Records the start of a bulk removal, and returns its index.
    pub(super) fn begin_bulk_remove(&mut self, is_one_change: bool) -> usize {
        self.bulk_removals.push(BulkRemoval {
            is_one_change,
            outcome: WriteOutcome::Unknown,
        });
        self.bulk_removals.len() - 1
    }

    pub(super) fn swept(&mut self, index: usize, outcome: WriteOutcome<u64>) {
        self.bulk_removals[index].outcome = outcome;
    }

    /// Records the start of a swap, and returns its index.
    pub(super) fn begin_swap(&mut self, positions: [u64; 2]) -> usize {
        self.swaps.push(Swap {
            positions,
            outcome: WriteOutcome::Unknown,
        });
        self.swaps.len() - 1
    }

    pub(super) fn swapped(&mut self, index: usize, outcome: WriteOutcome<()>) {
        self.swaps[index].outcome = outcome;
    }

    /// Returns the number of removals with an unknown outcome.
    pub(super) fn unknown_takes(&self) -> usize {
        let takes = self.takes.iter();
        takes
            .filter(|take| take.outcome == WriteOutcome::Unknown)
            .count()
    }

    /// Records a change that a feed reported at `version`.
    ///
    /// # Errors
    ///
    /// Fails if an item is inserted or removed twice.
    pub(super) fn moved(&mut self, version: Version, moved: &ItemEffect) -> Result<(), String> {
        let at = version.index;
        let is_same = match moved {
            ItemEffect::Nothing => true,
            ItemEffect::Added(item) => {
                let observation = self.observation(version, *item);
                *observation.inserted_at.get_or_insert(at) == at
            }
            ItemEffect::Removed {
                item,
                is_first,
                is_last,
            } => {
                let removal = ObservedRemoval {
                    at,
                    is_first: *is_first,
                    is_last: *is_last,
                    is_bulk: false,
                };
                self.record_removal(version, *item, removal)
            }
            ItemEffect::BulkRemoved(items) => {
                let removal = ObservedRemoval {
                    at,
                    is_first: false,
                    is_last: false,
                    is_bulk: true,
                };
                items
                    .iter()
                    .all(|item| self.record_removal(version, *item, removal))
            }
            ItemEffect::Swapped(positions) => {
                self.swapped.insert((version.generation, at, *positions));
                true
            }
        };
        if is_same {
            return Ok(());
        }
        Err(format!(
            "an item was inserted or removed again at {version:?}: {moved:?}"
        ))
    }

    /// Records the observed removal of an item. Returns `false` if it contradicts an earlier
    /// observation.
    fn record_removal(&mut self, version: Version, item: u64, removal: ObservedRemoval) -> bool {
        *self
            .observation(version, item)
            .removal
            .get_or_insert(removal)
            == removal
    }

    fn observation(&mut self, version: Version, item: u64) -> &mut ItemObservation {
        let index = (version.generation, item);
        self.observations.entry(index).or_default()
    }

    /// Checks that all operations and observed changes are consistent with the final `contents`.
    ///
    /// # Errors
    ///
    /// Returns a description of the first inconsistency.
    pub(super) fn validate(&self, version: Version, contents: &[u64]) -> Result<(), String> {
        self.check_presence(version, contents)?;
        self.check_order(version, contents)?;
        let generations = self.observations.keys().map(|(generation, _)| *generation);
        let taken_in = self.takes.iter().filter_map(|take| match take.outcome {
            WriteOutcome::Done(version, _) => Some(version.generation),
            WriteOutcome::Unknown | WriteOutcome::Rejected => None,
        });
        for generation in generations.chain(taken_in).collect::<BTreeSet<_>>() {
            self.check_removed_once(generation)?;
            self.check_observations(generation)?;
            self.check_bulk_removals(generation)?;
        }
        self.check_swaps()
    }

    /// Checks that each inserted item is either present or was removed.
    fn check_presence(&self, version: Version, contents: &[u64]) -> Result<(), String> {
        let generation = version.generation;
        let present: BTreeSet<u64> = contents.iter().copied().collect();
        if present.len() < contents.len() {
            return Err(format!("an item is present twice: {contents:?}"));
        }
        for item in &present {
            let put = self.puts.get(item);
            let put =
                put.ok_or_else(|| format!("item {item} is present but was never inserted"))?;
            match put.outcome {
                WriteOutcome::Rejected => {
                    return Err(format!(
                        "item {item} is present but its insertion was rejected"
                    ));
                }
                WriteOutcome::Done(at, ()) if at.generation != generation => {
                    return Err(format!(
                        "item {item} is present but was inserted in a discarded generation"
                    ));
                }
                WriteOutcome::Unknown | WriteOutcome::Done(..) => {}
            }
        }
        let taken: BTreeSet<u64> = self.taken_in(generation).map(|(_, item, _)| item).collect();
        if let Some(item) = taken.intersection(&present).next() {
            return Err(format!("item {item} is present but was removed"));
        }
        let observed_removals = self
            .observations
            .iter()
            .filter(|((of, _), observation)| *of == generation && observation.removal.is_some());
        let mut missing: BTreeSet<u64> = observed_removals.map(|((_, item), _)| *item).collect();
        for (item, put) in &self.puts {
            if let WriteOutcome::Done(at, ()) = put.outcome
                && at.generation == generation
                && at.index <= version.index
                && !present.contains(item)
            {
                missing.insert(*item);
            }
        }
        self.check_missing(
            generation,
            &missing.difference(&taken).copied().collect::<Vec<_>>(),
        )
    }

    /// Checks the missing items for which no removal is known. Each must be explained by a bulk
    /// removal, or by a removal whose outcome is unknown. A single removal with an unknown outcome
    /// explains at most one item. A bulk removal with an unknown outcome explains any number of
    /// items at one log index.
    fn check_missing(&self, generation: Generation, missing: &[u64]) -> Result<(), String> {
        let mut swept: BTreeMap<Index, u64> = BTreeMap::new();
        for (_, count, at) in self.bulk_removals_in(generation) {
            *swept.entry(at).or_default() += count;
        }
        let mut seen: BTreeMap<Index, u64> = BTreeMap::new();
        let mut unseen: u64 = 0;
        for item in missing {
            let observation = self.observations.get(&(generation, *item));
            match observation.and_then(|observation| observation.removal) {
                Some(removal) => *seen.entry(removal.at).or_default() += 1,
                None => unseen += 1,
            }
        }
        let mut left_at: Vec<u64> = Vec::new();
        for (at, count) in seen {
            let known = swept.entry(at).or_default();
            let explained = count.min(*known);
            *known -= explained;
            left_at.extend(Some(count - explained).filter(|left| *left > 0));
        }
        left_at.sort_unstable_by(|one, other| other.cmp(one));
        let unknown = self
            .bulk_removals
            .iter()
            .filter(|it| it.outcome == WriteOutcome::Unknown);
        let unknown_bulk_removals = unknown.count();
        let mut unexplained: u64 = left_at.iter().skip(unknown_bulk_removals).sum();
        if left_at.len() >= unknown_bulk_removals {
            unexplained += unseen.saturating_sub(swept.values().sum());
        }
        if unexplained <= self.unknown_takes() as u64 {
            return Ok(());
        }
        Err(format!(
            "items {missing:?} are missing, {unexplained} of them without a known removal, but only \
             {} removals have an unknown outcome",
            self.unknown_takes()
        ))
    }

    /// Checks that the items appended by each client are stored in insertion order, unless items
    /// were swapped. Also checks that each client's insertions were acknowledged in order.
    fn check_order(&self, version: Version, contents: &[u64]) -> Result<(), String> {
        let mut last_of: BTreeMap<ClientId, u64> = BTreeMap::new();
        let is_exchanged = self
            .swaps
            .iter()
            .any(|swap| swap.outcome != WriteOutcome::Rejected);
        for item in contents.iter().filter(|_| !is_exchanged) {
            let Some(put) = self.puts.get(item).filter(|put| put.is_appended) else {
                continue;
            };
            if let Some(last) = last_of.insert(put.handle, *item)
                && last > *item
            {
                return Err(format!(
                    "{} inserted {item} before {last}, but the items are in the opposite order",
                    put.handle
                ));
            }
        }
        let mut last_of: BTreeMap<ClientId, Index> = BTreeMap::new();
        for (item, put) in &self.puts {
            if let WriteOutcome::Done(at, ()) = put.outcome
                && at.generation == version.generation
                && let Some(last) = last_of.insert(put.handle, at.index)
                && last > at.index
            {
                return Err(format!(
                    "{} inserted {item} after an item that was acknowledged at {last}, but \
                     {item} was acknowledged at {}",
                    put.handle, at.index
                ));
            }
        }
        Ok(())
    }

    /// Returns the successful removals in a generation, each with its item and log index.
    fn taken_in(&self, generation: Generation) -> impl Iterator<Item = (&Take, u64, Index)> {
        self.takes
            .iter()
            .filter_map(move |take| match take.outcome {
                WriteOutcome::Done(version, Some(item)) if version.generation == generation => {
                    Some((take, item, version.index))
                }
                _ => None,
            })
    }

    /// Returns the successful bulk removals in a generation, each with its item count and log
    /// index.
    fn bulk_removals_in(
        &self,
        generation: Generation,
    ) -> impl Iterator<Item = (&BulkRemoval, u64, Index)> {
        let bulk_removals = self.bulk_removals.iter();
        bulk_removals.filter_map(move |bulk_removal| match bulk_removal.outcome {
            WriteOutcome::Done(version, count) if version.generation == generation => {
                Some((bulk_removal, count, version.index))
            }
            _ => None,
        })
    }

    /// Checks that no item is removed twice or before its insertion.
    fn check_removed_once(&self, generation: Generation) -> Result<(), String> {
        let mut taken = BTreeSet::new();
        for (_, item, at) in self.taken_in(generation) {
            if !taken.insert(item) {
                return Err(format!("item {item} was removed twice"));
            }
            let put_before = match self.puts.get(&item).map(|put| put.outcome) {
                None | Some(WriteOutcome::Rejected) => false,
                Some(WriteOutcome::Unknown) => true,
                Some(WriteOutcome::Done(version, ())) => {
                    version.generation == generation && version.index <= at
                }
            };
            if !put_before {
                return Err(format!(
                    "item {item} was removed at {at} without an earlier insertion"
                ));
            }
        }
        Ok(())
    }

    /// Checks that change feeds report each acknowledged write at its version, and that items are
    /// removed from the requested end.
    fn check_observations(&self, generation: Generation) -> Result<(), String> {
        let observation = |item: u64| self.observations.get(&(generation, item));
        for (item, put) in &self.puts {
            let Some(inserted_at) =
                observation(*item).and_then(|observation| observation.inserted_at)
            else {
                continue;
            };
            let is_valid = match put.outcome {
                WriteOutcome::Unknown => true,
                WriteOutcome::Rejected => false,
                WriteOutcome::Done(version, ()) => {
                    version.generation == generation && version.index == inserted_at
                }
            };
            if !is_valid {
                return Err(format!(
                    "a feed reported the insertion of item {item} at {inserted_at}, but its outcome is \
                     {:?}",
                    put.outcome
                ));
            }
        }
        for (take, item, at) in self.taken_in(generation) {
            let Some(removal) = observation(item).and_then(|observation| observation.removal)
            else {
                continue;
            };
            let is_from_there = match take.from {
                RemovalEnd::First => removal.is_first,
                RemovalEnd::Last => removal.is_last,
                RemovalEnd::Any => true,
            };
            if removal.at != at || !is_from_there {
                return Err(format!(
                    "item {item} was removed at {at} from {:?}, but a feed reported its removal \
                     at {} (first: {}, last: {})",
                    take.from, removal.at, removal.is_first, removal.is_last
                ));
            }
        }
        Ok(())
    }

    /// Checks that a bulk removal returns the number of items that change feeds report as removed.
    fn check_bulk_removals(&self, generation: Generation) -> Result<(), String> {
        // Skip the check if any bulk removal has an unknown outcome. That removal may share a log
        // index with another one, and their changes could then not be distinguished.
        if self
            .bulk_removals
            .iter()
            .any(|it| it.outcome == WriteOutcome::Unknown)
        {
            return Ok(());
        }
        let mut reported: BTreeMap<Index, Option<u64>> = BTreeMap::new();
        for (bulk_removal, count, at) in self.bulk_removals_in(generation) {
            let is_alone = bulk_removal.is_one_change && !reported.contains_key(&at);
            reported.insert(at, is_alone.then_some(count));
        }
        let mut seen: BTreeMap<Index, u64> = BTreeMap::new();
        for ((of, _), observation) in &self.observations {
            if let Some(removal) = observation
                .removal
                .filter(|removal| *of == generation && removal.is_bulk)
            {
                *seen.entry(removal.at).or_default() += 1;
            }
        }
        for (at, seen) in seen {
            match reported.get(&at) {
                Some(Some(reported)) if *reported != seen => {
                    return Err(format!(
                        "{reported} items were removed at {at}, but a feed reported {seen}"
                    ));
                }
                Some(_) => {}
                None => {
                    return Err(format!(
                        "a feed reported the removal of {seen} items at {at}, which no client \
                     requested"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that every swap in a change feed was requested.
    fn check_swaps(&self) -> Result<(), String> {
        let mut unrequested = self.swapped.clone();
        let mut unknown = 0;
        for Swap { positions, outcome } in &self.swaps {
            match outcome {
                WriteOutcome::Unknown => unknown += 1,
                WriteOutcome::Rejected => {}
                WriteOutcome::Done(at, ()) => {
                    unrequested.remove(&(at.generation, at.index, *positions));
                }
            }
        }
        if unrequested.len() <= unknown {
            return Ok(());
        }
        Err(format!(
            "no client requested the reported swaps {unrequested:?}, and only {unknown} swaps have \
             an unknown outcome"
        ))
    }

    /// Returns the number of items that change feeds reported in bulk removals.
    pub(super) fn observed_bulk_removals(&self) -> usize {
        let swept = |it: &&ItemObservation| it.removal.is_some_and(|removal| removal.is_bulk);
        self.observations.values().filter(swept).count()
    }

    /// Returns the number of swaps that change feeds reported.
    pub(super) fn observed_swaps(&self) -> usize {
        self.swapped.len()
    }

    /// Returns the number of items whose removal a change feed reported. Only for these items can
    /// the checker verify that they were removed from the requested end.
    pub(super) fn observed_removals(&self) -> usize {
        let removal = |observation: &&ItemObservation| observation.removal.is_some();
        self.observations.values().filter(removal).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collections::record::version;

    fn done<T>(index: u64, output: T) -> WriteOutcome<T> {
        WriteOutcome::Done(version(1, index), output)
    }

    /// Returns a history in which one client has appended the items 1 to 3 at the log indices 1 to
    /// 3.
    fn three() -> ItemHistory {
        let mut items = ItemHistory::default();
        for item in 1..=3 {
            items.begin_put(item, ClientId(1), true);
            items.put(item, done(item, ()));
        }
        items
    }

    fn take(items: &mut ItemHistory, from: RemovalEnd, outcome: WriteOutcome<Option<u64>>) {
        let index = items.begin_take(from);
        items.taken(index, outcome);
    }

    fn removal(item: u64, is_first: bool, is_last: bool) -> ItemEffect {
        ItemEffect::Removed {
            item,
            is_first,
            is_last,
        }
    }

    #[test]
    fn inserted_items_must_be_present_or_removed() {
        let mut items = three();
        items.validate(version(1, 9), &[1, 2, 3]).unwrap();
        items.validate(version(1, 2), &[1, 2]).unwrap();
        items.validate(version(1, 9), &[1, 3]).unwrap_err();
        take(&mut items, RemovalEnd::Any, WriteOutcome::Rejected);
        items.validate(version(1, 9), &[1, 3]).unwrap_err();
        take(&mut items, RemovalEnd::Any, WriteOutcome::Unknown);
        items.validate(version(1, 9), &[1, 3]).unwrap();
        items.validate(version(1, 9), &[1]).unwrap_err();
        take(&mut items, RemovalEnd::Any, done(4, Some(3)));
        items.validate(version(1, 9), &[1]).unwrap();
        items.validate(version(1, 9), &[1, 2, 3]).unwrap_err();
        take(&mut items, RemovalEnd::Any, done(5, None));
        items.validate(version(1, 9), &[1]).unwrap();
    }

    #[test]
    fn duplicate_invented_and_rejected_items_are_detected() {
        let mut items = three();
        items.validate(version(1, 9), &[1, 2, 3, 3]).unwrap_err();
        items.validate(version(1, 9), &[1, 2, 3, 4]).unwrap_err();
        items.begin_put(4, ClientId(2), true);
        items.validate(version(1, 9), &[1, 4, 2, 3]).unwrap();
        items.put(4, WriteOutcome::Rejected);
        items.validate(version(1, 9), &[1, 4, 2, 3]).unwrap_err();
        items.put(4, WriteOutcome::Done(version(2, 1), ()));
        items.validate(version(1, 9), &[1, 4, 2, 3]).unwrap_err();
        items.validate(version(1, 9), &[1, 2, 3]).unwrap();
    }

    #[test]
    fn items_appended_by_one_client_must_be_in_order() {
        let mut items = three();
        items.validate(version(1, 9), &[2, 1, 3]).unwrap_err();
        items.begin_put(4, ClientId(1), false);
        items.validate(version(1, 9), &[4, 1, 2, 3]).unwrap();
        items.put(2, done(4, ()));
        items.validate(version(1, 9), &[1, 2, 3]).unwrap_err();
    }

    #[test]
    fn items_must_not_be_removed_twice_or_before_insertion() {
        for bad in [[(4, 2), (5, 2)], [(1, 2), (5, 3)], [(4, 2), (5, 7)]] {
            let mut items = three();
            for (at, item) in bad {
                take(&mut items, RemovalEnd::Any, done(at, Some(item)));
            }
            let left: Vec<u64> = (1..=3)
                .filter(|item| bad.iter().all(|(_, taken)| taken != item))
                .collect();
            items.validate(version(1, 9), &left).unwrap_err();
        }
    }

    #[test]
    fn feed_reports_each_insertion_and_removal_once() {
        let mut items = three();
        for _ in 0..2 {
            items.moved(version(1, 2), &ItemEffect::Added(2)).unwrap();
            items
                .moved(version(1, 4), &removal(2, false, false))
                .unwrap();
        }
        items.moved(version(2, 3), &ItemEffect::Added(2)).unwrap();
        items
            .moved(version(1, 5), &ItemEffect::Added(2))
            .unwrap_err();
        items
            .moved(version(1, 5), &removal(2, false, false))
            .unwrap_err();
        items
            .moved(version(1, 4), &removal(2, true, false))
            .unwrap_err();
        assert_eq!(items.observed_removals(), 1);
    }

    #[test]
    fn feed_must_match_acknowledged_writes() {
        let mut items = three();
        items.moved(version(1, 3), &ItemEffect::Added(2)).unwrap();
        items.validate(version(1, 9), &[1, 2, 3]).unwrap_err();
        for (from, at, moved, is_valid) in [
            (RemovalEnd::First, 4, removal(1, true, false), true),
            (RemovalEnd::First, 4, removal(1, false, true), false),
            (RemovalEnd::Last, 4, removal(1, true, false), false),
            (RemovalEnd::First, 5, removal(1, true, false), false),
            (RemovalEnd::Any, 4, removal(1, false, false), true),
        ] {
            let mut items = three();
            take(&mut items, from, done(at, Some(1)));
            items.moved(version(1, 4), &moved).unwrap();
            let result = items.validate(version(1, 9), &[2, 3]);
            assert_eq!(result.is_ok(), is_valid, "{from:?} {at} {moved:?}");
        }
        // A feed reported a removal that no client performed.
        let mut items = three();
        items
            .moved(version(1, 4), &removal(1, true, false))
            .unwrap();
        items.validate(version(1, 9), &[2, 3]).unwrap_err();
    }

    fn bulk_removal(items: &mut ItemHistory, outcome: WriteOutcome<u64>) {
        let index = items.begin_bulk_remove(true);
        items.swept(index, outcome);
    }

    fn bulk_removals() -> [ItemEffect; 2] {
        [
            ItemEffect::BulkRemoved(vec![2, 3]),
            ItemEffect::BulkRemoved(vec![2]),
        ]
    }

    #[test]
    fn bulk_removal_count_must_match_removed_items() {
        let [both, one] = bulk_removals();
        for (reported, moved, left, is_valid) in [
            (2, Some(&both), vec![1], true),
            (1, Some(&both), vec![1], false),
            (2, Some(&one), vec![1, 3], false),
            (2, None, vec![1], true),
            (1, None, vec![1], false),
        ] {
            let mut items = three();
            bulk_removal(&mut items, done(4, reported));
            if let Some(moved) = moved {
                items.moved(version(1, 4), moved).unwrap();
            }
            let result = items.validate(version(1, 9), &left);
            assert_eq!(result.is_ok(), is_valid, "{reported} {moved:?} {left:?}");
        }
    }

    #[test]
    fn unrequested_bulk_removals_are_detected() {
        let [both, one] = bulk_removals();
        let mut items = three();
        items.moved(version(1, 4), &both).unwrap();
        items.moved(version(1, 5), &one).unwrap_err();
        items.validate(version(1, 9), &[1]).unwrap_err();
        take(&mut items, RemovalEnd::Any, WriteOutcome::Unknown);
        items.validate(version(1, 9), &[1]).unwrap_err();
        bulk_removal(&mut items, WriteOutcome::Rejected);
        items.validate(version(1, 9), &[1]).unwrap_err();
        bulk_removal(&mut items, WriteOutcome::Unknown);
        items.validate(version(1, 9), &[1]).unwrap();
        // The unknown single removal explains one more missing item, but not two.
        items.moved(version(1, 5), &removal(1, true, true)).unwrap();
        items.validate(version(1, 9), &[]).unwrap();
        items.begin_put(4, ClientId(1), true);
        items.put(4, done(4, ()));
        items.validate(version(1, 9), &[]).unwrap_err();
    }

    #[test]
    fn reported_swaps_must_have_been_requested() {
        let mut items = three();
        let seen = ItemEffect::Swapped([0, 2]);
        items.moved(version(1, 4), &seen).unwrap();
        items.validate(version(1, 9), &[3, 2, 1]).unwrap_err();
        for (positions, outcome, is_valid) in [
            ([0, 2], WriteOutcome::Rejected, false),
            ([0, 2], WriteOutcome::Unknown, true),
            ([0, 1], done(4, ()), false),
            ([0, 2], done(4, ()), true),
        ] {
            let index = items.begin_swap(positions);
            items.swapped(index, outcome);
            assert_eq!(items.validate(version(1, 9), &[3, 2, 1]).is_ok(), is_valid);
            items.swaps.clear();
        }
    }
}
