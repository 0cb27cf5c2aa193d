//! Monotonic time and wall-clock time.
//!
//! State machines never read a clock. They receive an [`Instant`] as an argument of every call, and
//! a [`WallTime`] as an ordinary input. Timeouts depend only on [`Instant`].

#![expect(
    clippy::disallowed_types,
    reason = "`WallTime` converts to and from `SystemTime` without reading the clock"
)]

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
pub use std::time::Duration;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// The end of the year 9999, which `SystemTime` can represent on every platform.
const WALL_TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// A reading of a node's monotonic clock, in nanoseconds since the node started.
///
/// Instants of different nodes are not comparable, and an instant is never sent to another node.
/// The range is 584 years, and arithmetic saturates at both ends.
///
/// # Examples
/// ```
/// # mod smalti { pub mod primitives { pub use smalti_base::time::*; } }
/// use smalti::primitives::{Duration, Instant};
///
/// let deadline = Instant::ZERO + Duration::from_secs(5);
/// assert_eq!(deadline.since(Instant::ZERO), Duration::from_secs(5));
/// assert_eq!(Instant::ZERO.since(deadline), Duration::ZERO);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The instant at which the node started.
    pub const ZERO: Self = Self(0);
    /// The latest possible instant. A deadline at `FAR_FUTURE` never expires.
    pub const FAR_FUTURE: Self = Self(u64::MAX);

    /// Creates the instant that is `nanos` nanoseconds after the node's start.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the number of nanoseconds since the node's start.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_nanos(duration)))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(saturating_nanos(duration)))
    }
}

/// Returns the time between two instants, or zero if `earlier` is the later one.
impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.since(earlier)
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:09}",
            self.0 / 1_000_000_000,
            self.0 % 1_000_000_000
        )
    }
}

/// A reading of the wall clock, in microseconds since the Unix epoch (UTC).
///
/// The wall clocks of different nodes may disagree and may jump. Use wall time to report when an
/// event happened, not to order events.
///
/// # Examples
/// ```
/// # mod smalti { pub mod primitives { pub use smalti_base::time::*; } }
/// use std::time::SystemTime;
///
/// use smalti::primitives::{Duration, WallTime};
///
/// let time = WallTime::from_micros(1_000_000);
/// assert_eq!(SystemTime::from(time), SystemTime::UNIX_EPOCH + Duration::from_secs(1));
/// ```
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct WallTime(u64);

impl WallTime {
    /// Creates the time that is `micros` microseconds after the Unix epoch.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Returns the number of microseconds since the Unix epoch.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for WallTime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(micros))
    }
}

impl From<WallTime> for SystemTime {
    fn from(time: WallTime) -> Self {
        // The range of `SystemTime` depends on the platform, and peers choose the value.
        let since_epoch = Duration::from_micros(time.0).min(WALL_TIME_MAX);
        Self::UNIX_EPOCH + since_epoch
    }
}

/// Rounds down to whole microseconds. A time before 1970 becomes the Unix epoch.
impl From<SystemTime> for WallTime {
    fn from(time: SystemTime) -> Self {
        Self(0)
            + time
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default()
    }
}

fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates() {
        assert_eq!(
            Instant::FAR_FUTURE + Duration::from_secs(1),
            Instant::FAR_FUTURE
        );
        assert_eq!(Instant::ZERO - Duration::from_secs(1), Instant::ZERO);
        assert_eq!(Instant::ZERO.since(Instant::FAR_FUTURE), Duration::ZERO);
        assert_eq!(Instant::ZERO - Instant::FAR_FUTURE, Duration::ZERO);
        assert_eq!(Instant::ZERO + Duration::MAX, Instant::FAR_FUTURE);
    }

    #[test]
    fn wall_time_converts_to_and_from_system_time() {
        let time = WallTime::from_micros(1_700_000_000_000_001);
        assert_eq!(WallTime::from(SystemTime::from(time)), time);
        let latest = SystemTime::from(WallTime::from_micros(u64::MAX));
        assert_eq!(latest, SystemTime::UNIX_EPOCH + WALL_TIME_MAX);
        let before = SystemTime::UNIX_EPOCH - Duration::from_secs(1);
        assert_eq!(WallTime::from(before), WallTime::default());
    }

    #[test]
    fn instants_print_as_seconds() {
        assert_eq!(
            (Instant::ZERO + Duration::from_millis(1_500)).to_string(),
            "1.500000000"
        );
    }
}
