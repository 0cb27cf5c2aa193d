//! The watches of one replica, and their positions in its [`History`].
//!
//! A watch is *idle* if the history has no change for it. An idle watch is listed in an interval
//! tree, and its position is implicitly the end of the history. A write therefore visits only the
//! watches that it concerns, like a write to the synced watchers of etcd.
//!
//! A watch can have a *target* version. It then reports when it has no further change up to that
//! version, like a progress notification of etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::task::Waker;

use rb_interval_map::{Interval, IntervalMap};
use smalti_base::mutant;
use smalti_consensus::ids::{Generation, Index, Version};

use crate::remote::size_of_row;
use crate::{AnyChange, AnyKey, History, HistoryEntry, KeyRange, Row};

/// The user of a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatcherKind {
    /// A client's stream, which is woken before its last reported position leaves the history.
    Client,
    /// A watch of the local replica.
    Member,
}

/// A task that follows any number of watches: that of a member's watch, or the stream of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatcherId(u64);

/// Identifies a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchId {
    /// The task that follows the watch.
    pub watcher: WatcherId,
    /// The number that the watcher has given to the watch.
    pub number: u64,
}

impl WatcherId {
    /// Returns the id of this watcher's watch with the given number.
    #[must_use]
    pub const fn watch(self, number: u64) -> WatchId {
        WatchId {
            watcher: self,
            number,
        }
    }
}

/// The changes that a replica has published.
#[derive(Clone, Copy, Debug)]
pub struct Published<'a> {
    /// The most recent changes.
    pub history: &'a History<AnyChange>,
    /// The version at the end of the history, or `None` if nothing has been written.
    pub version: Option<Version>,
}

/// The next item of a watch.
#[derive(Debug)]
pub enum WatchItem {
    /// The watched changes of one version.
    Changes(Version, Vec<AnyChange>),
    /// Changes were missed. The watch continues after this version, which is the published one.
    Lagged(Version),
    /// The watch has no further change up to this version, which is its target or a later one.
    Reached(Version),
}

/// A point between two keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cut {
    Lowest,
    At(AnyKey, KeySide),
    Highest,
}

/// The side of a key on which a [`Cut`] lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KeySide {
    Below,
    Above,
}

/// Returns `None` if the range is empty.
fn interval(keys: &KeyRange) -> Option<Interval<Cut>> {
    let start = match keys.start_bound() {
        Bound::Included(key) => Cut::At(key.clone(), KeySide::Below),
        Bound::Excluded(key) => Cut::At(key.clone(), KeySide::Above),
        Bound::Unbounded => Cut::Lowest,
    };
    let end = match keys.end_bound() {
        Bound::Included(key) => Cut::At(key.clone(), KeySide::Above),
        Bound::Excluded(key) => Cut::At(key.clone(), KeySide::Below),
        Bound::Unbounded => Cut::Highest,
    };
    (start < end).then(|| Interval::new(start, end))
}

/// The keys of a watch, and its position.
struct Cursor {
    keys: KeyRange,
    since: Index,
    /// The generation that the position refers to. `None` if the watch starts at the beginning and
    /// has not yielded anything yet.
    generation: Option<Generation>,
    /// The sequence number of the next history entry, once it is known.
    next: Option<u64>,
    /// The version whose arrival the watch reports.
    target: Option<Version>,
}

impl Cursor {
    /// Skips the entries that do not concern the watch. Returns the sequence number of the first
    /// one that does, or the published version if entries were missed.
    fn seek(&mut self, published: Published<'_>) -> Result<Option<u64>, Version> {
        let history = published.history;
        let Some(now) = published.version else {
            return Ok(None);
        };
        // The log indexes of two generations are not comparable. A gap in the history does not
        // always reveal a switch, because the new generation can begin with the same state.
        let generations = [self.generation, self.target.map(|it| it.generation)];
        if generations.iter().flatten().any(|it| *it != now.generation) {
            return Err(now);
        }
        let first = self.next.or_else(|| history.above(self.since));
        let next = self.next.insert(first.ok_or(now)?);
        while let Some(entry) = history.get(*next).ok_or(now)? {
            // This node may be behind the requested start version.
            if entry.index > self.since && entry.changes.iter().any(|it| it.is_in(&self.keys)) {
                return Ok(Some(*next));
            }
            *next += 1;
        }
        Ok(None)
    }

