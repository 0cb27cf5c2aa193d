//! Tests the clocks of the standard library in a run.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "applications use the clocks of the standard library and the tasks of tokio"
)]

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime};

use crate::isolation::isolated;
use crate::{Cause, Simulation, reached, sleep};

const SECOND: Duration = Duration::from_secs(1);
const ENDED: &str = "the loop has ended";

/// Spins until `has_passed` returns `true`. The bound makes a defect fail instead of hang.
fn spin(has_passed: impl Fn() -> bool) {
    if (0..1_500_000).any(|_| has_passed()) {
        reached(ENDED);
    }
}

fn spin_for(duration: Duration) {
    let start = Instant::now();
    spin(|| start.elapsed() >= duration);
}

#[track_caller]
fn assert_loop_ends_and_fails(simulation: &Simulation, expected: Option<&str>) {
    let error = simulation.run().unwrap_err();
    assert!(
        matches!(&error.cause, Cause::ClockLoop { host } if host.as_deref() == expected),
        "{error}"
    );
    assert!(error.to_string().contains("read the clock"), "{error}");
    assert_eq!(error.report.coverage.count(ENDED), 1);
}

/// Reads the clock so often that two calls together exceed the limit of one poll.
fn read_often() {
    for _ in 0..510_000 {
        let _ = Instant::now();
    }
}

#[test]
fn a_loop_that_waits_for_the_clock_fails_only_its_own_run() {
    let idle = || Simulation::new(0).client("idle", || async { Ok(()) });
    let simulation = idle().client("app", || async {
        spin_for(Duration::from_micros(1));
        Err("a consequence of the loop".into())
    });
    assert_loop_ends_and_fails(&simulation, Some("app"));
    idle().run().unwrap();
}

#[test]
fn a_task_that_waits_a_day_for_the_wall_clock_fails_the_run() {
    let simulation = Simulation::new(0).client("app", || async {
        let deadline = SystemTime::now() + 86_400 * SECOND;
        tokio::spawn(async move { spin(|| SystemTime::now() >= deadline) }).await?;
        Ok(())
    });
    assert_loop_ends_and_fails(&simulation.without_tokio_timers(), Some("app"));
}

#[test]
fn a_script_that_waits_for_the_clock_fails_the_run() {
    let simulation = Simulation::new(0).client("idle", || async { Ok(()) });
    let simulation = simulation.script(|_| async { spin_for(10 * SECOND) });
    assert_loop_ends_and_fails(&simulation, None);
}

#[test]
fn a_setup_that_waits_for_the_clock_fails_the_run() {
    isolated(0, || {
        let start = Instant::now();
        assert!((0..1_500_000).any(|_| start.elapsed() >= SECOND));
        let simulation = Simulation::new(0).client("idle", || async { Ok(()) });
        let cause = simulation.run().unwrap_err().cause;
        assert!(matches!(cause, Cause::ClockLoop { host: None }), "{cause}");
    });
}

#[test]
fn the_clock_reads_of_an_application_are_counted_per_poll() {
    let simulation = Simulation::new(0).client("app", || async {
        let mut polls = 0;
        // Unlike `yield_now`, this does not end the round of tokio's scheduler.
        poll_fn(|cx| {
            read_often();
            polls += 1;
            if polls == 2 {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn the_clock_reads_of_spawned_tasks_are_counted_per_poll() {
    let simulation = Simulation::new(0).client("app", || async {
        let start = Instant::now();
        let first = tokio::spawn(async { read_often() });
        let second = tokio::spawn(async {
            read_often();
            tokio::task::yield_now().await;
            read_often();
        });
        first.await?;
        second.await?;
        assert_eq!(start.elapsed(), Duration::ZERO);
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn instant_agrees_with_tokio_despite_drift_pauses_and_restarts() {
    let build = || {
        let simulation = Simulation::new(0).client("app", || async {
            let wall = SystemTime::now();
            let start = Instant::now();
            for _ in 0..4 {
                sleep(SECOND).await;
                assert_eq!(Instant::now(), tokio::time::Instant::now().into_std());
            }
            assert!(wall.elapsed()? > start.elapsed() + SECOND / 4);
            Ok(())
        });
        simulation.script(|control| async move {
            control.drift("app", 100_000);
            control.sleep(SECOND / 2).await;
            control.crash("app");
            control.restart("app");
            control.sleep(SECOND / 2).await;
            control.pause("app");
            control.sleep(SECOND).await;
            control.resume("app");
        })
    };
    build().run().unwrap();
    build().without_tokio_timers().run().unwrap();
}
