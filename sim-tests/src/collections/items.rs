//! The checker for lists and queues: each inserted item is present once and is removed by at most
//! one operation.

use std::collections::{BTreeMap, BTreeSet};

use smalti_core::groups::{Generation, Index, Version};
use smalti_sim::history::ClientId;

use super::contents::Moved;

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate<T> {
    /// The write is pending, or its outcome is unknown.
    Unknown,
    /// The write has had no effect and never will.
    Refused,
    /// The write took effect at this version.
    Done(Version, T),
}

impl<T> Fate<T> {
    /// Applies `map` to the result of a successful write.
    pub(super) fn map<U>(self, map: impl FnOnce(T) -> U) -> Fate<U> {
        match self {
            Self::Unknown => Fate::Unknown,
            Self::Refused => Fate::Refused,
            Self::Done(version, what) => Fate::Done(version, map(what)),
        }
    }
}

/// The end from which an item is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    First,
    Last,
    /// Any position.
    Any,
}

struct Put {
    handle: ClientId,
    /// Whether the item was appended at the back.
    is_behind: bool,
    fate: Fate<()>,
}

struct Take {
    from: End,
    fate: Fate<Option<u64>>,
}

/// A removal that does not report which items it removed.
struct Sweep {
    /// Whether the change feed reports the removal as a single change.
    is_one_change: bool,
    /// The outcome, with the number of removed items.
    fate: Fate<u64>,
}

/// A swap of the items at two positions.
struct Swap {
    places: [u64; 2],
    fate: Fate<()>,
}

/// The insertion and removal of an item, as observed in change feeds.
#[derive(Clone, Copy, Default)]
struct Sighting {
    came: Option<Index>,
    went: Option<Went>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Went {
    at: Index,
    is_first: bool,
    is_last: bool,
    /// Whether the item was part of a bulk removal that was reported as a single change.
    is_swept: bool,
}

/// The history of all insertions into and removals from one collection. Items are numbered in the
/// order in which their insertions start.
#[derive(Default)]
pub(super) struct Items {
    puts: BTreeMap<u64, Put>,
    takes: Vec<Take>,
    sweeps: Vec<Sweep>,
    swaps: Vec<Swap>,
    sightings: BTreeMap<(Generation, u64), Sighting>,
    /// The swaps that were observed in change feeds.
    swapped: BTreeSet<(Generation, Index, [u64; 2])>,
}

impl Items {
    pub(super) fn putting(&mut self, item: u64, handle: ClientId, is_behind: bool) {
        let put = Put {
            handle,
            is_behind,
            fate: Fate::Unknown,
        };
        self.puts.insert(item, put);
    }

    pub(super) fn put(&mut self, item: u64, fate: Fate<()>) {
        if let Some(put) = self.puts.get_mut(&item) {
            put.fate = fate;
        }
    }

    /// Records the start of a removal, and returns its index.
    pub(super) fn taking(&mut self, from: End) -> usize {
        self.takes.push(Take {
            from,
            fate: Fate::Unknown,
        });
        self.takes.len() - 1
    }

    pub(super) fn taken(&mut self, place: usize, fate: Fate<Option<u64>>) {
        self.takes[place].fate = fate;
    }

    /// Records the start of a bulk removal, and returns its index.
    pub(super) fn sweeping(&mut self, is_one_change: bool) -> usize {
        self.sweeps.push(Sweep {
            is_one_change,
            fate: Fate::Unknown,
        });
        self.sweeps.len() - 1
    }

    pub(super) fn swept(&mut self, place: usize, fate: Fate<u64>) {
        self.sweeps[place].fate = fate;
    }

    /// Records the start of a swap, and returns its index.
    pub(super) fn swapping(&mut self, places: [u64; 2]) -> usize {
        self.swaps.push(Swap {
            places,
            fate: Fate::Unknown,
        });
        self.swaps.len() - 1
    }

    pub(super) fn swapped(&mut self, place: usize, fate: Fate<()>) {
        self.swaps[place].fate = fate;
    }

    /// Returns the number of removals with an unknown outcome.
    pub(super) fn unknown_takes(&self) -> usize {
        let takes = self.takes.iter();
        takes.filter(|take| take.fate == Fate::Unknown).count()
    }

