//! Tests RPC between nodes with crashed, partitioned and slow handlers.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::{Either, select};
use serde::{Deserialize, Serialize};
use smalti_core::declare::FunctionDef;
use smalti_core::functions::{CallError, CallRefusal, Handler};
use smalti_core::{Network, function};
use smalti_sim::faults::FaultPlan;
use smalti_sim::{AppResult, Simulation, check};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Trouble {
    Odd(u64),
}

function!(Half = fn(u64) -> Result<u64, Trouble>, "half");
function!(Count = fn(u64) -> u64, "count");
function!(Slow = fn(u64) -> u64, "slow");
function!(Size = fn(Bytes) -> Bytes, "size");
function!(Pay = fn(u64) -> u64, "pay");
function!(Draw = fn(u64) -> u64, "draw", idempotent);

#[derive(Serialize, Deserialize)]
struct Old {
    id: u32,
}

#[derive(Serialize, Deserialize)]
struct New {
    #[serde(default)]
    note: String,
    id: u64,
}

// Two versions of one function, as in different builds.
function!(LookOld = fn(Old) -> Result<Old, String>, "look");
function!(LookNew = fn(New) -> Result<New, String>, "look");

// Two declarations with the same name and incompatible types.
function!(AskNumber = fn(u64) -> u64, "ask");
function!(AskWords = fn(Vec<String>) -> u64, "ask");

const MS: fn(u64) -> Duration = Duration::from_millis;

/// Keeps the handlers running until the node stops.
async fn serve(handlers: Vec<Result<Handler, smalti_core::Error>>) -> AppResult {
    let handlers = handlers.into_iter().collect::<Result<Vec<_>, _>>()?;
    std::future::pending::<()>().await;
    drop(handlers);
    Ok(())
}

#[test]
fn call_returns_reply_or_specific_error() {
    check(4, |seed| {
        let server = |network: Network| async move {
            let half = Half::handler(&network).serve(|number, _| async move {
                match number % 2 {
                    0 => Ok(number / 2),
                    _ => Err(Trouble::Odd(number)),
                }
            });
            let count = Count::handler(&network)
                .serve_many(|to, _| futures_util::stream::iter((0..to).map(Ok)));
            let clock = network.clock();
            let slow = Slow::handler(&network)
                .with_max_concurrent(1)
                .with_max_waiting(0)
                .serve(move |millis, _| {
                    let clock = clock.clone();
                    async move {
                        clock.sleep(MS(millis)).await;
                        Ok(millis)
                    }
                });
            serve(vec![half, count, slow]).await
        };
        let caller = |network: Network| async move {
            let half = Half::caller(&network).build();
            assert_eq!(half.call(8).await, Ok(4));
            assert_eq!(
                half.call(7).await,
                Err(CallError::Application(Trouble::Odd(7)))
            );

            let count = Count::caller(&network).build();
            let mut numbers = count.stream(1_000).await?;
            for number in 0..1_000 {
                assert_eq!(numbers.recv().await, Some(Ok(number)));
            }
            assert_eq!(numbers.recv().await, None);
            assert_eq!(count.call(0).await, Err(CallError::NoReply));

            let slow = Slow::caller(&network).build();
            let brief = slow.with_timeout(MS(200));
            let begun = network.clock().now();
            assert_eq!(brief.call(1_000).await, Err(CallError::TimedOut));
            assert!(network.clock().now().since(begun) < MS(201));
            // The timeout cancelled the handler, so its slot is free again.
            assert_eq!(slow.call(100).await, Ok(100));
            let one = slow.call(1_000);
            let other = async {
                network.clock().sleep(MS(100)).await;
                brief.call(1).await
            };
            let (one, other) = futures_util::future::join(one, other).await;
            assert_eq!(one, Ok(1_000));
            // The last attempt may still be in flight.
            assert!(matches!(other, Err(CallError::Busy | CallError::TimedOut)));

            let unserved = Pay::caller(&network).build().with_timeout(MS(500));
            assert!(!unserved.is_available());
            assert_eq!(unserved.call(1).await, Err(CallError::Unavailable));
            let keyed = count.with_key([1; 16]).call(3).await;
            assert_eq!(keyed, Err(CallError::Rejected(CallRefusal::KeyRefused)));
            Ok(())
        };
        Simulation::new(seed)
            .service("server", server)
            .host("caller", caller)
    });
}

