//! Saves snapshots, compacts the log, and serves snapshots to other members.

use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::jobs::JobPurpose;
use crate::replica::Frozen;
use crate::snapshots::{Destination, Encoding};
use crate::{
    Computation, Entry, Index, Job, Member, Message, Payload, Position, Snapshot, Summary,
};

/// The maximum number of pending chunk reads for one peer. An honest peer requests fewer.
const READS_PER_PEER_MAX: usize = 192;

impl GroupMachine {
    /// Writes a snapshot that this member has not encoded in parts, and offers it to other members.
    pub(super) fn save_snapshot(&mut self, now: Instant, snapshot: &Arc<Snapshot>, drop_log: bool) {
        self.encoder.abandon();
        self.encoder.base = None;
        self.saving
            .installed(snapshot, drop_log, &mut self.group.ctx);
        self.offer_stored(now, snapshot);
    }

    /// Offers the snapshot in the store to other members.
    pub(super) fn offer_stored(&mut self, now: Instant, snapshot: &Snapshot) {
        if self.group.ctx.disk.is_persistent() {
            let manifest = snapshot.manifest.clone();
            self.snapshot_cache
                .put_stored(now, manifest, snapshot.len_bytes());
        }
    }

    /// Records that the replica's state is the one in `snapshot`.
    pub(super) fn record_restored(&mut self, snapshot: &Snapshot) {
        if let Some(point) = self.replica.latest_point() {
            self.encoder.record_size(point, snapshot.len_bytes());
        }
        self.record_events();
    }

    /// Appends a snapshot point if the log exceeds its budget, or if most of a large state was
    /// deleted. An idle group would otherwise never return the memory and the disk space.
    pub(super) fn request_snapshot_point(&mut self, now: Instant) {
        let (group, replica) = (&self.group, &self.replica);
        let is_pending = self.encoder.requested_point.index > replica.applied().index
            && group.raft.log().has(self.encoder.requested_point);
        let has_state = !replica.is_lent() && self.unrestored.is_none() && !group.is_passive;
        if !group.accepts_commands() || is_pending || !has_state {
            return;
        }
        let latest = replica.latest_point();
        let growth = replica.log_bytes() - latest.map_or(0, |point| point.log_bytes);
        let has_shrunk = |size_hint: &dyn Fn() -> usize| self.encoder.has_shrunk(size_hint);
        let has_shrunk = group.ctx.disk.is_persistent()
            && has_shrunk(&|| replica.state().size_hint())
            && !latest.is_some_and(|point| has_shrunk(&|| point.size_hint));
        if has_shrunk || growth >= self.snapshot_distance() {
            self.group.raft.record_input(&self.group.ctx, now, true);
            self.group.append_own(Payload::SnapshotPoint);
            self.encoder.requested_point = self.group.raft.last();
        }
    }

    // ---- Encoding ----

    /// Returns the latest point from which the log continues, and which is not known to be broken.
    fn usable_point(&self) -> Option<&Arc<Frozen>> {
        let points = [self.replica.latest_point(), self.encoder.base.as_ref()];
        points.into_iter().flatten().find(|point| {
            !self.group.is_passive
                && !self.encoder.has_failed(point)
                && self.is_continued_by_log(point.position)
        })
    }

    /// Returns whether the log retains the entries after a snapshot. A peer that installed any
    /// other snapshot would need a second one.
    fn is_continued_by_log(&self, position: Position) -> bool {
        position.index.next() >= self.group.raft.log().first_retained()
    }

    /// Completes the current encoding, responds to the waiting peers, and starts the next step.
    fn advance_encoding(&mut self, now: Instant) {
        self.encoder.abandon_if_too_large(&mut self.group.ctx);
        let is_in_memory = self.complete_encoding(now);
        if !self.replica.is_lent() && self.unrestored.is_none() {
            for (from, above) in std::mem::take(&mut self.state_requests).into_values() {
                self.serve_snapshot(now, from, above.as_ref());
            }
        }
        for (peer, lowest) in std::mem::take(&mut self.encoder.waiting) {
            if self.group.ctx.peers.contains_key(&peer) {
                self.serve_manifest(now, peer, lowest);
            }
        }
        if is_in_memory {
            self.snapshot_cache.release_latest();
        }
        if self.encoder.is_idle() {
            self.begin_encoding(now);
        }
        let log_bytes = self.replica.log_bytes();
        if let Some(step) = self.encoder.poll_step(&self.group.ctx, now, log_bytes) {
            let job = Job::Compute(Computation::encode(step));
            self.start_job(JobPurpose::Compute, job);
        }
    }