    /// Returns whether the watch has reached its target, if its next change is at `next` or later.
    fn has_reached(&self, next: Index) -> bool {
        // Safety: a controller would act on a cache that lacks the changes of the target itself.
        let is_early = |it: Version| it.index == next && mutant!(WatchEndsBeforeTarget);
        self.target
            .is_some_and(|it| it.index < next || is_early(it))
    }

    /// Returns whether the changes up to the target count for more than `len_max` bytes.
    fn exceeds(&mut self, published: Published<'_>, len_max: usize) -> bool {
        let Ok(Some(first)) = self.seek(published) else {
            return false;
        };
        let entries = (first..).map_while(|number| published.history.get(number)?);
        let entries = entries.take_while(|entry| !self.has_reached(entry.index));
        let changes = entries.flat_map(|entry| &entry.changes);
        let mut len = 0;
        changes.filter(|it| it.is_in(&self.keys)).any(|change| {
            len += size_of_row(&Row::of(change, true));
            len > len_max
        })
    }

    fn take(&mut self, published: Published<'_>) -> Option<WatchItem> {
        let history = published.history;
        let now = published.version;
        let first = match self.seek(published) {
            Ok(first) => first,
            Err(now) => {
                self.since = now.index;
                self.next = Some(history.end());
                self.generation = Some(now.generation);
                self.target = None;
                return Some(WatchItem::Lagged(now));
            }
        };
        let generation = now?.generation;
        let index = match first {
            Some(first) => history.get(first)??.index,
            None => now?.index.next(),
        };
        if self.has_reached(index) {
            self.target = None;
            self.generation = Some(generation);
            // This node may be behind the requested start version.
            let index = index.previous().max(self.since);
            return Some(WatchItem::Reached(Version { generation, index }));
        }
        let first = first?;
        // A log entry is published as a whole, so the history contains all commands of a version.
        let entries = (first..).map_while(|number| history.get(number)?);
        let entries = entries.take_while(|entry| entry.index == index);
        self.next = Some(first + entries.clone().count() as u64);
        self.generation = Some(generation);
        let changes = entries.flat_map(|entry| &entry.changes);
        let changes = changes.filter(|it| it.is_in(&self.keys)).cloned().collect();
        Some(WatchItem::Changes(Version { generation, index }, changes))
    }
}

#[derive(Default)]
struct Watcher {
    cursors: BTreeMap<u64, Cursor>,
    /// The watches that are neither idle nor postponed.
    ready: BTreeSet<u64>,
    /// The watches whose changes are too long for the watcher to take now.
    postponed: BTreeSet<u64>,
    /// The idle watches that have reached their targets. They remain idle until they are polled, so
    /// that writes to other keys cannot lag them.
    reached: BTreeSet<u64>,
    waker: Option<Waker>,
}

impl Watcher {
    fn first_with_item(&self) -> Option<u64> {
        // The oldest watch comes first, so that busy watches cannot starve the others.
        let firsts = [self.ready.first(), self.reached.first()];
        firsts.into_iter().flatten().min().copied()
    }
}

/// The watches of one replica.
#[derive(Default)]
pub struct WatchTable {
    watchers: BTreeMap<WatcherId, Watcher>,
    last_id: u64,
    /// The idle watches by their keys. Those with an empty range are absent.
    idle: IntervalMap<Cut, BTreeSet<WatchId>>,
    /// The idle watches that have not reached their targets, by the index of the target.
    targets: BTreeSet<(Index, WatchId)>,
    /// The watchers that have ready watches, but have found the history unavailable.
    blocked: BTreeSet<WatcherId>,
    /// The watchers that report their progress, each with whether a report is due.
    reporting: BTreeMap<WatcherId, bool>,
    /// The part of the history's capacity that was written since reports were last due.
    unreported: f32,
    /// The generation and the end of the history that the idle watches have reached.
    dispatched: (Option<Generation>, u64),
}

impl std::fmt::Debug for WatchTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchTable").finish_non_exhaustive()
    }
}

impl WatchTable {
    /// Adds a watcher.
    pub fn open(&mut self, kind: WatcherKind) -> WatcherId {
        let reports_progress = kind == WatcherKind::Client;
        self.last_id += 1;
        let id = WatcherId(self.last_id);
        self.watchers.insert(id, Watcher::default());
        if reports_progress {
            self.reporting.insert(id, false);
        }
        id
    }

