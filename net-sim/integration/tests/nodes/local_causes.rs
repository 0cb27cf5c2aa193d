//! Tests that warnings, errors and metrics name the faults of a node's own process and setup.

use std::cell::OnceCell;
use std::future::pending;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::collections::Map;
use smalti_core::declare::FunctionDef;
use smalti_core::functions::CallError;
use smalti_core::monitoring::MetricsSnapshot;
use smalti_core::{CollectionDef, CollectionWriter, Network, NetworkBuilder, collection, function};
use smalti_sim::disk::DiskFaults;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::log::warnings;

const SECOND: Duration = Duration::from_secs(1);

collection!(Stock = Map<u8, u8>, "stock", durable);
function!(Price = fn(u64) -> u64, "price");

const BLOCKED: &str = "runtime was blocked";
const SLOW_SYNC: &str = "slow disk sync";

fn with_disk(builder: NetworkBuilder) -> NetworkBuilder {
    builder.with_data_dir("data")
}

/// The warnings and the final metrics of a run.
struct Observed {
    log: String,
    metrics: MetricsSnapshot,
}

/// Runs `faults` against the node `a`, which writes continuously, and whose syncs take `sync`.
fn observe(sync: Duration, faults: impl AsyncFn(&Control) + Copy + 'static) -> Observed {
    let node = Rc::new(OnceCell::new());
    let started = node.clone();
    let simulation = Simulation::new(1).service_with("a", with_disk, move |network| {
        let started = started.clone();
        async move {
            let stock = Stock::online_writer(&network).await?;
            started.get_or_init(|| network.clone());
            loop {
                // A write may time out during a fault.
                let _ = stock.insert(0, 0).await;
            }
        }
    });
    let metrics = Rc::new(OnceCell::new());
    let measured = metrics.clone();
    let simulation = simulation.duration(300 * SECOND).script(move |control| {
        let node = node.clone();
        let measured = measured.clone();
        async move {
            let disk = DiskFaults::default().with_sync((sync, sync));
            control.wait_until(|| node.get().is_some()).await;
            control.disk("a").set_faults(disk);
            faults(&control).await;
            measured.get_or_init(|| node.get().expect("the node runs").metrics().read());
        }
    });
    Observed {
        log: warnings(|| drop(simulation.run().expect("the script ends"))),
        metrics: metrics.get().expect("the script has ended").clone(),
    }
}

#[test]
fn pauses_are_reported_with_a_rate_limit_and_do_not_count_as_slow_syncs() {
    let Observed { log, metrics } = observe(SECOND / 20, async |control| {
        for _ in 0..8 {
            control.sleep(SECOND).await;
            control.pause("a");
            control.sleep(3 * SECOND).await;
            control.resume("a");
        }
        control.sleep(SECOND).await;
    });
    assert_eq!(log.matches(BLOCKED).count(), 5, "{log}");
    assert_eq!(metrics.pauses.count(), 8);
    assert!((20 * SECOND..25 * SECOND).contains(&metrics.pauses.sum));
    assert_eq!(metrics.slow_syncs, Some(0), "{log}");
}

#[test]
fn only_slow_syncs_are_reported_with_a_rate_limit() {
    let wait = async |control: &Control| control.sleep(30 * SECOND).await;
    let Observed { log, metrics } = observe(SECOND * 6 / 10, wait);
    assert_eq!(log.matches(SLOW_SYNC).count(), 5, "{log}");
    assert!(metrics.slow_syncs > Some(5) && !log.contains(BLOCKED));

    let Observed { log, metrics } = observe(SECOND / 5, wait);
    assert!(metrics.slow_syncs == Some(0) && !log.contains(SLOW_SYNC));
}

#[test]
fn errors_list_the_advertised_addresses_that_were_tried() {
    const WRONG: &str = "192.0.2.1:5000";
    async fn server(network: Network) -> AppResult {
        let _handler = Price::handler(&network).serve(async |number, _| Ok(number));
        let _stock = Stock::online_writer(&network).await?;
        pending().await
    }
    let simulation = Simulation::new(1)
        .duration(300 * SECOND)
        .service("seed", |_| pending())
        .service_with(
            "server",
            |it| with_disk(it).with_advertised_addresses(WRONG.parse::<SocketAddr>()),
            server,
        )
        .host("caller", |network| async move {
            sleep(60 * SECOND).await;
            let error = Price::caller(&network).build().call(1).await.unwrap_err();
            assert!(matches!(error, CallError::Unreachable(_)), "{error}");
            assert!(error.to_string().contains(WRONG), "{error}");
            let error = Stock::client(&network).await.unwrap_err();
            assert!(error.to_string().contains(WRONG), "{error}");
            Ok(())
        })
        .script(|control| async move { control.partition("server", "caller") });
    simulation.run().unwrap();
}
