//! A bounded buffer of a collection's most recent changes, for change streams.

use std::collections::VecDeque;
use std::sync::Arc;

use smalti_consensus::ids::Index;

/// The maximum number of retained changes.
const CHANGES_MAX: usize = 16_384;

/// The maximum memory of the retained changes, in bytes.
const BYTES_MAX: usize = 16 << 20;

/// The bytes that an entry occupies apart from its changes: two allocations and a queue slot.
const ENTRY_OVERHEAD: usize = 96;

/// The approximate memory that a change refers to, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChangeSize {
    /// The encoded size of the elements, or zero if the command contains them.
    pub(crate) encoded: usize,
    /// The memory that the elements occupy in addition to their encoded size.
    pub(crate) overhead: usize,
}

/// The changes that one command made.
#[derive(Debug)]
pub struct HistoryEntry<T> {
    /// The log index of the command. Several commands can share an index.
    pub index: Index,
    /// The changes, in order.
    pub changes: Box<[T]>,
    /// The size that counts towards `BYTES_MAX`.
    bytes: usize,
}

/// Collects the changes of one command, up to the limits of the history.
///
/// Changes beyond the limits are never constructed. Each change holds a copy of its value, so a
/// short command that moves a large value many times could otherwise exhaust memory.
#[derive(Debug)]
pub struct ChangeCollector<T> {
    changes: Vec<T>,
    size_of_change: fn(&T) -> ChangeSize,
    /// The total size of the changes.
    size: ChangeSize,
    /// Whether the changes have exceeded the limits of the history.
    has_overflowed: bool,
}

impl<T> ChangeCollector<T> {
    /// Creates an empty collector. `size_of_change` returns the size of a change.
    pub(super) const fn new(size_of_change: fn(&T) -> ChangeSize) -> Self {
        Self {
            changes: Vec::new(),
            size_of_change,
            size: ChangeSize {
                encoded: 0,
                overhead: 0,
            },
            has_overflowed: false,
        }
    }

    /// Records a change. The closure is not called once the limits have been exceeded.
    pub(super) fn push(&mut self, change: impl FnOnce() -> T) {
        if self.has_overflowed {
            return;
        }
        let change = change();
        let size = (self.size_of_change)(&change);
        self.size.encoded += size.encoded;
        self.size.overhead += size.overhead + size_of::<T>();
        // Most commands have one change, and the history would have to shrink a longer vector.
        if self.changes.is_empty() {
            self.changes.reserve_exact(1);
        }
        self.changes.push(change);
        if self.changes.len() > CHANGES_MAX || self.size.encoded > BYTES_MAX {
            self.has_overflowed = true;
            self.changes = Vec::new();
        }
    }
}

/// The most recent changes, as they were applied on this node.
///
/// Entries have consecutive node-local sequence numbers. A skipped number marks a gap, which every
/// change stream detects.
#[derive(Debug)]
pub struct History<T> {
    entries: VecDeque<Arc<HistoryEntry<T>>>,
    /// The sequence number of the first entry.
    first: u64,
    /// The log index after which all changes are retained, or `None` while the index of the current
    /// state is unknown.
    after: Option<Index>,
    changes: usize,
    bytes: usize,
    /// The limit on `bytes`.
    bytes_max: usize,
}

impl<T> Clone for History<T> {
    fn clone(&self) -> Self {
        Self {
            entries: self.entries.clone(),
            ..*self
        }
    }
}

