//! Saves a member's snapshots, compacts the log below them, and serves them to other members.
//!
//! The replica freezes its state at each *snapshot point*, which is the same log index on all
//! members. Nothing is encoded until a point is due to be saved or checked, or a peer waits for it.
//! A transfer has these steps:
//!
//! 1. The peer requests a manifest. [`SnapshotServer::serve_manifest`] responds immediately if the
//!    [cache](super::cache) has a snapshot from which the log continues.
//! 2. Otherwise, the peer waits. [`SnapshotServer::advance`] has jobs encode the latest point, one
//!    part at a time. The chunks go to the store if the point is saved, and otherwise to memory.
//!    The complete snapshot enters the cache, and the waiting peers receive its manifest.
//! 3. The peer requests the chunks, possibly from several members. [`SnapshotServer::serve_chunk`]
//!    responds from the cache, or starts a job that reads the chunk from the store.
//! 4. Each request renews the peer's *pin* in the cache. Until the pin expires, the member retains
//!    the snapshot and the entries after it, which the peer fetches last.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::cache::SnapshotCache;
use super::encode::{Destination, EncodedPart, Encoding, SnapshotEncoder};
use super::room::{DownloadRoom, SnapshotTurn};
use super::writer::{SnapshotWriter, stage_snapshot};
use crate::context::{Context, JobPurpose};
use crate::driver::Job;
use crate::entries::{Entry, Summary};
use crate::events::{EventTracker, SyncPoint};
use crate::ids::{Index, Position};
use crate::limits::{DiskLevel, LIMIT_MIN, TurnRequest};
use crate::messages::Message;
use crate::raft::InputKind;
use crate::raft::{Log, Raft};
use crate::replica::{Applier, Frozen, Replica};
use crate::storage::Snapshot;

/// The maximum number of pending chunk reads for one peer. An honest peer requests fewer.
const READS_PER_PEER_MAX: usize = 192;

/// The pause between two snapshots while the node rejects commands, plus one millisecond for this
/// many bytes of the snapshot. A member then spends about a tenth of its time on snapshots.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(5);
const BYTES_PER_PAUSE_MILLISECOND: u64 = 10_000;

/// Returns whether the stored snapshot may be replaced by one whose events were queued before
/// `point`.
///
/// A snapshot lets the log be compacted, after which its events cannot be emitted again. It can
/// also remove the state that a running backup is meant to preserve.
pub(crate) fn may_replace_snapshot(ctx: &Context, events: &EventTracker, point: SyncPoint) -> bool {
    let has_events = events.is_synced(point) || mutant!(ctx.config, SnapshotBeforeEventsSynced);
    !ctx.disk.is_persistent() || (has_events && ctx.has_backups())
}

/// Returns whether the log retains the entries after a snapshot. A peer that installed any other
/// snapshot would need a second one.
fn is_continued(log: &Log, snapshot: Position) -> bool {
    snapshot.index.next() >= log.first_retained()
}

/// Returns the memory in bytes for the entries below the latest snapshot, and again for those above
/// it. The log has half of the group's budget.
fn memory_share(ctx: &Context) -> u64 {
    (ctx.limits.cache_bytes / 4).max(LIMIT_MIN)
}

/// The snapshots of one member in one generation.
pub(crate) struct SnapshotServer {
    cache: SnapshotCache,
    encoder: SnapshotEncoder,
    writer: SnapshotWriter,
    /// The point that replaces the compacted log of an in-memory member.
    base: Option<Arc<Frozen>>,
    /// The peers that wait for a manifest, each with the lowest position that it accepts.
    waiting: BTreeMap<PeerId, Position>,
    /// The latest request of each peer for a snapshot to switch to, while a job holds the state.
    state_requests: BTreeMap<PeerId, Option<Summary>>,
    /// The last snapshot point that this member has appended.
    requested_point: Position,
    /// The inputs of the last log compaction: the lowest index to retain, and the change counter of
    /// the cache.
    compacted: (Index, u64),
    /// The index at which the log starts once that compaction is complete.
    retain_from: Index,
    /// The time at which a full disk permits the next snapshot. `None` once it has passed.
    paused_until: Option<Instant>,
    /// The total size of the log when low space last required a snapshot.
    forced_at: u64,
    /// Whether a peer with a full disk has requested a snapshot since then.
    has_full_peer: bool,
    /// See [`Status::saving`](crate::driver::Status::saving).
    saving: Option<Index>,
}

