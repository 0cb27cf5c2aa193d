//! The seed loop and the statistics that `check` and `campaign` share.

use std::num::NonZeroUsize;
use std::sync::{Mutex, mpsc};
use std::thread;

use crate::Coverage;
use crate::faults::FaultEvent;
use crate::interrupt::lock;

/// The stack size of a worker thread. Unoptimised builds need as much stack as a main thread has.
const STACK_BYTES: usize = 8 * 1024 * 1024;

/// Calls `run` for each seed on `jobs` threads, or on one thread per core if `jobs` is `None`.
///
/// Each result is passed to `finished` on the calling thread, in the order of completion. A thread
/// takes the next seed from the iterator only when it is ready to run that seed. The iterator can
/// therefore stop the loop early by returning `None`. Runs that have already started are still
/// completed and reported.
///
/// # Errors
/// Returns the first error of `finished`, and discards the remaining results.
pub(crate) fn run_seeds<R: Send, E>(
    seeds: impl Iterator<Item = u64> + Send,
    jobs: Option<NonZeroUsize>,
    run: impl Fn(u64) -> R + Sync,
    finished: impl FnMut(R) -> Result<(), E>,
) -> Result<(), E> {
    let jobs = jobs.or_else(|| thread::available_parallelism().ok());
    let jobs = jobs.map_or(1, NonZeroUsize::get);
    let jobs = jobs.min(seeds.size_hint().1.unwrap_or(jobs));
    let seeds = Mutex::new(seeds);
    let next = || lock(&seeds).next();
    let (sender, results) = mpsc::sync_channel(1);
    thread::scope(|scope| {
        for number in 0..jobs {
            let (next, run, sender) = (&next, &run, sender.clone());
            thread::Builder::new()
                .name(format!("seeds {number}"))
                .stack_size(STACK_BYTES)
                .spawn_scoped(scope, move || {
                    while next().is_some_and(|seed| sender.send(run(seed)).is_ok()) {}
                })
                .expect("failed to start a worker thread");
        }
        drop(sender);
        // An error drops the receiver, which stops the workers.
        results.into_iter().try_for_each(finished)
    })
}

/// Statistics that show how much a set of runs has tested.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) coverage: Coverage,
    /// The number of injected faults whose effects were counted. Repairs are excluded.
    pub(crate) faults: u64,
    /// The number of faults in `faults` that had no effect.
    pub(crate) idle_faults: u64,
}

impl Totals {
    /// Adds one run. For each fault, `effects` contains the number of packets, disk calls or tasks
    /// that the fault affected.
    pub(crate) fn add(&mut self, coverage: &Coverage, faults: &[FaultEvent], effects: &[u64]) {
        self.coverage.add(coverage);
        let known = faults.iter().zip(effects);
        for (_, effect) in known.filter(|(fault, _)| fault.is_disruptive()) {
            self.faults += 1;
            self.idle_faults += u64::from(*effect == 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_stops_an_endless_loop() {
        let finished = |seed| if seed < 3 { Ok(()) } else { Err(seed) };
        let result = run_seeds(0.., NonZeroUsize::new(1), |seed| seed, finished);
        assert_eq!(result, Err(3));
    }
}