    /// Records a change that a feed reported at `version`.
    ///
    /// # Errors
    ///
    /// Fails if an item is inserted or removed twice.
    pub(super) fn moved(&mut self, version: Version, moved: &Moved) -> Result<(), String> {
        let at = version.index;
        let is_same = match moved {
            Moved::Nothing => true,
            Moved::Came(item) => {
                let sighting = self.sighting(version, *item);
                *sighting.came.get_or_insert(at) == at
            }
            Moved::Went {
                item,
                is_first,
                is_last,
            } => {
                let went = Went {
                    at,
                    is_first: *is_first,
                    is_last: *is_last,
                    is_swept: false,
                };
                self.goes(version, *item, went)
            }
            Moved::Swept(items) => {
                let went = Went {
                    at,
                    is_first: false,
                    is_last: false,
                    is_swept: true,
                };
                items.iter().all(|item| self.goes(version, *item, went))
            }
            Moved::Swapped(places) => {
                self.swapped.insert((version.generation, at, *places));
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
    fn goes(&mut self, version: Version, item: u64, went: Went) -> bool {
        *self.sighting(version, item).went.get_or_insert(went) == went
    }

    fn sighting(&mut self, version: Version, item: u64) -> &mut Sighting {
        let place = (version.generation, item);
        self.sightings.entry(place).or_default()
    }

    /// Checks that all operations and observed changes are consistent with the final `contents`.
    ///
    /// # Errors
    ///
    /// Returns a description of the first inconsistency.
    pub(super) fn fit(&self, version: Version, contents: &[u64]) -> Result<(), String> {
        self.are_there(version, contents)?;
        self.are_in_order(version, contents)?;
        let generations = self.sightings.keys().map(|(generation, _)| *generation);
        let taken_in = self.takes.iter().filter_map(|take| match take.fate {
            Fate::Done(version, _) => Some(version.generation),
            Fate::Unknown | Fate::Refused => None,
        });
        for generation in generations.chain(taken_in).collect::<BTreeSet<_>>() {
            self.were_taken_once(generation)?;
            self.were_seen_so(generation)?;
            self.were_swept_so(generation)?;
        }
        self.were_swapped_so()
    }

    /// Checks that each inserted item is either present or was removed.
    fn are_there(&self, version: Version, contents: &[u64]) -> Result<(), String> {
        let generation = version.generation;
        let present: BTreeSet<u64> = contents.iter().copied().collect();
        if present.len() < contents.len() {
            return Err(format!("an item is present twice: {contents:?}"));
        }
        for item in &present {
            let put = self.puts.get(item);
            let put =
                put.ok_or_else(|| format!("item {item} is present but was never inserted"))?;
            match put.fate {
                Fate::Refused => {
                    return Err(format!(
                        "item {item} is present but its insertion was rejected"
                    ));
                }
                Fate::Done(at, ()) if at.generation != generation => {
                    return Err(format!(
                        "item {item} is present but was inserted in a discarded generation"
                    ));
                }
                Fate::Unknown | Fate::Done(..) => {}
            }
        }
        let taken: BTreeSet<u64> = self.taken_in(generation).map(|(_, item, _)| item).collect();
        if let Some(item) = taken.intersection(&present).next() {
            return Err(format!("item {item} is present but was removed"));
        }
        let seen_to_go = self
            .sightings
            .iter()
            .filter(|((of, _), sighting)| *of == generation && sighting.went.is_some());
        let mut gone: BTreeSet<u64> = seen_to_go.map(|((_, item), _)| *item).collect();
        for (item, put) in &self.puts {
            if let Fate::Done(at, ()) = put.fate
                && at.generation == generation
                && at.index <= version.index
                && !present.contains(item)
            {
                gone.insert(*item);
            }
        }
        self.are_accounted_for(
            generation,
            &gone.difference(&taken).copied().collect::<Vec<_>>(),
        )
    }

    /// Checks that every missing item without a known removal is explained by a bulk removal or by
    /// an operation with an unknown outcome. An unknown single removal explains at most one item.
    /// An unknown bulk removal explains any number of items at one log index.
    fn are_accounted_for(&self, generation: Generation, gone: &[u64]) -> Result<(), String> {
        let mut swept: BTreeMap<Index, u64> = BTreeMap::new();
        for (_, count, at) in self.swept_in(generation) {
            *swept.entry(at).or_default() += count;
        }
        let mut seen: BTreeMap<Index, u64> = BTreeMap::new();
        let mut unseen: u64 = 0;
        for item in gone {
            let sighting = self.sightings.get(&(generation, *item));
            match sighting.and_then(|sighting| sighting.went) {
                Some(went) => *seen.entry(went.at).or_default() += 1,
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
        let unknown = self.sweeps.iter().filter(|it| it.fate == Fate::Unknown);
        let unknown_sweeps = unknown.count();
        let mut unexplained: u64 = left_at.iter().skip(unknown_sweeps).sum();
        if left_at.len() >= unknown_sweeps {
            unexplained += unseen.saturating_sub(swept.values().sum());
        }
        if unexplained <= self.unknown_takes() as u64 {
            return Ok(());
        }
        Err(format!(
            "items {gone:?} are missing, {unexplained} of them without a known removal, but only \
             {} removals have an unknown outcome",
            self.unknown_takes()
        ))
    }

    /// Checks that the items that one client appended are in insertion order, unless items were
    /// swapped. Also checks that each client's insertions were acknowledged in order.
    fn are_in_order(&self, version: Version, contents: &[u64]) -> Result<(), String> {
        let mut last_of: BTreeMap<ClientId, u64> = BTreeMap::new();
        let is_exchanged = self.swaps.iter().any(|swap| swap.fate != Fate::Refused);
        for item in contents.iter().filter(|_| !is_exchanged) {
            let Some(put) = self.puts.get(item).filter(|put| put.is_behind) else {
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
            if let Fate::Done(at, ()) = put.fate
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
        self.takes.iter().filter_map(move |take| match take.fate {
            Fate::Done(version, Some(item)) if version.generation == generation => {
                Some((take, item, version.index))
            }
            _ => None,
        })
    }

    /// Returns the successful bulk removals in a generation, each with its item count and log
    /// index.
    fn swept_in(&self, generation: Generation) -> impl Iterator<Item = (&Sweep, u64, Index)> {
        let sweeps = self.sweeps.iter();
        sweeps.filter_map(move |sweep| match sweep.fate {
            Fate::Done(version, count) if version.generation == generation => {
                Some((sweep, count, version.index))
            }
            _ => None,
        })
    }

    /// Checks that no item is removed twice or before its insertion.
    fn were_taken_once(&self, generation: Generation) -> Result<(), String> {
        let mut taken = BTreeSet::new();
        for (_, item, at) in self.taken_in(generation) {
            if !taken.insert(item) {
                return Err(format!("item {item} was removed twice"));
            }
            let put_before = match self.puts.get(&item).map(|put| put.fate) {
                None | Some(Fate::Refused) => false,
                Some(Fate::Unknown) => true,
                Some(Fate::Done(version, ())) => {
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
    fn were_seen_so(&self, generation: Generation) -> Result<(), String> {
        let sighting = |item: u64| self.sightings.get(&(generation, item));
        for (item, put) in &self.puts {
            let Some(came) = sighting(*item).and_then(|sighting| sighting.came) else {
                continue;
            };
            let is_right = match put.fate {
                Fate::Unknown => true,
                Fate::Refused => false,
                Fate::Done(version, ()) => {
                    version.generation == generation && version.index == came
                }
            };
            if !is_right {
                return Err(format!(
                    "a feed reported the insertion of item {item} at {came}, but its outcome is \
                     {:?}",
                    put.fate
                ));
            }
        }
        for (take, item, at) in self.taken_in(generation) {
            let Some(went) = sighting(item).and_then(|sighting| sighting.went) else {
                continue;
            };
            let is_from_there = match take.from {
                End::First => went.is_first,
                End::Last => went.is_last,
                End::Any => true,
            };
            if went.at != at || !is_from_there {
                return Err(format!(
                    "item {item} was removed at {at} from {:?}, but a feed reported its removal \
                     at {} (first: {}, last: {})",
                    take.from, went.at, went.is_first, went.is_last
                ));
            }
        }
        Ok(())
    }

    /// Checks that a bulk removal returns the number of items that change feeds report as removed.
    fn were_swept_so(&self, generation: Generation) -> Result<(), String> {
        // Operations at the same log index cannot be distinguished.
        if self.sweeps.iter().any(|it| it.fate == Fate::Unknown) {
            return Ok(());
        }
        let mut told: BTreeMap<Index, Option<u64>> = BTreeMap::new();
        for (sweep, count, at) in self.swept_in(generation) {
            let is_alone = sweep.is_one_change && !told.contains_key(&at);
            told.insert(at, is_alone.then_some(count));
        }
        let mut seen: BTreeMap<Index, u64> = BTreeMap::new();
        for ((of, _), sighting) in &self.sightings {
            if let Some(went) = sighting
                .went
                .filter(|went| *of == generation && went.is_swept)
            {
                *seen.entry(went.at).or_default() += 1;
            }
        }
        for (at, seen) in seen {
            match told.get(&at) {
                Some(Some(told)) if *told != seen => {
                    return Err(format!(
                        "{told} items were removed at {at}, but a feed reported {seen}"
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
    fn were_swapped_so(&self) -> Result<(), String> {
        let mut by_nobody = self.swapped.clone();
        let mut unknown = 0;
        for Swap { places, fate } in &self.swaps {
            match fate {
                Fate::Unknown => unknown += 1,
                Fate::Refused => {}
                Fate::Done(at, ()) => {
                    by_nobody.remove(&(at.generation, at.index, *places));
                }
            }
        }
        if by_nobody.len() <= unknown {
            return Ok(());
        }
        Err(format!(
            "no client requested the reported swaps {by_nobody:?}, and only {unknown} swaps have \
             an unknown outcome"
        ))
    }

    /// Returns the number of items that change feeds reported in bulk removals.
    pub(super) fn seen_to_be_swept(&self) -> usize {
        let swept = |it: &&Sighting| it.went.is_some_and(|went| went.is_swept);
        self.sightings.values().filter(swept).count()
    }

    /// Returns the number of swaps that change feeds reported.
    pub(super) fn seen_to_be_swapped(&self) -> usize {
        self.swapped.len()
    }

    /// Returns the number of items whose removal a change feed reported, which allows checking the
    /// end from which they were removed.
    pub(super) fn seen_to_go(&self) -> usize {
        let went = |sighting: &&Sighting| sighting.went.is_some();
        self.sightings.values().filter(went).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collections::record::version;

    fn done<T>(index: u64, what: T) -> Fate<T> {
        Fate::Done(version(1, index), what)
    }

    /// Returns a history in which one client has appended the items 1 to 3 at the log indices 1 to
    /// 3.
    fn three() -> Items {
        let mut items = Items::default();
        for item in 1..=3 {
            items.putting(item, ClientId(1), true);
            items.put(item, done(item, ()));
        }
        items
    }

    fn take(items: &mut Items, from: End, fate: Fate<Option<u64>>) {
        let place = items.taking(from);
        items.taken(place, fate);
    }

    fn went(item: u64, is_first: bool, is_last: bool) -> Moved {
        Moved::Went {
            item,
            is_first,
            is_last,
        }
    }

    #[test]
    fn inserted_items_must_be_present_or_removed() {
        let mut items = three();
        items.fit(version(1, 9), &[1, 2, 3]).unwrap();
        items.fit(version(1, 2), &[1, 2]).unwrap();
        items.fit(version(1, 9), &[1, 3]).unwrap_err();
        take(&mut items, End::Any, Fate::Refused);
        items.fit(version(1, 9), &[1, 3]).unwrap_err();
        take(&mut items, End::Any, Fate::Unknown);
        items.fit(version(1, 9), &[1, 3]).unwrap();
        items.fit(version(1, 9), &[1]).unwrap_err();
        take(&mut items, End::Any, done(4, Some(3)));
        items.fit(version(1, 9), &[1]).unwrap();
        items.fit(version(1, 9), &[1, 2, 3]).unwrap_err();
        take(&mut items, End::Any, done(5, None));
        items.fit(version(1, 9), &[1]).unwrap();
    }

    #[test]
    fn duplicate_invented_and_rejected_items_are_detected() {
        let mut items = three();
        items.fit(version(1, 9), &[1, 2, 3, 3]).unwrap_err();
        items.fit(version(1, 9), &[1, 2, 3, 4]).unwrap_err();
        items.putting(4, ClientId(2), true);
        items.fit(version(1, 9), &[1, 4, 2, 3]).unwrap();
        items.put(4, Fate::Refused);
        items.fit(version(1, 9), &[1, 4, 2, 3]).unwrap_err();
        items.put(4, Fate::Done(version(2, 1), ()));
        items.fit(version(1, 9), &[1, 4, 2, 3]).unwrap_err();
        items.fit(version(1, 9), &[1, 2, 3]).unwrap();
    }

    #[test]
    fn items_appended_by_one_client_must_be_in_order() {
        let mut items = three();
        items.fit(version(1, 9), &[2, 1, 3]).unwrap_err();
        items.putting(4, ClientId(1), false);
        items.fit(version(1, 9), &[4, 1, 2, 3]).unwrap();
        items.put(2, done(4, ()));
        items.fit(version(1, 9), &[1, 2, 3]).unwrap_err();
    }

    #[test]
    fn items_must_not_be_removed_twice_or_before_insertion() {
        for bad in [[(4, 2), (5, 2)], [(1, 2), (5, 3)], [(4, 2), (5, 7)]] {
            let mut items = three();
            for (at, item) in bad {
                take(&mut items, End::Any, done(at, Some(item)));
            }
            let left: Vec<u64> = (1..=3)
                .filter(|item| bad.iter().all(|(_, taken)| taken != item))
                .collect();
            items.fit(version(1, 9), &left).unwrap_err();
        }
    }

    #[test]
    fn feed_reports_each_insertion_and_removal_once() {
        let mut items = three();
        for _ in 0..2 {
            items.moved(version(1, 2), &Moved::Came(2)).unwrap();
            items.moved(version(1, 4), &went(2, false, false)).unwrap();
        }
        items.moved(version(2, 3), &Moved::Came(2)).unwrap();
        items.moved(version(1, 5), &Moved::Came(2)).unwrap_err();
        items
            .moved(version(1, 5), &went(2, false, false))
            .unwrap_err();
        items
            .moved(version(1, 4), &went(2, true, false))
            .unwrap_err();
        assert_eq!(items.seen_to_go(), 1);
    }

    #[test]
    fn feed_must_match_acknowledged_writes() {
        let mut items = three();
        items.moved(version(1, 3), &Moved::Came(2)).unwrap();
        items.fit(version(1, 9), &[1, 2, 3]).unwrap_err();
        for (from, at, moved, is_right) in [
            (End::First, 4, went(1, true, false), true),
            (End::First, 4, went(1, false, true), false),
            (End::Last, 4, went(1, true, false), false),
            (End::First, 5, went(1, true, false), false),
            (End::Any, 4, went(1, false, false), true),
        ] {
            let mut items = three();
            take(&mut items, from, done(at, Some(1)));
            items.moved(version(1, 4), &moved).unwrap();
            let fits = items.fit(version(1, 9), &[2, 3]);
            assert_eq!(fits.is_ok(), is_right, "{from:?} {at} {moved:?}");
        }
        // A feed reported a removal that no client performed.
        let mut items = three();
        items.moved(version(1, 4), &went(1, true, false)).unwrap();
        items.fit(version(1, 9), &[2, 3]).unwrap_err();
    }

    fn sweep(items: &mut Items, fate: Fate<u64>) {
        let place = items.sweeping(true);
        items.swept(place, fate);
    }

    fn sweeps() -> [Moved; 2] {
        [Moved::Swept(vec![2, 3]), Moved::Swept(vec![2])]
    }

    #[test]
    fn bulk_removal_count_must_match_removed_items() {
        let [both, one] = sweeps();
        for (told, moved, left, is_right) in [
            (2, Some(&both), vec![1], true),
            (1, Some(&both), vec![1], false),
            (2, Some(&one), vec![1, 3], false),
            (2, None, vec![1], true),
            (1, None, vec![1], false),
        ] {
            let mut items = three();
            sweep(&mut items, done(4, told));
            if let Some(moved) = moved {
                items.moved(version(1, 4), moved).unwrap();
            }
            let fits = items.fit(version(1, 9), &left);
            assert_eq!(fits.is_ok(), is_right, "{told} {moved:?} {left:?}");
        }
    }

    #[test]
    fn unrequested_bulk_removals_are_detected() {
        let [both, one] = sweeps();
        let mut items = three();
        items.moved(version(1, 4), &both).unwrap();
        items.moved(version(1, 5), &one).unwrap_err();
        items.fit(version(1, 9), &[1]).unwrap_err();
        take(&mut items, End::Any, Fate::Unknown);
        items.fit(version(1, 9), &[1]).unwrap_err();
        sweep(&mut items, Fate::Refused);
        items.fit(version(1, 9), &[1]).unwrap_err();
        sweep(&mut items, Fate::Unknown);
        items.fit(version(1, 9), &[1]).unwrap();
        // The unknown single removal explains one more missing item, but not two.
        items.moved(version(1, 5), &went(1, true, true)).unwrap();
        items.fit(version(1, 9), &[]).unwrap();
        items.putting(4, ClientId(1), true);
        items.put(4, done(4, ()));
        items.fit(version(1, 9), &[]).unwrap_err();
    }

    #[test]
    fn reported_swaps_must_have_been_requested() {
        let mut items = three();
        let seen = Moved::Swapped([0, 2]);
        items.moved(version(1, 4), &seen).unwrap();
        items.fit(version(1, 9), &[3, 2, 1]).unwrap_err();
        for (places, fate, is_right) in [
            ([0, 2], Fate::Refused, false),
            ([0, 2], Fate::Unknown, true),
            ([0, 1], done(4, ()), false),
            ([0, 2], done(4, ()), true),
        ] {
            let place = items.swapping(places);
            items.swapped(place, fate);
            assert_eq!(items.fit(version(1, 9), &[3, 2, 1]).is_ok(), is_right);
            items.swaps.clear();
        }
    }
}
