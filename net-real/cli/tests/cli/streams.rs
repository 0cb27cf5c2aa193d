//! Tests what `inspect` reports about streams.

use smalti::Network;

use crate::command::{LISTEN, smalti};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_reports_a_refused_subscription() {
    let node = Network::builder("refused")
        .no_auto_bootstrap()
        .with_addresses(["127.0.0.1:0".parse().unwrap()]);
    let node = node.build().await.unwrap();
    let producer = node.streams().producer::<u64>().with_stream_id("prices");
    let _producer = producer.require(|_| false).build().unwrap();
    let consumer = node.streams().consumer::<u64>().with_stream_id("prices");
    let _consumer = consumer.build().unwrap();
    let address = node.local().addr().to_string();
    let output = tokio::process::Command::from(smalti(&["inspect"]))
        .args(["-n", "refused", "-b", &address, LISTEN[0], LISTEN[1]])
        .output();
    let output = output.await.unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(
        table.contains("stream prices: 1 subscription of "),
        "{table}"
    );
    assert!(
        table.contains("refused: the producer does not accept this node"),
        "{table}"
    );
    assert!(!output.status.success());
    node.shutdown().await;
}
