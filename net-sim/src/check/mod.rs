//! Runs a simulation for many seeds, as one test.

mod coverage;
mod failure;
mod plan;
mod progress;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) use self::coverage::Milestone;
use self::coverage::Milestones;
use self::failure::{Test, explain, output_dir};
use self::plan::CheckPlan;
use self::progress::CheckProgress;
use crate::cluster::{determinism, log_to_stderr, quietly};
use crate::interrupt::{InterruptMessage, lock, print_uncaptured};
use crate::runner::{Totals, run_seeds};
use crate::stopwatch::Stopwatch;
use crate::{Cause, Report, Simulation, SimulationError};

/// The log filter that is used if `SMALTI_LOG` is not set.
const LOG: &str = "debug";

/// Runs a simulation for each seed in `0..count`, on all cores, and panics if a run fails.
///
/// `simulation` is called once for every run, on several threads, and must return the same
/// simulation for the same seed. If hosts share state, create that state inside the closure.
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
/// spends up to 20 s shrinking the failed run, by removing the faults, hosts and
/// [operations](crate::operation_enabled) that the failure does not require. The shrunk run is
/// saved as a replay file and as a timeline page. To detect nondeterministic applications, the
/// first seed runs twice.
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
/// | `SMALTI_FOR=10m` | Runs seeds for this long, in `s`, `m` or `h` |
/// | `SMALTI_SHRINK=5m` | Sets the time limit for shrinking |
///
/// # Panics
/// Panics if a run fails or an environment variable has an invalid value.
#[track_caller]
pub fn check(count: u64, simulation: impl Fn(u64) -> Simulation + Sync) {
    let plan = CheckPlan::read(count, |name| std::env::var(name).ok());
    let plan = plan.unwrap_or_else(|reason| panic!("{reason}"));
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    let is_replay = plan.log.is_some();
    let label = test.unwrap_or("simulation");
    let summary = run_plan(&plan, label, &simulation);
    summary.print_coverage(label);
    let Summary { passed, failed, .. } = summary;
    if let Some((seed, error)) = failed {
        if is_replay || matches!(error.cause, Cause::NotReplayable { .. } | Cause::Setup(_)) {
            panic!(
                "{}",
                simulation(seed).names().replace_ids(&error.to_string())
            );
        }
        print_uncaptured(&format!(
            "{label}: seed {seed} failed; shrinking for up to {:?}",
            plan.shrinking
        ));
        let package = std::env::var("CARGO_PKG_NAME").ok();
        let test = Test {
            package: package.as_deref(),
            name: test,
        };
        let again = || simulation(seed);
        let report = explain(&error, again, plan.shrinking, &output_dir(), &test);
        panic!("{report}{passed} other seeds passed");
    }
}

/// The result of running the seeds of a plan.
#[derive(Default)]
struct Summary {
    passed: u64,
    /// The lowest seed that failed, and its error.
    failed: Option<(u64, SimulationError)>,
    /// Statistics of the seeds that passed.
    totals: Totals,
    milestones: Milestones,
}

impl Summary {
    fn add(&mut self, seed: u64, result: Result<Report, SimulationError>) {
        match result {
            Ok(report) => {
                self.passed += 1;
                self.milestones.add(&report.milestones);
                self.totals
                    .add(&report.coverage, &report.faults, &report.effects);
            }
            Err(error) => {
                if self
                    .failed
                    .as_ref()
                    .is_none_or(|(lowest, _)| seed < *lowest)
                {
                    self.failed = Some((seed, error));
                }
            }
        }
    }

    /// Prints the coverage summary, and warns of ineffective faults and unreached coverage points.
    fn print_coverage(&self, name: &str) {
        if self.failed.is_none()
            && let Some(summary) = self.milestones.summary(name, self.passed)
        {
            print_uncaptured(&summary);
        }
        let (faults, idle) = (self.totals.faults, self.totals.idle_faults);
        if idle * 2 > faults {
            print_uncaptured(&format!(
                "{name}: {idle} of {faults} faults had no effect; check that they are injected while the application is active"
            ));
        }
        for state in self.totals.coverage.unreached() {
            let passed = self.passed;
            print_uncaptured(&format!(
                "{name}: none of {passed} seeds reached the coverage point: {state}"
            ));
        }
    }
}

