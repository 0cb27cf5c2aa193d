//! Tests that all executors handle time and faults identically.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the tests cover APIs that applications may use"
)]

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use crate::cluster::tests::{nodes, run_over_each, swarm};
use crate::{Cause, Simulation, sleep, timeout};

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns the simulation with and without tokio's timers.
fn both(build: impl Fn() -> Simulation) -> [Simulation; 2] {
    [build(), build().without_tokio_timers()]
}

#[test]
fn timers_have_millisecond_resolution_and_all_clocks_agree() {
    let build = || {
        Simulation::new(1).host_on_runtime("a", |runtime| async move {
            let begun = tokio::time::Instant::now();
            let mut passed = Duration::ZERO;
            for (micros, takes) in [(1, 1), (1_000, 1), (2_001, 3), (0, 0), (60_000_000, 60_000)] {
                sleep(Duration::from_micros(micros)).await;
                passed += millis(takes);
                assert_eq!(begun.elapsed(), passed);
                assert_eq!(u128::from(runtime.now().as_nanos()), passed.as_nanos());
            }
            assert_eq!(timeout(millis(3), sleep(millis(2))).await, Some(()));
            assert_eq!(timeout(millis(3), sleep(millis(4))).await, None);
            let created_earlier = timeout(millis(3), std::future::pending::<()>());
            sleep(millis(2)).await;
            created_earlier.await;
            assert_eq!(begun.elapsed(), passed + millis(8));
            Ok(())
        })
    };
    for simulation in both(build) {
        simulation.run().unwrap();
    }
}

