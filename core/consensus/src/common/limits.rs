//! The resources that a node grants to each of its groups.

use serde::{Deserialize, Serialize};

/// The lowest limit on the pending entries, the snapshot distance and the state's cache, in bytes.
pub(crate) const LIMIT_MIN: u64 = 256 << 10;

/// How much of its reserve a node's disk has left.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum DiskLevel {
    /// The free space exceeds the reserve.
    #[default]
    Normal,
    /// The node uses its reserve. It rejects commands that add data, but still replicates.
    Low,
    /// Half of the reserve is used. The node replicates only what its groups need to make progress.
    Exhausted,
}

/// The space on a node's disk. The default is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimits {
    /// The level, which changes with hysteresis.
    pub level: DiskLevel,
    /// The approximate number of free bytes.
    pub free: u64,
    /// The number of bytes that are reserved for votes, acknowledgements, retention and deletion.
    pub reserve: u64,
}

impl DiskLimits {
    /// Returns the number of bytes that can be written before the disk is exhausted.
    pub(crate) const fn room(&self) -> u64 {
        self.free.saturating_sub(self.reserve / 2)
    }
}

impl Default for DiskLimits {
    fn default() -> Self {
        Self {
            level: DiskLevel::Normal,
            free: u64::MAX,
            reserve: u64::MAX,
        }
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
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            disk: DiskLimits::default(),
            cache_bytes: u64::MAX,
        }
    }
}