/// Runs seeds until one fails or the plan is complete, and reports progress under `name`.
fn run_plan(
    plan: &CheckPlan,
    name: &str,
    simulation: &(impl Fn(u64) -> Simulation + Sync),
) -> Summary {
    let begun = Stopwatch::start();
    let progress = Arc::new(Mutex::new(CheckProgress::of(plan.seeds.clone())));
    let _interrupt_message = interrupt_message(name, progress.clone(), begun, plan.limit);
    let has_failed = AtomicBool::new(false);
    let seeds = plan.seeds.clone().take_while(|_| {
        let has_time = plan.limit.is_none_or(|limit| begun.elapsed() < limit);
        has_time && !has_failed.load(Ordering::Relaxed)
    });
    let run = |seed| {
        let build = || {
            let simulation = simulation(seed);
            lock(&progress).begin(seed, &simulation);
            simulation
        };
        let result = run_seed(plan, seed, build);
        lock(&progress).end(seed, result.is_ok());
        has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
        (seed, result)
    };
    let mut summary = Summary::default();
    std::thread::scope(|scope| {
        // Dropping the sender stops the progress reports, even if a run panics.
        let (_running, stopped) = mpsc::channel::<Infallible>();
        let progress = &progress;
        scope.spawn(move || {
            while stopped.recv_timeout(progress::REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout)
            {
                let line = format!("{name}: {}", lock(progress));
                print_uncaptured(&line);
            }
        });
        let Ok(()) = run_seeds(seeds, None, run, |(seed, result)| {
            summary.add(seed, result);
            Ok::<_, Infallible>(())
        });
    });
    summary
}

/// Runs one seed. Each run calls `build`, so that no run inherits the state of another.
fn run_seed(
    plan: &CheckPlan,
    seed: u64,
    build: impl Fn() -> Simulation,
) -> Result<Report, SimulationError> {
    let simulation = match &plan.reduced {
        Some(reduced) => build().reduced_to(reduced),
        None => build(),
    };
    simulation.require_replayable()?;
    match &plan.log {
        Some(filter) => {
            let log = log_to_stderr(filter, &simulation.names());
            tracing::subscriber::with_default(log, || simulation.run())
        }
        // Panic messages are suppressed here because the final report includes them.
        None if seed == plan.seeds.start => quietly(|| {
            let first = simulation.record_lines(determinism::RECORDED).run()?;
            determinism::compare(&first, build).map(|()| first)
        }),
        None => quietly(|| simulation.run()),
    }
}

