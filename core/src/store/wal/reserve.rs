//! Measures the free space of the disk, and compares it with the space that the node keeps free.
//!
//! That space has two parts. The *reserve* is an eighth of the volume, and holds the entries that
//! add no data. The *headroom* holds the next snapshot of the largest group.

use std::sync::Arc;

use smalti_consensus::limits::{DiskLevel, DiskLimits};

use crate::runtime::Disk;

/// The maximum size of the reserve in bytes.
const RESERVE_MAX: u64 = 256 << 20;

/// Returns the size of the reserve on a volume of `capacity` bytes.
fn reserve_len(capacity: u64) -> u64 {
    (capacity / 8).min(RESERVE_MAX)
}

/// Returns the step that provides hysteresis, and limits how often the groups are notified.
fn step_len(reserve: u64) -> u64 {
    (reserve / 8).max(1)
}

/// Returns the number of free bytes with which a node accepts new data, even if it was full before.
pub(crate) fn free_for_new_data(capacity: u64, headroom: u64) -> u64 {
    let reserve = reserve_len(capacity);
    headroom.saturating_add(reserve + step_len(reserve))
}

/// The reserve of a data directory.
pub(super) struct DiskReserve {
    disk: Arc<dyn Disk>,
    limits: DiskLimits,
}

impl DiskReserve {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            limits: DiskLimits::default(),
        }
    }

    /// Measures the space. `staged` is the size in bytes of the snapshots that are being written. A
    /// failed measurement returns the previous result.
    pub(super) fn measure(&mut self, headroom: u64, staged: u64) -> DiskLimits {
        let space = match self.disk.space() {
            Ok(Some(space)) => space,
            Ok(None) => {
                self.limits = DiskLimits::default();
                return self.limits;
            }
            Err(_) => return self.limits,
        };
        let reserve = reserve_len(space.capacity);
        // The headroom exists for these snapshots, so they must not cause commands to be rejected.
        let free = space.free.saturating_add(staged.min(headroom));
        let spare = free.saturating_sub(headroom);
        let step = step_len(reserve);
        let margin = |level| step * u64::from(self.limits.level >= level);
        let level = if space.free < reserve / 2 + margin(DiskLevel::Exhausted) {
            DiskLevel::Exhausted
        } else if spare < reserve + margin(DiskLevel::Low) {
            DiskLevel::Low
        } else {
            DiskLevel::Normal
        };
        self.limits = DiskLimits {
            level,
            free: free - free % step,
            spare: spare - spare % step,
            reserve,
            ..DiskLimits::default()
        };
        self.limits
    }
}