impl SnapshotServer {
    /// Creates the server of a member whose `replica` is empty, or was restored from `snapshot`.
    /// The snapshot is in the store, or is part of the write that stores the member's generation.
    pub(crate) fn new(
        now: Instant,
        ctx: &Context,
        replica: &Replica,
        snapshot: Option<&Snapshot>,
    ) -> Self {
        let mut server = Self {
            cache: SnapshotCache::new(&ctx.config),
            encoder: SnapshotEncoder::new(&ctx.config),
            writer: SnapshotWriter::new(ctx, snapshot.map(|it| it.manifest.position.index)),
            base: None,
            waiting: BTreeMap::new(),
            state_requests: BTreeMap::new(),
            requested_point: Position::ZERO,
            compacted: (Index::ZERO, 0),
            retain_from: Index::ZERO,
            paused_until: None,
            forced_at: 0,
            has_full_peer: false,
            saving: None,
        };
        if let Some(snapshot) = snapshot {
            server.offer_stored(now, ctx, snapshot);
            server.record_restored(replica, snapshot);
        }
        server
    }

    // ---- Serving ----

    /// Sends `peer` the manifest of a snapshot at `lowest` or above, once one is encoded.
    pub(crate) fn serve_manifest(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        log: &Log,
        replica: &Replica,
        peer: PeerId,
        lowest: Position,
    ) {
        let cached = self.cache.latest().map(|it| it.manifest.position);
        let point = self.usable_point(ctx, log, replica).map(|it| it.position);
        // A passive member asks until it gets a newer snapshot. Offering the old one would pin it
        // each time, which postpones the next one indefinitely.
        let is_standby = ctx.peers.get(&peer).is_some_and(|it| it.is_standby);
        let lowest = point
            .filter(|_| is_standby)
            .map_or(lowest, |it| it.max(lowest));
        self.has_full_peer |= ctx
            .peers
            .get(&peer)
            .is_some_and(|it| it.disk != DiskLevel::Normal);
        let is_suitable = |position| position >= lowest && is_continued(log, position);
        if cached.is_some_and(is_suitable) {
            ctx.send(peer, self.cache.manifest(now, peer));
        } else if point.is_some_and(is_suitable) {
            self.waiting.insert(peer, lowest);
        } else {
            ctx.send(peer, Message::Manifest(None));
        }
    }

    /// Responds to [`Message::FetchState`], with which `peer` switches to this generation.
    pub(crate) fn serve_state(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        log: &Log,
        applier: &mut Applier,
        peer: PeerId,
        above: Option<&Summary>,
    ) {
        // The request may need a new snapshot point, which requires the state.
        if !applier.has_state() {
            self.state_requests.insert(peer, above.copied());
            return;
        }
        let replica = applier.replica_mut();
        let lowest = match above {
            // A passive member has only its stored snapshot, and may not know of a seal.
            _ if ctx.is_passive => above.is_none().then_some(Position::ZERO),
            // Any snapshot of this generation suffices.
            None => replica.ensure_point().map(|_| Position::ZERO),
            Some(_) if mutant!(ctx.config, LeavesWithLosingState) => replica.ensure_point(),
            // A generation that is not open accepts no members.
            Some(above) if replica.conflict_state().is_open() => {
                // Prefer an older snapshot that is already encoded. In a busy group, a large
                // snapshot is no longer the latest one when its encoding ends.
                let latest = replica.ensure_point_above(above);
                let encoded = self.encoder.lowest_above(above, &ctx.config);
                latest.map(|latest| encoded.unwrap_or(latest))
            }
            Some(_) => None,
        };
        match lowest {
            Some(lowest) => self.serve_manifest(now, ctx, log, replica, peer, lowest),
            None => ctx.send(peer, Message::Manifest(None)),
        }
    }

