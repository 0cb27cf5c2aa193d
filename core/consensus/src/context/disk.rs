//! Tracks pending writes and the messages that wait for them.

use std::collections::VecDeque;

use smalti_base::id::PeerId;

use crate::driver::{Output, WriteId};
use crate::entries::Entry;
use crate::ids::Index;
use crate::messages::Envelope;
use crate::storage::{HardState, Manifest, StagedChunk, Write};

/// The maximum number of messages that wait for a write.
const HELD_MAX: usize = 4_096;

/// Merges the writes of one turn of the state machine, numbers them, and holds back messages until
/// the writes that they depend on are durable.
///
/// An in-memory member never writes or waits, because it restarts as a new member that is not bound
/// by earlier votes or acknowledgements.
#[derive(Debug)]
pub(crate) struct DiskWriter {
    is_durable: bool,
    pending: Write,
    has_pending: bool,
    /// Whether `pending` waits for the first change that must be durable.
    is_deferred: bool,
    issued: WriteId,
    durable: WriteId,
    /// The held messages, each with the write that it waits for.
    held: VecDeque<(WriteId, PeerId, Envelope)>,
    /// The last log index after each write that is not durable yet.
    log_ends: VecDeque<(WriteId, Index)>,
    durable_last: Index,
}

impl DiskWriter {
    /// Creates a writer for a log that is durable up to `durable_last`.
    pub(crate) fn new(is_durable: bool, durable_last: Index) -> Self {
        Self {
            is_durable,
            pending: Write::default(),
            has_pending: false,
            is_deferred: false,
            issued: WriteId(0),
            durable: WriteId(0),
            held: VecDeque::new(),
            log_ends: VecDeque::new(),
            durable_last,
        }
    }

    /// Returns whether the member persists its state.
    pub(crate) const fn is_persistent(&self) -> bool {
        self.is_durable
    }

    /// Defers all writes until the member votes, changes its log or ends its suspension.
    ///
    /// The first write discards the damaged data, which an operator may need if no quorum remains.
    /// Until then, each start finds the damage again and creates another incarnation, so nothing
    /// that this one has announced has to be durable.
    pub(crate) const fn defer(&mut self) {
        self.is_deferred = true;
    }

    pub(crate) const fn is_deferred(&self) -> bool {
        self.is_deferred
    }

    fn pending(&mut self) -> Option<&mut Write> {
        if !self.is_durable {
            return None;
        }
        self.is_deferred = false;
        self.has_pending = true;
        Some(&mut self.pending)
    }

    pub(crate) fn hard_state(&mut self, hard_state: HardState) {
        if self.is_deferred && hard_state.is_suspended && hard_state.vote.is_none() {
            self.pending.hard_state = Some(hard_state);
        } else if let Some(pending) = self.pending() {
            pending.hard_state = Some(hard_state);
        }
    }

    /// Deletes the log and the snapshot, including the writes of this turn.
    pub(crate) fn reset(&mut self) {
        self.durable_last = Index::ZERO;
        self.log_ends.clear();
        // The held messages refer to entries that will never be written.
        self.held.clear();
        if self.is_durable {
            self.has_pending = !self.is_deferred;
            self.pending = Write {
                reset: true,
                ..Write::default()
            };
        }
    }

    /// Replaces the stored log with `entries`, which are the whole log.
    pub(crate) fn rewrite(&mut self, entries: Vec<Entry>) {
        if let Some(pending) = self.pending() {
            pending.drop_log = true;
            pending.entries = entries;
        }
    }

    /// Drops the held messages, because the incarnation that produced them has ended.
    pub(crate) fn drop_held(&mut self) {
        self.held.clear();
    }

    /// Appends `entry`, after truncating the log at its index.
    pub(crate) fn append(&mut self, entry: &Entry) {
        let before = entry.index.previous();
        self.truncate_after(before);
        let Some(pending) = self.pending() else {
            self.durable_last = entry.index;
            return;
        };
        let keep = pending
            .entries
            .iter()
            .rposition(|earlier| earlier.index < entry.index);
        pending.entries.truncate(keep.map_or(0, |at| at + 1));
        pending.entries.push(entry.clone());
    }

    /// Records a truncation. Writes that are still in flight may contain the truncated entries, so
    /// their completion must not mark any index after `last` as durable.
    fn truncate_after(&mut self, last: Index) {
        self.durable_last = self.durable_last.min(last);
        for (_, end) in self.log_ends.iter_mut().rev() {
            if *end <= last {
                break;
            }
            *end = last;
        }
    }

    pub(crate) fn stage(&mut self, chunk: StagedChunk, outputs: &mut VecDeque<Output>) {
        // Each write has at most one chunk, which bounds its size. A write that completes a
        // snapshot must not stage a new chunk, because that would discard the chunks of the
        // completed snapshot.
        if self.pending.staged.is_some() || self.pending.snapshot.is_some() {
            self.flush(outputs);
        }
        if let Some(pending) = self.pending() {
            pending.staged = Some(chunk);
        }
    }

