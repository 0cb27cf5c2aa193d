//! The resources that a node grants to each of its groups.

use serde::{Deserialize, Serialize};

use crate::ids::Index;

/// The lowest limit on the snapshot distance and the state's cache, in bytes.
pub(crate) const LIMIT_MIN: u64 = 256 << 10;

/// How much space a node's disk has left.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum DiskLevel {
    /// The free space exceeds the reserve and the [headroom](DiskLimits::spare).
    #[default]
    Normal,
    /// The node rejects commands that add data, but still replicates.
    Low,
    /// Less than half of the reserve is free. The node replicates only what its groups need to make
    /// progress.
    Exhausted,
}

/// The space on a node's disk. The default is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimits {
    /// The level, which changes with hysteresis.
    pub level: DiskLevel,
    /// The approximate number of free bytes. Snapshots that are being encoded count as free,
    /// because each of them replaces another one.
    pub free: u64,
    /// The free bytes beyond the *headroom*, which is the size of the stored snapshot and the log
    /// of the largest group. The headroom lets any one group write a snapshot, and so free space.
    pub spare: u64,
    /// The number of bytes that are reserved for votes, acknowledgements, retention and deletion.
    pub reserve: u64,
    /// The number of groups that share the disk.
    pub groups: u64,
    /// Whether one of them waits for the space to download a snapshot.
    pub is_awaited: bool,
}

impl DiskLimits {
    /// Returns the number of bytes that can be written before the disk is exhausted.
    #[must_use]
    pub const fn room(&self) -> u64 {
        match self.level {
            DiskLevel::Exhausted => 0,
            DiskLevel::Normal | DiskLevel::Low => self.free.saturating_sub(self.reserve / 2),
        }
    }

    /// Returns the part of the [room](Self::room) that is not needed as headroom.
    pub(crate) const fn room_for_data(&self) -> u64 {
        self.spare.saturating_sub(self.reserve / 2)
    }

    /// Returns whether the groups must save space. They start before the node rejects commands, so
    /// that data which fits is not rejected merely because the logs are long.
    #[must_use]
    pub const fn is_tight(&self) -> bool {
        self.spare < self.reserve.saturating_mul(2) || self.is_awaited
    }

    /// Returns whether a member may retain its snapshot and its log for a peer that downloads them.
    /// The node rather rejects commands than lets the download start again.
    pub(crate) const fn can_await_peer(&self) -> bool {
        self.room_for_data() >= self.reserve / 8
    }

    /// Returns the size in bytes up to which a snapshot may use the reserve. It shrinks with the
    /// free space, so that a series of small snapshots leaves room to clean the store.
    pub(crate) fn small_len(&self) -> u64 {
        self.free.min(self.reserve / 2) / 16
    }
}

impl Default for DiskLimits {
    fn default() -> Self {
        Self {
            level: DiskLevel::Normal,
            free: u64::MAX,
            spare: u64::MAX,
            reserve: u64::MAX,
            groups: 1,
            is_awaited: false,
        }
    }
}

/// A snapshot that requires a [turn](NodeLimits::turn).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnRequest {
    /// The index of the snapshot.
    pub index: Index,
    /// The queue in which the snapshot waits.
    pub source: SnapshotSource,
}

/// The origin of a snapshot's chunks. The snapshots of each origin take turns among themselves.
///
/// Fairness: a download can last arbitrarily long, and must not keep the other groups from
/// compacting their logs. If both do not fit, the encoding is abandoned, because it is cheaper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotSource {
    /// The node has the state or all chunks.
    Local,
    /// The chunks are arriving from other members.
    Download,
}

impl TurnRequest {
    pub(crate) const fn local(index: Index) -> Self {
        let source = SnapshotSource::Local;
        Self { index, source }
    }
}

/// A group's share of its node's disk and memory. The default is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    /// The space on the disk, which is unlimited for an in-memory group.
    pub disk: DiskLimits,
    /// The number of bytes that the group may use for applied entries and other caches. The log
    /// takes half of them.
    pub cache_bytes: u64,
    /// The [snapshot](crate::driver::Status::saving) of this group that is the next one on the
    /// node. If space is low, all other snapshots with its [source](SnapshotSource) wait.
    pub turn: Option<TurnRequest>,
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            disk: DiskLimits::default(),
            cache_bytes: u64::MAX,
            turn: None,
        }
    }
}
