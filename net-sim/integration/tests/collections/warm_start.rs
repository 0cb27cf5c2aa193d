//! Tests warm starts, in which many seeds continue from a map that one run has filled.

use std::collections::BTreeSet;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::collections::{CollectionConfig, Writer};
use smalti_core::groups::Storage;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::time::EPOCH;
use smalti_sim::{AppResult, Simulation, WarmStart, sleep};

use crate::collections::{Numbers, keep_open};

const ID: StoreId = unique_id!("map that is filled once");
const HOSTS: [&str; 3] = ["a", "b", "c"];
const FILLED: u32 = 100;
/// The time that a run waits after writing, so that all writers become voters.
const SETTLE_TIME: Duration = Duration::from_secs(20);

fn on_disk(builder: NetworkBuilder) -> NetworkBuilder {
    builder.with_data_dir("data")
}

async fn open(
    network: &Network,
) -> Result<Writer<Numbers>, Box<dyn std::error::Error + Send + Sync>> {
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    Ok(Numbers::builder(network, ID)
        .with_config(config)
        .online_writer()
        .await?)
}

/// Adds the hosts. The first runs `app`, and the others are idle writers.
fn with_hosts<F>(simulation: Simulation, app: impl Fn(Network) -> F + 'static) -> Simulation
where
    F: Future<Output = AppResult> + 'static,
{
    let first = simulation.host_with(HOSTS[0], on_disk, app);
    HOSTS[1..].iter().fold(first, |simulation, name| {
        simulation.service_with(name, on_disk, async |network| {
            keep_open(open(&network).await?).await
        })
    })
}

fn filling(simulation: Simulation) -> Simulation {
    with_hosts(simulation, async |network| {
        let map = open(&network).await?;
        for key in 0..FILLED {
            map.insert(key, key).await?;
        }
        sleep(SETTLE_TIME).await;
        Ok(())
    })
}

/// Creates a run that inserts one key and expects `others` existing keys.
fn adding(warm_start: &WarmStart, seed: u32, others: u32) -> Simulation {
    let simulation = Simulation::from_warm_start(warm_start, seed.into());
    with_hosts(simulation, move |network| async move {
        assert!(network.clock().wall().since(EPOCH) > SETTLE_TIME);
        let map = open(&network).await?;
        assert_eq!(map.status().voters.len(), HOSTS.len());
        map.insert(FILLED + seed, 0).await?;
        assert_eq!(map.len(), others as usize + 1);
        assert!((0..FILLED).all(|key| map.get(&key) == Some(key)));
        Ok(())
    })
}

#[test]
fn each_seed_sees_warm_start_but_no_writes_of_other_seeds() {
    let first = filling(Simulation::new(7).network("filled"));
    let warm_start = first.run_to_warm_start().unwrap();
    let hashes: BTreeSet<u64> = (0..5)
        .map(|seed| adding(&warm_start, seed, FILLED))
        .inspect(|next| assert_eq!(next.peer_id("b"), first.peer_id("b")))
        .map(|next| next.run_twice().unwrap().trace_hash)
        .collect();
    assert_eq!(hashes.len(), 5);

    // A failure is replayed in another process, which must recreate an identical warm start.
    let again = first.run_to_warm_start().unwrap();
    assert!(hashes.contains(&adding(&again, 3, FILLED).run().unwrap().trace_hash));
}

#[test]
fn warm_starts_can_be_chained_and_new_hosts_inherit_time() {
    let first = filling(Simulation::new(7)).run_to_warm_start().unwrap();
    let second = adding(&first, 1, FILLED).run_to_warm_start().unwrap();
    let joined = adding(&second, 2, FILLED + 1).host("new", async |network| {
        assert!(network.clock().wall().since(EPOCH) > SETTLE_TIME);
        Ok(())
    });
    joined.run().unwrap();
}

#[test]
fn a_run_that_fails_leaves_no_warm_start() {
    let fails = Simulation::new(7).host("a", async |_| Err("no data".into()));
    let error = fails.run_to_warm_start().unwrap_err();
    assert!(error.to_string().ends_with("no data"), "{error}");
}
