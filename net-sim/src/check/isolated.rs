//! Runs each seed of a test in a new process.

use std::cell::Cell;
use std::ffi::OsString;
use std::panic::Location;

use super::check_seeds;
use super::run::{RunRequest, Runner};
use crate::Simulation;
use crate::intercept::print_notice_once;
use crate::isolation::child;
use crate::isolation::parent::{HANG_LIMIT, Launcher};

thread_local! {
    /// The first call of `check_isolated` in the test that runs on this thread.
    static FIRST_CALL: Cell<Option<&'static Location<'static>>> = const { Cell::new(None) };
    /// Whether the test that runs on this thread has called `check`.
    pub(super) static HAS_CALLED_CHECK: Cell<bool> = const { Cell::new(false) };
}

/// Runs a simulation for each seed in `0..count`, each in a new process, and panics if a run fails.
///
/// Use this function to test an application. Many crates have state that belongs to the process, so
/// their behaviour repeats only in a new one. Examples are `tokio::select!` without `biased;`,
/// `tokio::sync::watch`, the jitter of `backon`, `Uuid::now_v7` and any mutable `static`.
/// Repetitions, replays and each attempt to shrink a failure also run in new processes. The seeds,
/// the environment variables and the reports are those of [`check`](crate::check()).
///
/// `simulation` must pass its argument to [`Simulation::new`]. It cannot capture variables, and the
/// caller does not see its changes to a `static`, so make all assertions inside the simulation.
///
/// # Examples
/// ```
/// use std::sync::atomic::{AtomicU64, Ordering};
///
/// use smalti_sim::{Simulation, check_isolated};
///
/// static NEXT_ID: AtomicU64 = AtomicU64::new(0);
///
/// // Call this in a `#[test]` function, or in `main`.
/// check_isolated(8, |seed| {
///     Simulation::new(seed).host("alice", |_network| async {
///         assert_eq!(NEXT_ID.fetch_add(1, Ordering::Relaxed), 0);
///         Ok(())
///     })
/// });
/// ```
///
/// # Child processes
///
/// Each run starts the current executable again, as the `fork` feature of proptest does. In a test,
/// the child runs only that test. From `main`, the child receives the arguments of the program. The
/// child exits within this call, so code before the call runs in every child, and code after the
/// call runs only in the parent. The earlier code is not simulated, and must not read standard
/// input. A child inherits the environment and the working directory at the time of the call, and
/// does not drop the values of the earlier code, such as the guard of a temporary directory.
///
/// Child processes work under `cargo test`, under nextest and from `main`.
///
/// A seed fails if its process aborts or exits, or if its simulation makes no progress for 60 s of
/// real time. Such a failure is saved and can be replayed, but is not shrunk. A child is killed if
/// its parent exits for any reason. On Unix, this requires `/bin/sh`. On Windows, it happens only
/// once the child has reached the call.
///
/// # Threads
///
/// On Linux, the test prints one warning if a run starts a thread, as `tokio::fs`, `spawn_blocking`
/// and `futures-timer` do. The warning bypasses the output capture and does not fail the test. A
/// thread that exits quickly can remain unnoticed.
///
/// # Panics
/// Panics under the same conditions as [`check`](crate::check()). Also panics on the second call in
/// one test, after a call of `check`, on a thread that the test has spawned, and if a child does
/// not reach the call.
#[track_caller]
pub fn check_isolated(count: u64, simulation: fn(u64) -> Simulation) {
    check_seeds(count, &Runner::Processes(enter(simulation)));
}

/// Returns the launcher in the parent. In a child, performs the requested run and exits.
#[track_caller]
pub(super) fn enter(simulation: fn(u64) -> Simulation) -> Launcher {
    let location = Location::caller();
    // The children of a second call would stop at the first one, and test the wrong simulation.
    if let Some(first) = FIRST_CALL.replace(Some(location)) {
        panic!(
            "a test can call `check_isolated` only once, but has already called it at {first}; \
             move this call to a separate test"
        );
    }
    // The state of a child would depend on the seeds of `check`, which differ in a replay.
    assert!(
        !HAS_CALLED_CHECK.get(),
        "`check_isolated` cannot follow `check`, which each child process would repeat; move one \
         of the calls to a separate test"
    );
    let thread = std::thread::current();
    let Some(name) = thread.name() else {
        panic!("`check_isolated` must be called on the thread of the test or of `main`");
    };
    let call = format!("{name} at {location}");
    match child::expected_call() {
        None => {}
        Some(expected) if expected == call => {
            child::serve(|request: RunRequest| request.execute(&simulation))
        }
        Some(expected) => child::fail(&format!(
            "reached the call in {call} instead of the call in {expected}"
        )),
    }
    print_notice_once();
    Launcher {
        arguments: arguments(name),
        call,
        hang_limit: HANG_LIMIT,
    }
}

/// Returns the arguments with which a child reaches a call on the thread `name`. The test harness
/// names each thread after its test.
fn arguments(name: &str) -> Vec<OsString> {
    if name == "main" {
        return std::env::args_os().skip(1).collect();
    }
    // The arguments do not depend on those of the parent, so that a replay has the same thread ids.
    let arguments = [
        name,
        "--exact",
        "--include-ignored",
        "--nocapture",
        "--test-threads=1",
    ];
    arguments.map(OsString::from).into()
}