    /// Responds to [`Message::FetchChunk`].
    pub(crate) fn serve_chunk(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        peer: PeerId,
        position: Position,
        number: u32,
    ) {
        if !self.cache.pin_stored(now, peer, position, number) {
            return ctx.send(peer, self.cache.chunk(now, peer, position, number));
        }
        let is_of_peer =
            |job: &JobPurpose| matches!(job, JobPurpose::ServeChunk(of, ..) if *of == peer);
        if ctx.jobs.count(is_of_peer) < READS_PER_PEER_MAX {
            let purpose = JobPurpose::ServeChunk(peer, position, number);
            ctx.start_job(purpose, Job::ReadChunk(position, number));
        }
    }

    /// Returns the cache, whose pins other requests of a peer renew.
    pub(crate) const fn cache_mut(&mut self) -> &mut SnapshotCache {
        &mut self.cache
    }

    pub(crate) fn timeouts(&self) -> [(Option<Instant>, &'static str); 3] {
        [
            (self.cache.poll_timeout(), "snapshot cache"),
            (self.encoder.poll_timeout(), "staggered snapshot"),
            (self.paused_until, "snapshot on a full disk"),
        ]
    }

    // ---- Encoding ----

    /// Completes the current encoding, responds to the waiting peers, and starts the next step.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        raft: &Raft,
        applier: &mut Applier,
        events: &mut EventTracker,
    ) {
        let log_bytes = applier.replica().log_bytes();
        let is_in_memory = self.complete_encoding(now, ctx, log_bytes, events);
        if applier.has_state() {
            for (peer, above) in std::mem::take(&mut self.state_requests) {
                self.serve_state(now, ctx, raft.log(), applier, peer, above.as_ref());
            }
        }
        for (peer, lowest) in std::mem::take(&mut self.waiting) {
            if ctx.peers.contains_key(&peer) {
                self.serve_manifest(now, ctx, raft.log(), applier.replica(), peer, lowest);
            }
        }
        if is_in_memory {
            self.cache.release_latest();
        }
        self.paused_until.take_if(|until| *until <= now);
        if self.encoder.is_idle() {
            let is_forced = self.force_point(now, ctx, applier);
            self.begin_encoding(now, ctx, raft, applier.replica(), events, is_forced);
        }
        if self.awaits_turn(ctx, events) {
            return self.encoder.rewind(ctx);
        }
        let is_awaited = !self.waiting.is_empty();
        if let Some(step) = self.encoder.poll_step(ctx, now, log_bytes, is_awaited) {
            let purpose = JobPurpose::Encode(ctx.me().incarnation);
            ctx.start_job(purpose, Job::compute(step));
        }
    }

    /// Removes an incomplete snapshot from the store, because the member stops.
    ///
    /// Liveness: its chunks count as free space, which the group with the next turn would use.
    pub(crate) fn stop(&mut self, ctx: &mut Context) {
        if self.encoder.saving().is_some() {
            self.encoder.rewind(ctx);
            ctx.flush();
        }
    }

    pub(crate) const fn saving(&self) -> Option<Index> {
        self.saving
    }

    /// Requests a turn for the current snapshot, and returns whether its encoding must wait.
    fn awaits_turn(&mut self, ctx: &Context, events: &EventTracker) -> bool {
        // A snapshot that cannot be published yet must not keep the other groups waiting.
        let can_publish = ctx.has_backups() && !events.is_replaying();
        let encoding = self.encoder.saving();
        self.saving = self
            .writer
            .completing()
            .or(encoding.filter(|_| can_publish));
        let turn = SnapshotTurn::of(ctx);
        turn != SnapshotTurn::Unneeded
            && encoding
                .is_some_and(|index| !can_publish || !turn.permits(TurnRequest::local(index)))
    }

