//! Tests local discovery between nodes that have no bootstrap addresses.

use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::Backend;
use smalti_core::collections::Map;
use smalti_core::discovery::BootstrapPeer;
use smalti_core::internal::with_unused_key;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation, check};

const FIRST_MAP: StoreId = unique_id!("said");
const SECOND_MAP: StoreId = unique_id!("heard");
const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Creates hosts that start at the times in `starts` and then run `app`.
fn hosts<F>(
    seed: u64,
    starts: &[Duration],
    app: impl Fn(Network, &'static str) -> F + Clone + 'static,
) -> Simulation
where
    F: Future<Output = AppResult> + 'static,
{
    let simulation = Simulation::new(seed).duration(Duration::from_secs(60));
    let mut simulation = simulation.without_bootstrap();
    for (index, (name, starts)) in (0..).zip(HOSTS.iter().zip(starts)) {
        let key = simulation.secret_key(name);
        let app = app.clone();
        let starts = *starts;
        let address = ([192, 168, 0, 1 + index], 4_400).into();
        simulation = simulation.host_on_runtime(name, move |runtime: Arc<dyn Backend>| {
            let key = key.clone();
            let app = app.clone();
            async move {
                let starts = runtime.now() + starts;
                runtime.sleep_until(starts, "start").await;
                let builder = with_unused_key(NetworkBuilder::new("simulation"), key);
                let node = builder.with_addresses([address]).build_on(runtime);
                app(node.await?, name).await
            }
        });
    }
    simulation
}

#[test]
fn bootstrap_peer_is_found_by_id_alone() {
    const NAMES: [&str; 2] = ["first", "second"];
    let simulation = Simulation::new(6).without_bootstrap();
    let first = simulation.peer_id(NAMES[0]);
    let simulation = NAMES.iter().fold(simulation, |simulation, name| {
        let key = simulation.secret_key(name);
        simulation.host_on_runtime(name, move |runtime: Arc<dyn Backend>| {
            let key = key.clone();
            async move {
                let mut builder = with_unused_key(NetworkBuilder::new("simulation"), key.clone());
                if key.peer_id() != first {
                    builder = builder.with_bootstrap(first.to_string().parse::<BootstrapPeer>()?);
                }
                let network = builder.build_on(runtime).await?;
                let first_map = Map::<String, u32>::builder(&network, FIRST_MAP)
                    .online_writer()
                    .await?;
                first_map
                    .insert(network.local().id().to_string(), 1)
                    .await?;
                while first_map.view().len() < NAMES.len() {
                    network.clock().sleep(Duration::from_millis(50)).await;
                }
                Ok(())
            }
        })
    });
    simulation
        .run()
        .expect("the nodes should discover each other");
}

#[cfg(feature = "long")]
#[test]
fn nodes_that_start_together_lose_no_writes() {
    check(5, |seed| {
        let count = 2 + seed as usize % 4;
        let spread = Duration::from_secs(seed % 5);
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let starts: Vec<Duration> = (0..count)
            .map(|_| spread.mul_f64(rng.random::<f64>()))
            .collect();
        hosts(seed, &starts, move |network, name| async move {
            let first_map = Map::<String, u32>::builder(&network, FIRST_MAP)
                .online_writer()
                .await?;
            first_map.insert(name.to_owned(), 1).await?;
            // If two groups were created, the writes of one would be discarded.
            while first_map.view().len() < count {
                network.clock().sleep(Duration::from_millis(50)).await;
            }
            assert!(first_map.take_generation_changes().is_empty(), "{name}");
            network.clock().sleep(Duration::from_secs(5)).await;
            assert_eq!(first_map.view().len(), count, "{name}");
            Ok(())
        })
    });
}

#[test]
fn remaining_nodes_create_groups_after_first_node_leaves() {
    let starts = [0, 3, 4].map(Duration::from_secs);
    let simulation = hosts(1, &starts, move |network, name| async move {
        let first_map = Map::<String, u32>::builder(&network, FIRST_MAP)
            .online_writer()
            .await?;
        first_map.insert(name.to_owned(), 1).await?;
        while first_map.view().len() < starts.len() {
            network.clock().sleep(Duration::from_millis(50)).await;
        }
        if name == HOSTS[0] {
            network.clock().sleep(Duration::from_secs(1)).await;
            network.shutdown().await;
            return Ok(());
        }
        network.clock().sleep(Duration::from_secs(2)).await;
        // This collection does not exist yet.
        let second_map = Map::<String, u32>::builder(&network, SECOND_MAP)
            .online_writer()
            .await?;
        second_map.insert(name.to_owned(), 1).await?;
        while second_map.view().len() < 2 {
            network.clock().sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    });
    simulation
        .run()
        .expect("the remaining nodes act as the bootstrap list");
}
