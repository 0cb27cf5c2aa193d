//! Tests that nodes rediscover each other after a restart.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::SecretKey;
use smalti_core::discovery::PeerAddr;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::cluster::PORT;
use smalti_sim::{AppResult, Simulation};

const DURABLE: [&str; 5] = ["a", "b", "c", "d", "e"];
const SOON: Duration = Duration::from_secs(5);

/// The number of peers in each host's catalog.
type PeerCounts = Rc<RefCell<BTreeMap<&'static str, usize>>>;

async fn watch(network: Network, name: &'static str, known: PeerCounts) -> AppResult {
    let mut catalog = network.discovery().catalog_watch();
    loop {
        let count = catalog.current().peers_count();
        known.borrow_mut().insert(name, count);
        catalog.changed().await?;
    }
}

/// Creates nodes with data directories. Their only bootstrap peer is the host "first".
fn durable_nodes(seed: u64, known: &PeerCounts) -> Simulation {
    let first = |_network| std::future::pending();
    let mut simulation = Simulation::new(seed).service("first", first);
    for name in DURABLE {
        let known = known.clone();
        simulation = simulation.service_with(
            name,
            |builder| builder.with_data_dir("data"),
            move |network| watch(network, name, known.clone()),
        );
    }
    simulation
}

#[test]
fn durable_nodes_rediscover_each_other_without_bootstrap_peer() {
    for seed in 1..=5 {
        let known = PeerCounts::default();
        let seen = known.clone();
        let simulation = durable_nodes(seed, &known).script(move |control| {
            let known = seen.clone();
            async move {
                let all_know = |count| {
                    DURABLE
                        .iter()
                        .all(|host| known.borrow().get(host) == Some(&count))
                };
                control.wait_until(|| all_know(5)).await;
                // Wait until the known peers have been persisted.
                control.sleep(Duration::from_secs(6)).await;
                control.crash("first");
                control.crash(DURABLE);
                known.borrow_mut().clear();
                control.restart(DURABLE);
                let restarted = control.elapsed();
                control.wait_until(|| all_know(4)).await;
                let elapsed = control.elapsed() - restarted;
                assert!(elapsed < SOON, "seed {seed}: {elapsed:?}");
            }
        });
        simulation.run().unwrap();
    }
}

#[test]
fn restarted_stateless_bootstrap_peer_is_rediscovered() {
    for (seed, away) in [(1, 1), (2, 20), (3, 400)] {
        let known = PeerCounts::default();
        let seen = known.clone();
        let simulation = Simulation::new(seed)
            .duration(Duration::from_secs(600))
            .service("first", {
                let known = known.clone();
                move |network| watch(network, "first", known.clone())
            })
            .service("second", |_network| std::future::pending())
            .service("third", |_network| std::future::pending())
            .script(move |control| {
                let known = seen.clone();
                async move {
                    let knows_all = || known.borrow().get("first") == Some(&2);
                    control.wait_until(knows_all).await;
                    control.crash("first");
                    known.borrow_mut().clear();
                    control.sleep(Duration::from_secs(away)).await;
                    control.restart("first");
                    let restarted = control.elapsed();
                    control.wait_until(knows_all).await;
                    let elapsed = control.elapsed() - restarted;
                    assert!(elapsed < SOON, "away {away} s: {elapsed:?}");
                }
            });
        simulation.run().unwrap();
    }
}

/// Returns the builder of a bootstrap peer that knows no other peers. `octet` is the last octet of
/// its address.
fn named_peer(octet: u8) -> NetworkBuilder {
    NetworkBuilder::new("simulation")
        .with_secret_key("named")
        .with_addresses([([192, 168, 0, octet], PORT).into()])
}

#[test]
fn bootstrap_peer_is_found_after_its_dns_name_moves() {
    // `away` is the downtime of the peer in seconds. The shortest downtime is 10 s, because it
    // takes that long to detect that the peer has failed.
    for (seed, away) in [(1, 10), (2, 13), (3, 40), (4, 400)] {
        let known = PeerCounts::default();
        let seen = known.clone();
        let id = SecretKey::from("named").peer_id();
        let bootstrap: PeerAddr = format!("{id}@seed.example:{PORT}").parse().unwrap();
        let mut simulation = Simulation::new(seed)
            .duration(Duration::from_secs(600))
            .service_with(
                "member",
                move |builder| builder.with_bootstrap(bootstrap.clone()),
                |_network| std::future::pending(),
            );
        for (name, octet) in [("here", 2), ("there", 3)] {
            let known = known.clone();
            simulation = simulation.service_with(
                name,
                move |_builder| named_peer(octet),
                move |network| watch(network, name, known.clone()),
            );
        }
        simulation = simulation.script(move |control| {
            let known = seen.clone();
            async move {
                let is_found = |host| known.borrow().get(host) == Some(&1);
                control.crash("there");
                control.point_dns("seed.example", "here");
                control.wait_until(|| is_found("here")).await;
                control.crash("here");
                control.sleep(Duration::from_secs(away)).await;
                control.point_dns("seed.example", "there");
                control.restart("there");
                let restarted = control.elapsed();
                control.wait_until(|| is_found("there")).await;
                let elapsed = control.elapsed() - restarted;
                assert!(elapsed < SOON, "away {away} s: {elapsed:?}");
            }
        });
        simulation.run().unwrap();
    }
}
