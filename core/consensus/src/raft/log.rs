//! The in-memory Raft log.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock};

use crate::entries::{Configuration, Entry, Genesis, Payload};
use crate::ids::{Index, Member, Position, Term};
use crate::storage::{Manifest, Recovered};

/// A member's contiguous log entries, which follow a position that a snapshot covers.
///
/// The log does not know the commit index. The caller must never truncate committed entries.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The last compacted entry.
    base: Position,
    entries: VecDeque<Entry>,
    /// The configurations in the log, each with the index of its entry. If the log has a base, the
    /// first one is the configuration at the base. A configuration takes effect when it is
    /// appended.
    configurations: Vec<(Index, Arc<Configuration>)>,
    none: Arc<Configuration>,
    /// Whether the store still has entries at or below the base, from before a restart.
    has_stored_prefix: bool,
}

impl Log {
    /// Returns the log of a node without a generation.
    pub(crate) fn empty() -> &'static Self {
        static EMPTY: LazyLock<Log> = LazyLock::new(Log::default);
        &EMPTY
    }

    /// Creates an empty log that follows the snapshot of `manifest`.
    pub(crate) fn after(manifest: &Manifest) -> Self {
        let configuration = Arc::new(manifest.configuration.clone());
        Self {
            base: manifest.position,
            configurations: vec![(manifest.configured_at, configuration)],
            ..Self::default()
        }
    }

    /// Creates the log from the state that a store has loaded.
    pub(crate) fn recovered(recovered: &Recovered) -> Self {
        let snapshot = recovered.snapshot.as_ref();
        let mut log = snapshot.map_or_else(Self::default, |it| Self::after(&it.manifest));
        // Entries that the snapshot covers are no longer needed.
        let above = |entry: &&Entry| entry.index > log.base.index;
        let entries: Vec<Entry> = recovered.entries.iter().filter(above).cloned().collect();
        for entry in entries {
            log.append(entry);
        }
        let first = recovered.entries.first();
        log.has_stored_prefix = first.is_some_and(|it| it.index <= log.base.index);
        log
    }

    /// Returns whether a compaction through the base would free space in the store.
    pub(crate) const fn has_stored_prefix(&self) -> bool {
        self.has_stored_prefix
    }

    /// Returns the position of the last compacted entry.
    pub(crate) const fn base(&self) -> Position {
        self.base
    }

    /// Returns the first index after the compacted prefix.
    pub(crate) const fn first_retained(&self) -> Index {
        self.base.index.next()
    }

    /// Returns the position of the last entry.
    pub(crate) fn last(&self) -> Position {
        self.entries.back().map_or(self.base, Entry::position)
    }

    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.first_retained().0)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Returns the term of the entry at `index`, which may be the base.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// Returns whether an entry or the base has this index and term.
    pub(crate) fn has(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Returns the latest configuration.
    pub(crate) fn configuration(&self) -> &Arc<Configuration> {
        self.configurations.last().map_or(&self.none, |(_, it)| it)
    }

    /// Returns the index of the latest configuration, or zero if there is none.
    pub(crate) fn configured_at(&self) -> Index {
        self.configurations
            .last()
            .map_or(Index::ZERO, |(at, _)| *at)
    }

    /// Returns the latest configuration at or below `index`.
    pub(crate) fn configuration_as_of(&self, index: Index) -> &Arc<Configuration> {
        let mut before = self.configurations.iter().rev();
        before
            .find(|(at, _)| *at <= index)
            .map_or(&self.none, |(_, it)| it)
    }

    /// Returns the voters of the configuration at `index` and of all later configurations.
    pub(crate) fn voters_since(&self, index: Index) -> BTreeSet<Member> {
        let first = self.configurations.iter().rposition(|(at, _)| *at <= index);
        let all = self.configurations.iter().skip(first.unwrap_or(0));
        all.flat_map(|(_, it)| it.voters.iter().copied()).collect()
    }

    /// Returns the genesis entry, unless it has been compacted.
    pub(crate) fn genesis(&self) -> Option<&Genesis> {
        match &self.entry(Index(1))?.payload {
            Payload::Genesis(genesis) => Some(genesis),
            _ => None,
        }
    }

    /// Appends an entry, which must directly follow the last one.
    pub(crate) fn append(&mut self, entry: Entry) {
        debug_assert_eq!(
            entry.index,
            self.last().index.next(),
            "the log must be contiguous"
        );
        match &entry.payload {
            Payload::Genesis(genesis) => {
                let configuration = Configuration {
                    voters: [genesis.creator].into(),
                    ..Configuration::default()
                };
                self.configurations
                    .push((entry.index, Arc::new(configuration)));
            }
            Payload::Configuration(configuration) => {
                self.configurations
                    .push((entry.index, Arc::new(configuration.clone())));
            }
            Payload::Blank
            | Payload::Confirmed
            | Payload::Open(_)
            | Payload::Commands(_)
            | Payload::SnapshotPoint
            | Payload::EventsLost(_)
            | Payload::Deleted
            | Payload::Tick(..)
            | Payload::Rules(_)
            | Payload::Sealed { .. }
            | Payload::RetainingSeal { .. }
            | Payload::Resolved { .. }
            | Payload::Established
            | Payload::SharedName(_)
            | Payload::Reopened { .. } => {}
        }
        // Doubling the capacity would waste more memory than a short entry needs.
        if self.entries.len() == self.entries.capacity() {
            self.entries.reserve_exact(self.entries.len() / 4 + 4);
        }
        self.entries.push_back(entry);
    }

    /// Drops the entry at `from` and all after it, configurations included.
    pub(crate) fn truncate_from(&mut self, from: Index) {
        let keep = from.0.saturating_sub(self.first_retained().0);
        self.entries
            .truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        let last = self.last().index;
        while self.configurations.last().is_some_and(|(at, _)| *at > last) {
            self.configurations.pop();
        }
    }

    /// Drops the entry at `through` and all before it. A snapshot must cover them.
    pub(crate) fn compact_through(&mut self, through: Index) {
        self.has_stored_prefix = false;
        while let Some(first) = self.entries.front()
            && first.index <= through
        {
            self.base = first.position();
            self.entries.pop_front();
        }
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
        let base = self.base.index;
        let at_base = self.configurations.iter().rposition(|(at, _)| *at <= base);
        self.configurations.drain(..at_base.unwrap_or(0));
    }

    /// Returns up to `count` entries starting at `from`, limited to `bytes`. The first entry is
    /// returned even if it exceeds that size.
    pub(crate) fn slice(&self, from: Index, bytes: usize, count: usize) -> Vec<Entry> {
        let offset = from.0.saturating_sub(self.first_retained().0);
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let mut left = bytes;
        let taken = self.entries.iter().skip(offset).take(count);
        let taken = taken.enumerate().take_while(|(i, entry)| {
            let fits = *i == 0 || entry.size() <= left;
            left = left.saturating_sub(entry.size());
            fits
        });
        taken.map(|(_, entry)| entry.clone()).collect()
    }

    /// Returns the size in bytes of the entries after `index`.
    pub(crate) fn len_after(&self, index: Index) -> u64 {
        let entries = self.entries.iter().rev();
        let count = self.last().index.0.saturating_sub(index.0);
        entries
            .take(count as usize)
            .map(|it| it.size() as u64)
            .sum()
    }

    /// Returns the start of the longest retained range that ends at `end`, has at most `entries`
    /// entries and occupies at most `bytes` of memory. Returns the index after `end` if that range
    /// is empty.
    pub(crate) fn window_from(&self, end: Index, entries: u64, bytes: u64) -> Index {
        let lowest = end.0.saturating_sub(entries);
        let mut from = end.next();
        let mut left = bytes;
        while from.0 > lowest + 1
            && let Some(entry) = self.entry(from.previous())
            && let Some(rest) = left.checked_sub(Entry::memory_of(1, entry.size() as u64))
        {
            from = from.previous();
            left = rest;
        }
        from
    }

    /// Returns the highest position at or below `index` whose term is at most `term`, or the base
    /// if there is none. Two logs that conflict at `index` may still match there.
    pub(crate) fn find_conflict_by_term(&self, index: Index, term: Term) -> Position {
        let index = index.min(self.last().index);
        let mut at = index;
        while let Some(entry) = self.entry(at) {
            if entry.term <= term {
                return entry.position();
            }
            at = at.previous();
        }
        self.base
    }

    /// Asserts the log's invariants. Checks only the two ends unless `fully` is set.
    pub(crate) fn check(&self, fully: bool) {
        let first = self.entries.front().map(|entry| entry.index);
        assert!(
            first.is_none_or(|first| first == self.first_retained()),
            "the log begins at {first:?} after {}",
            self.base
        );
        assert_eq!(
            self.last().index.0,
            self.base.index.0 + self.entries.len() as u64,
            "the log is not contiguous"
        );
        if fully {
            let mut before = self.base;
            for entry in &self.entries {
                assert_eq!(
                    entry.index,
                    before.index.next(),
                    "the log is not contiguous"
                );
                assert!(entry.term >= before.term, "terms decrease in the log");
                before = entry.position();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::{Incarnation, PeerId};

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            term: Term(term),
            index: Index(index),
            payload: Payload::Blank,
        }
    }

    fn log(terms: &[u64]) -> Log {
        let mut log = Log::default();
        for (i, term) in terms.iter().enumerate() {
            log.append(entry(i as u64 + 1, *term));
        }
        log
    }

    fn configuration(voters: u8) -> Configuration {
        let voter = |n| Member {
            peer: PeerId::from_bytes([n; 32]),
            incarnation: Incarnation::from_bytes([n; 16]),
        };
        Configuration {
            voters: (0..voters).map(voter).collect::<BTreeSet<_>>(),
            ..Configuration::default()
        }
    }

    fn position(index: u64, term: u64) -> Position {
        Position {
            index: Index(index),
            term: Term(term),
        }
    }

    #[test]
    fn the_base_stays_known_after_compaction() {
        let mut log = log(&[1, 1, 2, 3]);
        log.compact_through(Index(2));
        assert_eq!(log.base(), position(2, 1));
        assert_eq!(log.first_retained(), Index(3));
        assert!(log.has(position(2, 1)) && log.has(position(3, 2)));
        assert_eq!(log.term_at(Index(1)), None);
        log.compact_through(Index(9));
        assert_eq!(log.last(), position(4, 3));
        log.check(true);
    }

    #[test]
    fn configuration_applies_on_append_and_reverts_on_truncation() {
        let mut log = log(&[1]);
        for (index, voters) in [(2, 3), (3, 4)] {
            log.append(Entry {
                payload: Payload::Configuration(configuration(voters)),
                ..entry(index, 1)
            });
        }
        assert_eq!(log.configuration().voters.len(), 4);
        assert_eq!(log.configuration_as_of(Index(2)).voters.len(), 3);
        assert_eq!(log.voters_since(Index(2)).len(), 4);
        assert_eq!(log.voters_since(Index(1)).len(), 4);
        log.truncate_from(Index(3));
        assert_eq!(log.configuration().voters.len(), 3);
        assert_eq!(log.configured_at(), Index(2));
        log.compact_through(Index(2));
        assert_eq!(
            log.configuration().voters.len(),
            3,
            "the configuration survives compaction"
        );
    }

    #[test]
    fn slice_respects_limits_but_returns_at_least_one_entry() {
        let log = log(&[1, 1, 1, 1]);
        let size = entry(1, 1).size();
        let indexes = |from, bytes, count| {
            let slice = log.slice(Index(from), bytes, count);
            slice.iter().map(|entry| entry.index.0).collect::<Vec<_>>()
        };
        assert_eq!(indexes(2, 0, 9), [2]);
        assert_eq!(indexes(2, 2 * size, 9), [2, 3]);
        assert_eq!(indexes(1, 9 * size, 3), [1, 2, 3]);
        assert_eq!(indexes(5, 9 * size, 3), [0; 0]);
    }

    #[test]
    fn a_window_is_bounded_by_entries_and_by_bytes() {
        let mut log = log(&[1; 9]);
        let size = Entry::memory_of(1, entry(1, 1).size() as u64);
        assert_eq!(log.window_from(Index(8), 3, u64::MAX), Index(6));
        assert_eq!(log.window_from(Index(8), 3, 2 * size), Index(7));
        assert_eq!(log.window_from(Index(8), 0, u64::MAX), Index(9));
        assert_eq!(log.window_from(Index(8), u64::MAX, u64::MAX), Index(1));
        log.compact_through(Index(4));
        assert_eq!(log.window_from(Index(8), u64::MAX, u64::MAX), Index(5));
    }

    #[test]
    fn the_capacity_follows_the_number_of_entries() {
        let mut log = log(&[1; 1_025]);
        let slots = log.entries.capacity() * size_of::<Entry>();
        // The rest of the charge is for the buffer's headers and the store's index.
        let charged = Entry::memory_of(1_025, 0);
        assert!(slots as u64 <= charged, "{slots} B exceed {charged} B");
        log.compact_through(Index(1_000));
        assert!(log.entries.capacity() <= 100);
    }

    #[test]
    fn the_hint_skips_terms_that_the_leader_cannot_have() {
        let log = log(&[1, 1, 4, 4, 6]);
        assert_eq!(log.find_conflict_by_term(Index(9), Term(9)), position(5, 6));
        assert_eq!(log.find_conflict_by_term(Index(5), Term(5)), position(4, 4));
        assert_eq!(log.find_conflict_by_term(Index(5), Term(3)), position(2, 1));
        assert_eq!(log.find_conflict_by_term(Index(5), Term(0)), Position::ZERO);
    }
}
