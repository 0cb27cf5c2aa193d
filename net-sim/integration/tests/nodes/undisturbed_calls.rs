//! Brief or planned disturbances, which must not fail or delay calls.

use std::time::Duration;

use futures_util::future::{join, join_all};
use smalti_core::declare::FunctionDef;
use smalti_core::functions::CallError;
use smalti_core::{Network, NetworkBuilder, function};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Nat, Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);

function!(Nap = fn(u32) -> (), "nap", idempotent);

fn simulation(seed: u64) -> Simulation {
    Simulation::new(seed)
        .with_production_settings()
        .without_tokio_timers()
}

async fn serve(network: Network, slots: usize) -> AppResult {
    let builder = Nap::handler(&network).with_max_concurrent(slots);
    let _handler = builder.serve(async |seconds, _| {
        sleep(seconds * SECOND).await;
        Ok(())
    })?;
    std::future::pending().await
}

#[test]
fn a_partition_of_a_second_fails_no_running_call() {
    let call = async |network: Network| {
        let caller = Nap::caller(&network).with_timeout(22 * SECOND).build();
        for result in join_all((0..60).map(|_| caller.call(20))).await {
            result?;
        }
        Ok(())
    };
    let simulation = simulation(0).service("handler", |network| serve(network, 100));
    let simulation = simulation
        .host("caller", call)
        .script(|control| async move {
            control.sleep(10 * SECOND).await;
            control.partition(["caller"], ["handler"]);
            control.sleep(SECOND).await;
            control.repair(["caller"], ["handler"]);
        });
    simulation.run().unwrap();
}

#[test]
fn a_call_that_times_out_in_a_queue_has_not_run() {
    let call = async |network: Network| {
        let caller = Nap::caller(&network).build();
        caller.available().await?;
        let queued = async {
            sleep(SECOND).await;
            caller.with_timeout(2 * SECOND).call(0).await
        };
        let (first, queued) = join(caller.call(6), queued).await;
        assert!(matches!(queued, Err(CallError::Busy)), "{queued:?}");
        Ok(first?)
    };
    let simulation = simulation(0).service("handler", |network| serve(network, 1));
    simulation.host("caller", call).run().unwrap();
}

#[test]
fn calls_move_to_another_relay_if_theirs_shuts_down() {
    let call = async |network: Network| {
        let caller = Nap::caller(&network).with_timeout(3 * SECOND).build();
        sleep(20 * SECOND).await;
        for _ in 0..100 {
            caller.call(0).await?;
            sleep(SECOND / 5).await;
        }
        Ok(())
    };
    let relay = async |network: Network, stops: bool| {
        sleep(30 * SECOND).await;
        if stops {
            network.shutdown().await;
        }
        std::future::pending().await
    };
    // Only one of the relays carries the connection.
    for stopped in ["relay 1", "relay 2"] {
        let mut simulation = simulation(0);
        for name in ["relay 1", "relay 2"] {
            let run = move |network| relay(network, name == stopped);
            simulation = simulation.service_with(name, NetworkBuilder::with_relaying, run);
        }
        let simulation = simulation.service("handler", |network| serve(network, 1));
        let simulation = simulation
            .host("caller", call)
            .behind("caller", Nat::Symmetric);
        simulation.behind("handler", Nat::Symmetric).run().unwrap();
    }
}

#[test]
fn the_round_trip_time_of_a_new_peer_is_known_without_a_probe() {
    let measure = async |network: Network| {
        sleep(3 * SECOND).await;
        let catalog = network.discovery().catalog();
        let rtt = catalog
            .peers()
            .next()
            .and_then(|peer| catalog.rtt(peer.id()));
        assert!(rtt.is_some_and(|it| it >= SECOND / 5), "{rtt:?}");
        Ok(())
    };
    for seed in 0..4 {
        let simulation = simulation(seed).host("a", measure).host("b", measure);
        let links =
            async |control: smalti_sim::Control| control.links(LinkFaults::constant(SECOND / 10));
        simulation.script(links).run().unwrap();
    }
}