/// Registers the line that explains how to resume the test if the process is interrupted.
fn interrupt_message(
    name: &str,
    progress: Arc<Mutex<CheckProgress>>,
    begun: Stopwatch,
    limit: Option<Duration>,
) -> InterruptMessage {
    let name = name.to_owned();
    InterruptMessage::register(move || {
        let left = limit.map(|limit| limit.saturating_sub(begun.elapsed()).as_secs());
        let time = left.map(|left| format!("SMALTI_FOR={left}s "));
        let option = time.unwrap_or_default() + "SMALTI_SEEDS=";
        let progress = lock(&progress);
        let hint = progress.results.resume_hint(&option);
        format!("{name} was interrupted: {progress}{hint}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation_enabled;

    /// Returns a simulation that fails for seeds 3 and above, because a partition prevents a peer
    /// from being discovered.
    #[expect(
        clippy::disallowed_methods,
        reason = "applications may use tokio's timers"
    )]
    fn fails_late(seed: u64) -> Simulation {
        Simulation::new(seed)
            .host("alice", |network| async move {
                for number in 0..8 {
                    operation_enabled(format_args!("count to {number}"));
                }
                if !operation_enabled("look around") {
                    return Ok(());
                }
                let mut catalog = network.discovery().catalog_watch();
                let meets = catalog.wait_for(|catalog| catalog.peers_count() == 2);
                match tokio::time::timeout(Duration::from_secs(5), meets).await {
                    Ok(_) => Ok(()),
                    Err(_) => Err("no peer is reachable".into()),
                }
            })
            .service("bob", |_| std::future::pending())
            .service("carol", |_| std::future::pending())
            .script(move |control| async move {
                control.jump("bob", 1_000);
                if seed > 2 {
                    control.partition("alice", "bob");
                }
            })
    }

    fn plan(variables: &[(&str, &str)]) -> CheckPlan {
        let value = |name: &str| variables.iter().find(|(known, _)| *known == name);
        let read = |name: &str| value(name).map(|(_, value)| (*value).to_owned());
        CheckPlan::read(100, read).unwrap()
    }

    #[test]
    fn lowest_failing_seed_is_reported_with_its_shrunk_run() {
        let Summary { passed, failed, .. } = run_plan(&plan(&[]), "test", &fails_late);
        let (seed, error) = failed.unwrap();
        assert_eq!((seed, passed), (3, 3));
        let folder = std::env::temp_dir().join(format!("smalti-check-{}", std::process::id()));
        let test = Test {
            package: Some("bank"),
            name: Some("it_balances"),
        };
        let output = explain(&error, || fails_late(seed), Duration::MAX, &folder, &test);
        let lines: Vec<&str> = output.lines().collect();
        assert!(lines[0].starts_with("seed 3 failed at 5"), "{output}");
        assert!(lines[0].ends_with("host alice failed: no peer is reachable"));
        assert_eq!(
            lines[1],
            "shrunk to 0 of 2 faults, 1 of 9 operations, 1 of 3 hosts:"
        );
        assert!(lines[2].ends_with("alice: look around"), "{output}");
        assert!(
            lines[3].starts_with("the shrunk run failed at 5"),
            "{output}"
        );
        let again = "SMALTI_SEED=3 cargo test -p bank -- --exact it_balances\n";
        assert!(output.contains(again), "{output}");
        let file = folder.join("it-balances-3.json");
        assert!(output.contains(&format!("SMALTI_REPLAY={} ", file.display())));
        assert!(!output.contains("time limit"), "{output}");

        let replayed = plan(&[("SMALTI_REPLAY", file.to_str().unwrap())]);
        let (_, error) = run_plan(&replayed, "test", &fails_late).failed.unwrap();
        assert_eq!(error.report.operations.len(), 1);
        let cut_short = explain(
            &error,
            || fails_late(seed).reduced_to(replayed.reduced.as_ref().unwrap()),
            Duration::ZERO,
            &folder,
            &test,
        );
        assert!(
            cut_short.contains("shrinking stopped at its time limit"),
            "{cut_short}"
        );
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn no_run_inherits_the_state_of_another() {
        check(2, |seed| {
            let starts = std::cell::Cell::new(0);
            Simulation::new(seed).host("billing", move |_| {
                assert_eq!(starts.replace(1), 0);
                async { Ok(()) }
            })
        });
    }

    #[test]
    fn a_failure_that_does_not_replay_is_reported_as_nondeterministic() {
        let has_run = Arc::new(AtomicBool::new(false));
        let fails_once = || {
            let has_run = has_run.clone();
            Simulation::new(7).host("a", move |_| match has_run.swap(true, Ordering::Relaxed) {
                true => std::future::ready(Ok(())),
                false => std::future::ready(Err("only once".into())),
            })
        };
        let error = fails_once().run().unwrap_err();
        let test = Test {
            package: None,
            name: None,
        };
        let report = explain(&error, fails_once, Duration::MAX, "unused".as_ref(), &test);
        assert!(
            report.contains("only once") && report.contains("not deterministic"),
            "{report}"
        );
    }

    #[test]
    #[cfg(unix)]
    fn interrupted_check_prints_progress_and_resume_hint() {
        use crate::interrupt::tests::{press_ctrl_c, stderr_after_interrupt};

        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let barrier = std::sync::Barrier::new(threads);
        let output = stderr_after_interrupt(|| {
            check(100_000, |seed| {
                if seed >= 5 {
                    barrier.wait();
                    press_ctrl_c();
                }
                Simulation::new(seed).host("a", |_| async { Ok(()) })
            });
        });
        let line =
            "resume_hint was interrupted: 5 seeds passed; resume with SMALTI_SEEDS=5..100000\n";
        assert!(output.ends_with(line), "{output}");
    }

    #[test]
    fn no_run_starts_after_the_time_limit() {
        let summary = run_plan(&plan(&[("SMALTI_FOR", "0s")]), "test", &fails_late);
        assert!(summary.passed == 0 && summary.failed.is_none());
    }
}
