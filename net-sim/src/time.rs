//! Simulated time.
//!
//! A run has one global time, [`SimTime`]. Each node reads its own clocks, which may drift and
//! jump.
//!
//! # Examples
//! ```
//! use std::time::Duration;
//!
//! use smalti_sim::time::SimTime;
//!
//! let now = SimTime::ZERO + Duration::from_secs(10);
//! assert_eq!(now.as_nanos(), 10_000_000_000);
//! ```
//!
//! # Guarantees
//!
//! - The monotonic clock of a node never goes backwards between two restarts. A jump affects only
//!   the wall clock.
//! - The drift of a clock never exceeds [`DRIFT_PPM_MAX`].
//! - Clocks use integer arithmetic, so their readings are identical on every platform.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::time::WallTime;

/// A point in simulated time, in nanoseconds since the start of the run. All nodes share this time.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct SimTime(u64);

impl SimTime {
    /// The start of the run.
    pub const ZERO: Self = Self(0);
    /// A time that is later than any event.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the time `nanos` nanoseconds after the start of the run.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since the start of the run.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl std::ops::Add<Duration> for SimTime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl From<Duration> for SimTime {
    fn from(since_start: Duration) -> Self {
        Self(nanos(since_start))
    }
}

impl SimTime {
    /// Formats the time as seconds with three decimal places.
    pub(crate) fn format_seconds(self) -> String {
        let millis = self.0 / 1_000_000;
        format!("{}.{:03}", millis / 1_000, millis % 1_000)
    }
}

impl fmt::Display for SimTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:09}",
            self.0 / 1_000_000_000,
            self.0 % 1_000_000_000
        )
    }
}

/// Converts `duration` to nanoseconds, saturating at `u64::MAX` (584 years).
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Rounds `duration` down to whole milliseconds, which is the resolution of the executors.
pub(crate) fn whole_millis(duration: Duration) -> Duration {
    duration - Duration::from_nanos(u64::from(duration.subsec_nanos()) % 1_000_000)
}

/// The wall-clock time at the start of a run, which is on 14 November 2023. The clock of a node may
/// be offset from it.
pub const EPOCH: WallTime = WallTime::from_micros(1_700_000_000_000_000);

/// The maximum clock drift in either direction, in parts per million. A clock runs at 0.5 to 1.5
/// times the correct rate.
pub const DRIFT_PPM_MAX: i32 = 500_000;
