//! Measurement of real time, outside any simulation.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it measures real time"
)]

use std::cell::Cell;
use std::time::{Duration, Instant};

thread_local! {
    /// The CPU time of the runs for which this thread has waited.
    static CHARGED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A stopwatch that measures real time and CPU time.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    started: Instant,
    /// The CPU time of the thread when the stopwatch was started.
    cpu_time_at_start: Option<Duration>,
}

impl Stopwatch {
    /// Starts a stopwatch.
    #[must_use]
    pub fn start() -> Self {
        Self {
            started: Instant::now(),
            cpu_time_at_start: thread_cpu_time(),
        }
    }

    /// Returns the real time since the start.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the CPU time that this thread and its runs have used since the start, which does not
    /// depend on the load of the machine.
    ///
    /// If the operating system does not report CPU time, this returns the [elapsed](Self::elapsed)
    /// time.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        match (self.cpu_time_at_start, thread_cpu_time()) {
            (Some(before), Some(now)) => now.saturating_sub(before),
            (None, _) | (_, None) => self.elapsed(),
        }
    }
}

/// Adds the CPU time of a run on another thread to that of this thread.
pub(crate) fn charge_thread(cpu_time: Duration) {
    CHARGED.set(CHARGED.get() + cpu_time);
}

/// Returns the total CPU time of this thread. Linux reports it in nanoseconds, as the first number
/// of its scheduler statistics.
pub(crate) fn thread_cpu_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let nanos = text.split_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanos) + CHARGED.get())
}
