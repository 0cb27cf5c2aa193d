//! Tests that jobs are dispatched to free workers and that each job ends with a callback.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::SinkExt;
use smalti_core::Network;
use smalti_core::functions::{CallError, CallerBuilder, Dispatcher, Never};
use smalti_sim::{AppResult, Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// A job takes as many seconds as its value.
type Jobs = Dispatcher<u32, u32, Never>;

#[derive(Default)]
struct JobLog {
    started: Vec<(&'static str, u32)>,
    completed: usize,
    done: usize,
    failed: Vec<(u32, CallError<Never>)>,
}

type SharedJobLog = Arc<Mutex<JobLog>>;

/// Runs one job at a time. Starts after `starts` seconds, and shuts down `stops` seconds later.
async fn work(
    network: Network,
    name: &'static str,
    log: SharedJobLog,
    (starts, stops): (u32, u32),
) -> AppResult {
    sleep(starts * SECOND).await;
    let handler = network.functions().handler::<u32, u32, Never>("work");
    let _handler = handler.with_max_concurrent(1).serve(move |seconds, _| {
        let log = log.clone();
        log.lock().unwrap().started.push((name, seconds));
        async move {
            sleep(seconds * SECOND).await;
            log.lock().unwrap().completed += 1;
            Ok(seconds)
        }
    })?;
    sleep(stops * SECOND + SECOND / 2).await;
    network.shutdown().await;
    Ok(())
}

type JobCaller = CallerBuilder<u32, u32, Never>;

const ALWAYS: (u32, u32) = (0, 1_000);

/// Runs `submitter` after five seconds, with one worker for each schedule in `schedules`.
fn cluster<F: Future<Output = AppResult> + 'static>(
    schedules: &[(u32, u32)],
    configure: fn(JobCaller) -> JobCaller,
    submitter: impl Fn(Network, Jobs) -> F + Copy + 'static,
) -> (Simulation, SharedJobLog) {
    let log = SharedJobLog::default();
    let shared = log.clone();
    let mut simulation = Simulation::new(0)
        .without_tokio_timers()
        .host("boss", move |network| {
            let (done, failed) = (shared.clone(), shared.clone());
            let jobs = configure(network.functions().caller("work")).dispatcher();
            let jobs = jobs.on_done(move |_| done.lock().unwrap().done += 1);
            let jobs =
                jobs.on_failed(move |job, error| failed.lock().unwrap().failed.push((job, error)));
            async move {
                sleep(5 * SECOND).await;
                submitter(network, jobs.build()).await
            }
        });
    for (name, &schedule) in ["a", "b", "c", "d", "e", "f"].into_iter().zip(schedules) {
        let log = log.clone();
        simulation = simulation.service(name, move |network| {
            work(network, name, log.clone(), schedule)
        });
    }
    (simulation, log)
}

async fn submit(mut jobs: Jobs, all: impl IntoIterator<Item = u32>) -> AppResult {
    for job in all {
        jobs.send(job).await?;
    }
    Ok(jobs.close().await?)
}

#[test]
fn short_jobs_do_not_wait_behind_a_long_one() {
    let (simulation, log) = cluster(
        &[ALWAYS; 3],
        |it| it,
        |_, jobs| submit(jobs, [20].into_iter().chain([1; 30])),
    );
    let report = simulation.run().unwrap();
    assert!(report.time < (27 * SECOND).into(), "{}", report.time);
    assert_eq!(log.lock().unwrap().done, 31);
}

#[test]
fn new_workers_take_the_waiting_jobs() {
    let schedules = [0, 6, 6, 6, 6, 6].map(|starts| (starts, 1_000));
    let (simulation, _) = cluster(&schedules, |it| it, |_, jobs| submit(jobs, [2; 60]));
    let report = simulation.run().unwrap();
    assert!(report.time < (30 * SECOND).into(), "{}", report.time);
}

#[test]
fn a_stopping_worker_finishes_its_job_and_loses_none() {
    for seconds in [1, 8] {
        let (simulation, log) = cluster(
            &[(0, 6), ALWAYS, ALWAYS],
            |it| it,
            move |_, jobs| submit(jobs, [seconds; 9]),
        );
        simulation.run().unwrap();
        let log = log.lock().unwrap();
        assert_eq!(
            (log.started.len(), log.completed, log.done),
            (9, 9, 9),
            "{:?}",
            log.failed
        );
    }
}

#[test]
fn a_stopping_dispatcher_returns_the_jobs_that_have_not_started() {
    let (simulation, log) = cluster(
        &[ALWAYS; 3],
        |it| it,
        async |network, mut jobs| {
            for _ in 0..60 {
                jobs.send(2).await?;
            }
            sleep(SECOND).await;
            network.shutdown().await;
            assert!(jobs.send(1).await.is_err());
            Ok(())
        },
    );
    simulation.run().unwrap();
    let log = log.lock().unwrap();
    assert_eq!((log.started.len(), log.done), (3, 3));
    assert_eq!(log.failed, vec![(2, CallError::ShuttingDown); 57]);
}

#[test]
fn dropping_a_dispatcher_cancels_its_waiting_jobs() {
    let (simulation, log) = cluster(
        &[(8, 1_000)],
        |it| it,
        async |_, mut jobs| {
            jobs.send(7).await?;
            drop(jobs);
            sleep(10 * SECOND).await;
            Ok(())
        },
    );
    simulation.run().unwrap();
    let log = log.lock().unwrap();
    assert_eq!(
        (log.started.len(), &log.failed[..]),
        (0, &[(7, CallError::Cancelled)][..])
    );
}

#[test]
fn a_job_that_hangs_times_out() {
    let (simulation, log) = cluster(
        &[ALWAYS],
        |it| it.with_timeout(10 * SECOND),
        |_, jobs| submit(jobs, [999]),
    );
    simulation.run().unwrap();
    assert_eq!(log.lock().unwrap().failed, [(999, CallError::TimedOut)]);
}

#[test]
fn a_job_that_crashes_its_workers_fails_after_five_attempts() {
    let (simulation, log) = cluster(&[ALWAYS; 3], CallerBuilder::idempotent, |_, jobs| {
        submit(jobs, [13, 1, 1, 1])
    });
    let shared = log.clone();
    let simulation = simulation.script(move |control| {
        let log = shared.clone();
        async move {
            for attempt in 0..5 {
                let victim = || {
                    log.lock()
                        .unwrap()
                        .started
                        .iter()
                        .filter(|it| it.1 == 13)
                        .nth(attempt)
                        .copied()
                };
                control.wait_until(|| victim().is_some()).await;
                let (host, _) = victim().unwrap();
                control.crash(host);
                control.sleep(SECOND / 2).await;
                control.restart(host);
            }
        }
    });
    simulation.run().unwrap();
    let log = log.lock().unwrap();
    assert_eq!(
        (log.done, &log.failed[..]),
        (3, &[(13, CallError::Unknown)][..])
    );
}

#[test]
fn a_crashed_worker_does_not_absorb_a_burst() {
    let (simulation, log) = cluster(
        &[ALWAYS; 3],
        |it| it,
        async |_, mut jobs| {
            for _ in 0..3 {
                jobs.send(0).await?;
            }
            sleep(2 * SECOND).await;
            submit(jobs, [0; 90]).await
        },
    );
    let simulation = simulation.script(async |control| {
        control.sleep(SECOND * 13 / 2).await;
        control.crash("b");
    });
    simulation.run().unwrap();
    assert!(log.lock().unwrap().done >= 91);
}

#[test]
fn a_worker_is_used_again_soon_after_a_short_outage() {
    for host in ["a", "b"] {
        let (simulation, log) = cluster(&[ALWAYS; 2], CallerBuilder::idempotent, |_, jobs| {
            submit(jobs, [30].into_iter().chain([1; 10]))
        });
        let simulation = simulation.script(move |control| {
            let log = log.clone();
            async move {
                control.sleep(7 * SECOND).await;
                control.partition(host, "boss");
                control.sleep(2 * SECOND).await;
                control.repair_all();
                control
                    .eventually(15 * SECOND, "the short jobs end", || {
                        log.lock().unwrap().done == 10
                    })
                    .await;
            }
        });
        simulation.run().unwrap();
    }
}
