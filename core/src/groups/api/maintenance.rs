//! The background tasks that watch a node's disk and distribute its resources.

use smalti_base::time::Duration;
use smalti_consensus::driver::Input;
use smalti_consensus::limits::DiskLevel;

use super::registry::Groups;
use crate::groups::status::metrics::DiskMetrics;
use crate::groups::worker::inbox::Event;
use crate::runtime::run_blocking;
use crate::store::Store;
use crate::store::verification::{Verification, evict_files};
use crate::watch;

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

impl Groups {
    pub(super) fn start_maintenance(&self) {
        let tasks = &self.0.tasks;
        let resources = &self.0.resources;
        let share = resources.cache_share.subscribe();
        tasks.spawn("distribute memory", self.clone().announce_limits(share));
        tasks.spawn("review groups", self.clone().review_groups());
        if let Some(store) = &resources.store {
            tasks.spawn(
                "resume stored groups",
                super::passive::resume_stored_groups(self.clone()),
            );
            let space = store.limits().subscribe();
            let cramped = resources.cramped.subscribe();
            tasks.spawn("announce free space", self.clone().announce_limits(space));
            tasks.spawn(
                "announce needed space",
                self.clone().announce_limits(cramped),
            );
            tasks.spawn("announce turns", self.clone().announce_turns());
            tasks.spawn("measure the disk", self.clone().measure_disk(store.clone()));
            tasks.spawn("verify the disk", self.clone().verify_disk(store.clone()));
        }
    }

    /// Returns the state of the data directory, if the node has one.
    pub(crate) fn disk_metrics(&self) -> Option<DiskMetrics> {
        let resources = &self.0.resources;
        Some(DiskMetrics {
            is_full: resources.store.as_ref()?.limits().get().level != DiskLevel::Normal,
            ..resources.with_disk(|disk| *disk)
        })
    }

    /// Notifies all groups whenever an input of their limits changes.
    async fn announce_limits<T: Send + Sync>(self, mut input: watch::Receiver<T>) {
        while input.changed().await.is_ok() {
            for group in self.joined() {
                self.send_event(group, Event::LimitsChanged);
            }
        }
    }

    async fn announce_turns(self) {
        let mut saving = self.0.resources.saving.subscribe();
        while saving.changed().await.is_ok() {
            let holders = saving.borrow().holders();
            for (group, _) in holders {
                self.send_event(group, Event::LimitsChanged);
            }
        }
    }

    /// Notices space that another process or the removal of events has taken or freed.
    async fn measure_disk(self, store: Store) {
        let tasks = &self.0.tasks;
        let mut limits = store.limits().subscribe();
        while let Some(disk) = self.0.skipped.disk().await {
            store.probe();
            let measure = move || (disk.usage(), disk.space());
            let measured = run_blocking(&**tasks.runtime(), "measure the disk", measure).await;
            // After an error, the metrics show the previous measurement.
            if let Some((Ok(used), Ok(space))) = measured {
                let resources = &self.0.resources;
                resources.with_disk(|disk| {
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
                self.0
                    .tasks
                    .sleep(FULL_PROBE_INTERVAL, "measure the disk")
                    .await;
            }
        }
    }

    async fn verify_disk(self, store: Store) {
        self.0.tasks.sleep(VERIFY_DELAY, "verify the disk").await;
        while let Some(disk) = self.0.skipped.disk().await {
            evict_files(&self.0.tasks, disk).await;
            let mut is_complete = self.0.resources.verify_shared().await;
            let mut len = 0;
            for (group, events) in self.durable_event_stores() {
                let verification = Verification {
                    store: store.clone(),
                    group,
                    events,
                    is_background: true,
                };
                let report = |damage| self.send_event(group, Event::Input(Input::Damaged(damage)));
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
            self.0.tasks.sleep(pause, "verify the disk").await;
        }
    }
}
