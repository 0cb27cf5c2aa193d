//! Installs, caches and saves snapshots, and compacts the log that they cover.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::{Entry, Event, Snapshot, StateMachine, StopReason};

impl<S: StateMachine> GroupMachine<S> {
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
        let snapshot = std::sync::Arc::new(snapshot);
        if let Err(error) = self.replica.install(&snapshot) {
            group.stop(StopReason::Snapshot(error.0));
            return;
        }
        let keeps_log = group.raft.install(&mut group.ctx, now, &snapshot.manifest);
        self.saving.installed(&snapshot, !keeps_log, &mut group.ctx);
        group.event(Event::Restored(position.index));
        let (generation, sessions) = (snapshot.manifest.generation, self.replica.sessions());
        self.client.restored(now, generation, sessions);
        self.snapshot_cache.put(now, snapshot);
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
        let Some(point) = self.replica.snapshot_position() else {
            return;
        };
        if self.saving.should_save(point.index)
            && let Some(snapshot) = self.replica.snapshot()
        {
            self.saving.begin(snapshot);
        }
        let group = &mut self.group;
        self.saving.advance(&mut group.ctx);
        // A restart loads the durable snapshot and replays the log. Compacting beyond that snapshot
        // would leave a gap (schedule H25).
        let mut covered = self.saving.durable_index().unwrap_or(point.index);
        if mutant!(group.config, CompactBeyondDurableSnapshot) {
            covered = self.replica.applied().index;
        }
        let log = group.raft.log();
        let wanted = self.saving.window_from(covered, &group.config, log);
        let seen = (wanted, self.snapshot_cache.changes());
        if wanted <= log.first_retained() || self.compacted == seen {
            return;
        }
        self.compacted = seen;
        let size = |index| log.entry(index).map(Entry::size);
        let keep = self.snapshot_cache.retain_from(now, wanted, size);
        if keep > log.first_retained() {
            group.raft.compact_through(&mut group.ctx, keep.previous());
        }
    }
}
