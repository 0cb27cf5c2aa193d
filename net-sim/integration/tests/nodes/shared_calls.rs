//! Tests the calls that share a stream, and those that leave it.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all, try_join_all};
use smalti_base::Mutant;
use smalti_core::Network;
use smalti_core::functions::{CallError, CallRefusal, Caller, Never};
use smalti_core::streams::Raw;
use smalti_sim::faults::{FaultPlan, LinkFaults};
use smalti_sim::{AppResult, Simulation, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Serves `echo`, and `wait`, which has one slot and sleeps for the number of seconds in its
/// request.
async fn serve(network: Network) -> AppResult {
    let echo = network.functions().handler::<Raw, Raw, Never>("echo");
    let _echo = echo.serve(|request, call| {
        let repeats = call
            .metadata
            .get("repeat")
            .map_or(1, |it| it.parse().unwrap());
        std::future::ready(Ok(Raw::from(request.repeat(repeats))))
    })?;
    let wait = network.functions().handler::<u32, (), Never>("wait");
    let _wait = wait
        .with_max_concurrent(1)
        .serve(|seconds, _| sleep(seconds * SECOND).map(Ok))?;
    std::future::pending().await
}

fn run(
    test: impl AsyncFn(Caller<Raw, Raw, Never>, Caller<u32, (), Never>) -> AppResult + Copy + 'static,
) {
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .service("server", serve);
    let simulation = simulation.host("client", move |network| async move {
        let functions = network.functions();
        test(
            functions.caller("echo").build(),
            functions.caller("wait").build(),
        )
        .await
    });
    simulation.run().unwrap();
}

#[test]
fn requests_and_replies_of_all_sizes_reach_their_calls() {
    run(async |echo, _| {
        let sizes = [0, 1, 16 << 10, (16 << 10) + 1, 100_000];
        let calls = sizes
            .into_iter()
            .flat_map(|len| [0, 1, 2].map(|repeats| (len, repeats)));
        join_all((0..).zip(calls).map(async |(byte, (len, repeats))| {
            let echo = echo.with_metadata("repeat", repeats.to_string());
            let reply = echo.call(Raw::from(vec![byte; len])).await;
            assert!(
                reply == Ok(Raw::from(vec![byte; len * repeats])),
                "{len} bytes, {repeats} times"
            );
        }))
        .await;
        let refused = echo.with_metadata("large", "x".repeat(8 << 10));
        let refusal = CallError::Rejected(CallRefusal::MetadataTooLarge);
        assert_eq!(refused.call(Raw::from(Vec::new())).await, Err(refusal));
        Ok(())
    });
}

#[test]
fn queued_calls_and_unpolled_replies_delay_no_other_call() {
    run(async |echo, wait| {
        let full = || Raw::from(vec![0; 16 << 10]);
        echo.call(full()).await?;
        let mut unpolled = Vec::from_iter((0..100).map(|_| Box::pin(echo.call(full()))));
        unpolled
            .iter_mut()
            .for_each(|it| assert!(it.now_or_never().is_none()));
        let queued = timeout(10 * SECOND, join_all((0..500).map(|_| wait.call(20))));
        let other = async {
            sleep(5 * SECOND).await;
            echo.with_timeout(SECOND).call(full()).await
        };
        join(queued, other).await.1?;
        // Dropping the calls has freed the slot and the queue.
        Ok(wait.with_timeout(SECOND).call(0).await?)
    });
}

#[test]
fn a_call_that_was_never_written_is_retried() {
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .service("server", serve);
    let simulation = simulation.host("client", async |network| {
        let wait = network.functions().caller::<u32, (), Never>("wait");
        let wait = wait.with_timeout(60 * SECOND).build();
        wait.available().await?;
        sleep(5 * SECOND).await;
        Ok(wait.call(0).await?)
    });
    let simulation = simulation.script(async |control| {
        control.sleep(4 * SECOND).await;
        control.partition("client", "server");
        control.sleep(20 * SECOND).await;
        control.repair_all();
    });
    simulation.run().unwrap();
}

/// Sends eight calls together to a function that drops its handler, and returns how many succeed.
fn successes_of_a_handler_that_drops_itself() -> usize {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.service("server", async |network| {
        let handler = Arc::new(Mutex::new(None));
        let own = handler.clone();
        let builder = network.functions().handler::<(), (), Never>("once");
        *handler.lock().unwrap() = Some(builder.serve(move |(), _| {
            drop(own.lock().unwrap().take());
            std::future::ready(Ok(()))
        })?);
        std::future::pending().await
    });
    let successes = Arc::new(Mutex::new(0));
    let reported = successes.clone();
    let simulation = simulation.host("client", move |network| {
        let reported = reported.clone();
        async move {
            let once = network.functions().caller::<(), (), Never>("once");
            let once = once.with_timeout(2 * SECOND).build();
            once.available().await?;
            for result in join_all((0..8).map(|_| once.call(()))).await {
                match result {
                    Ok(()) => *reported.lock().unwrap() += 1,
                    Err(error) => assert_eq!(error, CallError::Unavailable),
                }
            }
            Ok(())
        }
    });
    simulation.run().unwrap();
    *successes.lock().unwrap()
}

#[test]
fn a_call_with_a_slot_does_not_start_after_its_handler_was_dropped() {
    assert_eq!(successes_of_a_handler_that_drops_itself(), 1);
    Mutant::enable_on_thread(Some(Mutant::CallStartsAfterDrop));
    assert_eq!(successes_of_a_handler_that_drops_itself(), 8);
}

/// Returns a simulation with a server, on links with an RTT of 80 ms and `bandwidth` bytes per
/// second.
fn distant_server(bandwidth: u64) -> Simulation {
    let links = LinkFaults::constant(SECOND / 25).with_bandwidth(bandwidth);
    Simulation::new(1)
        .without_tokio_timers()
        .faults(FaultPlan::default().with_links(links))
        .duration(300 * SECOND)
        .service("server", serve)
}

/// Calls `echo` with a request of `len` bytes, which the reply repeats.
async fn echo(network: &Network, len: usize, repeats: usize) -> Result<(), CallError<Never>> {
    let echo = network.functions().caller::<Raw, Raw, Never>("echo");
    let echo = echo.with_timeout(250 * SECOND).build();
    let echo = echo.with_metadata("repeat", repeats.to_string());
    let reply = echo.call(Raw::from(vec![0; len])).await?;
    assert_eq!(reply.len(), len * repeats);
    Ok(())
}

#[test]
fn a_repeated_large_reply_takes_one_round_trip() {
    let simulation = distant_server(100_000_000).host("client", async |network| {
        echo(&network, 1, 200_000).await?;
        let started = network.clock().now();
        echo(&network, 1, 17_000).await?;
        let took = network.clock().now().since(started);
        assert!(took < SECOND / 8, "{took:?}");
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn slow_transfers_continue_until_their_timeout() {
    for (len, repeats) in [(1, 100_000), (100_000, 0), (100_000, 1)] {
        let simulation = distant_server(100_000).host("client", move |network| async move {
            try_join_all((0..40).map(|_| echo(&network, len, repeats))).await?;
            Ok(())
        });
        simulation.run().unwrap();
    }
}

#[cfg(feature = "long")]
#[test]
fn slow_replies_neither_fail_nor_occupy_the_slots() {
    let simulation = distant_server(100_000).host("slow", async |network| {
        try_join_all((0..300).map(|_| echo(&network, 1, 60_000))).await?;
        Ok(())
    });
    let simulation = simulation.host("other", async |network| {
        sleep(20 * SECOND).await;
        let result = timeout(2 * SECOND, echo(&network, 1, 1)).await;
        Ok(result.ok_or("the call is starved")??)
    });
    simulation.run().unwrap();
}

#[cfg(feature = "long")]
#[test]
fn unpolled_large_replies_block_no_other_call() {
    let simulation = distant_server(100_000_000).host("client", async |network| {
        echo(&network, 1, 1).await?;
        // These replies are three times the initial window of the connection.
        let mut unpolled = Vec::from_iter((0..48).map(|_| Box::pin(echo(&network, 1, 2 << 20))));
        for call in &mut unpolled {
            assert!(call.now_or_never().is_none());
        }
        sleep(20 * SECOND).await;
        for repeats in [1, 100_000, 100_000] {
            let result = timeout(SECOND, echo(&network, 1, repeats)).await;
            result.ok_or("the call is blocked")??;
        }
        try_join_all(unpolled).await?;
        Ok(())
    });
    simulation.run().unwrap();
}

#[cfg(feature = "long")]
#[test]
fn a_call_whose_header_is_delayed_by_other_streams_is_retried() {
    let simulation = distant_server(25_000).host("client", async |network| {
        echo(&network, 1, 20_000).await?;
        let wait = network.functions().caller::<u32, (), Never>("wait");
        let wait = wait.with_timeout(250 * SECOND).build();
        // Each of these calls opens a new shared stream.
        let small_calls = async {
            loop {
                wait.call(0).await?;
                sleep(3 * SECOND).await;
            }
        };
        let large_calls = try_join_all((0..256).map(|_| echo(&network, 10_000, 0)));
        smalti_core::select! {
            result = large_calls => Ok(result.map(drop)?),
            failure = small_calls => failure,
        }
    });
    simulation.run().unwrap();
}

/// Runs `calls` while a handler with replies of the requested size shuts down one second later.
fn shut_down_during(
    seed: u64,
    links: LinkFaults,
    calls: impl AsyncFn(Caller<usize, Raw, Never>) + Copy + 'static,
) {
    let simulation = Simulation::new(seed).without_tokio_timers();
    let simulation = simulation.faults(FaultPlan::default().with_links(links));
    let simulation = simulation.service("server", async |network| {
        let handler = network.functions().handler::<usize, Raw, Never>("bytes");
        let _handler = handler.serve(async |len, _| Ok(Raw::from(vec![0; len])))?;
        sleep(5 * SECOND).await;
        network.shutdown().await;
        std::future::pending().await
    });
    let simulation = simulation.host("client", move |network| async move {
        let caller = network.functions().caller("bytes").build();
        sleep(4 * SECOND).await;
        calls(caller.with_timeout(20 * SECOND)).await;
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn a_shutdown_waits_for_a_buffered_reply() {
    let links = LinkFaults::constant(SECOND / 100).with_bandwidth(50_000);
    shut_down_during(1, links, async |caller| {
        caller.call(450_000).await.unwrap();
    });
}

#[cfg(feature = "long")]
#[test]
fn a_shutdown_refuses_the_large_calls_that_are_in_transit() {
    for seed in 0..8 {
        shut_down_during(seed, LinkFaults::constant(SECOND / 500), async |caller| {
            join_all((0..16).map(async |number| {
                sleep(number * SECOND / 317).await;
                let error = loop {
                    if let Err(error) = caller.call(17_000).await {
                        break error;
                    }
                };
                assert!(!error.may_have_applied(), "{error}");
            }))
            .await;
        });
    }
}

/// The first backlog exceeds the budget of a peer, and the second one takes longer than the time
/// within which a new stream must deliver its first message.
#[cfg(feature = "long")]
#[test]
fn a_backlog_of_replies_loses_no_call() {
    for (len, calls, bandwidth) in [(16_000, 1_000, 12_500_000), (17_000, 80, 500_000)] {
        let simulation = Simulation::new(1)
            .without_tokio_timers()
            .service("server", serve);
        let simulation = simulation.host("client", move |network| async move {
            let caller = |()| {
                let caller = network
                    .functions()
                    .caller::<Raw, Raw, Never>("echo")
                    .build();
                caller.with_metadata("repeat", len.to_string())
            };
            let callers = [(); 3].map(caller);
            let all = callers
                .iter()
                .flat_map(|it| (0..calls).map(|_| it.call(Raw::from(vec![0]))));
            try_join_all(all).await?;
            Ok(())
        });
        let links = LinkFaults::constant(SECOND / 200).with_bandwidth(bandwidth);
        let faults = FaultPlan::default().with_links(links);
        simulation.faults(faults).run().unwrap();
    }
}
