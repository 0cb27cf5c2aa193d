//! Tests that calls avoid full and unhealthy handlers, are routed by their keys, and do not stall
//! each other.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use smalti_core::Network;
use smalti_core::functions::CallerBuilder;
use smalti_sim::{AppResult, Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);

type HandlerLog = Arc<Mutex<Vec<&'static str>>>;

/// Replies with `name` after the number of milliseconds in the request. Host `sick` always fails.
async fn serve(network: Network, name: &'static str, slots: usize, runs: HandlerLog) -> AppResult {
    let handler = network.functions().handler::<u64, String, String>("name");
    let _handler = handler.with_max_concurrent(slots).serve(move |millis, _| {
        runs.lock().unwrap().push(name);
        async move {
            if name == "sick" {
                return Err("no database".to_owned());
            }
            sleep(Duration::from_millis(millis)).await;
            Ok(name.to_owned())
        }
    })?;
    std::future::pending().await
}

fn handlers(seed: u64, names: &[&'static str], slots: usize) -> (Simulation, HandlerLog) {
    let mut simulation = Simulation::new(seed).without_tokio_timers();
    let runs = HandlerLog::default();
    for &name in names {
        let runs = runs.clone();
        simulation = simulation.service(name, move |network| {
            serve(network, name, slots, runs.clone())
        });
    }
    (simulation, runs)
}

fn caller(network: &Network) -> CallerBuilder<u64, String, String> {
    network.functions().caller("name")
}

#[test]
fn call_does_not_queue_while_another_handler_is_idle() {
    async fn call(network: Network, at: u32) -> AppResult {
        sleep(at * SECOND).await;
        caller(&network)
            .with_timeout(8 * SECOND)
            .build()
            .call(6_000)
            .await?;
        Ok(())
    }
    for seed in 0..8 {
        let (simulation, _) = handlers(seed, &["a", "b"], 1);
        simulation
            .host("one", |it| call(it, 2))
            .host("two", |it| call(it, 3))
            .run()
            .unwrap();
    }
}

#[test]
fn all_callers_of_a_node_avoid_a_failing_handler() {
    let (simulation, runs) = handlers(0, &["a", "b", "sick"], 256);
    let simulation = simulation.host("client", async |network| {
        let call = async |number: u32| {
            sleep(2 * SECOND + SECOND / 20 * number).await;
            caller(&network).build().call(200).await
        };
        join_all((0..600).map(call)).await;
        Ok(())
    });
    simulation.run().unwrap();
    let failed = runs
        .lock()
        .unwrap()
        .iter()
        .filter(|it| **it == "sick")
        .count();
    println!("the failing handler received {failed} of 600 calls");
    assert!((1..30).contains(&failed), "{failed}");
}

#[test]
fn a_dead_handler_delays_calls_only_once() {
    let (simulation, _) = handlers(0, &["a", "b", "c"], 256);
    let simulation = simulation.host("client", async |network| {
        let caller = caller(&network).idempotent().build();
        let clock = network.clock();
        let call = async |number: u32| {
            sleep(2 * SECOND + SECOND / 4 * number).await;
            let start = clock.now();
            caller.call(2_000).await.unwrap();
            assert!(
                number < 20 || clock.now() - start < SECOND * 12 / 5,
                "call {number} is slow"
            );
        };
        join_all((0..400).map(call)).await;
        Ok(())
    });
    let simulation = simulation.script(async |control| {
        control.sleep(5 * SECOND).await;
        control.crash("c");
    });
    simulation.run().unwrap();
}

#[test]
fn all_nodes_route_a_key_to_the_same_handler() {
    let (mut simulation, runs) = handlers(0, &["a", "b", "c"], 256);
    for (name, at) in [("one", 3), ("two", 8)] {
        simulation = simulation.host(name, move |network| async move {
            sleep(at * SECOND).await;
            for key in 0..30 {
                caller(&network).build().routed_by([key]).call(0).await?;
            }
            Ok(())
        });
    }
    simulation.run().unwrap();
    let runs = runs.lock().unwrap();
    assert!(runs[..30] == runs[30..] && ["a", "b", "c"].iter().all(|it| runs.contains(it)));
}

#[test]
fn unread_replies_do_not_stall_other_calls() {
    use smalti_core::streams::Raw;
    let links = smalti_sim::faults::LinkFaults::constant(SECOND / 200);
    let simulation =
        Simulation::new(0).faults(smalti_sim::faults::FaultPlan::default().with_links(links));
    let simulation = simulation.service("server", async |network| {
        let handler = network.functions().handler::<usize, Raw, ()>("download");
        let chunk = Raw::from(vec![0; 64 << 10]);
        let _handler = handler.serve_many(move |count, _| {
            futures_util::stream::iter(vec![Ok(chunk.clone()); count])
        })?;
        std::future::pending().await
    });
    let simulation = simulation.host("gateway", async |network| {
        let caller = network
            .functions()
            .caller::<usize, Raw, ()>("download")
            .build();
        let mut unread = Vec::new();
        for _ in 0..20 {
            unread.push(caller.stream(32).await?);
            sleep(SECOND / 2).await;
        }
        caller.with_timeout(SECOND).call(1).await?;
        Ok(())
    });
    simulation.without_tokio_timers().run().unwrap();
}

#[test]
fn a_stopping_handler_finishes_its_running_calls_and_loses_none() {
    let (simulation, runs) = handlers(0, &["a"], 1);
    let stopping_runs = runs.clone();
    let simulation = simulation.service("stopping", move |network| {
        let runs = stopping_runs.clone();
        async move {
            let stop = async {
                sleep(6 * SECOND).await;
                network.shutdown().await;
                Ok(())
            };
            smalti_core::select! {
                result = serve(network.clone(), "stopping", 1, runs) => result,
                result = stop => result,
            }
        }
    });
    let simulation = simulation.host("client", async |network| {
        let caller = caller(&network).build();
        sleep(5 * SECOND).await;
        let replies = futures_util::future::try_join_all([3_000; 6].map(|it| caller.call(it)));
        assert!(replies.await?.contains(&"stopping".to_owned()));
        Ok(())
    });
    simulation.run().unwrap();
    assert_eq!(runs.lock().unwrap().len(), 6);
}