#[cfg(feature = "long")]
#[test]
fn queued_large_requests_do_not_block_execution() {
    const LEN: usize = 512 << 10;
    check(2, |seed| {
        let server = |network: Network| async move {
            let clock = network.clock();
            let size = Size::handler(&network)
                .with_max_concurrent(1)
                .serve(move |bytes, _| {
                    let clock = clock.clone();
                    async move {
                        clock.sleep(MS(10)).await;
                        // Respond to a short request with twice the maximum reply size.
                        let reply = if bytes.len() < LEN { 32 << 20 } else { 1 };
                        Ok(vec![0; reply].into())
                    }
                });
            serve(vec![size]).await
        };
        let caller = |network: Network| async move {
            let size = Size::caller(&network).build();
            let calls = (0..30).map(|_| size.call(vec![0; LEN].into()));
            for reply in futures_util::future::join_all(calls).await {
                assert_eq!(reply, Ok(vec![0].into()));
            }
            let error = size.call(Bytes::new()).await.unwrap_err();
            assert!(matches!(error, CallError::UnencodableReply(_)), "{error}");
            Ok(())
        };
        Simulation::new(seed)
            .service("server", server)
            .host("caller", caller)
    });
}

#[test]
fn builds_with_compatible_types_interoperate() {
    let simulation = Simulation::new(1).service("server", |network| async move {
        let look = LookNew::handler(&network).serve(|new, _| async move {
            match new.id {
                0 => Err("none".to_owned()),
                id => Ok(New { id, ..new }),
            }
        });
        serve(vec![look]).await
    });
    let simulation = simulation.host("caller", |network| async move {
        let look = LookOld::caller(&network).build();
        assert_eq!(look.call(Old { id: 7 }).await.map(|old| old.id), Ok(7));
        let error = look.call(Old { id: 0 }).await.map(|old| old.id);
        assert_eq!(error, Err(CallError::Application("none".to_owned())));
        Ok(())
    });
    simulation.run_twice().unwrap();
}

/// The number of executions of each call, across all hosts and boots.
type ExecutionCounts = Arc<Mutex<BTreeMap<u64, u32>>>;

/// Serves functions that count their executions.
async fn work(network: Network, runs: ExecutionCounts) -> AppResult {
    let clock = network.clock();
    let run = move |number: u64| {
        let (clock, runs) = (clock.clone(), runs.clone());
        async move {
            *runs
                .lock()
                .expect("the lock is not poisoned")
                .entry(number)
                .or_default() += 1;
            clock.sleep(MS(number % 50)).await;
            Ok(number)
        }
    };
    let again = run.clone();
    let pay = Pay::handler(&network).serve(move |number, _| run(number));
    let draw = Draw::handler(&network).serve(move |number, _| again(number));
    serve(vec![pay, draw]).await
}

/// Creates workers that crash and are partitioned. A caller that is added later is partitioned but
/// never crashes.
fn simulation(seed: u64, runs: &ExecutionCounts) -> Simulation {
    let mut plan = FaultPlan::for_seed(seed);
    plan.crashes = None;
    plan.blackouts = None;
    let mut simulation = Simulation::new(seed)
        .faults(plan)
        .faults_until(Duration::from_secs(60));
    for name in ["w1", "w2", "w3"] {
        let runs = runs.clone();
        simulation = simulation.service(name, move |network| work(network, runs.clone()));
    }
    simulation.script(move |control| async move {
        for round in 0..12_u64 {
            let worker = ["w1", "w2", "w3"][(seed + round) as usize % 3];
            control
                .sleep(MS(1_000 + (seed * 7 + round * 13) % 4_000))
                .await;
            if control.is_up(worker) {
                control.crash(worker);
            }
            control.sleep(MS((seed * 11 + round * 5) % 3_000)).await;
            if !control.is_up(worker) {
                control.restart(worker);
            }
        }
    })
}

