//! Nodes that have just met their first peer, or have found none.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_core::Backend;
use smalti_core::NetworkBuilder;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::discovery::{BootstrapPeer, PeerAddr};
use smalti_core::groups::GroupKey;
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

const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const OTHER_SECRET: &str = "fedcba9876543210fedcba9876543210fedcba9876543210fedcba9876543210";

/// The error and the warnings of a client that has tried to open a map.
struct ClientReport {
    error: Option<String>,
    warnings: String,
}

/// Connects a client to a server whose network and map both use [`SECRET`].
fn connect_client(network_secret: &'static str, map_secret: &'static str) -> ClientReport {
    let config =
        |secret: &str| CollectionConfig::default().with_secret(GroupKey::from_secret(secret));
    let server = move |network| async move {
        let map = Map::<u8, u8>::builder(&network, "map").with_config(config(SECRET));
        let _map = map.online_writer().await?;
        std::future::pending().await
    };
    let configure = move |builder: NetworkBuilder| {
        let peers = ["192.168.200.200:1", "unknown.example:1"];
        let peers = peers.map(|peer| peer.parse::<BootstrapPeer>().expect("a valid address"));
        let builder = builder.with_network_secret(network_secret);
        peers
            .into_iter()
            .fold(builder, NetworkBuilder::with_bootstrap)
    };
    let error = Rc::new(Cell::new(None));
    let shared = error.clone();
    let client = move |network| {
        let error = shared.clone();
        async move {
            let map = Map::<u8, u8>::builder(&network, "map").with_config(config(map_secret));
            error.set(map.client().await.err().map(|error| error.to_string()));
            sleep(Duration::from_secs(15)).await;
            Ok(())
        }
    };
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .duration(Duration::from_secs(120))
        .service_with(
            "server",
            |it| {
                it.with_network_secret(SECRET)
                    .with_bootstrap_wait(Duration::ZERO)
            },
            server,
        )
        .host_with("client", configure, client);
    ClientReport {
        warnings: warnings(|| drop(simulation.run().expect("the client finishes"))),
        error: error.take(),
    }
}

#[test]
fn a_node_without_peers_reports_the_error_of_each_bootstrap_peer() {
    let ClientReport { error, warnings } = connect_client(OTHER_SECRET, SECRET);
    let line = |text| {
        warnings
            .lines()
            .rfind(|it| it.contains(text) && it.contains("bootstrap="))
    };
    for text in [line("no peer found").unwrap(), &error.unwrap()] {
        for cause in [
            ": refused (",
            "the network id or secret differs",
            "192.168.200.200:1: unreachable (",
            "unknown.example:1: unresolved (",
        ] {
            assert!(text.contains(cause), "{text}");
        }
    }
    assert!(warnings.contains("this node knows no peer"), "{warnings}");
}

#[test]
fn a_client_with_a_wrong_group_secret_names_it() {
    let ClientReport { error, warnings } = connect_client(SECRET, OTHER_SECRET);
    for text in [error.unwrap(), warnings] {
        assert!(text.contains("name, kind and group secret"), "{text}");
    }
    let ClientReport { error, warnings } = connect_client(SECRET, SECRET);
    assert_eq!(error, None, "{warnings}");
    assert!(!warnings.contains("found"), "{warnings}");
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
