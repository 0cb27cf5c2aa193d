//! The start times of an application with the recommended settings.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::Storage;
use smalti_core::leases::Leases;
use smalti_sim::{AppResult, Deployment, Replica, Simulation};
use smalti_sim_tests::deployments::{Operation, Setup};

use crate::{durable, page, run, seconds};

/// The time from the start of each process until it had opened everything.
type Starts = Rc<RefCell<Vec<Duration>>>;

/// Opens ten durable collections in sequence, and then opens leases.
async fn app(network: Network, replica: Replica, starts: Starts) -> AppResult {
    let clock = network.clock();
    let began = clock.now();
    let mut maps = Vec::new();
    for number in 0..10 {
        let id = StoreId::from(format!("map {number}").as_str());
        let config = CollectionConfig::default().with_storage(Storage::Durable);
        maps.push(Map::<u8, u8>::online_writer_with_config(&network, id, config).await?);
    }
    let _leases: Leases<String> = Leases::open(&network, "leader").await?;
    starts.borrow_mut().push(clock.now().since(began));
    replica.terminated().await;
    network.shutdown().await;
    Ok(())
}

/// Returns the slowest process of the first start, and that of a full restart.
fn slowest_starts(seed: u64) -> [Duration; 2] {
    let starts = Starts::default();
    let (written, read) = (starts.clone(), starts.clone());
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
            let shop = control.deployment("shop");
            control.wait_until(|| starts.borrow().len() == 3).await;
            control.sleep(seconds(5)).await;
            shop.full_restart(seconds(5)).await;
            control.wait_until(|| starts.borrow().len() == 6).await;
        }
    });
    simulation.run().unwrap_or_else(|error| panic!("{error}"));
    let starts = starts.take();
    [&starts[..3], &starts[3..]].map(|times| times.iter().copied().max().unwrap_or_default())
}

#[track_caller]
fn assert_target(title: &str, target: Duration, measured: impl Iterator<Item = Duration>) {
    let mut measured: Vec<_> = measured.collect();
    measured.sort();
    let (median, max) = (measured[measured.len() / 2], measured[measured.len() - 1]);
    let values = [target, median, max].map(|it| format!("{:.1}", it.as_secs_f64()));
    page::record(title, &values.join(" | "));
    assert!(max < target, "{title}: {measured:?}");
}

#[test]
fn the_first_start_and_a_full_restart_are_fast() {
    let starts: Vec<_> = page::seeds().map(slowest_starts).collect();
    let [first, restart] = [0, 1].map(|index| starts.iter().map(move |times| times[index]));
    assert_target(
        "First start with ten collections and leases",
        seconds(2),
        first,
    );
    assert_target(
        "Full restart with ten collections and leases",
        seconds(3),
        restart,
    );
}

#[test]
fn a_planned_restart_pauses_writes_briefly() {
    let setup = Setup {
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
