//! The two kinds of time that a protocol may know.
//!
//! Machines never read a clock: [`Instant`] is an argument of every call into them, and wall-clock
//! time ([`WallTime`]) enters as an input like any other. Timeouts rest on [`Instant`] alone.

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

/// A point of a node's monotonic clock: nanoseconds since the node started.
///
/// Two nodes' instants are not comparable, and an instant is never sent to another node. The range is
/// 584 years; arithmetic saturates at its ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The start of the node.
    pub const ZERO: Self = Self(0);
    /// Later than anything that happens; a deadline at `FAR_FUTURE` never fires.
    pub const FAR_FUTURE: Self = Self(u64::MAX);

    /// The instant `nanos` nanoseconds after the node's start.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the node's start.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Time passed since `earlier`, or zero where `earlier` is the later of the two.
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

/// A reading of the wall clock: microseconds since the Unix epoch, in UTC.
///
/// Wall clocks of different nodes disagree and may jump. No ordering and no safety rests on them: they
/// tell people when something happened.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct WallTime(u64);

impl WallTime {
    /// The wall time `micros` microseconds after the Unix epoch.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Microseconds since the Unix epoch.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Time passed since `earlier`, or zero where `earlier` is the later of the two.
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