    /// Turns the staged chunks into the snapshot. `drop_log` is set if the log does not continue
    /// it.
    pub(crate) fn snapshot(
        &mut self,
        manifest: &Manifest,
        drop_log: bool,
        outputs: &mut VecDeque<Output>,
    ) {
        // Entries that were appended earlier in this turn must be written before the snapshot.
        self.flush(outputs);
        let index = manifest.position.index;
        if drop_log {
            self.truncate_after(Index::ZERO);
            self.log_ends.push_back((WriteId(self.issued.0 + 1), index));
        }
        let Some(pending) = self.pending() else {
            self.log_ends.clear();
            self.durable_last = self.durable_last.max(index);
            return;
        };
        pending.snapshot = Some(manifest.clone());
        pending.drop_log = drop_log;
    }

    pub(crate) fn compact_through(&mut self, index: Index) {
        if let Some(pending) = self.pending() {
            pending.compact_through = Some(index);
        }
    }

    /// Emits the pending write.
    pub(crate) fn flush(&mut self, outputs: &mut VecDeque<Output>) {
        if !self.has_pending {
            return;
        }
        self.has_pending = false;
        let write = std::mem::take(&mut self.pending);
        self.issued.0 += 1;
        if let Some(last) = write.entries.last() {
            self.log_ends.push_back((self.issued, last.index));
        }
        outputs.push_back(Output::Persist(self.issued, Box::new(write)));
    }

    /// Returns the write that includes all changes so far.
    pub(crate) const fn latest(&self) -> WriteId {
        WriteId(self.issued.0 + self.has_pending as u64)
    }

    pub(crate) fn is_durable(&self, write: WriteId) -> bool {
        write <= self.durable
    }

    /// Sends `envelope` once all changes so far are durable.
    pub(crate) fn send_durably(
        &mut self,
        to: PeerId,
        envelope: Envelope,
        outputs: &mut VecDeque<Output>,
    ) {
        let latest = self.latest();
        if self.is_durable(latest) {
            outputs.push_back(Output::Send(to, envelope));
        } else {
            // A stalled disk must not exhaust the memory. Any message may be lost, and the newest
            // ones are the most useful.
            if self.held.len() >= HELD_MAX {
                self.held.pop_front();
            }
            self.held.push_back((latest, to, envelope));
        }
    }

    /// Records that all writes up to `write` are durable, and releases the messages that waited for
    /// them.
    pub(crate) fn persisted(&mut self, write: WriteId, outputs: &mut VecDeque<Output>) {
        self.durable = self.durable.max(write.min(self.issued));
        while let Some((id, end)) = self.log_ends.front()
            && *id <= self.durable
        {
            self.durable_last = *end;
            self.log_ends.pop_front();
        }
        while let Some((id, ..)) = self.held.front()
            && *id <= self.durable
            && let Some((_, to, envelope)) = self.held.pop_front()
        {
            outputs.push_back(Output::Send(to, envelope));
        }
    }

    /// Returns the last durable index of the current log.
    pub(crate) const fn durable_last(&self) -> Index {
        self.durable_last
    }

    /// Returns the last emitted write.
    pub(crate) const fn issued(&self) -> WriteId {
        self.issued
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use smalti_base::id::{Digest, Incarnation};

    use super::*;
    use crate::entries::Configuration;
    use crate::ids::{Generation, Position, Run, Term};
    use crate::messages::Message;

    #[test]
    fn stalled_disk_holds_only_the_newest_messages() {
        let peer = PeerId::from_bytes([1; 32]);
        let envelope = |term| Envelope {
            from: Incarnation::from_bytes([1; 16]),
            run: Run::default(),
            to: None,
            generation: None,
            message: Message::TimeoutNow {
                term: Term(term),
                probations: Vec::new(),
            },
        };
        let mut outputs = VecDeque::new();
        let mut disk = DiskWriter::new(true, Index(9));
        disk.compact_through(Index(1));
        let sent = HELD_MAX as u64 + 10;
        for term in 0..sent {
            disk.send_durably(peer, envelope(term), &mut outputs);
        }
        disk.flush(&mut outputs);
        assert_eq!(outputs.len(), 1, "only the write is emitted");
        disk.persisted(WriteId(1), &mut outputs);
        let terms: Vec<u64> = outputs
            .iter()
            .filter_map(|output| match output {
                Output::Send(_, envelope) => match envelope.message {
                    Message::TimeoutNow { term, .. } => Some(term.0),
                    _ => None,
                },
                _ => None,
            })
            .collect();
        assert_eq!(terms, (10..sent).collect::<Vec<_>>());
    }

    #[test]
    fn next_snapshot_is_staged_in_a_separate_write() {
        let at = |index| Position {
            term: Term(1),
            index: Index(index),
        };
        let chunk = |index| StagedChunk {
            position: at(index),
            number: 0,
            bytes: Bytes::new().into(),
        };
        let manifest = Manifest {
            generation: Generation(Digest::from_bytes([0; 32])),
            position: at(5),
            configuration: Configuration::default(),
            configured_at: Index(1),
            chunks: vec![Digest::from_bytes([0; 32])],
            len: 0,
        };
        let mut outputs = VecDeque::new();
        let mut disk = DiskWriter::new(true, Index(9));
        disk.stage(chunk(5), &mut outputs);
        disk.snapshot(&manifest, false, &mut outputs);
        disk.stage(chunk(9), &mut outputs);
        disk.flush(&mut outputs);
        let writes = outputs.iter().filter_map(|output| match output {
            Output::Persist(_, write) => Some((write.staged.is_some(), write.snapshot.is_some())),
            _ => None,
        });
        let writes: Vec<_> = writes.collect();
        assert_eq!(writes, [(true, false), (false, true), (true, false)]);
    }
}