    /// Removes a watcher and its watches, and returns its waker.
    pub fn close(&mut self, id: WatcherId) -> Option<Waker> {
        while let Some(number) = self.watchers.get(&id)?.cursors.keys().next() {
            self.remove(id.watch(*number));
        }
        self.blocked.remove(&id);
        self.reporting.remove(&id);
        self.watchers.remove(&id)?.waker
    }

    /// Adds a watch of the changes of `keys` after `since`. It is ready until it is
    /// [settled](Self::settle).
    pub fn add(&mut self, watch: WatchId, keys: KeyRange, since: Option<Version>) {
        let cursor = Cursor {
            keys,
            since: since.map_or(Index::ZERO, |since| since.index),
            generation: since.map(|since| since.generation),
            next: None,
            target: None,
        };
        if let Some(watcher) = self.watchers.get_mut(&watch.watcher) {
            watcher.cursors.insert(watch.number, cursor);
            watcher.ready.insert(watch.number);
        }
    }

    /// Replaces the target of a watch, which is then ready until it is [settled](Self::settle). The
    /// target ends with the next [`Reached`](WatchItem::Reached) or [`Lagged`](WatchItem::Lagged).
    pub fn set_target(&mut self, watch: WatchId, target: Option<Version>) {
        self.make_ready(watch, self.dispatched.1);
        let watcher = self.watchers.get_mut(&watch.watcher);
        if let Some(cursor) = watcher.and_then(|it| it.cursors.get_mut(&watch.number)) {
            cursor.target = target;
        }
    }

    /// Removes a watch.
    pub fn remove(&mut self, watch: WatchId) {
        self.make_ready(watch, 0);
        if let Some(watcher) = self.watchers.get_mut(&watch.watcher) {
            watcher.cursors.remove(&watch.number);
            watcher.ready.remove(&watch.number);
        }
    }

    /// Returns the oldest watch of a watcher that may have an item.
    #[must_use]
    pub fn first_ready(&self, id: WatcherId) -> Option<WatchId> {
        Some(id.watch(self.watchers.get(&id)?.first_with_item()?))
    }

    /// Returns the next item of a watch, or `None` if the watch is idle afterwards.
    pub fn next(&mut self, watch: WatchId, published: Published<'_>) -> Option<WatchItem> {
        if self
            .watchers
            .get(&watch.watcher)?
            .reached
            .contains(&watch.number)
        {
            self.make_ready(watch, self.dispatched.1);
        }
        let watcher = self.watchers.get_mut(&watch.watcher)?;
        let cursor = watcher.cursors.get_mut(watcher.ready.get(&watch.number)?)?;
        let item = cursor.take(published);
        self.settle(watch, published);
        item
    }

    /// Postpones a ready watch if its changes count for more than `len_max` bytes, and returns
    /// whether they do. The changes remain in the history, so the watch retains no memory.
    pub fn postpone(&mut self, watch: WatchId, published: Published<'_>, len_max: usize) -> bool {
        let number = watch.number;
        if let Some(watcher) = self.watchers.get_mut(&watch.watcher)
            && let Some(cursor) = watcher.cursors.get_mut(&number)
            && watcher.ready.contains(&number)
            && cursor.exceeds(published, len_max)
        {
            watcher.ready.remove(&number);
            watcher.postponed.insert(number);
            return true;
        }
        false
    }