    /// Makes the current state a snapshot point if that should free space that the node or a peer
    /// lacks. Returns whether it has done so.
    ///
    /// Liveness: only a snapshot frees the log and the removed data. The size of that data is
    /// unknown, so any change leads to a snapshot once one of the two rejects commands.
    fn force_point(&mut self, now: Instant, ctx: &Context, applier: &mut Applier) -> bool {
        let replica = applier.replica();
        let disk = &ctx.limits.disk;
        if !(disk.is_tight() || self.has_full_peer)
            || ctx.is_passive
            || !applier.has_state()
            || !self.writer.should_save(replica.applied().index)
            || (self.cache.is_store_fetched() && disk.can_await_peer())
            || mutant!(ctx.config, FullDiskNotCompacted)
        {
            return false;
        }
        let log_bytes = replica.log_bytes();
        let growth = self
            .encoder
            .growth(log_bytes)
            .min(log_bytes - self.forced_at.min(log_bytes));
        let is_due = (disk.level != DiskLevel::Normal || disk.is_awaited || self.has_full_peer)
            && self.paused_until.is_none();
        if !is_due && growth < disk.reserve / 4 {
            return false;
        }
        let pause = Duration::from_millis(self.encoder.last_len() / BYTES_PER_PAUSE_MILLISECOND);
        self.paused_until = Some(now + FULL_DISK_PAUSE + pause);
        self.forced_at = log_bytes;
        self.has_full_peer = false;
        applier.replica_mut().freeze();
        true
    }

    /// Returns the space that is available to a snapshot that replaces this member's data.
    pub(crate) fn download_room(
        &self,
        ctx: &Context,
        raft: &Raft,
        applier: &Applier,
    ) -> DownloadRoom {
        // After a restart, most of the log can be uncommitted as far as this member knows.
        let uncommitted = raft.log().len_after(raft.commit());
        let log_len = self.encoder.growth(applier.replica().log_bytes()) + applier.backlog();
        DownloadRoom {
            disk: ctx.limits.disk,
            replaced_len: self.cache.latest_len() + log_len + uncommitted,
            turn: SnapshotTurn::of(ctx),
            // The copy of a suspended member counts for an earlier incarnation, which this one
            // cannot remove. A member that the group needs should rather fetch entries.
            may_erase: !ctx.hard_state().is_suspended
                && !raft.depends_on_full_disk(ctx, DiskLevel::Exhausted),
        }
    }

    /// Returns the size in bytes of the member's own snapshot, if it repeatedly has not fitted.
    pub(crate) fn oversized_len(&self, ctx: &Context) -> Option<u64> {
        self.encoder.oversized_len(ctx)
    }

    pub(crate) fn step_finished(&mut self, ctx: &mut Context, part: EncodedPart) {
        self.encoder.step_finished(ctx, part);
    }

