//! Publishes the progress of a run to other threads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::NodeIndex;
use crate::time::SimTime;

/// The number of low bits that store the host. The remaining bits store the simulated time in
/// milliseconds.
const HOST_BITS: u32 = 16;

/// The running host, numbered from one, and the simulated time. The value is zero before the first
/// step.
#[derive(Debug, Default)]
pub(crate) struct ProgressProbe(AtomicU64);

impl ProgressProbe {
    /// Records that `node` starts a step at `now`.
    pub(super) fn update(&self, node: NodeIndex, now: SimTime) {
        let millis = now.since(SimTime::ZERO).as_nanos() / 1_000_000;
        let millis = u64::try_from(millis).unwrap_or(u64::MAX);
        let host = u64::from(node.0 + 1) % (1 << HOST_BITS);
        // `Relaxed` is sufficient because the value does not guard other data.
        self.0.store(millis << HOST_BITS | host, Ordering::Relaxed);
    }

    /// Returns the running host and the simulated time, or `None` before the first step.
    pub(crate) fn read(&self) -> Option<(NodeIndex, Duration)> {
        let progress = self.0.load(Ordering::Relaxed);
        let host = u32::try_from(progress % (1 << HOST_BITS))
            .ok()?
            .checked_sub(1)?;
        Some((
            NodeIndex(host),
            Duration::from_millis(progress >> HOST_BITS),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Simulation;

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "applications may use tokio's timers"
    )]
    fn probe_reports_the_running_host_and_time() {
        let waits = |_| async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            Ok(())
        };
        let simulation = Simulation::new(9).host("a", waits).host("b", waits);
        let (progress, hosts) = (simulation.progress_probe(), simulation.host_names());
        assert_eq!(progress.read(), None);
        simulation.run().unwrap();
        let (host, simulated) = progress.read().unwrap();
        assert_eq!(hosts[host.0 as usize], "b");
        assert!(simulated.as_secs_f64() > 1.9, "{simulated:?}");
    }
}
