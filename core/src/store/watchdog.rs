//! Detects a disk that stops responding without returning an error.

use std::sync::{Arc, Mutex, Weak};

use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};

use super::Store;
use crate::runtime::{Runtime, run_blocking};
use crate::task::Tasks;

/// A disk operation that is pending for this long counts as a stall.
const STALL_AFTER: Duration = Duration::from_secs(5);

/// How often the watchdog checks a busy disk. An idle disk needs no timer.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Store {
    /// Returns how long the current disk operation has been pending, if that counts as a stall.
    pub(crate) fn stall(&self) -> Option<Duration> {
        Some(*self.pending.lock().ignore_poison()).filter(|pending| *pending >= STALL_AFTER)
    }

    /// Measures stalls, and logs the start and the end of each. Runs until it is cancelled.
    pub(crate) async fn report_stalls(self, tasks: Tasks) {
        let runtime = tasks.runtime();
        let queue = &self.write_queue.0;
        let mut is_logged = false;
        loop {
            if queue.busy_since().is_none() {
                queue.round_started().await;
            }
            let round = queue.busy_since();
            let next = runtime.now() + CHECK_INTERVAL;
            runtime.sleep_until(next, "disk watchdog").await;
            {
                // Count the checks instead of the time, which also passes in a paused process.
                let is_pending = round.is_some() && queue.busy_since() == round;
                let mut pending = self.pending.lock().ignore_poison();
                *pending = (*pending + CHECK_INTERVAL) * u32::from(is_pending);
            }
            // The store logs a full disk itself.
            let stall = self.stall().filter(|_| is_logged || !self.is_exhausted());
            match (is_logged, stall) {
                (false, Some(pending)) => tracing::warn!(
                    ?pending,
                    "disk stalled; durable groups cannot serve on this node until it responds"
                ),
                (true, None) => tracing::info!("disk is responding again"),
                _ => {}
            }
            is_logged = stall.is_some();
        }
    }
}

/// Runs reads that bypass the store's queue, and detects those that hang.
pub(crate) struct ReadWatchdog {
    runtime: Arc<dyn Runtime>,
    /// The start times of the reads, oldest first. Each read owns its time until it returns, even
    /// if its caller has stopped waiting.
    started: Mutex<Vec<Weak<Instant>>>,
}

impl ReadWatchdog {
    pub(crate) fn new(tasks: &Tasks) -> Self {
        Self {
            runtime: tasks.runtime().clone(),
            started: Mutex::default(),
        }
    }

    /// Runs `read` on a blocking thread. Returns `None` if the runtime has shut down.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        name: &'static str,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let start = self.begin();
        let result = run_blocking(&*self.runtime, name, move || (read(), start));
        result.await.map(|(output, _)| output)
    }

    /// Starts an operation, which is pending until the result is dropped.
    pub(super) fn begin(&self) -> Arc<Instant> {
        let mut started = self.started.lock().ignore_poison();
        let start = Arc::new(self.runtime.now());
        started.retain(|start| start.strong_count() > 0);
        started.push(Arc::downgrade(&start));
        start
    }

    /// Returns how long the oldest read has been pending after `since`, if that counts as a stall.
    pub(crate) fn stall(&self, since: Instant) -> Option<Duration> {
        let oldest = self
            .started
            .lock()
            .ignore_poison()
            .iter()
            .find_map(Weak::upgrade)?;
        Some(self.runtime.now().since(since.max(*oldest))).filter(|pending| *pending >= STALL_AFTER)
    }
}
