//! Catch-up: a lagging member fetches the log from all other members in parallel, which offloads
//! the leader.
//!
//! [`CatchUp`] is the client. It yields contiguous committed entries in order, or a snapshot if all
//! members have compacted the entries. Catch-up does not affect consensus. Fetched entries count as
//! acknowledged only after the leader's consistency check, and a member that is catching up votes
//! and campaigns like any other.
//!
//! [`fetch`](super::fetch) and [`SnapshotCache`](super::SnapshotCache) are the server.

mod events;
pub(super) mod ranges;
mod received;
mod sources;
mod transfer;
mod window;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;
use smalti_base::id::{Digest, PeerId};
use smalti_base::time::Instant;

pub(crate) use self::events::EventFetch;
use self::ranges::FetchWindow;
use self::sources::{FetchTarget, Pick, Sources};
use self::transfer::{DownloadStep, SnapshotDownload};
use super::room::DownloadRoom;
use super::serve::REPLY_BYTES;
use crate::config::Config;
use crate::context::Context;
use crate::entries::{Entry, Payload};
use crate::ids::{Generation, Index, Member, Position, Term};
use crate::limits::TurnRequest;
use crate::messages::Message;
use crate::storage::{DownloadPart, Manifest, Snapshot, StorageError};

/// The initial parameters of a catch-up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gap {
    /// The generation to which the log belongs.
    pub(crate) generation: Generation,
    /// The local commit index.
    pub(crate) have: Index,
    /// The leader's commit index.
    pub(crate) target: Index,
    /// Whether equal states encode to equal chunks on every member.
    pub(crate) is_canonical: bool,
    /// The number of downloaded snapshot bytes above which they are written to the store.
    pub(crate) buffer_len: u64,
}

/// Data that a catch-up yields, in log order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "few outputs exist at a time")]
pub(crate) enum CatchUpOutput {
    /// Committed entries that directly follow the previous output.
    Entries(Vec<Entry>),
    /// A snapshot that is newer than the previous output.
    Snapshot(Snapshot),
}

/// Fetches the entries that a member lacks. It is created when the member is too far behind the
/// leader's log, and dropped when the logs match or the generation changes.
///
/// After each call, the caller must drain [`poll_message`](Self::poll_message) and
/// [`poll_output`](Self::poll_output).
#[derive(Debug)]
pub(crate) struct CatchUp {
    generation: Generation,
    target: Index,
    /// Whether the entries are fetched only after a snapshot.
    starts_with_snapshot: bool,
    sources: Sources,
    ranges: FetchWindow,
    transfer: SnapshotDownload,
    outputs: VecDeque<CatchUpOutput>,
    messages: VecDeque<(PeerId, Message)>,
}

/// Returns the number of downloaded bytes above which they are written to the store.
pub(crate) const fn download_buffer_len(ctx: &Context) -> u64 {
    if ctx.disk.is_persistent() {
        ctx.config.inline_bytes_max
    } else {
        u64::MAX
    }
}

impl CatchUp {
    /// Starts fetching from `sources`, which include the leader, whose log starts at
    /// `first_retained`. Each source has its known commit index, or zero if that index is unknown.
    pub(crate) fn new(
        now: Instant,
        config: &Config,
        gap: &Gap,
        sources: &[(Member, Index)],
        leader: PeerId,
        first_retained: Index,
    ) -> Self {
        let mut catch_up = Self::idle(config, gap, sources, leader);
        catch_up.update_leader(now, gap.target, first_retained);
        catch_up
    }

    /// Starts to download a snapshot that is newer than `gap.have`, without fetching any entries.
    pub(crate) fn of_snapshot(
        now: Instant,
        config: &Config,
        gap: &Gap,
        sources: &[(Member, Index)],
        leader: PeerId,
    ) -> Self {
        let mut catch_up = Self::idle(config, gap, sources, leader);
        catch_up.starts_with_snapshot = true;
        // Treat the entries as compacted on every source.
        for (source, _) in sources {
            let first_retained = gap.target.next();
            catch_up
                .sources
                .record_bounds(source.peer, first_retained, gap.target);
        }
        catch_up.pump(now);
        catch_up
    }

