//! Snapshots: one put in place of the state, those of our own, and the log that they cover.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::{Entry, Event, Snapshot, StateMachine, StopReason};

impl<S: StateMachine> GroupMachine<S> {
    /// Puts a snapshot in place of the state and of the log below it.
    pub(crate) fn install(&mut self, now: Instant, snapshot: Snapshot) {
        let group = &mut self.group;
        let position = snapshot.manifest.position;
        let is_ours = group.raft.generation() == Some(snapshot.manifest.generation);
        // What is committed here already is newer, and would be undone.
        let is_news =
            position.index > group.raft.commit() || mutant!(group.config, SnapshotOverNewerLog);
        if !is_ours || !is_news {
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
        self.shelf.put(now, snapshot);
    }

    /// Puts the snapshot of the latest snapshot point on the shelf.
    pub(crate) fn make_snapshot(&mut self, now: Instant) {
        let on_shelf = self.shelf.latest().map(|it| it.manifest.position);
        if self.replica.snapshot_position() > on_shelf
            && let Some(snapshot) = self.replica.snapshot()
        {
            self.shelf.put(now, snapshot);
        }
    }

    /// Saves the latest snapshot where it is durable, and drops the log that it covers.
    pub(crate) fn go_on_compacting(&mut self, now: Instant) {
        let Some(point) = self.replica.snapshot_position() else {
            return;
        };
        if self.saving.wants(point.index)
            && let Some(snapshot) = self.replica.snapshot()
        {
            self.saving.begin(snapshot);
        }
        let group = &mut self.group;
        self.saving.go_on(&mut group.ctx);
        // A restart begins with the durable snapshot and goes on with the log: a log that begins above it
        // lacks what lies between (schedule H25).
        let mut covered = self.saving.covers().unwrap_or(point.index);
        if mutant!(group.config, CompactBeyondDurableSnapshot) {
            covered = self.replica.applied().index;
        }
        let log = group.raft.log();
        let wanted = self.saving.window_from(covered, &group.config, log);
        let seen = (wanted, self.shelf.changes());
        if wanted <= log.first_retained() || self.compacted == seen {
            return;
        }
        self.compacted = seen;
        let size = |index| log.entry(index).map(Entry::size);
        let keep = self.shelf.keep_from(now, wanted, size);
        if keep > log.first_retained() {
            group.raft.compact_through(&mut group.ctx, keep.previous());
        }
    }
}