    /// Returns the latest point from which the log continues, and which is not known to be broken.
    fn usable_point<'a>(
        &'a self,
        ctx: &Context,
        log: &Log,
        replica: &'a Replica,
    ) -> Option<&'a Arc<Frozen>> {
        let points = [replica.latest_point(), self.base.as_ref()];
        points.into_iter().flatten().find(|point| {
            !ctx.is_passive && !self.encoder.has_failed(point) && is_continued(log, point.position)
        })
    }

    /// Starts to encode the latest snapshot point if it is due or forced, or if a peer waits for
    /// it.
    fn begin_encoding(
        &mut self,
        now: Instant,
        ctx: &Context,
        raft: &Raft,
        replica: &Replica,
        events: &mut EventTracker,
        is_forced: bool,
    ) {
        let Some(point) = self.usable_point(ctx, raft.log(), replica) else {
            return;
        };
        let is_awaited = !self.waiting.is_empty();
        let is_durable = ctx.disk.is_persistent();
        let is_saved = self.writer.should_save(point.position.index)
            && self.encoder.fits(point, ctx, is_forced);
        let is_base = |base: &Arc<Frozen>| Arc::ptr_eq(base, point);
        let is_new = is_saved || !(is_durable || self.base.as_ref().is_some_and(is_base));
        if !is_new && !is_awaited {
            return;
        }
        let point = point.clone();
        let is_due = is_forced || self.encoder.is_due(&point) || self.writer.is_repairing();
        if !is_awaited && !is_due {
            // Retaining the log until the next check could double the memory of a large state.
            self.base = (!is_durable).then_some(point);
            return;
        }
        let destination = if is_saved {
            Destination::Store(events.request_sync())
        } else {
            Destination::Peers(Vec::new())
        };
        let voters = &raft.configuration().voters;
        self.encoder.begin(
            now,
            point,
            destination,
            voters.range(..ctx.me()).count() as u64,
            voters.len() as u64,
        );
    }

    /// Publishes a completely encoded snapshot. Returns whether its chunks are in memory.
    fn complete_encoding(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        log_bytes: u64,
        events: &EventTracker,
    ) -> bool {
        let may_publish = |encoding: &Encoding| {
            let Destination::Store(synced) = encoding.destination else {
                return true;
            };
            // Saving a snapshot deletes the previous one, so wait while a peer is fetching that
            // one. The wait ends once the log has grown too much, so that a peer cannot prevent
            // compaction.
            let growth = log_bytes.saturating_sub(encoding.point.log_bytes);
            let awaits_peer = self.cache.is_store_fetched()
                && self.waiting.is_empty()
                && ctx.limits.disk.can_await_peer()
                && growth < encoding.manifest.len.max(ctx.config.snapshot_bytes);
            // A state whose replay has emitted other events must not replace the log.
            !awaits_peer && may_replace_snapshot(ctx, events, synced) && !events.is_replaying()
        };
        if !self.encoder.complete().is_some_and(may_publish) {
            return false;
        }
        let Some(encoding) = self.encoder.take_complete() else {
            return false;
        };
        let manifest = encoding.manifest;
        if !ctx.disk.is_persistent() {
            self.base = Some(encoding.point);
        }
        match encoding.destination {
            Destination::Store(_) => {
                self.writer.complete(&manifest, false, ctx);
                self.cache.put_stored(now, manifest);
                false
            }
            Destination::Peers(chunks) => {
                let snapshot = Arc::new(Snapshot::in_memory(manifest, chunks));
                self.cache.put(now, snapshot);
                true
            }
            Destination::Nowhere => false,
        }
    }

    // ---- The stored snapshot ----

    /// Writes a snapshot of another member, and offers it to the peers. It is written immediately,
    /// because the following log entries are useless without it.
    pub(crate) fn save_download(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        snapshot: &Snapshot,
        drop_log: bool,
    ) {
        self.encoder.abandon();
        self.base = None;
        stage_snapshot(ctx, snapshot);
        self.writer.complete(&snapshot.manifest, drop_log, ctx);
        self.offer_stored(now, ctx, snapshot);
    }

    fn offer_stored(&mut self, now: Instant, ctx: &Context, snapshot: &Snapshot) {
        if ctx.disk.is_persistent() {
            self.cache.put_stored(now, snapshot.manifest.clone());
        }
    }

    /// Records that the replica's state is the one in `snapshot`.
    pub(crate) fn record_restored(&mut self, replica: &Replica, snapshot: &Snapshot) {
        if let Some(point) = replica.latest_point() {
            self.encoder.record_size(point, snapshot.len_bytes());
        }
    }

    /// Records the snapshots that have become durable.
    pub(crate) fn persisted(&mut self, ctx: &Context) {
        self.writer.persisted(&ctx.disk);
    }

    /// Stops serving the stored snapshot, which cannot be read, and saves another one.
    pub(crate) fn record_damage(&mut self, ctx: &Context) {
        self.writer.record_damage();
        self.cache = SnapshotCache::new(&ctx.config);
    }

    pub(crate) const fn is_repairing(&self) -> bool {
        self.writer.is_repairing()
    }

    /// Returns whether a snapshot at `index` would replace the stored one.
    pub(crate) fn should_save(&self, index: Index) -> bool {
        self.writer.should_save(index)
    }

    // ---- Compaction ----

    /// Returns the size in bytes of the log between two snapshots. It is at least the size of the
    /// state, which bounds the cost of snapshots, unless space is low.
    pub(crate) fn distance(&self, ctx: &Context) -> u64 {
        let disk = &ctx.limits.disk;
        let share = memory_share(ctx).min(disk.reserve / 2);
        let distance = if disk.is_tight() {
            disk.reserve / 4
        } else {
            share.max(self.encoder.last_len())
        };
        distance.max(LIMIT_MIN).min(ctx.config.snapshot_bytes)
    }

    /// Makes a leader append a snapshot point if the log exceeds its budget, or if most of a large
    /// state was deleted. An idle group would otherwise never return the memory and the disk space.
    /// With `is_wanted`, the leader appends one in any case.
    pub(crate) fn request_point(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        raft: &mut Raft,
        applier: &Applier,
        is_wanted: bool,
    ) {
        let replica = applier.replica();
        let is_pending = self.requested_point.index > replica.applied().index
            && raft.log().has(self.requested_point);
        if is_pending || !applier.has_state() || ctx.is_passive {
            return;
        }
        let latest = replica.latest_point();
        let growth = replica.log_bytes() - latest.map_or(0, |point| point.log_bytes);
        let has_shrunk = |size_hint: &dyn Fn() -> usize| self.encoder.has_shrunk(size_hint);
        let has_shrunk = ctx.disk.is_persistent()
            && has_shrunk(&|| replica.state().size_hint())
            && !latest.is_some_and(|point| has_shrunk(&|| point.size_hint));
        // Short entries occupy several times their size.
        let memory = replica.log_memory() - latest.map_or(0, |point| point.log_memory());
        let exceeds_budget = memory >= memory_share(ctx).max(self.encoder.last_len());
        if is_wanted || has_shrunk || exceeds_budget || growth >= self.distance(ctx) {
            raft.record_input(ctx, now, InputKind::Waking);
            raft.append_own(ctx, crate::entries::Payload::SnapshotPoint);
            self.requested_point = raft.last();
        }
    }

    /// Compacts the log that the latest snapshot covers, and that no peer still needs.
    pub(crate) fn compact(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        raft: &mut Raft,
        replica: &Replica,
    ) {
        // A restart loads the durable snapshot and replays the log. Compacting beyond that snapshot
        // would leave a gap.
        let base = self.base.as_ref().map(|base| base.position.index);
        let mut covered = self.writer.durable_index().or(base).unwrap_or(Index::ZERO);
        if mutant!(ctx.config, CompactBeyondDurableSnapshot) {
            covered = replica.applied().index;
        }
        if covered == Index::ZERO || ctx.disk.is_deferred() {
            return;
        }
        // Liveness: a member that waits for the space to download a snapshot takes none, so no
        // later compaction would remove these entries. They stay while there is space, because a
        // complete log can replace a damaged snapshot.
        if ctx.limits.disk.is_tight() && raft.log().has_stored_prefix() {
            raft.compact_through(ctx, raft.log().base().index);
        }
        let log = raft.log();
        let distance = self.distance(ctx);
        let sizes = if ctx.limits.disk.is_tight() {
            (distance, 0)
        } else {
            // Only the entries above the snapshot make snapshots rarer, so the entries below it
            // stay within the budget even if the state is large.
            (ctx.config.snapshot_bytes, distance.min(memory_share(ctx)))
        };
        let windows = self.writer.windows(covered, sizes, &ctx.config, log);
        // A leader exceeds its budget rather than make a busy follower download a snapshot.
        let connected = raft.followers().filter(|(it, _)| ctx.is_connected(it));
        let needed = connected.map(|(member, progress)| {
            // Liveness: a catch-up ends only at an entry that the leader still has.
            let is_joining = progress.is_joining && !raft.is_disk_full(ctx, member);
            let lowest = if is_joining {
                windows.catching_up
            } else {
                windows.lagging
            };
            progress.matched.next().max(lowest)
        });
        let wanted = needed.fold(windows.always.max(windows.lagging), Index::min);
        let seen = (wanted, self.cache.changes());
        if wanted <= log.first_retained() {
            return;
        }
        if self.compacted != seen {
            self.compacted = seen;
            let size = |index| log.entry(index).map(Entry::size);
            self.retain_from = self.cache.retain_from(now, wanted, size);
        }
        let keep = if ctx.limits.disk.can_await_peer() {
            self.retain_from
        } else {
            wanted
        };
        if let Some(through) = self.writer.next_compaction(keep, log, &ctx.disk) {
            raft.compact_through(ctx, through);
        }
    }
}