    fn idle(config: &Config, gap: &Gap, sources: &[(Member, Index)], leader: PeerId) -> Self {
        let mut catch_up = Self {
            generation: gap.generation,
            target: gap.target,
            starts_with_snapshot: false,
            sources: Sources::new(leader, config),
            ranges: FetchWindow::new(gap.have, config.fetch_batch()),
            transfer: SnapshotDownload::new(gap.is_canonical, gap.buffer_len),
            outputs: VecDeque::new(),
            messages: VecDeque::new(),
        };
        catch_up.sources.set(sources, leader);
        catch_up
    }

    /// Updates the leader's commit index and first retained index.
    pub(crate) fn update_leader(&mut self, now: Instant, commit: Index, first_retained: Index) {
        // Liveness: a target that followed the commit index would never be reached in a busy group.
        self.target = self.target.max(first_retained.previous().min(commit));
        self.sources
            .record_bounds(self.sources.leader(), first_retained, commit);
        self.pump(now);
    }

    /// Updates the sources and the leader. Must be called whenever the bonded members, their
    /// incarnations or the leader change.
    pub(crate) fn sources_changed(
        &mut self,
        now: Instant,
        sources: &[(Member, Index)],
        leader: PeerId,
    ) {
        self.sources.set(sources, leader);
        self.pump(now);
    }

    /// Returns whether the catch-up was created by [`of_snapshot`](Self::of_snapshot).
    pub(crate) const fn starts_with_snapshot(&self) -> bool {
        self.starts_with_snapshot
    }

    /// Returns the leader as of the last update of the sources.
    pub(crate) const fn leader(&self) -> PeerId {
        self.sources.leader()
    }

    /// Records that the log was committed up to `position` by other means.
    pub(crate) fn advance(&mut self, now: Instant, position: Position) {
        self.ranges.advance(position.index, position.term);
        self.pump(now);
    }

    /// Returns whether the gap has been filled, up to the first entry that the leader can send.
    pub(crate) fn is_complete(&self) -> bool {
        self.ranges.have() >= self.target && self.outputs.is_empty()
    }

    /// Returns whether a trusted source remains. If not, the caller must start a new catch-up,
    /// which trusts all sources again.
    pub(crate) fn has_sources(&self) -> bool {
        self.sources.is_any_trusted(|_, _| true)
    }

    /// Records that a long message from `peer` is arriving.
    pub(crate) fn receiving(&mut self, now: Instant, peer: PeerId) {
        self.sources.record_progress(now, peer);
    }

    /// Handles a peer's response. Ignores any other message.
    pub(crate) fn on_message(&mut self, now: Instant, from: PeerId, message: Message) {
        match message {
            Message::Fetched {
                first,
                entries,
                commit,
            } => self.fetched(now, from, first, entries, commit),
            Message::EntriesUnavailable {
                first,
                first_retained,
                commit,
            } => {
                self.entries_unavailable(now, from, first, first_retained, commit);
            }
            Message::Manifest(manifest) => self.manifest(now, from, manifest.map(|it| *it)),
            Message::Chunk {
                position,
                number,
                bytes,
            } => self.chunk(now, from, position, number, bytes),
            _ => {}
        }
    }

    /// Handles entries from a peer.
    fn fetched(
        &mut self,
        now: Instant,
        from: PeerId,
        first: Index,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        let len = entries.iter().map(Entry::size).sum();
        let Some(last) = self.complete_request(now, from, len, first) else {
            return;
        };
        if entries.is_empty() && commit < first {
            self.sources.record_behind(now, from, commit);
        } else if self.are_valid(&entries, first, last.min(commit)) {
            self.sources.record_bounds(from, Index::ZERO, commit);
            self.ranges.accept(from, entries);
        } else {
            self.sources.distrust(from);
        }
        self.pump(now);
    }

    /// Handles a peer's response that the entries are compacted or not committed yet.
    fn entries_unavailable(
        &mut self,
        now: Instant,
        from: PeerId,
        first: Index,
        first_retained: Index,
        commit: Index,
    ) {
        if self.complete_request(now, from, 0, first).is_none() {
            return;
        }
        if commit < first {
            self.sources.record_behind(now, from, commit);
        } else if first_retained > first {
            self.sources.record_bounds(from, first_retained, commit);
        } else {
            self.sources.distrust(from);
        }
        self.pump(now);
    }

