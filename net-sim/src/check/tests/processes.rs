//! Tests `check_isolated`. The code before `enter` also runs in each child.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::check::isolated::enter;
use crate::isolation::child::expected_call;
use crate::isolation::parent::Launcher;

/// Returns the report of a test that fails within five seeds.
fn report(launcher: Launcher) -> String {
    let result = Output::new().run(&[("SMALTI_SEEDS", "5")], &Runner::Processes(launcher));
    result.unwrap_err()
}

#[track_caller]
fn assert_contains(report: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| report.contains(part)), "{report}");
}

/// Returns a simulation that calls `action` after one second if the seed is 1.
fn at_seed_one(seed: u64, action: fn()) -> Simulation {
    Simulation::new(seed).client("alice", move || async move {
        sleep(SECOND).await;
        if seed == 1 {
            action();
        }
        Ok(())
    })
}

fn hang() {
    loop {
        std::thread::park();
    }
}

#[test]
fn repetitions_shrinking_and_replays_run_in_new_processes() {
    static BUILDS: AtomicU64 = AtomicU64::new(0);
    let runner = Runner::Processes(enter(|seed| {
        assert_eq!(BUILDS.fetch_add(1, Ordering::Relaxed), 0);
        fails_late(seed)
    }));
    let output = Output::new();
    let isolated = output.run(&[], &runner);
    assert!(output.0.join("it-balances-3.html").exists());
    let file = output.file("it-balances-3.json");
    for variable in [("SMALTI_SEED", "3"), ("SMALTI_REPLAY", &file)] {
        let report = output.run(&[variable], &runner).unwrap_err();
        assert!(report.ends_with("overdrawn"), "{report}");
    }
    assert_eq!(isolated, output.check(&[], fails_late));
    assert_eq!(BUILDS.load(Ordering::Relaxed), 0);
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(
    clippy::disallowed_methods,
    reason = "applications spawn tasks with tokio"
)]
fn the_seed_determines_the_randomness_of_tokio_with_and_without_a_log() {
    let runner = Runner::Processes(enter(|seed| {
        Simulation::new(seed).host("alice", |_| async {
            operation_enabled(format_args!("{:?}", std::thread::current().id()));
            // The channel wakes its receivers using the same generator as `select!`.
            let (sender, _) = tokio::sync::watch::channel(());
            for number in 0..32 {
                let mut receiver = sender.subscribe();
                tokio::spawn(async move {
                    receiver.changed().await.map(|()| operation_enabled(number))
                });
            }
            sleep(SECOND / 10).await;
            sender.send(())?;
            sleep(SECOND / 10).await;
            Ok(())
        })
    }));
    let choices = |seed, purpose| runner.run(seed, &Options::default(), purpose).operations;
    let filter = "trace".to_owned();
    let first = choices(1, Purpose::Test);
    assert_eq!(first, choices(1, Purpose::DiscardedLog { filter }));
    assert_ne!(first, choices(2, Purpose::Test));
}

#[test]
fn options_reach_the_child() {
    let runner = Runner::Processes(enter(|seed| {
        fails_late(seed).script(|control| control.sleep(100 * SECOND))
    }));
    let options = Options {
        lines: 1..3,
        limit: Some(SECOND),
        #[cfg(feature = "testing")]
        mutant: Some(smalti_base::Mutant::AckBeforeFsync),
        ..Options::default()
    };
    let outcome = runner.run(0, &options, Purpose::Test).outcome;
    assert_eq!(outcome.trace.lines().len(), 2);
    assert_eq!(outcome.simulated, SECOND);
    let json = serde_json::to_string(&options).unwrap();
    assert_eq!(serde_json::from_str::<Options>(&json).unwrap(), options);
}

#[test]
#[should_panic(expected = r#"none of 2 seeds reached the coverage points ["failover"]"#)]
fn coverage_reaches_the_parent() {
    check_isolated(2, |seed| {
        print!("a line without an end");
        at_seed_one(seed, || reached("retry")).coverage_points(["retry", "failover"])
    });
}

#[test]
fn a_child_that_aborts_fails_its_seed() {
    let report = report(enter(|seed| {
        at_seed_one(seed, || {
            eprintln!("out of memory");
            std::process::abort();
        })
    }));
    assert_contains(
        &report,
        &[
            "seed 1 failed: the process",
            "out of memory",
            "SMALTI_SEED=1",
        ],
    );
}

