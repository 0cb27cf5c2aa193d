//! The background tasks that measure and verify a node's disk.

use smalti_base::time::Duration;
use smalti_consensus::driver::Input;
use smalti_consensus::limits::DiskLevel;

use super::table::MemberTable;
use crate::groups::member::inbox::Event;
use crate::groups::status::metrics::DiskMetrics;
use crate::runtime::run_blocking;
use crate::store::Store;
use crate::store::verification::{Verification, evict_files};

/// The interval at which an idle disk is measured, and the interval while it is full.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const FULL_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The time between the start of the node and its first verification.
const VERIFY_DELAY: Duration = Duration::from_secs(10);

/// The pause between two verifications is one second for this many bytes, within the bounds below.
/// Small stores are thus verified often at a negligible cost.
const BYTES_PER_PAUSE_SECOND: u64 = 100_000;
const PAUSE_SECONDS_MIN: u64 = 60;
const PAUSE_SECONDS_MAX: u64 = 24 * 3_600;

/// Watches the data directory of a node.
#[derive(Clone)]
pub(in crate::groups) struct DiskMonitor {
    table: MemberTable,
    store: Store,
}

impl DiskMonitor {
    pub(in crate::groups) fn start(table: MemberTable, store: Store) -> Self {
        let monitor = Self { table, store };
        let tasks = &monitor.table.context().tasks;
        tasks.spawn("measure the disk", monitor.clone().measure());
        tasks.spawn("verify the disk", monitor.clone().verify());
        monitor
    }

    pub(in crate::groups) fn metrics(&self) -> DiskMetrics {
        DiskMetrics {
            is_full: self.store.limits().get().level != DiskLevel::Normal,
            ..self.table.context().resources.with_disk(|disk| *disk)
        }
    }

    /// Notices space that another process or the removal of events has taken or freed.
    async fn measure(self) {
        let Self { table, store } = &self;
        let node = table.context();
        let tasks = &node.tasks;
        let mut limits = store.limits().subscribe();
        while let Some(disk) = node.skipped.disk().await {
            store.probe();
            let measure = move || (disk.usage(), disk.space());
            let measured = run_blocking(&**tasks.runtime(), "measure the disk", measure).await;
            // After an error, the metrics show the previous measurement.
            if let Some((Ok(used), Ok(space))) = measured {
                node.resources.with_disk(|disk| {
                    disk.used = used;
                    disk.space = space;
                });
            }
            let full = async { drop(limits.wait_for(|it| it.level != DiskLevel::Normal).await) };
            if tasks
                .timeout(PROBE_INTERVAL, "measure the disk", full)
                .await
                .is_some()
            {
                node.tasks
                    .sleep(FULL_PROBE_INTERVAL, "measure the disk")
                    .await;
            }
        }
    }

    async fn verify(self) {
        let Self { table, store } = &self;
        let node = table.context();
        node.tasks.sleep(VERIFY_DELAY, "verify the disk").await;
        while let Some(disk) = node.skipped.disk().await {
            evict_files(&node.tasks, disk).await;
            let mut is_complete = node.resources.verify_shared().await;
            let mut len = 0;
            for (group, events) in table.durable_event_stores() {
                let verification = Verification {
                    store: store.clone(),
                    group,
                    events,
                    is_background: true,
                };
                let report = |damage| table.send_event(group, Event::Input(Input::Damaged(damage)));
                let verified = verification.run(&report).await;
                is_complete &= verified.is_some();
                len += verified.unwrap_or(0);
            }
            let seconds = if is_complete {
                len / BYTES_PER_PAUSE_SECOND
            } else {
                0
            };
            let pause = Duration::from_secs(seconds.clamp(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX));
            node.tasks.sleep(pause, "verify the disk").await;
        }
    }
}
