//! Keeps a member within its node's disk space.
//!
//! Part of the disk is reserved for the entries that maintain a group or free space, and for the
//! next snapshot. Like etcd with its space quota, a group rejects commands that add data before
//! they enter the log, because a committed entry must be stored.

use crate::context::Context;
use crate::entries::{Commands, Entry, Payload};
use crate::ids::Index;
use crate::limits::DiskLevel;
use crate::raft::Raft;

/// The number of times that a command may be stored: as an entry, and as an event.
const COPIES: u64 = 2;

/// Decides which commands and entries fit on the disks.
pub(crate) struct DiskQuota {
    /// See [`ReplicatedState::adds_data`](crate::application::ReplicatedState::adds_data).
    adds_data: fn(&[u8]) -> bool,
}

impl DiskQuota {
    pub(super) const fn new(adds_data: fn(&[u8]) -> bool) -> Self {
        Self { adds_data }
    }

    /// Returns whether `commands` must be rejected, because they add data that this member or the
    /// voters cannot store.
    pub(crate) fn rejects(&self, ctx: &Context, raft: Option<&Raft>, commands: &Commands) -> bool {
        let lacks_space = ctx.limits.disk.level != DiskLevel::Normal
            || COPIES * commands.len_bytes() as u64 > ctx.limits.disk.room_for_data()
            || raft.is_some_and(|raft| raft.depends_on_full_disk(ctx, DiskLevel::Low));
        lacks_space && commands.adds_data(self.adds_data)
    }

    /// Returns the commands that a leader appends. A placeholder replaces each rejected command,
    /// which lets the log decide the outcome even if another leader has the command.
    pub(crate) fn admit(&self, ctx: &Context, raft: &Raft, commands: Commands) -> Commands {
        if self.rejects(ctx, Some(raft), &commands) {
            commands.without_data(self.adds_data)
        } else {
            commands
        }
    }

    /// Returns the first of `entries` that adds data for which this member has no space.
    pub(crate) fn first_refused(
        &self,
        ctx: &Context,
        raft: &Raft,
        entries: &[Entry],
    ) -> Option<RefusedEntry> {
        let adds_data = |entry: &Entry| match &entry.payload {
            Payload::Commands(batch) => batch.commands.adds_data(self.adds_data),
            _ => false,
        };
        let is_spared = is_spared(ctx, raft);
        let is_refused = |entry: &&Entry| {
            (is_spared || !fits(ctx, entry.size() as u64))
                && adds_data(entry)
                && entry.index > raft.commit()
                && !raft.log().has(entry.position())
        };
        entries.iter().find(is_refused).map(|entry| RefusedEntry {
            index: entry.index,
            len: entry.size() as u64,
        })
    }
}

/// An entry that a member has not appended for lack of space.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RefusedEntry {
    index: Index,
    len: u64,
}

impl RefusedEntry {
    /// Returns whether the member still needs the entry, and still has no space for it.
    pub(crate) fn blocks(self, ctx: &Context, raft: &Raft) -> bool {
        self.index > raft.commit() && !fits(ctx, self.len)
    }
}

/// Returns whether an entry with `len` bytes of data leaves a quarter of the reserve free.
///
/// Liveness: this applies even if the group needs the member. A stalled store would not help the
/// group either, and could never again install a snapshot or erase a copy.
fn fits(ctx: &Context, len: u64) -> bool {
    let disk = &ctx.limits.disk;
    let room = disk.free.saturating_sub(disk.reserve / 4);
    match disk.level {
        DiskLevel::Exhausted => len <= share_of(ctx, room),
        DiskLevel::Normal | DiskLevel::Low => len <= room,
    }
}

/// Returns the part of `room` that one group may fill with entries before the next measurement.
fn share_of(ctx: &Context, room: u64) -> u64 {
    room / (2 * COPIES) / ctx.limits.disk.groups.max(1)
}

/// Returns the limit on the size of a leader's unstored entries. It shrinks with the free space, so
/// that the entries in flight of all groups do not consume the reserve.
pub(crate) fn pending_bytes_max(ctx: &Context) -> u64 {
    let disk = &ctx.limits.disk;
    let share = share_of(ctx, disk.room_for_data().max(disk.reserve / 2));
    share.min(disk.reserve / 8).max(1)
}

/// Returns how many of another member's `entries` this member may append now. The result is zero
/// only if there are none, or if a write is pending.
///
/// Liveness: the disk's level is measured after each write. A member that is far behind could
/// otherwise receive more than its disk holds before then, and the store would stall.
pub(crate) fn storable_count(ctx: &Context, raft: &Raft, entries: &[Entry]) -> usize {
    if !ctx.disk.is_persistent() || entries.is_empty() {
        return entries.len();
    }
    let disk = &ctx.limits.disk;
    let share = share_of(ctx, disk.room().max(disk.free.min(disk.reserve / 2)));
    let mut unstored = raft.log().len_after(ctx.disk.durable_last());
    let fits = |entry: &&Entry| {
        let has_room = unstored <= share;
        unstored += entry.size() as u64;
        has_room
    };
    entries.iter().take_while(fits).count()
}

/// Returns whether this member's disk is exhausted, and the group can commit without it. The member
/// then stops to replicate data, which leaves space for the node's other groups.
pub(crate) fn is_spared(ctx: &Context, raft: &Raft) -> bool {
    // Voters that are merely low on space still replicate, so they do not need this member.
    ctx.limits.disk.level == DiskLevel::Exhausted
        && !raft.depends_on_full_disk(ctx, DiskLevel::Exhausted)
}
