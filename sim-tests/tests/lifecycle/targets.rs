//! The start times of an application with the recommended settings.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::Storage;
use smalti_core::leases::Leases;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Deployment, Replica, Simulation};
use smalti_sim_tests::deployments::{DeploymentSetup, Operation};

use crate::lifecycle::{durable, millis, page, run, run_with_log, seconds};

/// The wall-clock times of one process. The clocks of all hosts agree.
#[derive(Clone, Copy)]
struct Start {
    began: u64,
    has_collections: u64,
    has_leases: u64,
}

type Starts = Rc<RefCell<Vec<Start>>>;

/// Opens ten durable collections in sequence, and then opens leases.
async fn app(network: Network, replica: Replica, starts: Starts) -> AppResult {
    let now = || network.clock().wall().as_micros();
    let began = now();
    let mut maps = Vec::new();
    for number in 0..10 {
        let id = StoreId::from(format!("map {number}").as_str());
        let config = CollectionConfig::default().with_storage(Storage::Durable);
        maps.push(
            Map::<u8, u8>::builder(&network, id)
                .with_config(config)
                .online_writer()
                .await?,
        );
    }
    let has_collections = now();
    let in_memory = CollectionConfig::default().with_storage(Storage::InMemory);
    let leases = Leases::<String>::builder(&network, "leader").with_config(in_memory);
    let _leases = leases.online_writer().await?;
    starts.borrow_mut().push(Start {
        began,
        has_collections,
        has_leases: now(),
    });
    replica.terminated().await;
    network.shutdown().await;
    Ok(())
}

/// Returns the time from the start of the last process until all have reached `stage`.
fn duration(starts: &[Start], stage: fn(&Start) -> u64) -> Duration {
    let last = |time: fn(&Start) -> u64| starts.iter().map(time).max().unwrap_or_default();
    Duration::from_micros(last(stage) - last(|start| start.began))
}

/// Returns two durations: the time until the collections are open at the first start, and the time
/// until the leases are open too after a full restart.
fn start_and_restart(seed: u64, links: LinkFaults) -> [Duration; 2] {
    let starts = Starts::default();
    let written = starts.clone();
    let read = starts.clone();
    let shop = Deployment::new("shop", move |network, replica| {
        app(network, replica, written.clone())
    })
    .with_disks()
    .configure(|builder, _| builder.with_bootstrap_wait(Duration::ZERO));
    let simulation = Simulation::new(seed)
        .without_tokio_timers()
        .deployment(shop);
    let simulation = simulation.script(move |control| {
        let starts = read.clone();
        async move {
            control.links(links);
            control.wait_until(|| starts.borrow().len() == 3).await;
            control.sleep(seconds(5)).await;
            control.deployment("shop").full_restart(seconds(5)).await;
            control.wait_until(|| starts.borrow().len() == 6).await;
        }
    });
    run_with_log(&simulation).unwrap_or_else(|error| panic!("{error}"));
    let starts = starts.take();
    [
        duration(&starts[..3], |it| it.has_collections),
        duration(&starts[3..], |it| it.has_leases),
    ]
}

#[track_caller]
fn assert_target(title: &str, target: Duration, measured: impl Iterator<Item = Duration>) {
    let mut measured: Vec<_> = measured.collect();
    measured.sort();
    let median = measured[measured.len() / 2];
    let max = measured[measured.len() - 1];
    let values = [target, median, max].map(|it| format!("{:.1}", it.as_secs_f64()));
    page::record(title, &values.join(" | "));
    assert!(max < target, "{title}: {measured:?}");
}

#[test]
fn the_first_start_and_a_full_restart_are_fast() {
    let links = LinkFaults::constant(millis(2));
    let starts: Vec<_> = page::seeds()
        .map(|seed| start_and_restart(seed, links))
        .collect();
    let [first, restart] = [0, 1].map(|index| starts.iter().map(move |times| times[index]));
    assert_target("First start with ten collections", seconds(2), first);
    assert_target(
        "Full restart with ten collections and leases",
        seconds(3),
        restart,
    );
}

#[test]
fn a_planned_restart_pauses_writes_briefly() {
    let setup = DeploymentSetup {
        groups: vec![Storage::Durable, Storage::default()],
        ..durable()
    };
    let pauses = page::seeds().flat_map(|seed| {
        run(seed, &setup, async |cluster| {
            cluster.perform(&Operation::FirstStart).await?;
            cluster.perform(&Operation::RollingUpdate).await
        })
    });
    let pauses = pauses.map(|group| group.outage);
    assert_target(
        "Pause of writes during a rolling restart",
        seconds(1),
        pauses,
    );
}
