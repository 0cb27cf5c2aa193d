mod processes;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::subscriber::NoSubscriber;

use super::plan::tests::plan;
use super::shell::Shell;
use super::*;
use crate::faults::{Churn, FaultPlan};
use crate::{operation_enabled, reached, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// A temporary directory for the files of one test.
struct Output(PathBuf);

impl Output {
    fn new() -> Self {
        let test = std::thread::current().id();
        let name = format!("smalti-check-{}-{test:?}", std::process::id());
        let output = Self(std::env::temp_dir().join(name));
        std::fs::create_dir_all(&output.0).unwrap();
        output
    }

    fn file(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Runs a test with 100 seeds and the given environment `variables`.
    fn check(
        &self,
        variables: &[(&str, &str)],
        simulation: impl Fn(u64) -> Simulation + Sync,
    ) -> Result<(), String> {
        self.run(variables, &Runner::Threads(&simulation))
    }

    fn run(&self, variables: &[(&str, &str)], runner: &Runner<'_>) -> Result<(), String> {
        let test = Test {
            arguments: Some("test".to_owned()),
            shell: Shell::Posix,
            output_dir: self.0.clone(),
        };
        let variables = [variables, &[("SMALTI_LOG", "off")]].concat();
        run_plan(&plan(&variables)?, 100, &test, runner)
    }

    /// Shrinks the failure of seed 0 with a bug, and asserts that the shrunk run fails only with
    /// that bug. Returns the report.
    fn shrink_and_fix(&self, simulation: impl Fn(bool) -> Simulation + Sync) -> String {
        let report = self.check(&[("SMALTI_SEEDS", "1")], |_| simulation(true));
        let replay = [("SMALTI_REPLAY", &*self.file("it-balances-0.json"))];
        let cause = self.check(&replay, |_| simulation(true)).unwrap_err();
        assert!(cause.starts_with("seed 0 failed at "), "{cause}");
        assert_eq!(self.check(&replay, |_| simulation(false)), Ok(()));
        report.unwrap_err()
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

/// Returns a simulation that fails for seeds 3 and above, because of one of its operations.
fn fails_late(seed: u64) -> Simulation {
    Simulation::new(seed).client("alice", move || async move {
        for number in 0..8 {
            operation_enabled(format_args!("count to {number}"));
        }
        if operation_enabled("withdraw") && seed > 2 {
            Err("overdrawn".into())
        } else {
            Ok(())
        }
    })
}

#[test]
fn lowest_failing_seed_is_reported_with_its_shrunk_run() {
    let output = Output::new();
    let report = output.check(&[], fails_late).unwrap_err();
    let failure = "failed at 0.000 s: the application of host alice failed: overdrawn";
    let file = output.file("it-balances-3.json");
    let replay = Shell::Posix.cargo("SMALTI_REPLAY", &file, "test");
    for line in [
        &format!("seed 3 {failure}"),
        "shrunk to 0 of 0 faults, 1 of 9 operations",
        "  0.000 s alice: withdraw",
        &format!("the shrunk run {failure}"),
        "replay the full run: SMALTI_SEED=3 cargo test",
        &format!("replay the shrunk run: {replay}"),
        "3 other seeds passed",
    ] {
        assert!(report.lines().any(|found| found == line), "{report}");
    }
    assert!(!report.contains("its limit"), "{report}");
    let report = output.check(&[("SMALTI_SHRINK", "0s")], fails_late);
    assert!(report.unwrap_err().contains("stopped at its limit"));
}

#[test]
fn buggify_events_are_counted_by_kind_and_do_not_renumber_operations() {
    let simulation = |seed| {
        Simulation::new(seed).client("alice", || async {
            let fired = (0..40).filter(|_| smalti::buggify("retry")).count();
            assert!(!operation_enabled("withdraw") || fired < 3);
            Ok(())
        })
    };
    let report = Output::new().check(&[], simulation).unwrap_err();
    let listing = "1 of 1 operations\n  0.000 s alice: buggify: retry (3 times until 0.000 s)\n  \
                   0.000 s alice: withdraw\nthe shrunk run";
    assert!(report.contains(listing), "{report}");
    let error = (0..).find_map(|seed| simulation(seed).run().err()).unwrap();
    assert_eq!(error.report.operations.last().unwrap().id.number, 0);
}

#[test]
fn shrinking_prints_its_limit_and_its_progress() {
    let runner = Runner::Threads(&fails_late);
    let plan = plan(&[]).unwrap();
    let failed = runner.run(3, &plan.options, Purpose::Repeat);
    let output = RefCell::new(Vec::new());
    let print = |line: &str| output.borrow_mut().push(line.to_owned());
    failure::shrink(3, &failed, &runner, &plan, Duration::ZERO, &print);
    let output = output.take();
    assert!(
        output[0].contains("up to 20 s or 60 attempts"),
        "{output:?}"
    );
    assert!(output[0].contains("seed 3 failed at "), "{output:?}");
    assert!(output[1].contains("faults remain after"), "{output:?}");
}

#[test]
fn a_long_sequence_of_operations_is_abbreviated() {
    let report = Output::new().check(&[("SMALTI_SHRINK", "0s")], |seed| {
        Simulation::new(seed).client("a", || async {
            assert!(!(0..30).all(operation_enabled));
            Ok(())
        })
    });
    let report = report.unwrap_err();
    let listing = "a: 0\n  ... 26 more operations in the timeline\n  0.000 s a: 27\n";
    assert!(report.contains(listing), "{report}");
}

#[test]
fn logging_is_blamed_only_if_it_changes_the_run() {
    let explain = |operation: fn() -> bool| {
        let build = |seed| {
            Simulation::new(seed).client("alice", move || async move {
                operation_enabled(operation());
                Ok(())
            })
        };
        let runner = Runner::Threads(&build);
        let quiet = runner.run(0, &Options::default(), Purpose::Repeat);
        runner.explain_logged_run(0, &Options::default(), "debug", &quiet)
    };
    let text = explain(|| tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>));
    assert!(text.starts_with("logging changes this run"), "{text}");
    // The second application has differed only in the logged run that is being explained.
    static FLAG: AtomicBool = AtomicBool::new(false);
    for text in [
        explain(|| FLAG.fetch_not(Ordering::Relaxed)),
        explain(|| true),
    ] {
        let advice = text.lines().nth(1).unwrap();
        assert!(advice.starts_with("use `check_isolated`"), "{text}");
    }
}

#[test]
fn a_failure_names_the_host_of_an_id_that_was_generated_during_the_run() {
    let report = Output::new().check(&[("SMALTI_SEEDS", "1")], |seed| {
        let app = |network: smalti::Network, _| async move {
            Err(format!("the id is {}", network.local().id()).into())
        };
        let deployment = crate::Deployment::new("server", app).replicas(1);
        Simulation::new(seed)
            .deployment(deployment.with_disks())
            .script(|control| async move { control.sleep(10 * SECOND).await })
    });
    let report = report.unwrap_err();
    assert!(report.contains("the id is server-0"), "{report}");
}

/// Returns a simulation with a worker that needs 5 s, or `after_restart` once it has restarted.
fn worker(after_restart: Duration) -> Simulation {
    let needed = Cell::new(5 * SECOND);
    let simulation = Simulation::new(0).duration(60 * SECOND);
    simulation.host_on_runtime("worker", move |_| {
        let needed = needed.replace(after_restart);
        async move {
            sleep(needed).await;
            Ok(())
        }
    })
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn shrunk_liveness_failure_retains_its_hosts_and_the_faults_of_the_script() {
    let report = Output::new().shrink_and_fix(|has_bug| {
        let simulation = worker(if has_bug { 999 * SECOND } else { SECOND });
        simulation.script(|control| async move {
            control.sleep(SECOND).await;
            control.crash("worker");
            let is_down = || !control.is_up("worker");
            control.eventually(SECOND, "progress", is_down).await;
            control.restart("worker");
            let is_done = || control.has_finished("worker");
            control.eventually(SECOND * 30, "progress", is_done).await;
        })
    });
    assert!(report.contains("shrunk to 1 of 1 faults"), "{report}");
}

#[test]
fn shrunk_run_repairs_the_faults_that_were_active_at_the_failure() {
    let report = Output::new().shrink_and_fix(|has_bug| {
        let churn = Churn {
            every: SECOND,
            lasts: 3 * SECOND,
        };
        let simulation = worker(SECOND).faults(FaultPlan::default().with_crashes(churn));
        simulation.script(move |control| async move {
            for _ in 0..5 {
                assert!(!has_bug || control.is_up("worker"));
                control.sleep(SECOND).await;
            }
        })
    });
    assert!(report.contains("shrunk to 1 of 1 faults"), "{report}");
}

#[test]
fn failing_seed_is_saved_once_and_runs_first() {
    let output = Output::new();
    let file = output.file("seeds.txt");
    let saved = ("SMALTI_REGRESSIONS", &*file);
    std::fs::write(&file, "another_test 50").unwrap();
    for seeds in ["700..701", "0..100"] {
        let report = output.check(&[saved, ("SMALTI_SEEDS", seeds)], fails_late);
        assert!(report.unwrap_err().starts_with("seed 700 failed"));
    }
    let text = std::fs::read_to_string(&file).unwrap();
    assert_eq!(text, "another_test 50\nit_balances 700\n");
    assert_eq!(
        output.check(&[saved, ("SMALTI_SEED", "1")], fails_late),
        Ok(())
    );
}

#[test]
fn unreached_coverage_point_fails_only_a_complete_test() {
    let output = Output::new();
    let reached_by = |lucky| {
        move |seed| {
            let simulation = Simulation::new(seed).coverage_points(["a retry"]);
            simulation.client("a", move || async move {
                if seed == lucky {
                    reached("a retry");
                }
                Ok(())
            })
        }
    };
    assert_eq!(output.check(&[], reached_by(99)), Ok(()));
    let report = output.check(&[], reached_by(100)).unwrap_err();
    assert!(report.contains("100 seeds") && report.contains("a retry"));
    for partial in [("SMALTI_SEED", "7"), ("SMALTI_SEEDS", "10")] {
        assert_eq!(output.check(&[partial], reached_by(100)), Ok(()));
    }
}

#[test]
fn no_run_inherits_the_state_of_another() {
    check(2, |seed| {
        let starts = Cell::new(0);
        Simulation::new(seed).host("billing", move |_| {
            assert_eq!(starts.replace(1), 0);
            async { Ok(()) }
        })
    });
}

#[test]
fn a_failure_that_does_not_replay_is_reported_as_nondeterministic() {
    let has_run = Arc::new(AtomicBool::new(false));
    let fails_once = |seed| {
        let has_run = has_run.clone();
        Simulation::new(seed).client("a", move || {
            if has_run.swap(true, Ordering::Relaxed) {
                std::future::ready(Ok(()))
            } else {
                std::future::ready(Err("only once".into()))
            }
        })
    };
    let report = Output::new().check(&[("SMALTI_JOBS", "1")], fails_once);
    let report = report.unwrap_err();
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
    let line = "resume_hint was interrupted: 5 seeds passed; resume with SMALTI_SEEDS=5..100000\n";
    assert!(output.ends_with(line), "{output}");
}

#[test]
fn a_test_that_has_run_no_seed_fails() {
    let mut plan = plan(&[]).unwrap();
    plan.batch.limit = Some(Duration::ZERO);
    let runner = Runner::Threads(&fails_late);
    let report = run_plan(&plan, 100, &Test::current(None), &runner).unwrap_err();
    assert!(report.starts_with("no seed has run"), "{report}");
}