    /// Starts to encode the latest snapshot point if it is due, or if a peer waits for it.
    fn begin_encoding(&mut self, now: Instant) {
        let Some(point) = self.usable_point() else {
            return;
        };
        let is_awaited = !self.encoder.waiting.is_empty();
        let is_durable = self.group.ctx.disk.is_persistent();
        let is_saved = self.saving.should_save(point.position.index)
            && self.encoder.fits(point, &self.group.ctx);
        let is_base = |base: &Arc<Frozen>| Arc::ptr_eq(base, point);
        let is_new = is_saved || !(is_durable || self.encoder.base.as_ref().is_some_and(is_base));
        if !is_new && !is_awaited {
            return;
        }
        let point = point.clone();
        if !is_awaited && !self.encoder.is_due(&point) && !self.saving.is_repairing() {
            // Retaining the log until the next check could double the memory of a large state.
            self.encoder.base = (!is_durable).then_some(point);
            return;
        }
        let destination = if is_saved {
            Destination::Store(self.events.request_sync())
        } else {
            Destination::Peers(Vec::new())
        };
        let raft = &self.group.raft;
        let voters = &raft.configuration().voters;
        let turn = voters.range(..raft.me()).count() as u64;
        let turn = (turn, voters.len() as u64);
        self.encoder.begin(now, point, destination, turn);
    }

    /// Publishes a completely encoded snapshot. Returns whether its chunks are in memory.
    fn complete_encoding(&mut self, now: Instant) -> bool {
        let may_publish = |encoding: &Encoding| {
            let Destination::Store(events) = encoding.destination else {
                return true;
            };
            // Saving a snapshot deletes the previous one, so wait while a peer is fetching that
            // one. The wait ends once the log has grown too much, so that a peer cannot prevent
            // compaction.
            let growth = (self.replica.log_bytes()).saturating_sub(encoding.point.log_bytes);
            let awaits_peer = self.snapshot_cache.is_store_fetched()
                && self.encoder.waiting.is_empty()
                && growth < encoding.len.max(self.group.config.snapshot_bytes);
            // A state whose replay has emitted other events must not replace the log.
            !awaits_peer && self.may_replace_snapshot(events) && !self.events.is_replaying()
        };
        if !self.encoder.complete().is_some_and(may_publish) {
            return false;
        }
        let Some(encoding) = self.encoder.take_complete() else {
            return false;
        };
        let manifest = encoding.manifest;
        if !self.group.ctx.disk.is_persistent() {
            self.encoder.base = Some(encoding.point);
        }
        match encoding.destination {
            Destination::Store(_) => {
                self.saving.complete(&manifest, false, &mut self.group.ctx);
                self.snapshot_cache.put_stored(now, manifest, encoding.len);
                false
            }
            Destination::Peers(chunks) => {
                let snapshot = Arc::new(Snapshot::in_memory(manifest, chunks));
                self.snapshot_cache.put(now, snapshot);
                true
            }
            Destination::Nowhere => false,
        }
    }

    // ---- Compaction ----

    /// Saves the latest snapshot if the group is durable, and compacts the log that it covers.
    pub(super) fn advance_compaction(&mut self, now: Instant) {
        self.advance_encoding(now);
        let distance = self.snapshot_distance();
        let group = &mut self.group;
        // A restart loads the durable snapshot and replays the log. Compacting beyond that snapshot
        // would leave a gap.
        let base = self.encoder.base.as_ref().map(|base| base.position.index);
        let mut covered = self.saving.durable_index().or(base).unwrap_or(Index::ZERO);
        if mutant!(group.config, CompactBeyondDurableSnapshot) {
            covered = self.replica.applied().index;
        }
        if covered == Index::ZERO || group.ctx.disk.is_deferred() {
            return;
        }
        let log = group.raft.log();
        let (longest, shortest) = self.saving.windows(covered, distance, &group.config, log);
        // A leader exceeds its budget rather than make a busy follower download a snapshot.
        let followers = group.raft.leader_state().map(|it| it.progress.iter());
        let connected = followers.into_iter().flatten();
        let connected = connected.filter(|(member, _)| group.ctx.is_connected(member));
        let needed = connected.map(|(_, progress)| progress.matched.next());
        let wanted = needed.fold(shortest, Index::min).max(longest);
        let seen = (wanted, self.snapshot_cache.changes());
        if wanted <= log.first_retained() {
            return;
        }
        if self.compacted != seen {
            self.compacted = seen;
            let size = |index| log.entry(index).map(Entry::size);
            self.retain_from = self.snapshot_cache.retain_from(now, wanted, size);
        }
        let disk = &group.ctx.disk;
        if let Some(through) = self.saving.next_compaction(self.retain_from, log, disk) {
            group.raft.compact_through(&mut group.ctx, through);
        }
    }