    /// Handles the manifest of a peer's snapshot.
    fn manifest(&mut self, now: Instant, from: PeerId, manifest: Option<Manifest>) {
        let completed = self.sources.complete_request(now, from, 0, |requested| {
            *requested == FetchTarget::Manifest
        });
        if completed.is_none() {
            return;
        }
        if let Some(manifest) = &manifest {
            self.sources.record_holding(from, manifest.position);
        }
        let have = self.ranges.have();
        let taken = self
            .transfer
            .manifest(from, manifest, self.generation, have);
        if taken.is_err() {
            self.sources.distrust(from);
        }
        self.pump(now);
    }

    /// Handles a chunk of a peer's snapshot.
    fn chunk(
        &mut self,
        now: Instant,
        from: PeerId,
        position: Position,
        number: u32,
        bytes: Option<Bytes>,
    ) {
        let fetch_target = FetchTarget::Chunk { position, number };
        let len = bytes.as_ref().map_or(0, Bytes::len);
        let completed = self
            .sources
            .complete_request(now, from, len, |requested| *requested == fetch_target);
        if completed.is_none() {
            return;
        }
        match bytes {
            None => self.sources.record_lacking(from, position),
            Some(bytes) => {
                if self.transfer.chunk(position, number, bytes).is_err() {
                    self.sources.distrust(from);
                }
            }
        }
        self.pump(now);
    }

    /// Returns the progress of the snapshot download in percent, if there is one.
    pub(crate) fn download_percent(&self) -> Option<usize> {
        self.transfer.percent()
    }

    /// Sets the space and the turn of a snapshot, and abandons a download that no longer fits.
    pub(crate) fn set_room(&mut self, now: Instant, room: DownloadRoom) {
        let transfer = &mut self.transfer;
        let was_paused = transfer.is_paused();
        transfer.room = room;
        if was_paused && !transfer.is_paused() {
            let written_len = transfer.received.written_len();
            transfer.check_room(now, Some(written_len).filter(|len| *len > 0));
            self.pump(now);
        } else {
            transfer.check_room(now, Some(transfer.received.len_bytes()));
        }
    }

    /// See [`Status::saving`](crate::driver::Status::saving).
    pub(crate) fn saving(&self) -> Option<TurnRequest> {
        self.transfer.saving()
    }

    /// Returns the size in bytes of the latest snapshot, if it has not fitted.
    pub(crate) const fn oversized_len(&self) -> Option<u64> {
        self.transfer.oversized_len
    }

    /// Returns whether the snapshot's chunk with this digest has been received.
    pub(crate) fn has_chunk(&self, digest: &Digest) -> bool {
        self.transfer.received.contains(digest)
    }

    /// Returns the next chunks to write to the store.
    pub(crate) fn unwritten_part(&self) -> Option<DownloadPart> {
        // All groups can write a part before any of them learns that space has become low.
        let disk = &self.transfer.room.disk;
        let share = disk.room() / 4 / disk.groups.max(1);
        let part = self.transfer.received.unwritten_part(share);
        part.filter(|_| !self.transfer.is_paused())
    }

    /// Handles chunks that the store has written.
    pub(crate) fn part_written(&mut self, now: Instant, part: &DownloadPart) {
        self.transfer.received.part_written(part);
        self.pump(now);
    }

