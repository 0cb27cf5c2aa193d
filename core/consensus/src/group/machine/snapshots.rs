//! Installs, caches and saves snapshots, and compacts the log that they cover.

use std::sync::Arc;

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::large_snapshots::SavedSnapshot;
use super::slow_steps::SlowStep;
use crate::replica::lineage_of;
use crate::{Entry, Event, InstallError, Snapshot};

impl GroupMachine {
    /// Replaces the state, and the log up to the snapshot's index, with `snapshot`.
    pub(crate) fn install(&mut self, now: Instant, snapshot: Snapshot) {
        let group = &mut self.group;
        let position = snapshot.manifest.position;
        let is_ours = group.raft.generation() == Some(snapshot.manifest.generation);
        // An older snapshot would undo entries that are already committed locally.
        let is_newer =
            position.index > group.raft.commit() || mutant!(group.config, SnapshotOverNewerLog);
        if !is_ours || !is_newer {
            return;
        }
        let has_events = lineage_of(&snapshot).end() > 0;
        self.run_step(now, SlowStep::Install(Box::new(snapshot)), has_events);
    }

    /// Installs a snapshot whose events the driver has stored.
    pub(super) fn start_install(&mut self, now: Instant, snapshot: Snapshot) {
        let snapshot = Arc::new(snapshot);
        if snapshot.is_large(self.replica.small_len_max()) {
            self.background.installing = Some(snapshot);
        } else {
            let result = self.replica.install(&snapshot);
            self.installed(now, &snapshot, result);
        }
    }

    /// Completes the installation of `snapshot`, after the replica has restored it with `result`.
    pub(super) fn installed(
        &mut self,
        now: Instant,
        snapshot: &Arc<Snapshot>,
        result: Result<(), InstallError>,
    ) {
        let group = &mut self.group;
        if let Err(error) = result {
            group.stop(error.into());
            return;
        }
        let keeps_log = group.raft.install(&mut group.ctx, now, &snapshot.manifest);
        self.saving.installed(snapshot, !keeps_log, &mut group.ctx);
        group.event(Event::Restored(snapshot.manifest.position.index));
        let (generation, sessions) = (snapshot.manifest.generation, self.replica.sessions());
        self.client.restored(now, generation, sessions);
        self.offer_restored(now, snapshot);
    }

    /// Offers the snapshot of the current state to other members. The chunks of a large snapshot
    /// are not retained in memory.
    pub(super) fn offer_restored(&mut self, now: Instant, snapshot: &Arc<Snapshot>) {
        let len = snapshot.len_bytes();
        if !snapshot.is_large(self.replica.small_len_max()) {
            self.large.replace_saved(None);
            return self.snapshot_cache.put(now, Arc::clone(snapshot));
        }
        self.replica.freeze_now();
        self.large.replace_saved(Some(SavedSnapshot {
            log_bytes: self.replica.log_bytes(),
            len,
            size_hint: self.replica.state().size_hint(),
        }));
        if self.group.ctx.disk.is_persistent() {
            let manifest = snapshot.manifest.clone();
            self.snapshot_cache.put_stored(now, manifest, len);
        }
    }

    /// Adds the snapshot of the latest snapshot point to the snapshot cache.
    pub(crate) fn cache_snapshot(&mut self, now: Instant) {
        let cached = self.snapshot_cache.latest().map(|it| it.manifest.position);
        if self.replica.snapshot_position() > cached
            && let Some(snapshot) = self.replica.snapshot()
        {
            self.snapshot_cache.put(now, snapshot);
        }
    }

    /// Saves the latest snapshot if the group is durable, and compacts the log that it covers.
    pub(crate) fn advance_compaction(&mut self, now: Instant) {
        if let Some(point) = self.replica.snapshot_position()
            && self.saving.should_save(point.index)
            && self.replica.large_point().is_none()
            && let Some(snapshot) = self.replica.snapshot()
        {
            self.large.replace_saved(None);
            self.saving.begin(snapshot);
        }
        self.advance_encoding(now);
        let Some(point) = self.replica.snapshot_position() else {
            return;
        };
        let group = &mut self.group;
        self.saving.advance(&mut group.ctx);
        // A restart loads the durable snapshot and replays the log. Compacting beyond that snapshot
        // would leave a gap (schedule H25).
        let covered = self.saving.durable_index();
        // Retain the entries after the snapshot that is being encoded. The peers that wait for that
        // snapshot will need them.
        let mut covered = covered
            .or(self.large.encoding_index())
            .unwrap_or(point.index);
        if mutant!(group.config, CompactBeyondDurableSnapshot) {
            covered = self.replica.applied().index;
        }
        let log = group.raft.log();
        let wanted = self.saving.window_from(covered, &group.config, log);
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
}