#[test]
fn idle_host_runs_when_the_script_wakes_one_of_its_tasks() {
    for is_task in [false, true] {
        run_over_each(|| {
            let notify = Arc::new(Notify::new());
            let notified = notify.clone();
            Simulation::new(1)
                .host_on_runtime("a", move |_| {
                    let notified = notified.clone();
                    let waits = async move { notified.notified().await };
                    async move {
                        if is_task {
                            tokio::spawn(waits).await?;
                        } else {
                            waits.await;
                        }
                        Ok(())
                    }
                })
                .script(move |control| {
                    let notify = notify.clone();
                    async move {
                        control.sleep(millis(1_000)).await;
                        assert!(!control.has_finished("a"));
                        notify.notify_one();
                        let ends = || control.has_finished("a");
                        control.eventually(millis(10), "a ends", ends).await;
                    }
                })
        });
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn loop_of_zero_length_sleeps_is_reported_as_busy() {
    let build = || {
        Simulation::new(1).host_on_runtime("a", |_| async {
            loop {
                sleep(Duration::ZERO).await;
            }
        })
    };
    for simulation in both(build) {
        let cause = simulation.run().unwrap_err().cause;
        assert!(matches!(cause, Cause::BusyLoop { .. }), "{cause}");
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn loop_in_a_spawned_task_is_reported_as_busy() {
    let build = || {
        let simulation = Simulation::new(1).host_on_runtime("idle", |_| async { Ok(()) });
        simulation.host_on_runtime("busy", |_| async {
            sleep(millis(100)).await;
            let spin = async {
                loop {
                    tokio::task::yield_now().await;
                }
            };
            tokio::spawn(spin).await?
        })
    };
    for simulation in both(build) {
        let error = simulation.run().unwrap_err();
        let is_busy = matches!(&error.cause, Cause::BusyLoop { host } if host == "busy");
        assert!(is_busy, "{error}");
        assert_eq!(error.report.time, millis(100).into());
    }
}

#[test]
fn yielding_task_resumes_in_the_same_instant() {
    let build = || {
        Simulation::new(1).host_on_runtime("a", |runtime| async move {
            let (done, is_done) = oneshot::channel();
            tokio::spawn(async move {
                for _ in 0..1_000 {
                    tokio::task::yield_now().await;
                }
                done.send(())
            });
            is_done.await?;
            assert_eq!(runtime.now().as_nanos(), 0);
            Ok(())
        })
    };
    for simulation in both(build) {
        simulation.run().unwrap();
    }
}

#[test]
fn a_crash_ends_the_tasks_that_the_application_has_spawned() {
    run_over_each(|| {
        let held = Arc::new(());
        let by_task = Arc::downgrade(&held);
        Simulation::new(1)
            .host_on_runtime("a", move |_| {
                let held = by_task.upgrade();
                tokio::spawn(async move {
                    sleep(millis(10_000)).await;
                    drop(held);
                });
                async { Ok(()) }
            })
            .script(move |control| {
                let held = held.clone();
                async move {
                    control.sleep(millis(100)).await;
                    let holders = Arc::strong_count(&held);
                    control.crash("a");
                    control.sleep(millis(10)).await;
                    assert_eq!(Arc::strong_count(&held), holders - 1);
                    control.restart("a");
                }
            })
    });
}

#[test]
fn a_pause_stops_spawned_tasks_and_their_clocks_jump_on_resume() {
    run_over_each(|| {
        let ticks = Arc::new(std::sync::Mutex::new(Vec::new()));
        let noted = ticks.clone();
        Simulation::new(1)
            .host_on_runtime("a", move |runtime| {
                let noted = noted.clone();
                let begun = tokio::time::Instant::now();
                tokio::spawn(async move {
                    loop {
                        sleep(millis(300)).await;
                        let elapsed = begun.elapsed();
                        assert_eq!(u128::from(runtime.now().as_nanos()), elapsed.as_nanos());
                        noted.lock().unwrap().push(elapsed.as_millis());
                    }
                });
                async { Ok(()) }
            })
            .script(move |control| {
                let ticks = ticks.clone();
                async move {
                    control.sleep(millis(1_000)).await;
                    control.pause("a");
                    control.sleep(millis(30_000)).await;
                    control.resume("a");
                    control.sleep(millis(500)).await;
                    let ticks = std::mem::take(&mut *ticks.lock().unwrap());
                    assert_eq!(ticks, [300, 600, 900, 31_000, 31_300]);
                }
            })
    });
}

#[test]
fn runs_without_tokio_timers_survive_faults_and_replay() {
    nodes(1, 4).without_tokio_timers().run_twice().unwrap();
    for seed in 100..smalti_base::by_tier(101, 130) {
        swarm(seed).without_tokio_timers().run_twice().unwrap();
    }
}

#[test]
fn disabled_tokio_timer_fails_the_run_with_advice() {
    let simulation = Simulation::new(1).host_on_runtime("a", |_| async {
        tokio::time::sleep(millis(1)).await;
        Ok(())
    });
    let cause = simulation.without_tokio_timers().run().unwrap_err().cause;
    assert!(
        matches!(&cause, Cause::Panic { host: Some(host), message, .. }
            if host == "a" && message.contains("`Network::clock`")),
        "{cause}"
    );
}

/// Returns the times, in milliseconds, at which ten tasks run. All tasks are due at 100 ms, and
/// each poll takes `cost`.
fn turns(cost: Duration, configure: fn(Simulation) -> Simulation) -> Vec<u64> {
    let turns = Rc::new(RefCell::new(Vec::new()));
    let noted = turns.clone();
    let simulation = Simulation::new(1).host_on_runtime("a", move |runtime| {
        let noted = noted.clone();
        async move {
            let ends = [(); 10].map(|()| {
                let clock = runtime.clone();
                let (ran, has_run) = oneshot::channel();
                let task = async move {
                    sleep(millis(100)).await;
                    ran.send(clock.now().as_nanos() / 1_000_000).unwrap();
                };
                runtime.spawn("test", Box::pin(task));
                has_run
            });
            for end in ends {
                let at = end.await?;
                noted.borrow_mut().push(at);
            }
            Ok(())
        }
    });
    let report = configure(simulation).script(move |control| async move {
        control.sleep(millis(50)).await;
        control.slow_node("a", cost);
    });
    assert_eq!(report.run().unwrap().idle_faults().count(), 0);
    let mut turns = turns.take();
    turns.sort_unstable();
    turns
}

#[test]
fn tasks_of_a_slow_host_run_one_after_the_other() {
    for configure in [std::convert::identity, Simulation::without_tokio_timers] {
        assert_eq!(turns(Duration::ZERO, configure), [100; 10]);
        let slow: Vec<u64> = (1..=10).map(|turn| 100 + turn * 7).collect();
        assert_eq!(turns(millis(7), configure), slow);
        // Costs below one millisecond accumulate.
        assert_eq!(
            turns(Duration::from_micros(250), configure),
            [100, 100, 100, 101, 101, 101, 101, 102, 102, 102]
        );
    }
}

#[test]
fn host_stays_slow_across_restarts_until_reset() {
    run_over_each(|| {
        let rounds = Rc::new(Cell::new(0));
        let counted = rounds.clone();
        Simulation::new(1)
            .service("a", move |_| {
                let rounds = counted.clone();
                async move {
                    loop {
                        sleep(millis(10)).await;
                        rounds.set(rounds.get() + 1);
                    }
                }
            })
            .script(move |control| {
                let rounds = rounds.clone();
                async move {
                    let in_a_second = async || {
                        control.sleep(millis(5_000)).await;
                        rounds.set(0);
                        control.sleep(millis(1_000)).await;
                        rounds.get()
                    };
                    control.slow_node("a", millis(40));
                    assert!((1..=20).contains(&in_a_second().await));
                    control.crash("a");
                    control.restart("a");
                    assert!((1..=20).contains(&in_a_second().await));
                    control.slow_node("a", Duration::ZERO);
                    assert!((99..=101).contains(&in_a_second().await));
                }
            })
    });
}
