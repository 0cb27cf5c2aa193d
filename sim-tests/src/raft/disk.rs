//! The timing and the faults of a node's disk.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::driver::Input;
use smalti_consensus::storage::StorageError;
use smalti_consensus::testing::Disk;
use smalti_sim::rng::{below, between};

/// Decides when the writes on a [`Disk`] become durable, and when the disk fails.
pub(super) struct Device {
    /// The number of writes that the sync in progress covers.
    syncing: Option<usize>,
    /// The id of the latest sync. The completion of an earlier sync is ignored.
    syncs: u64,
    /// The minimum and the maximum duration of a sync.
    latency: (Duration, Duration),
    pub(super) slowdown: u32,
    pub(super) fails_next_sync: bool,
    pub(super) is_full: bool,
    rng: ChaCha8Rng,
}

impl Device {
    pub(super) const fn new(latency: (Duration, Duration), rng: ChaCha8Rng) -> Self {
        Self {
            syncing: None,
            syncs: 0,
            latency,
            slowdown: 1,
            fails_next_sync: false,
            is_full: false,
            rng,
        }
    }

    /// Handles the write that was just queued on `disk`. Returns the failure if the disk is full.
    pub(super) fn written(&mut self, disk: &mut Disk) -> Option<Input> {
        if !self.is_full || disk.has_failed() {
            return None;
        }
        // Exclude the write that exceeded the disk's capacity, which never survives.
        let surviving_writes = self.interrupt(disk.unsynced() - 1);
        Some(disk.fail(
            surviving_writes,
            StorageError::Full {
                operation: "writing",
            },
        ))
    }

    /// Starts a sync if writes are waiting and none is in progress. Returns its duration and id.
    pub(super) fn start_sync(&mut self, disk: &Disk) -> Option<(Duration, u64)> {
        if self.syncing.is_some() || disk.unsynced() == 0 {
            return None;
        }
        self.syncing = Some(disk.unsynced());
        self.syncs += 1;
        let delay = between(&mut self.rng, self.latency.0, self.latency.1);
        Some((delay * self.slowdown.max(1), self.syncs))
    }

    /// Returns the id of the sync in progress.
    pub(super) fn sync_in_progress(&self) -> Option<u64> {
        self.syncing.map(|_| self.syncs)
    }

    /// Returns the duration of a job that uses the disk.
    pub(super) fn latency(&self, rng: &mut ChaCha8Rng) -> Duration {
        between(rng, self.latency.0, self.latency.1) * self.slowdown.max(1)
    }

    /// Returns whether a job that writes to the disk fails now.
    pub(super) fn fails_job(&mut self) -> bool {
        let fails = self.is_full || std::mem::take(&mut self.fails_next_sync);
        if fails {
            self.cancel_sync();
        }
        fails
    }

    /// Completes a sync, and returns its result unless the sync was interrupted.
    pub(super) fn finish_sync(&mut self, id: u64, disk: &mut Disk) -> Option<Input> {
        let count = self.syncing.take_if(|_| id == self.syncs)?;
        if !std::mem::take(&mut self.fails_next_sync) {
            return disk.sync(count);
        }
        let error = StorageError::Disk {
            operation: "synchronising",
            cause: "an input/output error".to_owned(),
        };
        Some(disk.fail(self.interrupt(disk.unsynced()), error))
    }

    /// Handles a crash, and returns how many of the unsynced writes survive.
    pub(super) fn crash(&mut self, disk: &Disk) -> usize {
        self.fails_next_sync = false;
        self.interrupt(disk.unsynced())
    }

    /// Cancels the sync in progress.
    pub(super) const fn cancel_sync(&mut self) {
        self.syncing = None;
    }

    /// Cancels the sync in progress, and picks how many of `unsynced` writes survive.
    fn interrupt(&mut self, unsynced: usize) -> usize {
        self.cancel_sync();
        below(&mut self.rng, unsynced as u64 + 1) as usize
    }
}
