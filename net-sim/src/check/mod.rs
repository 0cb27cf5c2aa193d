//! Runs a simulation for many seeds, as one test.

mod failure;
mod isolated;
mod listing;
mod plan;
mod regressions;
mod run;
mod shell;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::{Mutex, Once};

use self::failure::{Test, describe_failure, explain};
pub use self::isolated::check_isolated;
use self::plan::CheckPlan;
use self::run::{Ending, Purpose, RepeatError, RunSummary, Runner};
use crate::Simulation;
use crate::cluster::determinism;
use crate::interrupt::{lock, print_uncaptured};
use crate::isolation::Isolation;
use crate::runner::Options;

/// The log filter that is used if `SMALTI_LOG` is not set. Quinn's debug lines would outnumber
/// all others.
const LOG: &str = "debug,quinn=info";

/// Runs a simulation for each seed in `0..count`, on all cores, and panics if a run fails.
///
/// `simulation` is called for every run, on a new thread, and must pass its argument to
/// [`Simulation::new`]. If hosts share state, create that state inside the closure.
///
/// All runs share this process. To test an application, prefer [`check_isolated`], with which
/// plain `tokio::select!`, statics and more third-party crates are deterministic.
///
/// # Examples
/// ```
/// use smalti_sim::{Simulation, check};
///
/// // Call this in a `#[test]` function.
/// check(8, |seed| {
///     Simulation::new(seed)
///         .host("alice", |network| async move {
///             let mut catalog = network.discovery().catalog_watch();
///             catalog.wait_for(|catalog| catalog.peers_count() == 1).await?;
///             Ok(())
///         })
///         .service("bob", |_network| std::future::pending())
/// });
/// ```
///
/// # Output
///
/// The panic message contains the lowest failing seed and the command that replays it. `check` also
/// shrinks the failed run, by removing the random faults and the
/// [operations](crate::operation_enabled) that the failure does not require. Shrinking stops after
/// 20 s or 60 attempts, whichever takes longer. The shrunk run is saved as a replay file and as a
/// timeline page. The report lists each fault with its repair, such as a crash and the restart, and
/// counts the two as one fault. To detect nondeterministic applications, the first seed and any
/// failing seed run twice.
///
/// A failing seed is added to `smalti-regressions.txt` in the directory of the package. Later runs
/// of the same test start with its saved seeds, so commit this file.
///
/// If all seeds pass, a coverage summary is printed to standard error, even if the test's output is
/// captured. For each feature that the application used, the summary names the important events
/// that no seed caused, such as a failover, a snapshot restore or a lease expiry.
///
/// For example, a log appends an id again if a retry of `append_with_id` arrives after the
/// duplicate window. Default faults are shorter than the default window of two minutes, so the
/// summary reports `no id repeated after the duplicate window`. Script a longer outage, or shorten
/// the window in the test with `Retention::expire_ids_after`.
///
/// A long test prints its progress every 10 s. On Unix, `SIGINT` (Ctrl-C) and `SIGTERM` also print
/// the progress and the seeds that remain. After the first call to `check`, these signals terminate
/// the process, even if the process had ignored them or has other handlers for them.
///
/// # Environment variables
///
/// | Variable | Effect |
/// | --- | --- |
/// | `SMALTI_SEED=17` | Runs only this seed, and logs with the simulated time and the host |
/// | `SMALTI_REPLAY=FILE` | Replays a shrunk failure, with the same log |
/// | `SMALTI_LOG=smalti=info` | Sets the filter of that log (default `debug,quinn=info`) |
/// | `SMALTI_SEEDS=0..5000` | Runs these seeds; a single number is a count |
/// | `SMALTI_FOR=10m` | Runs new random seeds for this long, in `s`, `m` or `h` |
/// | `SMALTI_JOBS=4` | Runs this many seeds in parallel (default: one per core) |
/// | `SMALTI_REGRESSIONS=FILE` | Saves failing seeds in this file, or nowhere if it is `off` |
/// | `SMALTI_SHRINK=5m` | Starts attempts to shrink for this long, regardless of their number |
///
/// # Panics
/// Panics if a run fails, if no seed has run, or if an environment variable has an invalid value.
/// Also panics if no seed has reached one of the [coverage points](Simulation::coverage_points),
/// unless a single seed was replayed or the environment has limited the test to fewer than `count`
/// seeds.
#[track_caller]
pub fn check(count: u64, simulation: impl Fn(u64) -> Simulation + Sync) {
    isolated::HAS_CALLED_CHECK.set(true);
    check_seeds(count, &Runner::Threads(&simulation));
}

/// Runs a test. This function is not generic, so that it is not compiled again for each test.
#[track_caller]
fn check_seeds(count: u64, runner: &Runner<'_>) {
    assert!(count > 0, "`check` requires at least one seed");
    let thread = std::thread::current();
    let name = thread.name().filter(|name| *name != "main");
    let variable = |name: &str| std::env::var(name).ok();
    let plan = CheckPlan::read(name.unwrap_or("simulation"), count, variable);
    let result = plan.and_then(|plan| run_plan(&plan, count, &Test::current(name), runner));
    if let Err(report) = result {
        panic!("{report}");
    }
}

