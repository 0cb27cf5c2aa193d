//! Decides when a member may write a snapshot, whether it has encoded, downloaded or recovered it.
//!
//! A snapshot needs the node's turn and enough space. Only a snapshot that has the turn can rely on
//! the free space, because the groups of a node reserve none.

use smalti_base::mutant;

use crate::context::Context;
use crate::limits::{DiskLimits, TurnRequest};
use crate::storage::Snapshot;

/// The snapshots that a member may write now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SnapshotTurn {
    /// Any snapshot, because the node has plenty of space.
    #[default]
    Unneeded,
    /// No snapshot.
    Awaited,
    /// This snapshot. The turn of a download does not cover its installation, because another group
    /// may be encoding a snapshot.
    Granted(TurnRequest),
}

impl SnapshotTurn {
    /// Liveness: the headroom suffices for one snapshot. Several could all fail to complete.
    pub(crate) fn of(ctx: &Context) -> Self {
        // All groups can write a part before any of them learns that space has become low.
        let disk = &ctx.limits.disk;
        let parts_len = disk.groups.saturating_mul(ctx.config.inline_bytes_max);
        let is_needed = ctx.disk.is_persistent()
            && (disk.is_tight() || disk.room_for_data() < parts_len)
            && !mutant!(ctx.config, SnapshotTurnIgnored);
        if is_needed {
            ctx.limits.turn.map_or(Self::Awaited, Self::Granted)
        } else {
            Self::Unneeded
        }
    }

    pub(crate) fn permits(self, request: TurnRequest) -> bool {
        self == Self::Unneeded || self == Self::Granted(request)
    }
}

/// Returns whether the store has space for the chunks of `snapshot` that are still in memory.
///
/// Liveness: the store repeats a commit that does not fit, which stalls all groups of the node.
pub(crate) fn can_store(ctx: &Context, snapshot: &Snapshot) -> bool {
    let stored = snapshot.chunks.iter().filter(|it| it.in_memory().is_none());
    let stored_len = stored.map(crate::storage::Chunk::len_bytes).sum();
    // The snapshot is complete, so it may use the reserve like one that frees space.
    let room = DownloadRoom {
        disk: ctx.limits.disk,
        replaced_len: u64::MAX,
        ..DownloadRoom::default()
    };
    room.fits(snapshot.manifest.len, Some(stored_len))
        || mutant!(ctx.config, DownloadSpaceUnchecked)
}

/// The disk space that is available to a download. The default is unlimited.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DownloadRoom {
    pub(crate) disk: DiskLimits,
    /// The size in bytes of the snapshot and the log that the download replaces.
    pub(crate) replaced_len: u64,
    pub(crate) turn: SnapshotTurn,
    /// Whether the member may give up its vote and erase its copy to make room.
    pub(crate) may_erase: bool,
}

impl DownloadRoom {
    /// Returns whether a snapshot of `len` bytes and the headroom for the next one would fit
    /// instead of the member's copy, and the member may erase that copy.
    pub(crate) const fn fits_after_erasure(&self, len: u64) -> bool {
        let free = self.disk.free.saturating_add(self.replaced_len);
        // The erasure is a write too, so it cannot help if other files have taken the reserve.
        self.may_erase
            && self.disk.free > 0
            && len <= self.replaced_len
            && len <= free.saturating_sub(self.disk.reserve / 2) / 2
    }

    /// Returns whether a snapshot of `len` bytes fits, of which `received` have arrived if the
    /// download has started.
    ///
    /// Liveness: a download that does not fit stalls all groups of the node, and repeats forever.
    pub(super) fn fits(&self, len: u64, received: Option<u64>) -> bool {
        let disk = &self.disk;
        // A stalled store needs the space even of a download that has received all of its chunks.
        if disk.free == 0 {
            return false;
        }
        let rest = len.saturating_sub(received.unwrap_or(0));
        // A download that has started has some slack, so that it does not fail by a few bytes.
        let (margin, slack) = match received {
            None => (disk.reserve / 4, 0),
            Some(_) => (0, disk.reserve / 4),
        };
        // A snapshot that frees space, or that can apply a log's retention, may use the reserve. A
        // full node has no margin for it, so its slack covers the rounding of the free space.
        let rounded_up = DiskLimits {
            free: disk.free.saturating_add(disk.free.min(slack / 2)),
            ..*disk
        };
        if len <= self.replaced_len.max(rounded_up.small_len()) {
            return rest <= rounded_up.room().max(rounded_up.free / 2);
        }
        let added = len.saturating_sub(self.replaced_len);
        // The added data must leave space for the next snapshot of any group. That space may
        // include the reserve, so that a node can replace a full one of the same size. The added
        // bytes count as the first ones received, because the others may use the headroom.
        let keeps_headroom = rest.saturating_add(added) <= disk.free.saturating_add(slack)
            && rest.saturating_sub(self.replaced_len) <= disk.spare.saturating_add(slack);
        keeps_headroom && rest <= disk.room().saturating_sub(margin)
    }
}
