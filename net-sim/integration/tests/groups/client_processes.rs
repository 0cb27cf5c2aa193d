//! Tests the cost of clients that are idle, or that exit without a shutdown.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{Gateway, Storage};
use smalti_core::leases::Leases;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::log::capture;

const SERVERS: [&str; 3] = ["a", "b", "c"];
const SECOND: Duration = Duration::from_secs(1);
/// The time by which the cluster has formed.
const FORMED: Duration = Duration::from_secs(20);

type LockClient = Leases<u8, (), Gateway>;

async fn server(network: Network) -> AppResult {
    let durable = CollectionConfig::default().with_storage(Storage::Durable);
    let builder = Leases::<u8>::builder(&network, "locks").with_config(durable);
    let _locks = builder.online_writer().await?;
    std::future::pending().await
}

fn cluster() -> Simulation {
    let simulation = Simulation::new(1)
        .with_production_settings()
        .without_tokio_timers()
        .duration(1_000 * SECOND);
    let add = |simulation: Simulation, name| {
        simulation.service_with(name, |it| it.with_data_dir("data"), server)
    };
    SERVERS.into_iter().fold(simulation, add)
}

/// Runs `test` on a client. The test receives a function that crashes the client's gateway.
fn with_client(test: impl AsyncFn(&Control, &LockClient, &dyn Fn()) -> AppResult + Copy + 'static) {
    let simulation = cluster().with_stable_keys();
    let ids = SERVERS.map(|name| Some(simulation.peer_id(name)));
    let control = Rc::new(OnceCell::new());
    let of_script = control.clone();
    let simulation = simulation.script(move |control| {
        of_script.get_or_init(|| control);
        std::future::ready(())
    });
    let network = Rc::new(OnceCell::new());
    let of_service = network.clone();
    let simulation = simulation.service("client", move |network| {
        of_service.get_or_init(|| network);
        std::future::pending()
    });
    let simulation = simulation.client("test", move || {
        let control = control.clone();
        let network = network.clone();
        async move {
            sleep(FORMED).await;
            let control = control.get().expect("the script has started");
            let network = network.get().expect("the node has started");
            let locks = Leases::<u8>::builder(network, "locks").client().await?;
            let crash_gateway = || {
                let gateway = ids.iter().position(|id| *id == locks.peer());
                control.crash(SERVERS[gateway.expect("the client has a gateway")]);
            };
            test(control, &locks, &crash_gateway).await
        }
    });
    simulation.run().expect("the test passes");
}

#[test]
fn a_client_that_holds_a_lease_probes_its_gateway() {
    with_client(async |_, locks, crash_gateway| {
        let _lease = locks.lock(0).await?;
        // The gateway's heartbeat ends the probes for the request, and no renewal is due yet.
        sleep(2 * SECOND + SECOND / 10).await;
        let crashed = locks.peer();
        crash_gateway();
        sleep(SECOND).await;
        assert_ne!(locks.peer(), crashed);
        Ok(())
    });
}

#[test]
fn an_idle_client_probes_its_gateway_only_for_its_next_request() {
    with_client(async |control, locks, crash_gateway| {
        drop(locks.lock(0).await?);
        sleep(30 * SECOND).await;
        let crashed = locks.peer();
        crash_gateway();
        sleep(SECOND).await;
        assert_eq!(locks.peer(), crashed, "the idle client has sent probes");
        let start = control.elapsed();
        let _lease = locks.lock(0).await?;
        let elapsed = control.elapsed() - start;
        assert!(elapsed < SECOND, "{elapsed:?}");
        Ok(())
    });
}

#[test]
fn clients_that_exit_do_not_fill_the_log() {
    let simulation = cluster().service("job", async |network| {
        let locks = Leases::<u8>::builder(&network, "locks").client().await?;
        let _lease = locks.try_lock(0).await?;
        std::future::pending().await
    });
    let simulation = simulation.script(async |control| {
        control.crash("job");
        control.sleep(FORMED + 60 * SECOND).await;
        tracing::info!("SCRIPT");
        for _ in 0..50 {
            control.restart("job");
            control.sleep(SECOND).await;
            control.crash("job");
        }
        // The entries of all jobs expire.
        control.sleep(330 * SECOND).await;
    });
    let log = capture(tracing::Level::INFO, || {
        simulation.run().expect("the script ends");
    });
    let (_, log) = log.split_once("SCRIPT").expect("the script has run");
    let lines: Vec<_> = log
        .lines()
        .filter(|it| it.contains(" s a  INFO peer "))
        .collect();
    assert_eq!(lines.len(), 10, "five arrivals and departures: {lines:#?}");
}
