//! Runs many seeds in parallel, for both `check` and campaigns.

mod excuse;
mod milestones;
mod replay;
mod scenario;
mod simulated;
mod tally;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

pub use self::excuse::Excuse;
pub(crate) use self::milestones::{Milestone, Milestones};
pub(crate) use self::replay::Replay;
pub use self::scenario::{Nodes, Options, Outcome, Scenario, run_seed};
pub use self::simulated::{Simulated, run_simulation};
pub(crate) use self::tally::Tally;
use crate::Seeds;
use crate::interrupt::{InterruptMessage, lock, print_uncaptured};
use crate::stopwatch::Stopwatch;

/// The interval between progress reports.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The seeds of one test or scenario, and the settings for running them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Batch {
    /// The name of the test or scenario.
    pub(crate) name: String,
    /// The seeds that start before all others.
    pub(crate) first: BTreeSet<u64>,
    pub(crate) seeds: Range<u64>,
    /// The number of threads, or `None` for one per core.
    pub(crate) jobs: Option<NonZeroUsize>,
    /// The real time after which no further seed of `seeds` starts.
    pub(crate) limit: Option<Duration>,
    /// Whether no further seed starts after a failure.
    pub(crate) stops_at_failure: bool,
    /// The text that selects seeds on the command line, up to the range.
    pub(crate) seeds_option: String,
}

impl Batch {
    /// Calls `run` for each seed, and prints the progress periodically and on an interrupt.
    ///
    /// `failed` receives each failing seed and its cause on the calling thread.
    ///
    /// # Errors
    /// Returns the first error of `failed`, and skips the seeds that have not started.
    pub(crate) fn run<E>(
        &self,
        run: impl Fn(u64) -> Outcome + Sync,
        mut failed: impl FnMut(u64, &str) -> Result<(), E>,
    ) -> Result<Tally, E> {
        let name = &self.name;
        let tally = Arc::new(Mutex::new(Tally::new(self.seeds.clone())));
        let _interrupt_message = self.interrupt_message(tally.clone());
        let begun = Stopwatch::start();
        let has_time = |_: &u64| self.limit.is_none_or(|limit| begun.elapsed() < limit);
        let others = self.seeds.clone().filter(|seed| !self.first.contains(seed));
        let seeds = self.first.iter().copied();
        let seeds = seeds.chain(others.take_while(has_time));
        let seeds = seeds.take_while(|_| !self.stops_at_failure || lock(&tally).failed.is_empty());
        let work = |seed| {
            lock(&tally).begin(seed);
            let outcome = run(seed);
            lock(&tally).end(seed, &outcome);
            outcome.failure
        };
        thread::scope(|scope| {
            // Dropping the sender stops the progress reports, even if a run panics.
            let (_running, stopped) = mpsc::channel::<Infallible>();
            let tally = &tally;
            scope.spawn(move || {
                while stopped.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let line = format!("{name}: {}", lock(tally));
                    print_uncaptured(&line);
                }
            });
            let finished = |Finished::<Option<String>> { seed, result }| {
                result.map_or(Ok(()), |cause| failed(seed, &cause))
            };
            run_parallel(name, seeds, self.jobs, work, finished)
        })?;
        let tally = std::mem::take(&mut *lock(&tally));
        if self.limit.is_some() {
            let seeds = self.seeds.start..tally.remaining.start;
            let count = seeds.end - seeds.start;
            let seconds = begun.elapsed().as_secs();
            print_uncaptured(&format!(
                "{name}: ran {count} seeds ({seeds:?}) in {seconds} s"
            ));
        }
        Ok(tally)
    }

    /// Registers the line that explains how to resume if the process is interrupted.
    fn interrupt_message(&self, tally: Arc<Mutex<Tally>>) -> InterruptMessage {
        let name = self.name.clone();
        // A timed run is resumed by starting it again.
        let option = self.limit.is_none().then(|| self.seeds_option.clone());
        InterruptMessage::register(move || {
            let tally = lock(&tally);
            let option = option.as_ref().filter(|_| !tally.remaining.is_empty());
            let hint = option.map(|option| format!("; resume with {option}{:?}", tally.remaining));
            let hint = hint.unwrap_or_default();
            format!("{name} was interrupted: {tally}{hint}")
        })
    }
}

