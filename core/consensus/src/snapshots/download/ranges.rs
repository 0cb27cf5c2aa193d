//! Splits the missing entries into ranges, and reassembles the responses in order.

use std::collections::VecDeque;

use smalti_base::id::PeerId;

use crate::entries::Entry;
use crate::ids::{Index, Term};
use crate::snapshots::serve::REPLY_BYTES;

/// The maximum number of ranges that are requested or buffered at a time.
pub(crate) const RANGES_MAX: usize = 32;

/// The number of buffered bytes at which only the first range is still requested.
const HELD_BYTES_MAX: usize = 16 << 20;

/// The entries of one response.
#[derive(Debug)]
struct FetchedEntries {
    from: PeerId,
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct FetchRange {
    /// The first entry that has not been received.
    next: Index,
    /// The last entry of the range.
    last: Index,
    /// The entries before `next` that have been received but not yielded.
    fragments: Vec<FetchedEntries>,
}

/// A window of contiguous ranges, which starts after the last yielded entry.
#[derive(Debug)]
pub(crate) struct FetchWindow {
    /// The maximum number of entries per range.
    len: u64,
    /// The number of entries that fill a response, according to the last response.
    entries_per_response: u64,
    /// The last yielded index.
    have: Index,
    /// The highest yielded term.
    term: Term,
    ranges: VecDeque<FetchRange>,
    held_bytes: usize,
}

impl FetchWindow {
    /// Creates a window that starts after `have` and has ranges of `len` entries.
    pub(crate) const fn new(have: Index, len: u64) -> Self {
        Self {
            len,
            entries_per_response: len,
            have,
            term: Term::ZERO,
            ranges: VecDeque::new(),
            held_bytes: 0,
        }
    }

    pub(crate) const fn have(&self) -> Index {
        self.have
    }

    /// Adds ranges up to `target`, until the window is full.
    pub(crate) fn plan(&mut self, target: Index) {
        while self.ranges.len() < RANGES_MAX {
            let planned = self.ranges.back().map_or(self.have, |range| range.last);
            if planned >= target {
                return;
            }
            self.ranges.push_back(FetchRange {
                next: planned.next(),
                last: Index(planned.0.saturating_add(self.len)).min(target),
                fragments: Vec::new(),
            });
        }
    }

    /// Splits the ranges that need several responses, because each range has only one request in
    /// flight. A range that `is_requested` stays intact, so that its response still fits.
    pub(crate) fn split(&mut self, is_requested: impl Fn(Index) -> bool) {
        for at in 0..RANGES_MAX {
            let Some(range) = self.ranges.get_mut(at) else {
                return;
            };
            let next = Index(range.next.0.saturating_add(self.entries_per_response));
            // The margin prevents small changes of the estimate from splitting off tiny ranges.
            let is_long = next.0.saturating_add(self.entries_per_response / 2) <= range.last.0;
            if is_long && !is_requested(range.next) {
                let last = std::mem::replace(&mut range.last, next.previous());
                let fragments = Vec::new();
                self.ranges.insert(
                    at + 1,
                    FetchRange {
                        next,
                        last,
                        fragments,
                    },
                );
            }
        }
    }

    /// Returns the first and last index of each range to request, in ascending order.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = (Index, Index)> + '_ {
        let room = if self.held_bytes < HELD_BYTES_MAX {
            RANGES_MAX
        } else {
            1
        };
        self.ranges
            .iter()
            .take(room)
            .filter(|range| range.next <= range.last)
            .map(|range| (range.next, range.last))
    }

    /// Buffers the entries from `from`, unless another source was faster. The caller must have
    /// checked that they are consecutive and within the requested range.
    pub(crate) fn accept(&mut self, from: PeerId, entries: Vec<Entry>) {
        let Some((first, last)) = entries.first().zip(entries.last()) else {
            return;
        };
        let first = first.index;
        let last = last.index;
        let range = self
            .ranges
            .iter_mut()
            .find(|range| range.next == first && last <= range.last);
        if let Some(range) = range {
            range.next = last.next();
            let len: usize = entries.iter().map(Entry::size).sum();
            self.held_bytes += len;
            self.entries_per_response =
                (REPLY_BYTES / len.div_ceil(entries.len()).max(1)).max(1) as u64;
            range.fragments.push(FetchedEntries { from, entries });
        }
    }

    /// Moves the entries that directly follow the last yielded one to `ready`.
    ///
    /// # Errors
    ///
    /// Returns the source of entries whose term is lower than that of an earlier entry. Those
    /// entries and the rest of their range are requested again.
    pub(crate) fn drain(&mut self, ready: &mut Vec<Entry>) -> Result<(), PeerId> {
        while let Some(range) = self.ranges.front_mut() {
            let mut fragments = std::mem::take(&mut range.fragments).into_iter();
            for fragment in fragments.by_ref() {
                self.held_bytes -= bytes(&fragment);
                if fragment
                    .entries
                    .first()
                    .is_some_and(|entry| entry.term < self.term)
                {
                    self.held_bytes -= fragments.map(|fragment| bytes(&fragment)).sum::<usize>();
                    range.next = self.have.next();
                    return Err(fragment.from);
                }
                if let Some(last) = fragment.entries.last() {
                    self.have = last.index;
                    self.term = last.term;
                }
                ready.extend(fragment.entries);
            }
            if range.next <= range.last {
                return Ok(());
            }
            self.ranges.pop_front();
        }
        Ok(())
    }

    /// Records that the entries up to `index` were obtained by other means.
    pub(crate) fn advance(&mut self, index: Index, term: Term) {
        if index <= self.have {
            return;
        }
        self.have = index;
        self.term = self.term.max(term);
        while let Some(range) = self.ranges.front()
            && range.last <= index
        {
            self.held_bytes -= range.fragments.iter().map(bytes).sum::<usize>();
            self.ranges.pop_front();
        }
        if let Some(range) = self.ranges.front_mut() {
            let held = range
                .fragments
                .first()
                .and_then(|fragment| fragment.entries.first());
            if held.map_or(range.next, |entry| entry.index) <= index {
                self.held_bytes -= range.fragments.iter().map(bytes).sum::<usize>();
                range.fragments.clear();
                range.next = index.next();
            }
        }
    }
}

fn bytes(fragment: &FetchedEntries) -> usize {
    fragment.entries.iter().map(Entry::size).sum()
}
