//! Splits the missing entries into ranges, and reassembles the responses in order.

use std::collections::VecDeque;

use smalti_base::id::PeerId;

use crate::{Entry, Index, Term};

/// The maximum number of ranges that are requested or buffered at a time.
pub(crate) const PIECES_MAX: usize = 32;

/// The number of buffered bytes at which only the first range is still requested.
const HELD_BYTES_MAX: usize = 16 << 20;

/// The entries of one response.
#[derive(Debug)]
struct Fragment {
    from: PeerId,
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Piece {
    /// The first entry that has not been received.
    next: Index,
    /// The last entry of the range.
    last: Index,
    /// The entries before `next` that have been received but not yielded.
    fragments: Vec<Fragment>,
}

/// A window of contiguous ranges, which starts after the last yielded entry.
#[derive(Debug)]
pub(crate) struct Pieces {
    /// The number of entries per range.
    len: u64,
    /// The last yielded index.
    have: Index,
    /// The highest yielded term.
    term: Term,
    pieces: VecDeque<Piece>,
    held_bytes: usize,
}

impl Pieces {
    /// Creates a window that starts after `have` and has ranges of `len` entries.
    pub(crate) const fn new(have: Index, len: u64) -> Self {
        Self {
            len,
            have,
            term: Term::ZERO,
            pieces: VecDeque::new(),
            held_bytes: 0,
        }
    }

    pub(crate) const fn have(&self) -> Index {
        self.have
    }

    /// Adds ranges up to `target`, until the window is full.
    pub(crate) fn plan(&mut self, target: Index) {
        while self.pieces.len() < PIECES_MAX {
            let planned = self.pieces.back().map_or(self.have, |piece| piece.last);
            if planned >= target {
                return;
            }
            self.pieces.push_back(Piece {
                next: planned.next(),
                last: Index(planned.0.saturating_add(self.len)).min(target),
                fragments: Vec::new(),
            });
        }
    }

    /// Returns the first and last index of each range to request, in ascending order.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = (Index, Index)> + '_ {
        let room = if self.held_bytes < HELD_BYTES_MAX {
            PIECES_MAX
        } else {
            1
        };
        self.pieces
            .iter()
            .take(room)
            .filter(|piece| piece.next <= piece.last)
            .map(|piece| (piece.next, piece.last))
    }

    /// Buffers the entries from `from`, unless another source was faster. The caller must have
    /// checked that they are consecutive and within the requested range.
    pub(crate) fn accept(&mut self, from: PeerId, entries: Vec<Entry>) {
        let Some((first, last)) = entries.first().zip(entries.last()) else {
            return;
        };
        let (first, last) = (first.index, last.index);
        let piece = self
            .pieces
            .iter_mut()
            .find(|piece| piece.next == first && last <= piece.last);
        if let Some(piece) = piece {
            piece.next = last.next();
            self.held_bytes += entries.iter().map(Entry::size).sum::<usize>();
            piece.fragments.push(Fragment { from, entries });
        }
    }

    /// Moves the entries that directly follow the last yielded one to `ready`.
    ///
    /// # Errors
    ///
    /// Returns the source of entries whose term is lower than that of an earlier entry. Those
    /// entries and the rest of their range are requested again.
    pub(crate) fn drain(&mut self, ready: &mut Vec<Entry>) -> Result<(), PeerId> {
        while let Some(piece) = self.pieces.front_mut() {
            let mut fragments = std::mem::take(&mut piece.fragments).into_iter();
            for fragment in fragments.by_ref() {
                self.held_bytes -= bytes(&fragment);
                if fragment
                    .entries
                    .first()
                    .is_some_and(|entry| entry.term < self.term)
                {
                    self.held_bytes -= fragments.map(|fragment| bytes(&fragment)).sum::<usize>();
                    piece.next = self.have.next();
                    return Err(fragment.from);
                }
                if let Some(last) = fragment.entries.last() {
                    self.have = last.index;
                    self.term = last.term;
                }
                ready.extend(fragment.entries);
            }
            if piece.next <= piece.last {
                return Ok(());
            }
            self.pieces.pop_front();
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
        while let Some(piece) = self.pieces.front()
            && piece.last <= index
        {
            self.held_bytes -= piece.fragments.iter().map(bytes).sum::<usize>();
            self.pieces.pop_front();
        }
        if let Some(piece) = self.pieces.front_mut() {
            let held = piece
                .fragments
                .first()
                .and_then(|fragment| fragment.entries.first());
            if held.map_or(piece.next, |entry| entry.index) <= index {
                self.held_bytes -= piece.fragments.iter().map(bytes).sum::<usize>();
                piece.fragments.clear();
                piece.next = index.next();
            }
        }
    }
}

fn bytes(fragment: &Fragment) -> usize {
    fragment.entries.iter().map(Entry::size).sum()
}
