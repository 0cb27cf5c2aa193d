//! Tests of hosts, faults and failures, with applications on full nodes.

use std::time::Duration;

use smalti_core::Network;

use crate::cluster::{AppResult, Cause, Simulation};
use crate::faults::FaultPlan;

async fn wait_for_peers(network: Network, others: usize) -> AppResult {
    let mut catalog = network.discovery().catalog_watch();
    catalog
        .wait_for(|catalog| catalog.peers_count() == others)
        .await?;
    Ok(())
}

pub(in crate::cluster) fn nodes(seed: u64, count: usize) -> Simulation {
    (0..count).fold(Simulation::new(seed), |simulation, number| {
        simulation.host(&format!("node-{number}"), move |network| {
            wait_for_peers(network, count - 1)
        })
    })
}

#[test]
fn discovery_is_deterministic() {
    let report = nodes(1, 4).run_twice().unwrap();
    assert!(
        report.time < crate::time::SimTime::from(Duration::from_secs(5)),
        "{}",
        report.time
    );
}

#[test]
fn nodes_rediscover_each_other_after_faults_end() {
    for seed in 0..smalti_base::by_tier(1, 12) {
        let plan = FaultPlan::for_seed(seed);
        let simulation = (0..4)
            .fold(Simulation::new(seed), |simulation, number| {
                simulation.service(&format!("node-{number}"), |network| {
                    wait_for_peers(network, 3)
                })
            })
            // The catalog would otherwise list both ids of a restarted node for five minutes.
            .with_stable_keys()
            .faults(FaultPlan { spared: 1, ..plan })
            .faults_until(Duration::from_secs(30))
            .script(|control| async move {
                control.sleep(Duration::from_secs(31)).await;
                for number in 0..4 {
                    let name = format!("node-{number}");
                    control.wait_until(|| control.has_finished(&name)).await;
                }
            });
        if let Err(error) = simulation.run() {
            panic!("{error}");
        }
    }
}

#[test]
#[expect(
    clippy::disallowed_types,
    reason = "applications may read tokio's clock"
)]
fn busy_loop_names_its_host() {
    let simulation = Simulation::new(9)
        .service("idle", |_| std::future::pending())
        .host("busy", |_| async {
            let begun = tokio::time::Instant::now();
            while begun.elapsed() < Duration::from_millis(100) {
                tokio::task::yield_now().await;
            }
            Ok(())
        });
    let cause = simulation.run().unwrap_err().cause;
    assert!(
        matches!(&cause, Cause::BusyLoop { host } if host == "busy"),
        "{cause}"
    );
}

#[test]
fn buggify_fires_only_in_some_seeded_runs() {
    assert!((0..1_000).all(|_| !smalti_core::buggify("a small batch")));
    let happened = |seed| {
        let simulation = Simulation::new(seed).host("a", |_| async {
            let _: Vec<bool> = (0..100)
                .map(|_| smalti_core::buggify("a small batch"))
                .collect();
            Ok(())
        });
        let report = simulation.run_twice().unwrap();
        let texts = report.operations.iter().map(|it| &*it.text);
        assert!(texts.clone().all(|text| text == "buggify: a small batch"));
        texts.count()
    };
    let live: Vec<usize> = (0..40).map(happened).filter(|count| *count > 0).collect();
    assert!((4..=18).contains(&live.len()), "{live:?}");
    assert!(
        live.iter().all(|count| (10..=45).contains(count)),
        "{live:?}"
    );
}

#[test]
fn report_lists_the_faults_without_effect() {
    let simulation = Simulation::new(5)
        .service("a", |_| std::future::pending())
        .service("b", |_| std::future::pending())
        .script(|control| async move {
            control.sleep(Duration::from_secs(5)).await;
            control.partition("a", "b");
            control.sleep(Duration::from_secs(5)).await;
            control.repair_all();
            control.pause("a");
            control.sleep(Duration::from_secs(5)).await;
            control.resume("a");
            control.fill_disk("a");
            control.crash("b");
            control.sleep(Duration::from_secs(1)).await;
            control.crash("b");
            control.partition("a", "b");
            control.sleep(Duration::from_millis(1)).await;
        });
    let report = simulation.run().unwrap();
    let idle: Vec<String> = report
        .idle_faults()
        .map(|it| it.fault.to_string())
        .collect();
    // No host writes to its disk, the second crash hits a host that is already down, and the second
    // partition is injected too late.
    assert_eq!(
        idle,
        ["fill the disk of n0", "crash n1", "partition n0 | n1"]
    );
}