/// Runs seeds until one fails or the plan is complete. Returns the report if the test has failed.
fn run_plan(plan: &CheckPlan, count: u64, test: &Test, runner: &Runner<'_>) -> Result<(), String> {
    let failures = Mutex::new(Vec::new());
    let thread_warning = Once::new();
    let run = |seed| {
        let summary = match &plan.log {
            Some(filter) => replay(runner, seed, &plan.options, filter),
            None if seed == plan.batch.seeds.start => run_twice(runner, seed, &plan.options),
            None => runner.run(seed, &plan.options, Purpose::Test),
        };
        if summary.has_gained_threads {
            thread_warning.call_once(|| warn_of_threads(&plan.batch.name, seed));
        }
        let outcome = summary.outcome.clone();
        if outcome.failure.is_some() {
            lock(&failures).push((seed, summary));
        }
        outcome
    };
    let Ok(tally) = plan.batch.run(run, |_, _| Ok::<_, Infallible>(()));
    let is_replay = plan.log.is_some();
    // Report the failing seed that started first, which does not depend on the number of threads.
    let failures = std::mem::take(&mut *lock(&failures)).into_iter();
    let first = failures.min_by_key(|(seed, _)| (!plan.batch.first.contains(seed), *seed));
    if let Some((seed, failed)) = first {
        let failure = format!("seed {seed} {}", describe_failure(&failed));
        if is_replay || failed.ending == Ending::InvalidTest {
            return Err(failure);
        }
        let details = explain(seed, &failed, runner, plan, test);
        return Err(format!(
            "{failure}\n{details}{} other seeds passed",
            tally.passed
        ));
    }
    if is_replay {
        return Ok(());
    }
    if tally.passed == 0 {
        return Err("no seed has run, because the time of `SMALTI_FOR` expired first".to_owned());
    }
    for line in tally.coverage_summary(&plan.batch.name) {
        print_uncaptured(&line);
    }
    let unreached: Vec<_> = tally.coverage.unreached().collect();
    // The test claims only that `count` seeds reach its coverage points.
    if unreached.is_empty() || tally.passed < count {
        return Ok(());
    }
    Err(format!(
        "none of {} seeds reached the coverage points {unreached:?}; run more seeds, inject the \
         faults that these points require, or remove the points from `coverage_points`",
        tally.passed
    ))
}

fn warn_of_threads(test: &str, seed: u64) {
    print_uncaptured(&format!(
        "{test}: warning: seed {seed} started a thread outside the simulation, which uses real \
         time and ignores faults; look for `tokio::fs`, `spawn_blocking` or `futures-timer`, and \
         see {}",
        determinism::CRATES_TABLE
    ));
}

/// Runs a seed, and repeats it to check determinism if it passes.
fn run_twice(runner: &Runner<'_>, seed: u64, options: &Options) -> RunSummary {
    let recorded = Options {
        lines: determinism::RECORDED,
        ..options.clone()
    };
    let first = runner.run(seed, &recorded, Purpose::Test);
    if first.outcome.failure.is_some() {
        return first;
    }
    let isolation = runner.isolation();
    match runner.repeat(seed, options, &first) {
        Ok(()) => first,
        Err(RepeatError::NoTrace(second)) => *second,
        // The first run has initialized a lazy static, which no replay repeats.
        Err(RepeatError::Differs(found))
            if found.is_first_run_only && isolation == Isolation::Thread =>
        {
            runner.run(seed, options, Purpose::Repeat)
        }
        Err(RepeatError::Differs(found)) => {
            let cause = first.names.replace_ids(&found.explain(isolation));
            RunSummary {
                has_gained_threads: first.has_gained_threads,
                ..RunSummary::without_report(Ending::InvalidTest, cause)
            }
        }
    }
}

/// Runs a seed without a log and then with one, and returns the first result.
fn replay(runner: &Runner<'_>, seed: u64, options: &Options, filter: &str) -> RunSummary {
    if runner.isolation() == Isolation::Thread {
        // The seed has failed in a process whose lazy statics were initialized.
        runner.run(seed, options, Purpose::Repeat);
    }
    let quiet = runner.run(seed, options, Purpose::Repeat);
    let purpose = Purpose::Log {
        filter: filter.to_owned(),
        names: quiet.names.clone(),
    };
    let logged = runner.run(seed, options, purpose);
    if quiet.ending != Ending::Regular || logged.hash() == quiet.hash() {
        return quiet;
    }
    if logged.ending == Ending::Lost {
        return logged;
    }
    print_uncaptured(&runner.explain_logged_run(seed, options, filter, &quiet));
    quiet
}
