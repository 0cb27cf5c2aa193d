//! Reports that the interception is missing, because a seed could otherwise miss a bug unnoticed.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a real thread tests whether these calls are intercepted"
)]

use std::sync::Once;
use std::thread;

use super::{Clocks, RANDOM, Readings, SeededRandomness};
use crate::clock::NodeClock;
use crate::interrupt::print_uncaptured;
use crate::isolation::child;
use crate::time::SimTime;

const NOTICE: &str = "smalti-sim: `std::time`, the order of `HashMap` and the randomness of the \
    operating system are not simulated, so a seed may miss a bug or fail to replay";

const REMEDY: &str = if cfg!(all(target_os = "macos", not(feature = "intercept-macos"))) {
    "enable the feature `intercept-macos`"
} else {
    "run on 64-bit Linux with glibc and the feature `intercept`"
};

/// Prints one line per process if runs see the real clocks or the real randomness.
pub(crate) fn print_notice_once() {
    static CHECKED: Once = Once::new();
    // The parent has printed the notice for all of its children.
    if child::expected_call().is_some() {
        return;
    }
    CHECKED.call_once(|| {
        // Only the first hash map of a thread reads randomness.
        let probe = thread::spawn(is_intercepted);
        if !probe.join().expect("the probe does not panic") {
            print_uncaptured(&format!("{NOTICE}; to simulate them, {REMEDY}"));
        }
    });
}

/// Returns whether the standard library reads the simulated state. The target and the features do
/// not prove that, because it also depends on the linker and on the version of the library.
fn is_intercepted() -> bool {
    let readings = Readings::of(&NodeClock::new(), SimTime::ZERO);
    let _clocks = Clocks::Fixed(readings).enter();
    let _randomness = SeededRandomness::enter(0, "probe");
    let unused = RANDOM.get();
    let _ = std::hash::RandomState::new();
    RANDOM.get() != unused && std::time::SystemTime::now() == std::time::UNIX_EPOCH + readings.wall
}
