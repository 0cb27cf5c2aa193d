//! The clocks of a simulated node.

use smalti_base::time::{Instant, WallTime};

use crate::time::{DRIFT_PPM_MAX, EPOCH, SimTime};

/// The monotonic clock and the wall clock of a node.
///
/// Both clocks are driven by the same oscillator, which may run fast or slow. The monotonic clock
/// starts at zero when the node starts. The wall clock starts at [`EPOCH`] and can also
/// [jump](Self::jump).
#[derive(Clone, Copy, Debug)]
pub struct NodeClock {
    /// The time at which the drift last changed. `counted` is the oscillator count at that time.
    changed: SimTime,
    counted: u64,
    drift_ppm: i32,
    /// The oscillator count when the node started.
    started: u64,
    wall_offset_micros: i64,
}

impl Default for NodeClock {
    fn default() -> Self {
        Self::new()
    }
}

impl NodeClock {
    /// Creates clocks without offset or drift, for a node that starts at the beginning of the run.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            changed: SimTime::ZERO,
            counted: 0,
            drift_ppm: 0,
            started: 0,
            wall_offset_micros: 0,
        }
    }

    /// Resets the monotonic clock to zero at `now`. The drift and the wall-clock offset are
    /// retained.
    pub fn restart(&mut self, now: SimTime) {
        self.started = self.count(now);
    }

    /// Makes both clocks run fast by `ppm` parts per million from `now` on, or slow if `ppm` is
    /// negative.
    ///
    /// The drift is clamped to [`DRIFT_PPM_MAX`] in both directions.
    pub fn set_drift(&mut self, now: SimTime, ppm: i32) {
        self.counted = self.count(now);
        self.changed = now;
        self.drift_ppm = ppm.clamp(-DRIFT_PPM_MAX, DRIFT_PPM_MAX);
    }

    /// Moves the wall clock forward by `micros` microseconds, or backward if `micros` is negative.
    pub fn jump(&mut self, micros: i64) {
        self.wall_offset_micros = self.wall_offset_micros.saturating_add(micros);
    }

    /// Returns the reading of the monotonic clock at `now`.
    #[must_use]
    pub fn monotonic(&self, now: SimTime) -> Instant {
        Instant::from_nanos(self.count(now).saturating_sub(self.started))
    }

    /// Returns the first simulated time at which the monotonic clock reads at least `instant`.
    #[must_use]
    pub fn when(&self, instant: Instant) -> SimTime {
        let count = self.started.saturating_add(instant.as_nanos());
        if self.drift_ppm == 0 {
            return SimTime::from_nanos(
                count
                    .saturating_sub(self.counted)
                    .saturating_add(self.changed.as_nanos()),
            );
        }
        let ahead = u128::from(count.saturating_sub(self.counted));
        let nanos = (ahead * 1_000_000).div_ceil(self.rate());
        SimTime::from_nanos(
            u64::try_from(nanos)
                .unwrap_or(u64::MAX)
                .saturating_add(self.changed.as_nanos()),
        )
    }

    /// Returns the reading of the wall clock at `now`.
    #[must_use]
    pub fn wall(&self, now: SimTime) -> WallTime {
        let micros = EPOCH.as_micros() + self.count(now) / 1_000;
        WallTime::from_micros(micros.saturating_add_signed(self.wall_offset_micros))
    }

    fn count(&self, now: SimTime) -> u64 {
        let passed = now.as_nanos().saturating_sub(self.changed.as_nanos());
        if self.drift_ppm == 0 {
            return self.counted.saturating_add(passed);
        }
        let counted = u128::from(passed) * self.rate() / 1_000_000;
        self.counted
            .saturating_add(u64::try_from(counted).unwrap_or(u64::MAX))
    }

    fn rate(&self) -> u128 {
        // The sum is positive because the drift is clamped.
        u128::from((1_000_000 + self.drift_ppm).unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_is_never_reached_early_whatever_the_drift() {
        for drift in [
            0,
            1,
            -1,
            333,
            -333,
            77_777,
            -77_777,
            DRIFT_PPM_MAX,
            -DRIFT_PPM_MAX,
        ] {
            let mut clock = NodeClock::new();
            clock.set_drift(SimTime::from_nanos(1_234_567), drift);
            clock.restart(SimTime::from_nanos(9_999_999));
            for nanos in [1, 17, 1_000_003, 7_000_000_001] {
                let deadline = Instant::from_nanos(nanos);
                let due = clock.when(deadline);
                assert!(clock.monotonic(due) >= deadline, "{drift} {nanos}");
                let before = SimTime::from_nanos(due.as_nanos() - 1);
                assert!(clock.monotonic(before) < deadline, "{drift} {nanos}");
            }
        }
    }

    #[test]
    fn jumps_move_only_the_wall_clock() {
        let mut clock = NodeClock::new();
        let now = SimTime::from_nanos(5_000);
        clock.jump(-1_000_000);
        assert_eq!(
            clock.wall(now).as_micros(),
            EPOCH.as_micros() + 5 - 1_000_000
        );
        assert_eq!(clock.monotonic(now), Instant::from_nanos(5_000));
    }

    #[test]
    fn a_change_of_rate_does_not_move_the_clock() {
        let mut clock = NodeClock::new();
        let now = SimTime::from_nanos(1_000_000);
        clock.set_drift(now, 100_000);
        assert_eq!(clock.monotonic(now), Instant::from_nanos(1_000_000));
        let later = SimTime::from_nanos(2_000_000);
        assert_eq!(clock.monotonic(later), Instant::from_nanos(2_100_000));
    }
}