#[test]
fn a_child_that_exits_successfully_fails_its_seed() {
    let report = report(enter(|seed| at_seed_one(seed, || std::process::exit(0))));
    assert_contains(&report, &["seed 1 failed", "ended without a result"]);
}

/// This also shows that the children of an ignored test reach the call.
#[test]
#[ignore = "slow; runs in the long tier"]
fn a_child_that_hangs_fails_its_seed() {
    let mut launcher = enter(|seed| at_seed_one(seed, hang));
    launcher.hang_limit = 9 * SECOND;
    assert_contains(
        &report(launcher),
        &["seed 1 failed", "stuck: host alice", "third-party crates"],
    );
}

#[test]
fn a_panic_outside_the_run_is_reported() {
    let report = report(enter(|_| panic!("no configuration")));
    assert_contains(&report, &["seed 0 failed: panic at", "no configuration"]);
}

#[test]
fn a_divergence_between_processes_does_not_recommend_processes() {
    let report = report(enter(|seed| {
        Simulation::new(seed).client("alice", || async {
            operation_enabled(std::process::id());
            Ok(())
        })
    }));
    assert_contains(
        &report,
        &["first differ on host alice", "third-party crates"],
    );
    assert!(!report.contains("check_isolated"), "{report}");
}

#[test]
#[should_panic(expected = "a test can call `check_isolated` only once")]
fn a_second_call_is_an_error() {
    for _ in 0..2 {
        check_isolated(1, fails_late);
    }
}

#[test]
#[should_panic(expected = "cannot follow `check`")]
fn a_call_after_check_is_an_error() {
    check(1, fails_late);
    check_isolated(1, fails_late);
}

#[test]
#[should_panic(expected = "did not reach `check_isolated`")]
fn a_child_that_skips_the_call_is_an_error() {
    if expected_call().is_none() {
        check_isolated(1, fails_late);
    }
}

#[test]
#[should_panic(expected = "instead of the call in")]
fn a_child_that_reaches_another_call_is_an_error() {
    if expected_call().is_some() {
        check_isolated(1, fails_late);
    }
    check_isolated(4, fails_late);
}

#[test]
#[cfg(unix)]
fn a_child_does_not_outlive_a_parent_that_is_killed() {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};

    const ADDRESS: &str = "SMALTI_SIM_TEST_ADDRESS";
    if let Ok(address) = std::env::var(ADDRESS) {
        if expected_call().is_some() {
            let _open_while_alive = TcpStream::connect(address).unwrap();
            hang();
        }
        return check_isolated(1, fails_late);
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut parent = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap()])
        .env(ADDRESS, listener.local_addr().unwrap().to_string())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let (mut child, _) = listener.accept().unwrap();
    child.set_read_timeout(Some(60 * SECOND)).unwrap();
    parent.kill().unwrap();
    parent.wait().unwrap();
    assert_eq!(child.read(&mut [0]).unwrap(), 0);
}

#[test]
#[cfg(target_os = "linux")]
#[expect(clippy::disallowed_methods, reason = "the applications start threads")]
fn a_test_warns_once_if_its_runs_start_threads() {
    const CASE: &str = "SMALTI_SIM_TEST_THREADS";
    if std::env::var_os(CASE).is_some() {
        return check_isolated(2, |seed| {
            let simulation = Simulation::new(seed).client("alice", || async {
                match std::env::var(CASE)?.as_str() {
                    "permanent" => drop(std::thread::spawn(hang)),
                    "blocking pool" => drop(tokio::task::spawn_blocking(|| ())),
                    _ => {}
                }
                Ok(())
            });
            // The crash ends the threads of the blocking pool before the run ends.
            simulation.script(|control| async move {
                control.sleep(SECOND / 10).await;
                control.crash("alice");
                control.restart("alice");
            })
        });
    }
    for (case, warnings) in [("none", 0), ("permanent", 1), ("blocking pool", 1)] {
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", std::thread::current().name().unwrap()])
            .env(CASE, case)
            .env("SMALTI_REGRESSIONS", "off")
            .output()
            .unwrap();
        assert!(output.status.success(), "{case}: {output:?}");
        let log = String::from_utf8_lossy(&output.stderr);
        let found = log.matches("started a thread outside").count();
        assert_eq!(found, warnings, "{case}: {log}");
    }
}
