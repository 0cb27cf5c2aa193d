//! Benchmarks the simulator.
//!
//! ```text
//! cargo bench -p smalti-sim --bench speed -- [BENCHMARK]
//! ```
//!
//! `BENCHMARK` is `discovery`, `group` or `warm-start`. By default, all of them run.

use std::ops::Range;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::Storage;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::Simulation;

type Configure = fn(Simulation) -> Simulation;

fn main() {
    // `cargo bench` adds the option `--bench`.
    let selected = std::env::args().skip(1).find(|it| it != "--bench");
    let is_selected = |label| selected.as_deref().is_none_or(|selected| selected == label);
    if is_selected("discovery") {
        cluster("", |simulation| simulation);
        cluster(" without tokio's timers", Simulation::without_tokio_timers);
    }
    if is_selected("group") {
        group("", |simulation| simulation);
        group(" without tokio's timers", Simulation::without_tokio_timers);
    }
    if is_selected("warm-start") {
        warm_start();
    }
}

/// Benchmarks five nodes that share a map. One node writes ten times per second.
fn group(how: &str, configure: Configure) {
    const ID: StoreId = unique_id!("map of the benchmark");
    let simulation = (0..5).fold(
        Simulation::new(1).with_production_settings(),
        |simulation, number| {
            simulation.host(&format!("host-{number}"), move |network| async move {
                let map = Map::<u32, u32>::builder(&network, ID)
                    .online_writer()
                    .await?;
                for count in 0..1_000 {
                    if number == 0 {
                        map.insert(count % 10, count).await?;
                    }
                    smalti_sim::sleep(Duration::from_millis(100)).await;
                }
                Ok(())
            })
        },
    );
    measure(&format!("5 hosts with a map{how}"), &configure(simulation));
}

/// Benchmarks one write to a durable three-node map that has already received 10,000 writes. The
/// benchmark runs once from scratch and once from a warm start.
fn warm_start() {
    const ID: StoreId = unique_id!("durable map of the benchmark");
    let writing = |simulation: Simulation, keys: Range<u32>| {
        let hosts = (0..3).fold(simulation, |simulation, number| {
            let name = format!("host-{number}");
            let keys = keys.clone();
            let on_disk = |builder: NetworkBuilder| builder.with_data_dir("data");
            simulation.host_with(&name, on_disk, move |network| {
                let keys = keys.clone();
                async move {
                    let durable = CollectionConfig::default().with_storage(Storage::Durable);
                    let map = Map::builder(&network, ID)
                        .with_config(durable)
                        .online_writer()
                        .await?;
                    for key in keys.clone().filter(|_| number == 0) {
                        map.insert(key, key).await?;
                    }
                    while map.len() < keys.end as usize {
                        smalti_sim::sleep(Duration::from_millis(100)).await;
                    }
                    // Keep this node running, because the other nodes may still need it as a member
                    // of the map.
                    smalti_sim::sleep(Duration::from_secs(1)).await;
                    Ok(())
                }
            })
        });
        hosts
            .without_tokio_timers()
            .duration(Duration::from_secs(1_000))
    };
    let filled = writing(Simulation::new(0), 0..10_000).run_to_warm_start();
    let filled = filled.expect("the simulation should succeed");
    let from_scratch = writing(Simulation::new(1), 0..10_001);
    let warm = writing(Simulation::from_warm_start(&filled, 1), 10_000..10_001);
    for (how, simulation) in [("from scratch", from_scratch), ("from a warm start", warm)] {
        let begin = real_time();
        simulation.run().expect("the simulation should succeed");
        println!(
            "a write after 10,000 others, {how}: {:.1?}",
            real_time() - begin
        );
    }
}

/// Benchmarks nodes that discover each other and then stay idle.
fn cluster(how: &str, configure: Configure) {
    for hosts in [2, 4, 8, 10, 16] {
        let simulation = (0..hosts).fold(
            Simulation::new(1).with_production_settings(),
            |simulation, number| {
                simulation.host(
                    &format!("host-{number}"),
                    move |network: Network| async move {
                        let mut catalog = network.discovery().catalog_watch();
                        catalog
                            .wait_for(|catalog| catalog.peers_count() == hosts - 1)
                            .await?;
                        Ok(())
                    },
                )
            },
        );
        let simulation = configure(simulation)
            .duration(Duration::from_secs(120))
            .script(|control| async move { control.sleep(Duration::from_secs(100)).await });
        measure(&format!("{hosts} hosts{how}"), &simulation);
    }
}

fn measure(label: &str, simulation: &Simulation) {
    let begin = real_time();
    let report = simulation.run().expect("the simulation should succeed");
    let elapsed = (real_time() - begin).as_nanos().max(1);
    println!(
        "{label}: {} simulated seconds per real second, {} events, hash {:016x}",
        u128::from(report.time.as_nanos()) / elapsed,
        report.events,
        report.trace_hash
    );
}

#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "measures the simulator from outside"
)]
fn real_time() -> std::time::Instant {
    std::time::Instant::now()
}
