//! Runs a simulation for many seeds, as one test.

mod failure;
mod plan;
mod regressions;
mod shell;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Mutex;

use self::failure::{Test, explain};
use self::plan::CheckPlan;
use crate::cluster::{determinism, log_to_stderr, quietly};
use crate::interrupt::{lock, print_uncaptured};
use crate::isolation::isolated;
use crate::runner::Outcome;
use crate::{Cause, Report, Simulation, SimulationError};

/// The log filter that is used if `SMALTI_LOG` is not set.
const LOG: &str = "debug";

/// Runs a simulation for each seed in `0..count`, on all cores, and panics if a run fails.
///
/// `simulation` is called for every run, on a new thread, and must pass its argument to
/// [`Simulation::new`]. If hosts share state, create that state inside the closure.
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
/// spends up to 20 s shrinking the failed run, by removing the random faults and the
/// [operations](crate::operation_enabled) that the failure does not require. The shrunk run is
/// saved as a replay file and as a timeline page. To detect nondeterministic applications, the
/// first seed runs twice.
///
/// A failing seed is added to `smalti-regressions.txt` in the directory of the package. Later runs
/// of the same test start with its saved seeds, so commit this file.
///
/// If all seeds pass, a coverage summary is printed to standard error, even if the test's output is
/// captured. For each feature that the application used, the summary names the important events
/// that no seed caused, such as a failover, a snapshot restore or a lease expiry.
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
/// | `SMALTI_LOG=smalti=info` | Sets the filter of that log (default `debug`) |
/// | `SMALTI_SEEDS=0..5000` | Runs these seeds; a single number is a count |
/// | `SMALTI_FOR=10m` | Runs new random seeds for this long, in `s`, `m` or `h` |
/// | `SMALTI_JOBS=4` | Runs this many seeds in parallel (default: one per core) |
/// | `SMALTI_REGRESSIONS=FILE` | Saves failing seeds in this file, or nowhere if it is `off` |
/// | `SMALTI_SHRINK=5m` | Sets the time limit for shrinking |
///
/// # Panics
/// Panics if a run fails, if `count` is zero, or if an environment variable has an invalid value.
/// Also panics if no seed has reached one of the [coverage points](Simulation::coverage_points),
/// unless a single seed was replayed or the environment has limited the test to fewer than `count`
/// seeds.
#[track_caller]
pub fn check(count: u64, simulation: impl Fn(u64) -> Simulation + Sync) {
    check_seeds(count, &simulation);
}

/// Implements [`check`]. It is not generic, so that it is not compiled again for each test.
#[track_caller]
fn check_seeds(count: u64, simulation: &(dyn Fn(u64) -> Simulation + Sync)) {
    assert!(count > 0, "`check` requires at least one seed");
    let thread = std::thread::current();
    let name = thread.name().filter(|name| *name != "main");
    let variable = |name: &str| std::env::var(name).ok();
    let plan = CheckPlan::read(name.unwrap_or("simulation"), count, variable);
    let result = plan.and_then(|plan| run_plan(&plan, count, &Test::current(name), simulation));
    if let Err(report) = result {
        panic!("{report}");
    }
}

/// Runs seeds until one fails or the plan is complete. Returns the report if the test has failed.
fn run_plan(
    plan: &CheckPlan,
    count: u64,
    test: &Test,
    simulation: &(dyn Fn(u64) -> Simulation + Sync),
) -> Result<(), String> {
    let errors = Mutex::new(Vec::new());
    let run = |seed| match run_checked(plan, seed, || simulation(seed)) {
        Ok(report) => Outcome::of(&report, None),
        Err(error) => {
            let outcome = Outcome::of(&error.report, Some(&error.cause));
            lock(&errors).push((seed, error));
            outcome
        }
    };
    let Ok(tally) = plan.batch.run(run, |_, _| Ok::<_, Infallible>(()));
    let is_replay = plan.log.is_some();
    // Report the failing seed that started first, which does not depend on the number of threads.
    let errors = std::mem::take(&mut *lock(&errors)).into_iter();
    let first = errors.min_by_key(|(seed, _)| (!plan.batch.first.contains(seed), *seed));
    if let Some((seed, error)) = first {
        let is_final = matches!(error.cause, Cause::NotReplayable { .. } | Cause::Setup(_));
        let report = if is_replay || is_final {
            error.to_string()
        } else {
            let report = explain(&error, || simulation(seed), plan, test);
            format!("{report}{} other seeds passed", tally.passed)
        };
        return Err(error.report.names.replace_ids(&report));
    }
    if is_replay {
        return Ok(());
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

/// Runs one seed, and repeats the first seed of the plan to check determinism.
///
/// Each run calls `build`, so that no run inherits the state of another.
fn run_checked(
    plan: &CheckPlan,
    seed: u64,
    build: impl Fn() -> Simulation + Sync,
) -> Result<Report, SimulationError> {
    let run = |events| {
        isolated(seed, || {
            let simulation = plan.options.apply(build());
            simulation.require_seed(seed)?;
            simulation.require_replayable()?;
            simulation.run_recording(events)
        })
    };
    match &plan.log {
        Some(filter) => {
            // The seed has failed in a process whose lazy statics were initialized.
            drop(quietly(|| run(0..0)));
            let quiet = quietly(|| run(0..0));
            let log = log_to_stderr(filter, &Report::of(&quiet).names);
            let logged = tracing::subscriber::with_default(log, || run(0..0));
            if Report::of(&logged).trace_hash != Report::of(&quiet).trace_hash {
                print_uncaptured(determinism::LOG_CHANGES_RUN);
            }
            quiet
        }
        // Panic messages are suppressed here because the final report includes them.
        None if seed == plan.batch.seeds.start => match quietly(|| determinism::run_twice(&run)) {
            // The first run has initialized a lazy static, which no replay repeats.
            Err(SimulationError {
                cause:
                    Cause::NotReplayable {
                        is_first_run_only: true,
                        ..
                    },
                ..
            }) => quietly(|| run(0..0)),
            result => result,
        },
        None => quietly(|| run(0..0)),
    }
}
