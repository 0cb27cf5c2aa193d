//! Measures the free space of the disk, and keeps some space in reserve.
//!
//! The groups stop to add data while an eighth of the volume is still free. Another process can
//! fill the volume nevertheless, so a *ballast* file holds space that the node releases in that
//! case. CockroachDB uses such a file too.

use std::io;
use std::sync::Arc;

use smalti_consensus::{DiskLevel, DiskLimits};

use crate::runtime::Disk;
use crate::store::files::{create_empty, remove_if_present};

const BALLAST: &str = "reserve";

/// The maximum sizes of the reserve and of the ballast in bytes.
const RESERVE_MAX: u64 = 256 << 20;
const BALLAST_LEN_MAX: u64 = 4 << 20;

/// The reserve of a data directory.
pub(super) struct DiskReserve {
    disk: Arc<dyn Disk>,
    has_ballast: bool,
    limits: DiskLimits,
}

impl DiskReserve {
    /// Creates the reserve of a directory that contains the files `names`.
    pub(super) fn new(disk: Arc<dyn Disk>, names: &[String]) -> Self {
        Self {
            disk,
            has_ballast: names.iter().any(|name| name == BALLAST),
            limits: DiskLimits::default(),
        }
    }

    /// Measures the space, and creates or releases the ballast. A failed measurement returns the
    /// previous result.
    pub(super) fn measure(&mut self) -> DiskLimits {
        let space = match self.disk.space() {
            Ok(Some(space)) => space,
            Ok(None) => {
                self.limits = DiskLimits::default();
                return self.limits;
            }
            Err(_) => return self.limits,
        };
        let reserve = (space.capacity / 8).min(RESERVE_MAX);
        let ballast_len = (reserve / 2).min(BALLAST_LEN_MAX);
        // The space of a released ballast is not available for data.
        let free = match self.has_ballast {
            true => space.free,
            false => space.free.saturating_sub(ballast_len),
        };
        // The step provides hysteresis, and limits how often the groups are notified.
        let step = (reserve / 8).max(1);
        let is_below = |limit, level| free < limit + step * u64::from(self.limits.level >= level);
        let level = if is_below(reserve / 2, DiskLevel::Exhausted) {
            DiskLevel::Exhausted
        } else if is_below(reserve, DiskLevel::Low) {
            DiskLevel::Low
        } else {
            DiskLevel::Normal
        };
        if level == DiskLevel::Exhausted {
            self.release_ballast();
        } else if level == DiskLevel::Normal && !self.has_ballast {
            // After an error, the next measurement tries again.
            self.has_ballast = self.write_ballast(ballast_len).is_ok();
        }
        self.limits = DiskLimits {
            level,
            free: free - free % step,
            reserve,
        };
        self.limits
    }

    /// Removes the ballast, and returns whether that has freed any space.
    pub(super) fn release_ballast(&mut self) -> bool {
        let is_released = self.has_ballast && remove_if_present(&*self.disk, BALLAST).is_ok();
        self.has_ballast &= !is_released;
        is_released
    }

    fn write_ballast(&self, len: u64) -> io::Result<()> {
        // A file system may compress zeros.
        let mut contents = vec![0; len as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut contents);
        create_empty(&*self.disk, BALLAST)?.write_at(0, &contents)
    }
}
