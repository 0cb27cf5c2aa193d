//! Discovery using a private DHT on loopback.

use std::sync::Arc;
use std::time::Duration;

use mainline::Testnet;
use smalti::{Network, QuicRuntime};

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_the_same_network_secret_discover_each_other_using_the_dht() {
    let directory = tokio::task::spawn_blocking(|| Testnet::builder(10).build());
    let directory = directory
        .await
        .expect("no panic")
        .expect("loopback has ports");
    let start = async |secret: &str| {
        let runtime = QuicRuntime::new().with_dht_nodes(directory.bootstrap.clone());
        let builder = Network::builder("anywhere").no_auto_bootstrap().with_dht();
        let builder = builder.with_network_secret(secret);
        let builder = builder.with_addresses([([127, 0, 0, 1], 0).into()]);
        let node = builder.build_on(Arc::new(runtime)).await;
        node.expect("loopback has a free port")
    };
    let (a, b, stranger) = (
        start("ours").await,
        start("ours").await,
        start("theirs").await,
    );
    let mut catalog = a.discovery().catalog_watch();
    let met = catalog.wait_for(|catalog| catalog.get(&b.local().id()).is_some());
    let met = tokio::time::timeout(PATIENCE, met).await;
    met.expect("they find each other").expect("the node runs");
    assert_eq!(stranger.discovery().catalog().peers_count(), 0);
    for node in [a, b, stranger] {
        node.shutdown().await;
    }
}
