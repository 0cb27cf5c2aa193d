//! Reads all stored data of a group, so that damage is repaired while other copies still exist.

use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_consensus::ids::Index;
use smalti_consensus::storage::{Damage, VerifyCursor};

use super::Store;
use super::events::reader::{EventRead, EventStore};

/// The speed of a verification in the background, in bytes per second.
const BACKGROUND_RATE: u64 = 16 << 20;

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
