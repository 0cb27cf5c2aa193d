//! Tests that a panic fails the run even if no task awaits it.
#![expect(
    clippy::disallowed_methods,
    reason = "applications spawn tasks with tokio"
)]

use std::sync::mpsc::RecvTimeoutError::Disconnected;
use std::sync::{Arc, Barrier, mpsc};
use std::time::Duration;

use tokio::task::spawn_blocking;

use crate::cluster::Cause;
use crate::{Deployment, Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a simulation for each kind of executor.
fn simulations() -> [Simulation; 2] {
    [
        Simulation::new(1),
        Simulation::new(1).without_tokio_timers(),
    ]
}

#[track_caller]
fn assert_panics(simulation: &Simulation, expected_host: Option<&str>) {
    match simulation.run().expect_err("the run should fail").cause {
        Cause::Panic {
            host,
            message,
            location,
        } => {
            assert_eq!((host.as_deref(), &*message), (expected_host, "a bug"));
            assert!(location.contains(file!()), "{location}");
        }
        cause => panic!("{cause}"),
    }
}

/// Starts `work` on a blocking thread, and waits until a shutdown can no longer cancel it.
fn start_blocking(work: impl FnOnce() + Send + 'static) {
    let (running, started) = mpsc::channel::<()>();
    spawn_blocking(move || {
        drop(running);
        work();
    });
    started.recv().expect_err("nothing is sent");
}

#[test]
fn a_panic_in_spawn_blocking_fails_its_run_and_no_other() {
    for simulation in simulations() {
        // The other run lasts from before the panic until after it.
        let barrier = Arc::new(Barrier::new(2));
        let theirs = barrier.clone();
        let other = std::thread::spawn(move || {
            let simulation = Simulation::new(1).client("a", move || {
                theirs.wait();
                theirs.wait();
                async { Ok(()) }
            });
            simulation.run().is_ok()
        });
        barrier.wait();
        let simulation = simulation.client("a", || async { Ok(()) });
        let simulation = simulation.client("b", || async {
            start_blocking(|| panic!("a bug"));
            Ok(())
        });
        assert_panics(&simulation, Some("b"));
        barrier.wait();
        assert!(other.join().unwrap());
    }
}

#[test]
fn a_blocking_thread_that_panics_after_the_last_step_fails_the_run() {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.service("a", |_| async {
        let (running, ended) = mpsc::channel::<()>();
        // The end of the run drops this task, and thereby wakes the thread.
        tokio::spawn(async move {
            let _running = running;
            std::future::pending::<()>().await;
        });
        start_blocking(move || assert!(ended.recv().is_ok(), "a bug"));
        std::future::pending().await
    });
    let simulation = simulation.script(|control| async move { control.sleep(SECOND).await });
    assert_panics(&simulation, Some("a"));
}

#[test]
fn a_blocking_thread_that_waits_for_the_main_task_ends_with_the_run() {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.service("a", |_| async {
        let (_jobs, queue) = mpsc::channel::<()>();
        start_blocking(move || assert_eq!(queue.recv_timeout(SECOND * 60), Err(Disconnected)));
        std::future::pending().await
    });
    let simulation = simulation.script(|control| async move { control.sleep(SECOND).await });
    simulation.run().unwrap();
}

#[test]
fn a_panic_that_a_crash_causes_in_a_blocking_thread_is_ignored() {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.service("a", |_| async {
        let (jobs, queue) = mpsc::channel::<()>();
        tokio::spawn(async move {
            let _jobs = jobs;
            std::future::pending::<()>().await;
        });
        start_blocking(move || queue.recv().expect("the task never ends"));
        std::future::pending().await
    });
    let simulation = simulation.script(|control| async move {
        control.sleep(SECOND).await;
        control.crash("a");
        control.sleep(SECOND).await;
    });
    simulation.run().unwrap();
}

#[test]
fn a_panic_that_the_script_catches_at_its_end_fails_the_run() {
    let simulation = Simulation::new(1).script(|_| async {
        assert!(std::panic::catch_unwind(|| panic!("a bug")).is_err());
    });
    assert_panics(&simulation, None);
}

#[test]
fn a_panic_of_a_destructor_at_the_exit_of_a_replica_fails_the_run() {
    struct Writer;

    impl Drop for Writer {
        fn drop(&mut self) {
            panic!("a bug");
        }
    }

    for simulation in simulations() {
        let app = Deployment::new("app", |_, replica| async move {
            let writer = Writer;
            tokio::spawn(async move {
                let _writer = writer;
                sleep(SECOND * 3_600).await;
            });
            replica.terminated().await;
            Ok(())
        });
        let simulation = simulation.deployment(app.replicas(1));
        let simulation = simulation.script(|control| async move {
            control.deployment("app").ready().await.unwrap();
            control.deployment("app").evict("app-0", SECOND).await;
        });
        assert_panics(&simulation, Some("app-0"));
    }
}
