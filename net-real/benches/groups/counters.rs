//! Counters for the resource usage of the process.

use std::time::Duration;

use super::common::cpu_time;

/// The resource usage of this process, which includes all three nodes and the caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    pub(crate) cpu: Duration,
    /// The number of voluntary context switches.
    sleeps: u64,
}

impl Cost {
    pub(crate) fn so_far() -> Self {
        let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten();
        let sleeps = tasks.flatten().filter_map(|task| {
            let status = std::fs::read_to_string(task.path().join("status")).ok()?;
            let line = status.lines().find(|it| it.starts_with("voluntary_ctxt"))?;
            line.split_whitespace().nth(1)?.parse::<u64>().ok()
        });
        Self {
            cpu: cpu_time(),
            sleeps: sleeps.sum(),
        }
    }

    /// Formats the usage since this sample, divided by `count`.
    pub(crate) fn per_operation(self, count: u64) -> String {
        let now = Self::so_far();
        let cpu = (now.cpu - self.cpu).as_secs_f64() * 1e6 / count as f64;
        let sleeps = now.sleeps.saturating_sub(self.sleeps) as f64 / count as f64;
        format!("{cpu:.2} us of CPU time, {sleeps:.2} context switches each")
    }
}
