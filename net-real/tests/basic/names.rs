//! Default ports and default names on real sockets.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use smalti::{Network, NetworkBuilder};

async fn start(builder: NetworkBuilder) -> Network {
    let node = builder.no_auto_bootstrap().build().await;
    node.expect("loopback has a free port")
}

fn name(node: &Network) -> Option<String> {
    node.discovery().me().name().map(str::to_owned)
}

fn port(node: &Network) -> u16 {
    node.local().addr().addresses[0].port()
}

#[tokio::test]
async fn a_restarted_node_has_the_name_of_its_predecessor() {
    let builder = || Network::builder("default names");
    let first = start(builder()).await;
    let second = start(builder()).await;
    let stopped = name(&second).unwrap();
    assert!(stopped.ends_with(&format!("/127.0.0.1:{}", port(&second))));
    assert_ne!(name(&first).unwrap(), stopped);
    second.shutdown().await;

    // These nodes do not take the port that has become free.
    let _named = start(builder().with_name("named")).await;
    let _unnamed = start(builder().without_name()).await;
    let restarted = start(builder().with_addresses([(Ipv4Addr::LOCALHOST, 0).into()])).await;
    assert_eq!(name(&restarted).unwrap(), stopped);
}

#[tokio::test]
async fn a_node_that_finds_all_default_ports_taken_has_no_name() {
    let builder = || Network::builder("taken ports");
    let first = start(builder()).await;
    let later = (1..64).filter_map(|offset| port(&first).checked_add(offset));
    // A port that cannot be bound is taken already.
    let bind = |port| UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).ok();
    let _taken = Vec::from_iter(later.filter_map(bind));
    let last = start(builder()).await;
    assert_eq!(name(&last), None);
    assert!(last.local().addr().addresses[0].is_ipv4());
}