/// The result of running one seed.
#[derive(Debug)]
pub struct Finished<R> {
    /// The seed.
    pub seed: u64,
    /// The value that the run returned.
    pub result: R,
}

/// Runs `work` for every seed, on `jobs` threads or on one thread per core.
///
/// Each result is passed to `finished` on the calling thread as soon as it is available. The
/// threads exit before this function returns.
///
/// # Errors
/// Returns the first error of `finished`, and skips the seeds that have not started.
pub fn for_each_seed<R: Send, E>(
    seeds: &Seeds,
    jobs: Option<NonZeroUsize>,
    work: impl Fn(u64) -> R + Sync,
    finished: impl FnMut(Finished<R>) -> Result<(), E>,
) -> Result<(), E> {
    run_parallel("campaign", seeds.range(), jobs, work, finished)
}

/// Implements [`for_each_seed`] for an iterator, on threads that are called `name`.
///
/// A thread takes the next seed only when it is ready to run that seed. The iterator can therefore
/// stop the loop early by returning `None`. Runs that have already started are still reported.
fn run_parallel<R: Send, E>(
    name: &str,
    seeds: impl Iterator<Item = u64> + Send,
    jobs: Option<NonZeroUsize>,
    work: impl Fn(u64) -> R + Sync,
    finished: impl FnMut(Finished<R>) -> Result<(), E>,
) -> Result<(), E> {
    let jobs = jobs.or_else(|| thread::available_parallelism().ok());
    let jobs = jobs.map_or(1, NonZeroUsize::get);
    let jobs = jobs.min(seeds.size_hint().1.unwrap_or(jobs));
    let seeds = Mutex::new(seeds);
    let next = || lock(&seeds).next();
    let run = |seed| Finished {
        seed,
        result: work(seed),
    };
    let (sender, results) = mpsc::sync_channel(1);
    thread::scope(|scope| {
        for _ in 0..jobs {
            let next = &next;
            let run = &run;
            let sender = sender.clone();
            thread::Builder::new()
                .name(name.to_owned())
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

/// Parses a duration with the unit `s`, `m` or `h`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let in_unit = |(unit, seconds)| {
        let count: u64 = text.strip_suffix(unit)?.parse().ok()?;
        count.checked_mul(seconds).map(Duration::from_secs)
    };
    let units = [('s', 1), ('m', 60), ('h', 3_600)];
    let duration = units.into_iter().find_map(in_unit);
    duration.ok_or("invalid duration; use a form like 90s, 10m or 2h")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `batch` on one thread, and returns the seeds in the order in which they started. Seed 3
    /// fails.
    fn started(batch: Batch) -> Vec<u64> {
        let started = Mutex::new(Vec::new());
        let run = |seed| {
            lock(&started).push(seed);
            Outcome {
                failure: (seed == 3).then(String::new),
                ..Outcome::default()
            }
        };
        let batch = Batch {
            first: BTreeSet::from([2, 70]),
            seeds: 0..6,
            jobs: NonZeroUsize::new(1),
            ..batch
        };
        let Ok(_) = batch.run(run, |_, _| Ok::<_, Infallible>(()));
        started.into_inner().unwrap()
    }

    #[test]
    fn saved_seeds_start_first_and_limits_stop_the_others() {
        assert_eq!(started(Batch::default()), [2, 70, 0, 1, 3, 4, 5]);
        let test = Batch {
            stops_at_failure: true,
            ..Batch::default()
        };
        assert_eq!(started(test), [2, 70, 0, 1, 3]);
        let timed = Batch {
            limit: Some(Duration::ZERO),
            ..Batch::default()
        };
        assert_eq!(started(timed), [2, 70]);
    }

    #[test]
    fn an_error_stops_an_endless_loop() {
        let finished = |Finished { seed, .. }| if seed < 3 { Ok(()) } else { Err(seed) };
        let result = run_parallel("test", 0.., NonZeroUsize::new(1), |_| (), finished);
        assert_eq!(result, Err(3));
    }
}
