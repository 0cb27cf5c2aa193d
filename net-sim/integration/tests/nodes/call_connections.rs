//! Tests calls whose connection closes, and the availability of handlers without a connection.

use std::future::pending;
use std::time::Duration;

use smalti_core::declare::FunctionDef;
use smalti_core::{Network, function};
use smalti_sim::faults::{FaultPlan, LinkFaults};
use smalti_sim::{AppResult, Simulation, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

function!(Ping = fn(()) -> (), "ping");

/// Returns a simulation with an RTT of 80 ms.
fn simulation(seed: u64) -> Simulation {
    let links = LinkFaults::constant(40 * MILLISECOND);
    Simulation::new(seed)
        .with_production_settings()
        .without_tokio_timers()
        .duration(600 * SECOND)
        .faults(FaultPlan::default().with_links(links))
}

async fn serve(network: Network) -> AppResult {
    let _handler = Ping::handler(&network).serve(async |(), _| Ok(()))?;
    pending().await
}

#[test]
fn a_call_that_meets_the_close_of_an_idle_connection_succeeds() {
    let call = async |network: Network| {
        let ping = Ping::caller(&network).build();
        for is_streamed in [false, true] {
            for pause in (9_950..10_200).step_by(30) {
                // The unread reply keeps the connection in use at the caller, but not at the
                // handler.
                let _replies = ping.stream(()).await?;
                sleep(pause * MILLISECOND).await;
                match is_streamed {
                    true => drop(ping.stream(()).await?),
                    false => ping.call(()).await?,
                }
                sleep(3 * SECOND).await;
            }
        }
        Ok(())
    };
    let simulation = simulation(0).service("handler", serve);
    simulation.host("caller", call).run().unwrap();
}

#[test]
fn a_call_after_a_long_pause_uses_a_new_connection() {
    let call = async |network: Network| {
        let ping = Ping::caller(&network).build();
        let start = network.clock().now();
        sleep(4 * SECOND).await;
        ping.call(()).await?;
        // The timer expires during the pause.
        sleep((start + 5 * SECOND + MILLISECOND).since(network.clock().now())).await;
        assert!(network.clock().now().since(start) > 15 * SECOND);
        Ok(ping.call(()).await?)
    };
    for seed in 0..4 {
        let simulation = simulation(seed).service("handler", serve);
        let simulation = simulation.host("caller", call).script(async |control| {
            control.sleep(4_900 * MILLISECOND).await;
            control.pause("caller");
            control.sleep(15 * SECOND).await;
            control.resume("caller");
        });
        simulation.run().unwrap();
    }
}

#[test]
fn a_call_to_a_restarted_handler_uses_a_new_connection() {
    let call = async |network: Network| {
        let ping = Ping::caller(&network).build();
        sleep(4 * SECOND).await;
        ping.call(()).await?;
        // The handler has rejoined by then, but no keep-alive has revealed the dead connection.
        sleep(1_500 * MILLISECOND).await;
        Ok(ping.call(()).await?)
    };
    let simulation = simulation(0).with_stable_keys().host("caller", call);
    let simulation = simulation.service("handler", serve);
    let simulation = simulation.script(async |control| {
        control.sleep(5 * SECOND).await;
        control.crash("handler");
        control.restart("handler");
    });
    simulation.run().unwrap();
}

#[test]
fn neither_an_unread_reply_nor_a_crashed_caller_delays_a_shutdown() {
    let handle = async |network: Network| {
        let _handler = Ping::handler(&network).serve(async |(), _| Ok(()))?;
        sleep(6 * SECOND).await;
        Ok(timeout(4 * SECOND, network.shutdown())
            .await
            .ok_or("slow")?)
    };
    let call = async |network: Network| {
        let ping = Ping::caller(&network).build();
        let _replies = ping.stream(()).await?;
        loop {
            if let Err(error) = ping.call(()).await {
                assert!(!error.may_have_applied(), "{error}");
            }
        }
    };
    let simulation = simulation(0).host("handler", handle);
    let simulation = simulation.service("alive", call).service("crashed", call);
    let simulation = simulation.script(async |control| {
        control.sleep(5 * SECOND).await;
        control.crash("crashed");
    });
    simulation.run().unwrap();
}

#[test]
fn an_unreachable_handler_is_unavailable_until_it_announces_itself_again() {
    let watch = async |network: Network| {
        let ping = Ping::caller(&network).build();
        let discovery = network.discovery();
        ping.available().await?;
        let handler = *discovery.catalog().peers().next().ok_or("no peer")?.id();
        assert!(discovery.is_live(&handler));
        timeout(35 * SECOND, ping.when().unavailable())
            .await
            .ok_or("still available")??;
        assert!(discovery.catalog().get(&handler).is_some() && !discovery.is_live(&handler));
        timeout(60 * SECOND, ping.available())
            .await
            .ok_or("still unavailable")??;
        assert!(discovery.is_live(&handler));
        Ok(())
    };
    let simulation = simulation(0).service("handler", serve);
    let simulation = simulation.host("caller", watch).script(async |control| {
        control.sleep(10 * SECOND).await;
        control.partition("caller", "handler");
        control.sleep(30 * SECOND).await;
        control.repair_all();
    });
    simulation.run().unwrap();
}
