//! Nodes over real QUIC, in one process.

use std::time::Duration;

use smalti::Network;
use smalti::discovery::{Config, PeerAddr};

use crate::nodes::bounded;

#[tokio::test]
async fn a_node_needs_neither_peers_nor_configuration() {
    let network = bounded(Network::builder("alone").no_auto_bootstrap().build())
        .await
        .unwrap();
    assert_eq!(network.network_id(), "alone".into());
    assert!(!network.local().addresses().is_empty());
    bounded(network.shutdown()).await;
}

#[tokio::test]
async fn node_without_peers_shuts_down_immediately() {
    let config = Config::builder().with_graceful_departure_window(Duration::from_secs(3_600));
    let network = Network::builder("alone")
        .no_auto_bootstrap()
        .with_discovery(config)
        .build()
        .await
        .unwrap();
    bounded(network.shutdown()).await;
}

#[tokio::test]
async fn nodes_discover_each_other_and_detect_departures() {
    let a = Network::builder("pair")
        .no_auto_bootstrap()
        .build()
        .await
        .unwrap();
    let config = Config::builder().with_bootstrap(a.local().addr());
    let b = Network::builder("pair")
        .no_auto_bootstrap()
        .with_discovery(config)
        .build()
        .await
        .unwrap();
    for (one, other) in [(&a, &b), (&b, &a)] {
        let mut catalog = one.discovery().catalog_watch();
        let other = other.local().id();
        bounded(catalog.wait_for(|catalog| catalog.get(&other).is_some()))
            .await
            .unwrap();
    }
    bounded(b.shutdown()).await;
    let mut catalog = a.discovery().catalog_watch();
    bounded(catalog.wait_for(|catalog| catalog.peers_count() == 0))
        .await
        .unwrap();
    bounded(a.shutdown()).await;
}

#[tokio::test]
async fn bootstrap_peer_can_be_a_host_name() {
    let a = Network::builder("named")
        .no_auto_bootstrap()
        .build()
        .await
        .unwrap();
    let id = a.local().id();
    let port = a.local().addresses()[0].port();
    let named: PeerAddr = format!("{id}@localhost:{port}").parse().unwrap();
    let b = Network::builder("named")
        .no_auto_bootstrap()
        .with_bootstrap(named)
        .build();
    let b = b.await.unwrap();
    let mut catalog = b.discovery().catalog_watch();
    let found = catalog.wait_for(|catalog| catalog.get(&id).is_some());
    bounded(found).await.unwrap();
    bounded(b.shutdown()).await;
    bounded(a.shutdown()).await;
}

#[test]
fn a_node_may_be_used_and_dropped_outside_of_its_executor() {
    let executor = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let network = executor
        .block_on(Network::builder("outside").no_auto_bootstrap().build())
        .unwrap();
    let clone = network.clone();
    let socket = network.local().addresses()[0];
    std::thread::spawn(move || drop(clone)).join().unwrap();
    drop(network);
    std::net::UdpSocket::bind(socket).expect("the drop should wait until the socket is released");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn network_secret_can_be_rotated_with_rolling_restarts() {
    // The primary and the accepted secret in each of the three rounds of restarts.
    let rounds = [("old", Some("new")), ("new", Some("old")), ("new", None)];
    let start = async |(secret, accepted): (&str, Option<&str>), peer: Option<&Network>| {
        let mut builder = Network::builder("secrets").no_auto_bootstrap();
        builder = builder.with_addresses(["127.0.0.1:0".parse().unwrap()]);
        builder = builder.with_network_secret(secret);
        if let Some(accepted) = accepted {
            builder = builder.with_accepted_secret(accepted);
        }
        let builder = builder.with_bootstrap(peer.map(|peer| peer.local().addr()));
        builder.build().await.unwrap()
    };
    let meets = async |one: &Network, other: &Network| {
        let addr = other.local().addr();
        one.discovery().sync_with(addr).await.is_ok()
    };
    for pair in rounds.windows(2) {
        let before = start(pair[0], None).await;
        let after = start(pair[1], None).await;
        assert!(meets(&before, &after).await && meets(&after, &before).await);
        before.shutdown().await;
        after.shutdown().await;
    }
    let first = start(("old", None), None).await;
    let last = start(rounds[2], None).await;
    assert!(!meets(&first, &last).await);
    first.shutdown().await;
    last.shutdown().await;
}
