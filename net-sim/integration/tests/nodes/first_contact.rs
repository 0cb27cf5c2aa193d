//! Nodes that have just met their first peer, or have found none.

use std::sync::Arc;
use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_core::Backend;
use smalti_core::NetworkBuilder;
use smalti_core::discovery::PeerAddr;
use smalti_sim::{Simulation, sleep};

use crate::log::warnings;

fn builder() -> NetworkBuilder {
    NetworkBuilder::new("simulation").no_auto_bootstrap()
}

/// Several nodes sync their catalogs with one node, which shuts down `delay` later.
fn leave_after_first_contact(seed: u64, contacts: u16, delay: Duration) {
    let simulation = Simulation::new(seed).without_tokio_timers();
    let host = move |runtime: Arc<dyn Backend>| async move {
        let start = |port| {
            let builder = builder().with_addresses([([192, 168, 0, 1], port).into()]);
            builder.build_on(runtime.clone())
        };
        let leaver = start(5_000).await?;
        let mut others = Vec::new();
        for port in 5_001..=5_000 + contacts {
            others.push(start(port).await?);
        }
        let id = leaver.local().id();
        let address = leaver.local().addr();
        let syncs = others
            .iter()
            .map(|other| other.discovery().sync_with(address.clone()));
        futures_util::future::try_join_all(syncs).await?;
        for other in &others {
            let catalog = other.discovery().catalog();
            let name = catalog.get(&id).and_then(|entry| entry.name());
            assert_eq!(name, Some("host:5000"));
        }
        sleep(delay).await;
        leaver.shutdown().await;
        sleep(Duration::from_secs(1)).await;
        for other in &others {
            let catalog = other.discovery().catalog();
            assert!(catalog.get(&id).is_none(), "{contacts} contacts, {delay:?}");
        }
        Ok(())
    };
    let simulation = simulation.host_on_runtime("host", host);
    simulation.run().expect("every contact is notified");
}

#[test]
fn a_node_that_shuts_down_notifies_every_peer_that_has_its_entry() {
    for (seed, millis) in (0..).zip([0, 0, 10, 30, 100, 300, 1_000]) {
        for contacts in [1, 8] {
            leave_after_first_contact(seed, contacts, Duration::from_millis(millis));
        }
    }
}

/// Runs `hosts` nodes for 30 s, and returns how many warn that they have found no peer.
fn isolated(
    hosts: usize,
    configure: impl Fn(NetworkBuilder) -> NetworkBuilder + Copy + 'static,
) -> usize {
    let mut simulation = Simulation::new(1)
        .without_tokio_timers()
        .without_bootstrap();
    for host in &["a", "b"][..hosts] {
        simulation = simulation.host_with(host, configure, async |_| {
            sleep(Duration::from_secs(30)).await;
            Ok(())
        });
    }
    let log = warnings(|| drop(simulation.run().expect("the hosts finish")));
    log.matches("no peer found").count()
}

#[test]
fn a_node_warns_once_if_it_looks_for_peers_and_finds_none() {
    let absent = |builder: NetworkBuilder| {
        let address = ([192, 168, 200, 200], 1).into();
        builder.with_bootstrap(PeerAddr::new(PeerId::from_bytes([7; 32]), [address]))
    };
    assert_eq!(isolated(1, absent), 1);
    assert_eq!(isolated(1, |builder| builder), 1);
    assert_eq!(isolated(2, |builder| builder), 0);
    assert_eq!(isolated(1, NetworkBuilder::no_auto_bootstrap), 0);
}

#[test]
fn simulated_hosts_do_not_warn_about_secrets() {
    let short = |builder: NetworkBuilder| builder.with_network_secret("short");
    let simulation = Simulation::new(1)
        .without_bootstrap()
        .host("open", async |_| Ok(()))
        .host_with("closed", short, async |_| Ok(()));
    let log = warnings(|| drop(simulation.run().expect("the hosts finish")));
    assert!(!log.contains("secret"), "{log}");
}