    /// Makes the oldest [postponed](Self::postpone) watch of a watcher ready again.
    pub fn resume(&mut self, id: WatcherId) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.ready.extend(watcher.postponed.pop_first());
        }
    }

    /// Makes a ready watch idle, unless it has a change or has lagged.
    pub fn settle(&mut self, watch: WatchId, published: Published<'_>) {
        let number = watch.number;
        if let Some(watcher) = self.watchers.get_mut(&watch.watcher)
            && let Some(cursor) = watcher.cursors.get_mut(&number)
            && watcher.ready.contains(&number)
            && cursor.seek(published) == Ok(None)
        {
            watcher.ready.remove(&number);
            let now = published.version;
            if now.is_some_and(|now| cursor.has_reached(now.index.next())) {
                watcher.reached.insert(number);
            } else if let Some(target) = cursor.target {
                self.targets.insert((target.index, watch));
            }
            if let Some(keys) = interval(&cursor.keys) {
                self.idle
                    .entry(keys)
                    .or_insert(BTreeSet::new())
                    .insert(watch);
            }
        }
    }

    /// Sets the waker of a watcher that has no item, and returns the previous one.
    pub fn wait(&mut self, id: WatcherId, waker: &Waker) -> Option<Waker> {
        let watcher = self.watchers.get_mut(&id)?;
        self.blocked.extend(watcher.first_with_item().map(|_| id));
        watcher.waker.replace(waker.clone())
    }

    /// Returns whether a watcher should report its progress, and clears that state.
    pub fn take_report(&mut self, id: WatcherId) -> bool {
        self.reporting.get_mut(&id).is_some_and(std::mem::take)
    }

    /// Finds the idle watches that the new entries concern, and returns the wakers to wake. Must be
    /// called whenever the published history or version has changed, and before each eviction.
    #[must_use]
    pub fn dispatch(&mut self, published: Published<'_>) -> Vec<Waker> {
        let history = published.history;
        let now = published.version;
        let reached = (now.map(|now| now.generation), history.end());
        let (generation, first) = std::mem::replace(&mut self.dispatched, reached);
        if self.watchers.is_empty() {
            return Vec::new();
        }
        let mut woken = std::mem::take(&mut self.blocked);
        if generation != reached.0 || history.get(first).is_none() {
            self.make_all_ready(first, &mut woken);
            // The first write to a collection sets the generation, and concerns only some watches.
            for id in &woken {
                self.settle_all(*id, published);
            }
        } else {
            let entries = (first..).map_while(|number| Some((number, history.get(number)??)));
            for (number, entry) in entries {
                self.unreported += history.share_of(entry);
                self.dispatch_entry(number, entry, &mut woken);
            }
        }
        while let Some((index, watch)) = self.targets.first().copied()
            && now.is_some_and(|now| index <= now.index)
        {
            self.targets.pop_first();
            if let Some(watcher) = self.watchers.get_mut(&watch.watcher) {
                watcher.reached.insert(watch.number);
            }
            woken.insert(watch.watcher);
        }
        // A client resumes at another member from its last report, so that member must still have
        // the changes since then.
        if self.unreported >= 0.25 {
            self.unreported = 0.0;
            self.reporting
                .values_mut()
                .for_each(|is_due| *is_due = true);
            woken.extend(self.reporting.keys());
        }
        let waker = |id| self.watchers.get_mut(&id)?.waker.take();
        woken.into_iter().filter_map(waker).collect()
    }

    fn settle_all(&mut self, id: WatcherId, published: Published<'_>) {
        let ready = self.watchers.get(&id).map(|it| it.ready.clone());
        for number in ready.unwrap_or_default() {
            self.settle(id.watch(number), published);
        }
    }

    fn dispatch_entry(
        &mut self,
        number: u64,
        entry: &HistoryEntry<AnyChange>,
        woken: &mut BTreeSet<WatcherId>,
    ) {
        for change in &entry.changes {
            let Some(key) = change.key() else {
                return self.make_all_ready(number, woken);
            };
            // A watch of all keys is ready after the first change of a large write.
            if self.idle.is_empty() {
                continue;
            }
            let point = Interval::new(
                Cut::At(key.clone(), KeySide::Below),
                Cut::At(key.clone(), KeySide::Above),
            );
            let touched = self
                .idle
                .find_all_overlap(&point)
                .into_iter()
                .flat_map(|(_, all)| all);
            for watch in Vec::from_iter(touched.copied()) {
                self.make_ready(watch, number);
                woken.insert(watch.watcher);
            }
        }
    }

    fn make_all_ready(&mut self, next: u64, woken: &mut BTreeSet<WatcherId>) {
        self.idle = IntervalMap::new();
        self.targets.clear();
        let has_idle = |(_, it): &(_, &mut Watcher)| it.ready.len() < it.cursors.len();
        for (id, watcher) in self.watchers.iter_mut().filter(has_idle) {
            woken.insert(*id);
            watcher.reached.clear();
            watcher.ready.append(&mut watcher.postponed);
            for (number, cursor) in &mut watcher.cursors {
                if watcher.ready.insert(*number) {
                    cursor.next = cursor.next.map(|_| next);
                }
            }
        }
    }

    /// Makes an idle watch continue at the entry `next`, and a postponed one at its position.
    fn make_ready(&mut self, watch: WatchId, next: u64) {
        if let Some(watcher) = self.watchers.get_mut(&watch.watcher)
            && let Some(cursor) = watcher.cursors.get_mut(&watch.number)
            && watcher.ready.insert(watch.number)
            && !watcher.postponed.remove(&watch.number)
        {
            cursor.next = cursor.next.map(|_| next);
            watcher.reached.remove(&watch.number);
            if let Some(target) = cursor.target {
                self.targets.remove(&(target.index, watch));
            }
            if let Some(keys) = interval(&cursor.keys)
                && let Some(watches) = self.idle.get_mut(&keys)
                && watches.remove(&watch)
                && watches.is_empty()
            {
                self.idle.remove(&keys);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;
    use crate::{ALL_KEYS, SetChange};

    fn version(generation: u8, index: u64) -> Option<Version> {
        Some(Version {
            generation: Generation(Digest::from_bytes([generation; 32])),
            index: Index(index),
        })
    }

    #[derive(Default)]
    struct Replica {
        table: WatchTable,
        history: History<AnyChange>,
        now: Option<Version>,
    }

    impl Replica {
        fn watch(&mut self, keys: KeyRange, since: Option<Version>) -> WatchId {
            let watch = self.table.open(WatcherKind::Member).watch(0);
            self.table.add(watch, keys, since);
            self.table.settle(
                watch,
                Published {
                    history: &self.history,
                    version: self.now,
                },
            );
            watch
        }

        /// Publishes one log entry, with one command for each element of `commands`.
        fn write(&mut self, generation: u8, index: u64, commands: &[&[u64]]) {
            let change = |key: &u64| AnyChange::Set(SetChange::Inserted(AnyKey::new(*key)));
            for keys in commands {
                self.history
                    .push(Index(index), 1, keys.iter().map(change).collect());
            }
            self.now = version(generation, index);
            drop(self.table.dispatch(Published {
                history: &self.history,
                version: self.now,
            }));
            self.history.evict();
        }

        /// Returns the keys of each available version, with `None` for each gap and no keys for a
        /// reached target.
        fn drain(&mut self, watch: WatchId) -> Vec<Option<Vec<u64>>> {
            let key = |change: &AnyChange| *change.key().unwrap().get::<u64>();
            let items = std::iter::from_fn(|| {
                self.table.next(
                    watch,
                    Published {
                        history: &self.history,
                        version: self.now,
                    },
                )
            });
            Vec::from_iter(items.map(|item| match item {
                WatchItem::Changes(_, changes) => Some(changes.iter().map(key).collect()),
                WatchItem::Lagged(_) => None,
                WatchItem::Reached(_) => Some(Vec::new()),
            }))
        }
    }

    #[test]
    fn a_postponed_watch_retains_its_changes_and_hides_no_other_watch() {
        type Resumption = fn(&mut WatchTable, WatchId);
        let resumptions: [Resumption; 3] = [
            |table, watch| table.resume(watch.watcher),
            |table, watch| table.set_target(watch, None),
            |table, _| table.make_all_ready(2, &mut BTreeSet::new()),
        ];
        for resume in resumptions {
            let mut replica = Replica::default();
            let long = replica.watch(only(7), None);
            let short = long.watcher.watch(1);
            replica.table.add(short, only(8), None);
            replica.write(1, 2, &[&[7]]);
            replica.write(1, 3, &[&[7, 8]]);
            let published = Published {
                history: &replica.history,
                version: replica.now,
            };
            // The limit admits one row.
            assert!(replica.table.postpone(long, published, 100));
            assert!(!replica.table.postpone(short, published, 100));
            assert_eq!(replica.table.first_ready(long.watcher), Some(short));
            assert_eq!(replica.drain(long), []);
            resume(&mut replica.table, long);
            assert_eq!(replica.drain(long), [Some(vec![7]), Some(vec![7])]);
        }
    }

    #[test]
    fn indexes_are_not_compared_across_generations() {
        // This node installs an empty snapshot at index 5 of generation 1. That generation is
        // discarded before the node applies any command. Generation 2 begins with the same empty
        // state, so the history records no gap between the generations.
        let mut replica = Replica::default();
        let watch = replica.watch(ALL_KEYS, None);
        replica.history.restart();
        replica.history.begin(Index(5));
        replica.write(1, 5, &[]);
        assert_eq!(replica.drain(watch), [None]);
        replica.write(2, 3, &[&[30]]);
        assert_eq!(replica.drain(watch), [None]);
        replica.write(2, 4, &[&[40]]);
        assert_eq!(replica.drain(watch), [Some(vec![40])]);
    }

    #[test]
    fn generation_change_lags_a_watch_that_is_ahead() {
        let mut replica = Replica::default();
        replica.write(1, 2, &[&[20]]);
        let [ahead, caught_up] = [5, 2].map(|since| replica.watch(ALL_KEYS, version(1, since)));
        replica.write(1, 3, &[&[30]]);
        assert_eq!(replica.drain(ahead), []);
        assert_eq!(replica.drain(caught_up), [Some(vec![30])]);
        replica.write(2, 5, &[&[50]]);
        assert_eq!(
            [ahead, caught_up].map(|it| replica.drain(it)),
            [[None], [None]]
        );
    }

    #[test]
    fn all_changes_of_a_log_entry_are_yielded_together() {
        let mut replica = Replica::default();
        let watch = replica.watch(ALL_KEYS, None);
        replica.write(1, 2, &[&[20, 21], &[22]]);
        replica.write(1, 3, &[&[30]]);
        assert_eq!(
            replica.drain(watch),
            [Some(vec![20, 21, 22]), Some(vec![30])]
        );
    }

    fn only(key: u64) -> KeyRange {
        let bound = Bound::Included(AnyKey::new(key));
        (bound.clone(), bound)
    }

    #[test]
    fn a_target_is_reported_after_its_changes_and_before_later_ones() {
        let mut replica = Replica::default();
        let watch = replica.watch(ALL_KEYS, None);
        replica.write(1, 2, &[&[20]]);
        replica.write(1, 3, &[&[30]]);
        replica.table.set_target(watch, version(1, 2));
        let expected = [vec![20], vec![], vec![30]].map(Some);
        assert_eq!(replica.drain(watch), expected);
    }

    #[test]
    fn a_watch_stays_idle_until_the_version_reaches_its_target() {
        let mut replica = Replica::default();
        replica.write(1, 2, &[&[20]]);
        let watch = replica.watch(only(7), replica.now);
        replica.table.set_target(watch, version(1, 4));
        assert_eq!(replica.drain(watch), []);
        replica.write(1, 3, &[&[30]]);
        assert_eq!(replica.table.first_ready(watch.watcher), None);
        replica.write(1, 4, &[]);
        assert_eq!(replica.drain(watch), [Some(vec![])]);
        replica.table.set_target(watch, version(2, 1));
        assert_eq!(replica.drain(watch), [None], "another generation lags");
    }

    #[test]
    fn an_unreported_target_does_not_expose_a_watch_to_other_writes() {
        for target in [2, 3] {
            let mut replica = Replica::default();
            replica.write(1, 2, &[&[20]]);
            let watch = replica.watch(only(7), replica.now);
            replica.table.set_target(watch, version(1, target));
            let published = Published {
                history: &replica.history,
                version: replica.now,
            };
            replica.table.settle(watch, published);
            for index in 3..9 {
                replica.write(1, index, &[&[1; 10_000]]);
            }
            replica.write(1, 9, &[&[7]]);
            assert_eq!(replica.drain(watch), [Some(vec![]), Some(vec![7])]);
        }
    }

    #[test]
    fn writes_beyond_the_capacity_lag_only_the_watches_of_their_keys() {
        let mut replica = Replica::default();
        let [other, written] = [7, 1].map(|key| replica.watch(only(key), None));
        for index in [2, 3] {
            replica.write(1, index, &[&[1; 10_000], &[2; 10_000], &[3; 10_000]]);
            assert_eq!(replica.drain(other), []);
            assert_eq!(replica.drain(written), [None]);
        }
    }

    #[test]
    fn a_write_readies_exactly_the_watches_of_its_key_and_the_others_never_lag() {
        let bounds = (1..4).flat_map(|key| [Bound::Included(key), Bound::Excluded(key)]);
        let bounds = Vec::from_iter(bounds.chain([Bound::Unbounded]));
        let ranges = bounds
            .iter()
            .flat_map(|start| bounds.iter().map(|end| (*start, *end)));
        let mut replica = Replica::default();
        replica.write(1, 1, &[&[9]]);
        let watches = Vec::from_iter(ranges.map(|range: (Bound<u64>, _)| {
            let keys = (range.0.map(AnyKey::new), range.1.map(AnyKey::new));
            (range, replica.watch(keys, replica.now))
        }));
        for key in 0..5 {
            // Each write displaces the previous one from the history.
            replica.write(1, key + 2, &[&[key; 10_000]]);
            for (range, watch) in &watches {
                let is_ready = replica.table.first_ready(watch.watcher).is_some();
                assert_eq!(is_ready, range.contains(&key), "{range:?} after {key}");
                assert!(!replica.drain(*watch).contains(&None), "{range:?} lags");
            }
        }
    }
}