impl<T> Default for History<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> History<T> {
    /// Creates the history of a collection to which no command has been applied.
    pub fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            first: 0,
            after: Some(Index::ZERO),
            changes: 0,
            bytes: 0,
            bytes_max: BYTES_MAX,
        }
    }

    /// Adds the changes of the command at `index`, whose size is `bytes`.
    pub(crate) fn record(&mut self, index: Index, bytes: usize, collector: ChangeCollector<T>) {
        if collector.has_overflowed {
            self.skip(Some(index));
        } else {
            // The elements are either in the command, or the changes have counted them.
            let encoded = bytes.max(collector.size.encoded);
            let memory = ENTRY_OVERHEAD + encoded + collector.size.overhead;
            self.push(index, memory, collector.changes);
        }
    }

    /// Adds the changes of the command at `index`, which count for `bytes`. The history can exceed
    /// its limits until the next [eviction](Self::evict).
    pub fn push(&mut self, index: Index, bytes: usize, changes: Vec<T>) {
        self.begin(index.previous());
        if changes.is_empty() {
            return;
        }
        self.changes += changes.len();
        self.bytes += bytes;
        self.entries.push_back(Arc::new(HistoryEntry {
            index,
            changes: changes.into(),
            bytes,
        }));
    }

    /// Sets the limit on the size in bytes, which never exceeds 16 MiB.
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.bytes_max = bytes.min(BYTES_MAX);
    }

    /// Removes and returns the oldest entries that exceed a limit. The idle watches must have been
    /// [matched](crate::WatchTable::dispatch) before, or all of them would lag.
    pub fn evict(&mut self) -> Vec<Arc<HistoryEntry<T>>> {
        let newest = self.entries.back().map(|entry| entry.index);
        let mut evicted = Vec::new();
        while let Some(oldest) = self.entries.front() {
            // The newest version may exceed the size limit, because even a prompt watch would lag
            // without it. It shares most of its memory with the state.
            let is_too_large = self.bytes > self.bytes_max && Some(oldest.index) != newest;
            if self.changes <= CHANGES_MAX && !is_too_large {
                break;
            }
            self.changes -= oldest.changes.len();
            self.bytes -= oldest.bytes;
            self.first += 1;
            self.after = Some(oldest.index);
            evicted.extend(self.entries.pop_front());
        }
        evicted
    }

    /// Records a gap because the state was replaced, for example by a snapshot.
    pub fn restart(&mut self) {
        self.skip(None);
    }

    /// Discards all entries and records a gap that ends at `after`.
    pub(crate) fn skip(&mut self, after: Option<Index>) {
        // Skip one sequence number, so that a change stream that was caught up detects the gap.
        self.first = self.end() + 1;
        self.entries.clear();
        self.after = after;
        self.changes = 0;
        self.bytes = 0;
    }

    /// Sets the log index of the current state, after which all changes will be recorded. Does
    /// nothing if the start of the history is already known.
    pub fn begin(&mut self, index: Index) {
        self.after.get_or_insert(index);
    }

    /// Returns the fraction of the capacity that `entry` occupies.
    pub(crate) fn share_of(&self, entry: &HistoryEntry<T>) -> f32 {
        let changes = entry.changes.len() as f32 / CHANGES_MAX as f32;
        changes.max(entry.bytes as f32 / self.bytes_max as f32)
    }

    /// Returns the sequence number of the next entry.
    pub fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Returns the sequence number of the first entry after `index`, or `None` if any later change
    /// is missing.
    pub fn above(&self, index: Index) -> Option<u64> {
        if self.after.is_none_or(|after| index < after) {
            return None;
        }
        let order = |entry: &Arc<HistoryEntry<T>>| {
            if entry.index > index {
                std::cmp::Ordering::Greater
            } else {
                std::cmp::Ordering::Less
            }
        };
        // The comparison never returns `Equal`, so the search ends at the first greater entry.
        let (Ok(position) | Err(position)) = self.entries.binary_search_by(order);
        let skipped =
            position < self.entries.len() && smalti_base::mutant!(ResumedWatchSkipsChange);
        Some(self.first + position as u64 + u64::from(skipped))
    }

    /// Returns the entry with this sequence number, `Some(None)` if it does not exist yet, or
    /// `None` if it is no longer retained.
    pub fn get(&self, number: u64) -> Option<Option<&Arc<HistoryEntry<T>>>> {
        let position = number.checked_sub(self.first)?;
        Some(
            usize::try_from(position)
                .ok()
                .and_then(|it| self.entries.get(it)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contents::AnyChange;
    use crate::value::AnyValue;

    fn history(indexes: &[u64]) -> History<u64> {
        let mut history = History::new();
        for index in indexes {
            history.push(Index(*index), 1, vec![*index]);
        }
        history
    }

    #[test]
    fn above_finds_the_first_entry_after_an_index() {
        let history = history(&[2, 2, 5]);
        let above = [0, 1, 2, 4, 5, 9].map(|index| history.above(Index(index)));
        assert_eq!(above, [0, 0, 2, 2, 3, 3].map(Some));
        assert!(
            history
                .get(2)
                .is_some_and(|it| it.is_some_and(|it| it.index == Index(5)))
        );
        assert!(history.get(3).is_some_and(|it| it.is_none()));
    }

    #[test]
    fn eviction_leaves_a_gap() {
        let mut history = history(&[1]);
        history.push(Index(2), 1, vec![0; CHANGES_MAX]);
        history.evict();
        assert_eq!(
            (history.above(Index::ZERO), history.above(Index(1))),
            (None, Some(1))
        );
        assert!(history.get(0).is_none());
        history.push(Index(3), BYTES_MAX, vec![3]);
        history.push(Index(4), 1, vec![4]);
        history.evict();
        assert_eq!(
            (history.above(Index(2)), history.above(Index(3))),
            (None, Some(3))
        );
    }

    #[test]
    fn changes_beyond_the_limit_are_not_constructed() {
        let mut created = 0;
        let mut collector = ChangeCollector::new(|_| ChangeSize {
            encoded: 1 << 20,
            overhead: 0,
        });
        for _ in 0..100 {
            collector.push(|| created += 1);
        }
        assert_eq!(created, (BYTES_MAX >> 20) + 1);
        let mut few = ChangeCollector::new(|_| ChangeSize::default());
        few.push(|| ());
        let mut history = History::new();
        history.record(Index(1), 1, few);
        history.record(Index(2), 1, collector);
        assert!(history.get(1).is_none());
        assert_eq!(
            (history.above(Index(1)), history.above(Index(2))),
            (None, Some(history.end()))
        );
    }

    #[test]
    fn changes_are_charged_for_their_memory() {
        let charge = |value: fn() -> AnyValue| {
            let mut collector = ChangeCollector::new(AnyChange::retained_size);
            for _ in 0..100 {
                collector.push(|| AnyChange::Cell(Some(value())));
            }
            let mut history = History::new();
            history.record(Index(1), 100, collector);
            history.bytes / 100
        };
        let inline = charge(|| AnyValue::new(0_u8));
        assert!(inline >= size_of::<AnyChange>());
        assert!(charge(|| AnyValue::new(String::new())) >= inline + size_of::<String>());
        // A struct is stored both decoded and as its writer's bytes.
        let decoded = charge(|| {
            let bytes = AnyValue::new(("x".repeat(1_000),)).to_bytes();
            AnyValue::written::<(String,)>(&bytes)
        });
        assert!(decoded >= inline + 1_000);
    }

    #[test]
    fn the_newest_version_may_exceed_the_size_limit() {
        let mut history = history(&[1]);
        history.set_limit(1_000);
        history.push(Index(2), 2_000, vec![2]);
        history.push(Index(2), 2_000, vec![2]);
        history.evict();
        assert_eq!((history.after, history.bytes), (Some(Index(1)), 4_000));
        history.push(Index(3), 1, vec![3]);
        history.evict();
        assert_eq!((history.after, history.bytes), (Some(Index(2)), 1));
    }

    #[test]
    fn restart_is_a_gap_for_a_caught_up_reader() {
        let mut history = history(&[1, 2]);
        let followed = history.end();
        history.restart();
        assert!(history.get(followed).is_none());
        assert_eq!(history.above(Index(9)), None);
        history.push(Index(7), 1, vec![7]);
        assert_eq!(
            (history.above(Index(5)), history.above(Index(6))),
            (None, Some(3))
        );
    }

    #[test]
    fn reader_of_the_restored_state_misses_no_later_change() {
        let mut history = history(&[1, 2]);
        history.restart();
        assert_eq!(history.above(Index(9)), None);
        history.begin(Index(5));
        let seen = history.above(Index(5));
        history.push(Index(8), 1, vec![8]);
        assert_eq!(
            (history.above(Index(4)), history.above(Index(5))),
            (None, seen)
        );
        assert!(
            seen.and_then(|it| history.get(it))
                .is_some_and(|it| it.is_some())
        );
    }
}
