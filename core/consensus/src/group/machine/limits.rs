//! Keeps a member within its node's disk space and memory budget.
//!
//! Part of the disk is reserved for the entries that maintain a group or free space. Like etcd with
//! its space quota, a group rejects commands that add data before they enter the log, because a
//! committed entry must be stored.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::{Commands, DiskLevel, Entry, NodeLimits, Payload};

/// The lowest limit on the pending entries and on the snapshot distance, in bytes.
const LIMIT_MIN: u64 = 256 << 10;

/// The number of times that a command may be stored: as an entry, and as an event.
const COPIES: u64 = 2;

impl GroupMachine {
    pub(super) fn set_limits(&mut self, now: Instant, limits: NodeLimits) {
        let before = std::mem::replace(&mut self.group.ctx.limits, limits);
        // Liveness: the reserve leaves space for the votes and entries that free the disk.
        if mutant!(self.group.config, ReserveIgnored) {
            self.group.ctx.limits.disk = before.disk;
        } else if before.disk.level != limits.disk.level {
            self.group.raft.record_input(&self.group.ctx, now, true);
            self.group.raft.review_soon();
            self.group.broadcast_new_hello(now);
        }
    }

    /// Returns whether `commands` must be rejected, because they add data that this member or the
    /// voters cannot store.
    pub(super) fn lacks_space_for(&self, commands: &Commands) -> bool {
        let ctx = &self.group.ctx;
        let lacks_space = ctx.limits.disk.level != DiskLevel::Normal
            || COPIES * commands.len_bytes() as u64 > ctx.limits.disk.room()
            || self.group.raft.depends_on_full_disk(ctx);
        lacks_space && commands.adds_data(self.adds_data)
    }

    /// Returns the limit on the size of a leader's unstored entries. It shrinks with the free
    /// space, so that the entries in flight do not consume the reserve.
    pub(super) fn pending_bytes_max(&self) -> u64 {
        (self.group.ctx.limits.disk.room() / (2 * COPIES)).max(LIMIT_MIN)
    }

    /// Returns whether this member's disk is exhausted, and the group can commit without it. The
    /// member then stops to replicate data, which leaves space for the node's other groups.
    pub(super) fn is_left_behind(&self) -> bool {
        let ctx = &self.group.ctx;
        ctx.limits.disk.level == DiskLevel::Exhausted && !self.group.raft.depends_on_full_disk(ctx)
    }

    /// Returns whether this member must not append `entries` for lack of space.
    pub(super) fn refuses(&self, entries: &[Entry]) -> bool {
        let adds_data = |entry: &Entry| match &entry.payload {
            Payload::Commands(batch) => batch.commands.adds_data(self.adds_data),
            _ => false,
        };
        self.is_left_behind() && entries.iter().any(adds_data)
    }

    /// Returns the size in bytes of the log between two snapshots, and of the log that is retained
    /// below a snapshot. It is at least the size of the state, which bounds the cost of snapshots.
    pub(super) fn snapshot_distance(&self) -> u64 {
        let limits = &self.group.ctx.limits;
        let share = (limits.cache_bytes / 4).min(limits.disk.reserve / 2);
        let distance = share.max(self.encoder.last_len()).max(LIMIT_MIN);
        distance.min(self.group.config.snapshot_bytes)
    }

    /// Passes the other half of the budget to the state, unless a job holds the state.
    pub(super) fn limit_state_cache(&mut self) {
        let bytes = (self.group.ctx.limits.cache_bytes / 2).max(LIMIT_MIN);
        self.replica.set_cache_limit(bytes);
    }
}