    // ---- Serving ----

    /// Handles a snapshot request from a member that is switching to this generation.
    pub(super) fn serve_snapshot(&mut self, now: Instant, from: Member, above: Option<&Summary>) {
        // The request may need a new snapshot point, which requires the state.
        if self.replica.is_lent() || self.unrestored.is_some() {
            self.state_requests
                .insert(from.peer, (from, above.copied()));
            return;
        }
        let lowest = match above {
            // A passive member has only its stored snapshot, and may not know of a seal.
            _ if self.group.is_passive => above.is_none().then_some(Position::ZERO),
            // Any snapshot of this generation suffices.
            None => self.replica.ensure_point().map(|_| Position::ZERO),
            Some(_) if mutant!(self.group.config, LeavesWithLosingState) => {
                self.replica.ensure_point()
            }
            // A generation that is not open accepts no members.
            Some(above) if self.group.generation_status.is_open() => {
                // Prefer an older snapshot that is already encoded. In a busy group, a large
                // snapshot is no longer the latest one when its encoding ends.
                let latest = self.replica.ensure_point_above(above);
                let encoded = self.encoder.lowest_above(above, &self.group.config);
                latest.map(|latest| encoded.unwrap_or(latest))
            }
            Some(_) => None,
        };
        match lowest {
            Some(lowest) => self.serve_manifest(now, from.peer, lowest),
            None => self.group.send(from.peer, Message::Manifest(None)),
        }
    }

    /// Sends `peer` the manifest of a snapshot at `lowest` or above, once one is encoded.
    pub(super) fn serve_manifest(&mut self, now: Instant, peer: PeerId, lowest: Position) {
        let cached = self.snapshot_cache.latest();
        let cached = cached.map(|snapshot| snapshot.manifest.position);
        let point = self.usable_point().map(|point| point.position);
        // A passive member asks until it gets a newer snapshot. Offering the old one would pin it
        // each time, which postpones the next one indefinitely.
        let is_standby = self
            .group
            .ctx
            .peers
            .get(&peer)
            .is_some_and(|it| it.is_standby);
        let lowest = point
            .filter(|_| is_standby)
            .map_or(lowest, |it| it.max(lowest));
        let is_suitable = |position| position >= lowest && self.is_continued_by_log(position);
        if cached.is_some_and(is_suitable) {
            let manifest = self.snapshot_cache.manifest(now, peer);
            self.group.send(peer, manifest);
        } else if point.is_some_and(is_suitable) {
            self.encoder.waiting.insert(peer, lowest);
        } else {
            self.group.send(peer, Message::Manifest(None));
        }
    }

    /// Responds to [`Message::FetchChunk`].
    pub(super) fn serve_chunk(
        &mut self,
        now: Instant,
        peer: PeerId,
        position: Position,
        number: u32,
    ) {
        if !self.snapshot_cache.pin_stored(now, peer, position, number) {
            let answer = self.snapshot_cache.chunk(now, peer, position, number);
            return self.group.send(peer, answer);
        }
        let is_of_peer =
            |job: &JobPurpose| matches!(job, JobPurpose::ServeChunk(of, ..) if *of == peer);
        if self.count_jobs(is_of_peer) < READS_PER_PEER_MAX {
            let purpose = JobPurpose::ServeChunk(peer, position, number);
            self.start_job(purpose, Job::ReadChunk(position, number));
        }
    }
}
