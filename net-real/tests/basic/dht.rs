//! Discovery using a private DHT on loopback.

use std::sync::Arc;

use mainline::Testnet;
use smalti::{Network, backend::QuicRuntime};
use tokio::net::UdpSocket;

use crate::nodes::TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_the_same_network_secret_discover_each_other_using_the_dht() {
    let testnet = tokio::task::spawn_blocking(|| Testnet::builder(10).build());
    let testnet = testnet
        .await
        .expect("no panic")
        .expect("loopback has ports");
    let start = async |secret: &str| {
        let runtime = QuicRuntime::new().with_dht_nodes(testnet.bootstrap.clone());
        let builder = Network::builder("anywhere").no_auto_bootstrap().with_dht();
        let builder = builder.with_network_secret(secret);
        let builder = builder.with_addresses([([127, 0, 0, 1], 0).into()]);
        let node = builder.build_on(Arc::new(runtime)).await;
        node.expect("loopback has a free port")
    };
    let a = start("ours").await;
    let b = start("ours").await;
    let stranger = start("theirs").await;
    let mut catalog = a.discovery().catalog_watch();
    let met = catalog.wait_for(|catalog| catalog.get(&b.local().id()).is_some());
    let met = tokio::time::timeout(TIMEOUT, met).await;
    met.expect("the nodes discover each other")
        .expect("the node runs");
    assert_eq!(stranger.discovery().catalog().peers_count(), 0);
    for node in [a, b, stranger] {
        node.shutdown().await;
    }
}

/// A parser without a depth limit overflows the stack in an unoptimised build, and aborts the
/// process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deeply_nested_datagram_is_dropped() {
    let next = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = next.local_addr().unwrap().port().to_be_bytes();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let dht_node = socket.local_addr().unwrap().to_string();
    let runtime = QuicRuntime::new().with_dht_nodes([dht_node]);
    let builder = Network::builder("nested").no_auto_bootstrap().with_dht();
    let builder = builder.with_open_network();
    let builder = builder.with_addresses([([127, 0, 0, 1], 0).into()]);
    let node = builder.build_on(Arc::new(runtime)).await.unwrap();
    let attack = async {
        // `mainline` reads at most 2,048 bytes of a datagram.
        let mut request = [0; 2_048];
        loop {
            let (_, victim) = socket.recv_from(&mut request).await.unwrap();
            for level in [&b"l"[..], b"d0:"] {
                let nested = [&b"d1:a"[..], &level.repeat(2_044 / level.len())].concat();
                socket.send_to(&nested, victim).await.unwrap();
            }
            // Send a referral to `next`. The node parses the nested datagrams first, so a request
            // to `next` shows that it has survived them.
            let transaction = request.windows(9).rfind(|it| it.starts_with(b"1:t4:"));
            let referral: [&[u8]; 6] = [
                b"d1:rd2:id20:aaaaaaaaaaaaaaaaaaaa5:nodes26:bbbbbbbbbbbbbbbbbbbb",
                &[127, 0, 0, 1],
                &port,
                b"e",
                transaction.unwrap(),
                b"1:y1:re",
            ];
            socket.send_to(&referral.concat(), victim).await.unwrap();
        }
    };
    smalti::select! {
        () = attack => (),
        followed = tokio::time::timeout(TIMEOUT, next.peek_sender()) => drop(followed.unwrap()),
    }
    node.shutdown().await;
}
