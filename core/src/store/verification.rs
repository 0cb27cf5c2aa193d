//! Reads all stored data of a group, so that damage is repaired while other copies still exist.

use std::io;
use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_consensus::ids::Index;
use smalti_consensus::storage::{Damage, VerifyCursor};

use super::Store;
use super::events::reader::{EventRead, EventStore};
use super::files::{WAL_PREFIX, is_store_file, unless_missing};
use crate::runtime::{Disk, run_blocking};
use crate::task::{Tasks, warn_limited};

/// The speed of a verification in the background, in bytes per second.
const BACKGROUND_RATE: u64 = 16 << 20;

/// The size in bytes of the reads that fill the cache.
const PREFETCH_LEN: usize = 1 << 20;

/// Evicts the store's files from the cache, so that a verification sees what the device holds.
///
/// A store that fits in memory would otherwise show damage only after a reboot, when the node can
/// no longer repair it from its memory. Cancel safe.
pub(crate) async fn evict_files(tasks: &Tasks, disk: Arc<dyn Disk>) {
    let listed = disk.clone();
    let names = run_blocking(&**tasks.runtime(), "list files", move || listed.list()).await;
    let names = names.and_then(|names| names.inspect_err(|it| warn(tasks, it)).ok());
    for name in names.into_iter().flatten().filter(|it| is_store_file(it)) {
        evict_or_warn(tasks, disk.clone(), name).await;
    }
}

/// Evicts one file. The verification that follows decides whether a failure is damage.
pub(super) async fn evict_or_warn(tasks: &Tasks, disk: Arc<dyn Disk>, name: String) {
    // The store may have removed or renamed the file in the meantime.
    let evict = move || unless_missing(evict_file(&*disk, &name));
    if let Some(Err(error)) = run_blocking(&**tasks.runtime(), "evict a file", evict).await {
        warn(tasks, &error);
    }
}

fn warn(tasks: &Tasks, error: &io::Error) {
    warn_limited!(tasks, %error, "failed to access a file for its verification");
}

/// Evicts one file. Blocks.
fn evict_file(disk: &dyn Disk, name: &str) -> io::Result<()> {
    let file = disk.open(name)?;
    file.evict()?;
    // The write-ahead log is verified record by record between the writes of all groups, which must
    // not wait for the device. It is therefore read into the cache again.
    if name.starts_with(WAL_PREFIX) {
        let len = file.len()?;
        let mut buffer = vec![0; len.min(PREFETCH_LEN as u64) as usize];
        for start in (0..len).step_by(PREFETCH_LEN) {
            let part = &mut buffer[..(len - start).min(PREFETCH_LEN as u64) as usize];
            // The verification repeats a failed read, and decides whether that is damage.
            let _ = file.read_at(start, part);
        }
    }
    Ok(())
}

/// One verification of a durable group.
pub(crate) struct Verification {
    pub(crate) store: Store,
    pub(crate) group: GroupId,
    pub(crate) events: Arc<EventStore>,
    /// Whether to limit the speed, because no request waits for the result.
    pub(crate) is_background: bool,
}

impl Verification {
    /// Passes all damage to `report`, and returns the number of bytes read. Returns `None` after an
    /// error that may be transient. Cancel safe.
    pub(crate) async fn run(&self, report: &(dyn Fn(Damage) + Sync)) -> Option<u64> {
        let mut len = 0;
        let mut next = Some(VerifyCursor::Entries(Index::ZERO));
        while let Some(at) = next {
            let verified = self.store.verify(self.group, at).await.ok()?;
            verified.damage.map(report);
            len += self.pause_after(verified.len).await;
            next = verified.next;
        }
        // Safety: a leaving member may delete the only other copy of the events, which memory
        // cannot repair. Before a verification in the background, all files are evicted together.
        if !self.is_background {
            self.events.evict().await;
        }
        let status = self.events.status();
        let end = status.unverified_from.unwrap_or(status.lineage.end());
        let report = |range| report(Damage::Events(range));
        let mut offset = status.first;
        while offset < end {
            offset = match self.events.verify(offset..end, &report).await {
                EventRead::Events(batches) => {
                    let bytes = batches.iter().map(|batch| batch.len_in_memory() as u64);
                    len += self.pause_after(bytes.sum()).await;
                    batches.last()?.end()
                }
                EventRead::Trimmed(next) | EventRead::Damaged(next) => next,
                EventRead::End | EventRead::Stopped => break,
                EventRead::Failed => return None,
            };
        }
        Some(len)
    }

    /// Waits for the time that reading `len` bytes may take, and returns `len`.
    async fn pause_after(&self, len: u64) -> u64 {
        if self.is_background && len > 0 {
            let runtime = self.events.tasks.runtime();
            let due = runtime.now() + Duration::from_micros(len * 1_000_000 / BACKGROUND_RATE);
            runtime.sleep_until(due, "verify the disk").await;
        }
        len
    }
}
