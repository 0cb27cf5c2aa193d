//! Time as it passes outside of all simulations.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it measures real time"
)]

use std::time::{Duration, Instant};

/// Measures time from its making on.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    begun: Instant,
    /// Processor time of the thread until then.
    #[cfg(feature = "campaign")]
    taken_before: Option<Duration>,
}

impl Stopwatch {
    /// Begins now.
    #[must_use]
    pub fn start() -> Self {
        Self {
            begun: Instant::now(),
            #[cfg(feature = "campaign")]
            taken_before: taken(),
        }
    }

    /// The time that has passed.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// How long this thread has had a processor since then, which does not depend on what else the machine does; where
    /// the system does not tell, the time that has passed.
    #[cfg(feature = "campaign")]
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        match (self.taken_before, taken()) {
            (Some(before), Some(now)) => now.saturating_sub(before),
            (None, _) | (_, None) => self.elapsed(),
        }
    }
}

/// The processor time of this thread so far: the first number of Linux's scheduler statistics, in
/// nanoseconds.
#[cfg(feature = "campaign")]
fn taken() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let nanos = text.split_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}
