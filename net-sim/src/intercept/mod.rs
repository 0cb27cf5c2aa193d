//! The simulated replacements for the randomness and the clocks of the operating system.
//!
//! The state is thread-local, so runs on different threads are independent, and other threads see
//! the real system. The module `symbols` redirects the calls of the C library to this state.

#![cfg_attr(
    not(any(
        all(
            feature = "intercept",
            target_os = "linux",
            target_env = "gnu",
            target_pointer_width = "64"
        ),
        all(feature = "intercept-macos", target_os = "macos")
    )),
    allow(dead_code, reason = "only `symbols` reads the state")
)]

mod clock_loop;
mod notice;
#[cfg(any(
    all(
        feature = "intercept",
        target_os = "linux",
        target_env = "gnu",
        target_pointer_width = "64"
    ),
    all(feature = "intercept-macos", target_os = "macos")
))]
mod symbols;
#[cfg(test)]
#[cfg(all(
    feature = "intercept",
    target_os = "linux",
    target_env = "gnu",
    target_pointer_width = "64"
))]
mod tests;

use std::cell::Cell;
use std::time::Duration;

use rand::Rng;

pub(crate) use self::clock_loop::{ClockLoop, reset_clock_reads};
pub(crate) use self::notice::print_notice_once;
use crate::clock::NodeClock;
use crate::cluster::try_now;
use crate::rng::Streams;
use crate::time::SimTime;

/// The reading of the monotonic clock at the start of a run. Applications subtract durations from
/// an `Instant`, so it must not be close to zero.
const UPTIME: Duration = Duration::from_secs(30 * 24 * 3_600);

thread_local! {
    // These have no destructors and never allocate, so the C library can use them at any time.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
    static CLOCKS: Cell<Option<Clocks>> = const { Cell::new(None) };
}

/// The readings of the two clocks of a machine.
#[derive(Clone, Copy)]
pub(crate) struct Readings {
    /// This clock does not drift, because applications convert its readings to tokio's deadlines.
    pub(crate) monotonic: Duration,
    /// The time since the Unix epoch.
    wall: Duration,
}

impl Readings {
    pub(crate) fn of(clock: &NodeClock, now: SimTime) -> Self {
        Self {
            monotonic: UPTIME + Duration::from_nanos(now.as_nanos()),
            wall: Duration::from_micros(clock.wall(now).as_micros()),
        }
    }

    fn advanced_by(self, duration: Duration) -> Self {
        Self {
            monotonic: self.monotonic + duration,
            wall: self.wall + duration,
        }
    }
}

/// The source of the time on this thread.
#[derive(Clone, Copy)]
pub(crate) enum Clocks {
    /// The time does not advance, as in a script or a destructor.
    Fixed(Readings),
    /// The clock of the host that runs a step, and the start of that step.
    Host(NodeClock, SimTime),
}

impl Clocks {
    /// Returns the clocks of a machine without clock faults.
    pub(crate) fn exact(now: SimTime) -> Self {
        Self::Fixed(Readings::of(&NodeClock::new(), now))
    }

    /// Replaces the clocks of this thread until the guard is dropped.
    pub(crate) fn enter(self) -> ClocksGuard {
        reset_clock_reads();
        ClocksGuard(CLOCKS.replace(Some(self)))
    }
}

/// A guard that restores the previous clocks.
pub(crate) struct ClocksGuard(Option<Clocks>);

impl Drop for ClocksGuard {
    fn drop(&mut self) {
        CLOCKS.set(self.0);
    }
}

/// A guard that derives the randomness of this thread from a seed.
pub(crate) struct SeededRandomness(Option<u64>);

impl SeededRandomness {
    pub(crate) fn enter(seed: u64, label: &str) -> Self {
        let state = Streams::new(seed).stream(label).next_u64();
        Self(RANDOM.replace(Some(state)))
    }
}

impl Drop for SeededRandomness {
    fn drop(&mut self) {
        RANDOM.set(self.0);
    }
}

/// Returns the simulated readings, or `None` if the caller must read the real clocks.
fn readings() -> Option<Readings> {
    match CLOCKS.get()? {
        Clocks::Fixed(readings) => Some(readings.advanced_by(clock_loop::count_read(None))),
        Clocks::Host(clock, started_at) => {
            // Outside a task, tokio measures its busy time, from which the watchdog detects loops.
            let Some(task) = tokio::task::try_id() else {
                // Stable tokio has no hook for polls, but it does this between any two rounds.
                reset_clock_reads();
                return None;
            };
            let readings = Readings::of(&clock, try_now().unwrap_or(started_at));
            Some(readings.advanced_by(clock_loop::count_read(Some(task))))
        }
    }
}

/// Returns the next random bytes, or `None` if the caller must use the real generator.
///
/// The generator is `SplitMix64` (Steele et al., OOPSLA 2014), whose state is a single word.
fn random_bytes() -> Option<[u8; 8]> {
    let state = RANDOM.get()?.wrapping_add(0x9e37_79b9_7f4a_7c15);
    RANDOM.set(Some(state));
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    Some((mixed ^ (mixed >> 31)).to_le_bytes())
}
