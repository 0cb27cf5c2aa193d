//! A node under a flood of connections that never send a hello.
#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::future::poll_fn;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use smalti::discovery::PeerAddr;
use smalti::{Network, backend::QuicRuntime, primitives::Bytes};
use smalti_base::wire::Alpn;
use smalti_core::runtime::{Connection, EndpointConfig, Transport, Tuning};

use crate::command::{LISTEN, Node};

const CONNECTIONS: usize = 1_000;
const SECRET: &str = "a secret that the stranger does not know";

fn peak_memory_mib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let (_, peak) = status.split_once("VmHWM:").unwrap();
    let kib: u64 = peak.split_whitespace().next().unwrap().parse().unwrap();
    kib / 1_024
}

fn get(address: SocketAddr, path: &str) -> String {
    let mut client = TcpStream::connect(address).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n");
    client.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    response
}

/// Sends as many datagrams and fills as many streams as the node allows.
async fn fill(connection: Arc<dyn Connection>) {
    let bytes = Bytes::from(vec![0; 1 << 20]);
    for _ in 0..16 {
        let _ = connection.send_datagram(bytes.slice(..900));
    }
    // The node waits for a hello on the first stream.
    let mut streams = vec![connection.open().await];
    while let Ok(mut stream) = connection.open().await {
        let mut chunk = [bytes.clone()];
        while !chunk[0].is_empty()
            && poll_fn(|cx| stream.0.poll_write(cx, &mut chunk))
                .await
                .is_ok()
        {}
        streams.push(Ok(stream));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_unadmitted_connections_neither_exhaust_memory_nor_lock_members_out() {
    let loopback: SocketAddr = LISTEN[1].parse().unwrap();
    let http = TcpListener::bind(loopback).unwrap().local_addr().unwrap();
    let http_option = format!("--prometheus-addr={http}");
    let node = Node::start(&[
        "-n",
        "flood",
        "--network-secret",
        SECRET,
        &http_option,
        LISTEN[0],
        LISTEN[1],
    ]);
    let target: PeerAddr = node.line.parse().unwrap();
    let config = EndpointConfig {
        secret_key: "stranger".into(),
        addresses: vec![loopback],
        protocols: Vec::new(),
        tuning: Tuning::default(),
    };
    let stranger = QuicRuntime::new().bind(config).await.unwrap();
    let before = peak_memory_mib(&node);

    let dial = |_| {
        stranger.dial(
            None,
            target.addresses.clone(),
            Alpn::new("/smalti/gossip/1"),
        )
    };
    let dials = stream::iter(0..).map(dial).buffer_unordered(32);
    let mut connections = dials.filter_map(async |dialed| dialed.ok()).boxed();
    for _ in 0..CONNECTIONS {
        tokio::spawn(fill(connections.next().await.unwrap()));
    }

    // The flood continues while a member joins from the same address.
    let join = async {
        let builder = Network::builder("flood").with_network_secret(SECRET);
        let builder = builder
            .with_addresses([loopback])
            .with_bootstrap(target.clone());
        let member = builder.build().await.unwrap();
        let mut catalog = member.discovery().catalog_watch();
        catalog
            .wait_for(|it| it.get(&target.id).is_some())
            .await
            .unwrap();
    };
    let flood = connections
        .take(CONNECTIONS)
        .for_each(async |it| drop(tokio::spawn(fill(it))));
    tokio::join!(join, flood);

    assert!(get(http, "/livez").starts_with("HTTP/1.1 200"));
    let growth = peak_memory_mib(&node) - before;
    println!("peak memory grew by {growth} MiB");
    assert!(growth < 64, "peak memory grew by {growth} MiB");
    let metrics = get(http, "/metrics");
    let (_, evicted) = metrics
        .split_once(r#"smalti_refusals_total{reason="connection_evicted"} "#)
        .unwrap();
    assert!(!evicted.starts_with('0'), "{metrics}");
}
