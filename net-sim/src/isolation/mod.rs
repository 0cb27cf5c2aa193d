//! Gives each run a new thread, and optionally a new process.
//!
//! `HashMap` and `rand::rng()` draw randomness once per thread, and derive all later values from
//! it. A run therefore follows its seed only on a thread that has done nothing else. Other state,
//! such as thread ids and the counter from which tokio seeds `select!`, belongs to the process.

pub(crate) mod child;
pub(crate) mod parent;
pub(crate) mod threads;

use std::thread;

use crate::cluster::panics::{is_quiet, quietly};
use crate::intercept::{Clocks, SeededRandomness};
use crate::stopwatch::{charge_thread, thread_cpu_time};
use crate::time::SimTime;

/// The stack size of a run. Unoptimised builds need as much stack as a main thread has.
const STACK_BYTES: usize = 8 * 1024 * 1024;

/// The boundary between two runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Isolation {
    Thread,
    Process,
}

/// Calls `body` on a new thread, whose randomness follows `seed`.
///
/// The thread inherits the name and the `tracing` subscriber of the calling thread. Create a
/// subscriber outside of `body`, because its hash maps would change the order of all later ones.
pub(crate) fn isolated<R: Send>(seed: u64, body: impl FnOnce() -> R + Send) -> R {
    let subscriber = tracing::dispatcher::get_default(Clone::clone);
    let is_quiet = is_quiet();
    let run = move || {
        let _randomness = SeededRandomness::enter(seed, "randomness of the setup");
        let _clocks = Clocks::exact(SimTime::ZERO).enter();
        let body = || tracing::dispatcher::with_default(&subscriber, body);
        let output = if is_quiet { quietly(body) } else { body() };
        (output, thread_cpu_time())
    };
    let name = thread::current().name().unwrap_or("simulation").to_owned();
    let builder = thread::Builder::new().name(name).stack_size(STACK_BYTES);
    let result = thread::scope(|scope| {
        let thread = builder.spawn_scoped(scope, run);
        thread.expect("failed to start the thread of a run").join()
    });
    let (output, cpu_time) = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    charge_thread(cpu_time.unwrap_or_default());
    output
}
