//! Detects a disk that stops responding without returning an error.

use smalti_base::time::Duration;

use super::Store;
use crate::task::Tasks;

/// A disk operation that is pending for this long counts as a stall.
const STALL_AFTER: Duration = Duration::from_secs(5);

/// How often the watchdog checks a busy disk. An idle disk needs no timer.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Store {
    /// Returns how long the current disk operation has been pending, if that counts as a stall.
    pub(crate) fn stall(&self) -> Option<Duration> {
        let pending = self.write_queue.0.pending_for();
        pending.filter(|pending| *pending >= STALL_AFTER)
    }

    /// Logs the start and the end of each stall. Runs until it is cancelled.
    pub(crate) async fn report_stalls(self, tasks: Tasks) {
        let (runtime, queue) = (tasks.runtime(), &self.write_queue.0);
        let mut was_stalled = false;
        loop {
            if !was_stalled && queue.pending_for().is_none() {
                queue.round_started().await;
            }
            let next = runtime.now() + CHECK_INTERVAL;
            runtime.sleep_until(next, "disk watchdog").await;
            let stall = self.stall();
            match (was_stalled, stall) {
                (false, Some(pending)) => tracing::warn!(
                    ?pending,
                    "disk stalled; durable groups cannot serve on this node until it responds"
                ),
                (true, None) => tracing::info!("disk is responding again"),
                _ => {}
            }
            was_stalled = stall.is_some();
        }
    }
}