    /// Handles the failure to write a part, after which the store has removed the earlier parts.
    pub(crate) fn write_failed(&mut self, now: Instant, error: &StorageError) {
        self.transfer.write_failed(now, error);
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) must be called.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        if self.ranges.have() >= self.target {
            return None;
        }
        self.sources
            .deadline()
            .into_iter()
            .chain(self.transfer.deadline())
            .min()
    }

    /// Handles expired deadlines.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.sources.expire(now);
        self.transfer.expire(now);
        self.pump(now);
    }

    /// Returns the next message to send.
    pub(crate) fn poll_message(&mut self) -> Option<(PeerId, Message)> {
        self.messages.pop_front()
    }

    /// Returns the next entries or snapshot, in log order.
    pub(crate) fn poll_output(&mut self) -> Option<CatchUpOutput> {
        self.outputs.pop_front()
    }

    /// Takes back the last `entries` of the previous output, which become the next output.
    pub(crate) fn postpone(&mut self, entries: Vec<Entry>) {
        if !entries.is_empty() {
            self.outputs.push_front(CatchUpOutput::Entries(entries));
        }
    }

    /// Completes the request to `from` that starts at `first`, and returns its last index.
    fn complete_request(
        &mut self,
        now: Instant,
        from: PeerId,
        len: usize,
        first: Index,
    ) -> Option<Index> {
        match self
            .sources
            .complete_request(now, from, len, |it| it.starts_at(first))?
        {
            FetchTarget::Entries { last, .. } => Some(last),
            FetchTarget::Manifest | FetchTarget::Chunk { .. } | FetchTarget::Events(..) => None,
        }
    }

    /// Returns whether `entries` are a valid response to a request for `first..=last`.
    fn are_valid(&self, entries: &[Entry], first: Index, last: Index) -> bool {
        let mut next = first;
        let mut term = Term(1);
        for entry in entries {
            if entry.index != next || next > last || entry.term < term {
                return false;
            }
            let is_valid = match &entry.payload {
                Payload::Genesis(genesis) => {
                    next == Index(1) && genesis.generation() == self.generation
                }
                Payload::Commands(batch) => batch.is_valid(),
                Payload::Configuration(configuration) => configuration.is_valid(),
                Payload::Blank
                | Payload::Confirmed
                | Payload::Open(_)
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
                | Payload::Reopened { .. } => true,
            };
            if !is_valid || (next == Index(1)) != matches!(entry.payload, Payload::Genesis(_)) {
                return false;
            }
            next = next.next();
            term = entry.term;
        }
        !entries.is_empty()
    }

    /// Yields the data that is ready, and sends further requests.
    fn pump(&mut self, now: Instant) {
        let mut ready = Vec::new();
        while let Err(liar) = self.ranges.drain(&mut ready) {
            self.sources.distrust(liar);
        }
        if !ready.is_empty() {
            self.outputs.push_back(CatchUpOutput::Entries(ready));
        }
        if self.transfer.is_idle() && self.request_entries(now) {
            self.transfer.begin(now + 4 * self.sources.pause());
        }
        let messages = &mut self.messages;
        let have = self.ranges.have();
        let step = self
            .transfer
            .pump(now, have, &mut self.sources, |peer, requested| {
                messages.push_back((peer, request(requested)));
            });
        if let DownloadStep::Complete(snapshot) = step {
            let position = snapshot.manifest.position;
            self.target = self.target.max(position.index);
            self.ranges.advance(position.index, position.term);
            self.outputs.push_back(CatchUpOutput::Snapshot(snapshot));
            // Buffered entries may directly follow the snapshot.
            self.pump(now);
        }
    }

    /// Requests entries from all sources that have capacity. Returns whether the first missing
    /// entry was compacted and no source can serve it.
    fn request_entries(&mut self, now: Instant) -> bool {
        self.ranges.split(|first| self.sources.is_requested(first));
        self.ranges.plan(self.target);
        let next = self.ranges.have().next();
        for (first, last) in self.ranges.wanted() {
            if self.sources.is_pending(|it| it.starts_at(first)) {
                continue;
            }
            let pick = self.sources.pick(
                REPLY_BYTES,
                |_, source| source.may_have(first),
                |_, source| source.has_committed(last),
            );
            match pick {
                Pick::Source(peer) => {
                    let fetch_target = FetchTarget::Entries { first, last };
                    self.sources.record_request(now, peer, fetch_target);
                    self.messages.push_back((peer, request(fetch_target)));
                }
                Pick::Wait => {}
                Pick::Unavailable => {
                    if first == next && self.sources.is_compacted_somewhere(first) {
                        return true;
                    }
                }
            }
        }
        false
    }
}

fn request(requested: FetchTarget) -> Message {
    match requested {
        FetchTarget::Entries { first, last } => Message::Fetch { first, last },
        FetchTarget::Manifest => Message::FetchManifest,
        FetchTarget::Chunk { position, number } => Message::FetchChunk { position, number },
        FetchTarget::Events(generation, range) => Message::FetchEvents { generation, range },
    }
}
