//! Decides whether a member lacks the disk space to follow its group with entries.

use crate::context::Context;
use crate::entries::Entry;
use crate::limits::DiskLevel;
use crate::node::{LocalNode, RefusedEntry, is_spared};
use crate::raft::Raft;
use crate::replica::Applier;
use crate::snapshots::SnapshotServer;

/// Returns the size in bytes of the member's own snapshot, if that fits only instead of its copy,
/// and the group accepts data without the member.
///
/// Liveness: such a member can never compact its log. It therefore appends no further entry, and
/// replaces its copy like any member that was left behind.
pub(super) fn oversized_state_len(
    ctx: &Context,
    raft: &Raft,
    applier: &Applier,
    snapshots: &SnapshotServer,
) -> Option<u64> {
    snapshots.oversized_len(ctx).filter(|len| {
        let room = snapshots.download_room(ctx, raft, applier);
        room.fits_after_erasure(*len)
            && ctx.limits.disk.level != DiskLevel::Normal
            && !raft.depends_on_full_disk(ctx, DiskLevel::Low)
    })
}

/// A member's record of the entries that it could not store.
#[derive(Default)]
pub(super) struct SpaceShortage {
    /// The last entry for which the disk had no space.
    refused: Option<RefusedEntry>,
}

impl SpaceShortage {
    /// Returns whether the member must not append `entries` for lack of space, and records why.
    pub(super) fn refuse(
        &mut self,
        node: &LocalNode,
        raft: &Raft,
        applier: &Applier,
        snapshots: &SnapshotServer,
        entries: &[Entry],
    ) -> bool {
        let refused = node.quota.first_refused(&node.ctx, raft, entries);
        self.refused = refused.or(self.refused);
        refused.is_some() || oversized_state_len(&node.ctx, raft, applier, snapshots).is_some()
    }

    /// Returns whether the member lacks the space to catch up with entries, and needs a snapshot.
    pub(super) fn needs_snapshot(
        &self,
        ctx: &Context,
        raft: &Raft,
        applier: &Applier,
        snapshots: &SnapshotServer,
    ) -> bool {
        is_spared(ctx, raft)
            || self.refused.is_some_and(|it| it.blocks(ctx, raft))
            || oversized_state_len(ctx, raft, applier, snapshots).is_some()
    }
}