#[cfg(feature = "long")]
#[test]
fn non_idempotent_call_runs_at_most_once() {
    check(6, |seed| {
        let runs = ExecutionCounts::default();
        let seen = runs.clone();
        simulation(seed, &runs).host("caller", move |network| {
            let runs = seen.clone();
            async move {
                runs.lock().unwrap().clear();
                let clock = network.clock();
                let pay = Pay::caller(&network)
                    .build()
                    .with_timeout(Duration::from_secs(3));
                for number in 0..300_u64 {
                    let pay = match number % 3 {
                        0 => pay.with_key(u128::from(number).to_le_bytes()),
                        _ => pay.clone(),
                    };
                    // Allow some slack, because executors run in steps and clocks drift. If this
                    // host was paused, the call ends as soon as the host resumes.
                    let call = pin!(pay.call(number));
                    let late = pin!(clock.sleep(MS(3_100)));
                    let Either::Left((result, _)) = select(call, late).await else {
                        panic!("call {number} exceeded its timeout");
                    };
                    let count = runs.lock().unwrap().get(&number).copied().unwrap_or(0);
                    assert!(count <= 1, "call {number} has run {count} times");
                    match result {
                        Ok(reply) => assert_eq!((reply, count), (number, 1)),
                        Err(error) => assert!(error.may_have_applied() || count == 0, "{error}"),
                    }
                    clock.sleep(MS(20)).await;
                }
                clock.sleep(Duration::from_secs(5)).await;
                let runs = runs.lock().unwrap();
                assert!(runs.values().all(|count| *count == 1), "{runs:?}");
                Ok(())
            }
        })
    });
}

#[cfg(feature = "long")]
#[test]
fn no_job_is_lost_while_a_worker_is_alive() {
    const JOBS: u64 = 500;
    check(6, |seed| {
        let runs = ExecutionCounts::default();
        let seen = runs.clone();
        simulation(seed, &runs).host("boss", move |network| {
            let runs = seen.clone();
            async move {
                runs.lock().unwrap().clear();
                let done = ExecutionCounts::default();
                let note = done.clone();
                let jobs = Draw::caller(&network).dispatcher().with_in_flight(16);
                let jobs =
                    jobs.on_done(move |job| *note.lock().unwrap().entry(job).or_default() += 1);
                let mut jobs = jobs
                    .on_failed(|job, error| panic!("job {job}: {error}"))
                    .build();
                for job in 0..JOBS {
                    jobs.send(job).await?;
                }
                jobs.close().await?;
                let done = done.lock().unwrap();
                assert!(done.keys().copied().eq(0..JOBS) && done.values().all(|times| *times == 1));
                assert_eq!(runs.lock().unwrap().len() as u64, JOBS);
                Ok(())
            }
        })
    });
}

#[cfg(feature = "long")]
#[test]
fn keyed_call_is_retried_after_refusal_by_another_handler() {
    check(3, |seed| {
        let runs = ExecutionCounts::default();
        let (counted, seen, cut) = (runs.clone(), runs.clone(), runs);
        let refuses = |network: Network| async move {
            let ask = AskWords::handler(&network);
            serve(vec![ask.serve(|_, _| std::future::ready(Ok(0)))]).await
        };
        let answers = move |network: Network| {
            let runs = counted.clone();
            async move {
                let clock = network.clock();
                let ask = AskNumber::handler(&network).serve(move |number, _| {
                    let (clock, runs) = (clock.clone(), runs.clone());
                    async move {
                        *runs.lock().unwrap().entry(number).or_default() += 1;
                        clock.sleep(MS(1_000)).await;
                        Ok(number)
                    }
                });
                serve(vec![ask]).await
            }
        };
        let calls = move |network: Network| {
            let runs = seen.clone();
            async move {
                network.clock().sleep(MS(2_000)).await;
                let ask = AskNumber::caller(&network).build();
                let ask = ask.with_timeout(Duration::from_secs(60)).with_key([7; 16]);
                assert_eq!(ask.call(5).await, Ok(5));
                assert_eq!(runs.lock().unwrap().get(&5), Some(&1));
                Ok(())
            }
        };
        Simulation::new(seed)
            .service("refuses", refuses)
            .service("answers", answers)
            .host("caller", calls)
            .script(move |control| {
                let runs = cut.clone();
                runs.lock().unwrap().clear();
                async move {
                    control
                        .wait_until(|| !runs.lock().unwrap().is_empty())
                        .await;
                    // The partition lasts longer than the idle timeout of a connection.
                    control.partition("caller", "answers");
                    control.sleep(MS(15_000)).await;
                    control.repair("caller", "answers");
                }
            })
    });
}
