//! Checks that a hundred consumer nodes miss no messages while one more consumer is stalled.

use std::time::{Duration, Instant};

use futures_util::SinkExt;
use smalti::streams::{ProducerEvent, Raw};
use smalti::*;

use super::node;
use super::process::resident;

const CONSUMERS: usize = 100;
const MESSAGES: u64 = 20_000;
const LEN: usize = 1_024;

pub(crate) async fn measure() {
    let before = resident();
    let from = node(None).await;
    let mut producer = from.streams().produce::<Raw>();
    let mut nodes = Vec::new();
    for _ in 0..=CONSUMERS {
        nodes.push(node(Some(&from)).await);
    }
    let mut consumers: Vec<_> = nodes
        .iter()
        .map(|node| node.streams().consume::<Raw>())
        .collect();
    let started = Instant::now();
    producer
        .when()
        .subscribed()
        .minimum_of(CONSUMERS + 1)
        .await
        .expect("the node should be running");
    println!(
        "{} consumer nodes in one process: subscribed after {:.1?}, {:.1} MiB of memory per node",
        CONSUMERS + 1,
        started.elapsed(),
        (resident() - before) / 1_024.0 / (CONSUMERS + 2) as f64
    );
    let _stopped = consumers.pop().expect("the list should not be empty");
    let mut events = producer.events();
    let started = Instant::now();
    let mut readers = Vec::new();
    for mut consumer in consumers {
        readers.push(tokio::spawn(async move {
            for sequence in 0..MESSAGES {
                let (message, meta) = consumer
                    .recv_with_meta()
                    .await
                    .expect("the node should be running");
                assert_eq!((message.len(), meta.sequence), (LEN, sequence));
            }
        }));
    }
    let message = Raw::from(vec![7; LEN]);
    for _ in 0..MESSAGES {
        producer
            .feed(message.clone())
            .await
            .expect("failed to send");
    }
    for reader in readers {
        reader.await.expect("the consumer failed");
    }
    let elapsed = started.elapsed();
    let ends = drops(&mut events).await;
    let delivered = MESSAGES * CONSUMERS as u64;
    println!(
        "{CONSUMERS} consumers received all {MESSAGES} messages of {LEN} B in {elapsed:.1?}, \
         {:.0}/s in total; the stalled consumer was dropped {ends} times; {:.0} MiB of memory in \
         total",
        delivered as f64 / elapsed.as_secs_f64(),
        (resident() - before) / 1_024.0
    );
    for node in nodes.iter().chain([&from]) {
        node.shutdown().await;
    }
}

/// Counts how often the producer disconnected a slow consumer. The producer's events are used
/// because a stalled consumer does not observe its disconnection.
pub(crate) async fn drops(events: &mut streams::Events<ProducerEvent>) -> u64 {
    let mut drops = 0;
    while let Ok(Some(Ok(event))) = tokio::time::timeout(Duration::ZERO, events.recv()).await {
        if let ProducerEvent::Unsubscribed { code, .. } = event {
            drops += u64::from(code == Some(network::CloseCode::STREAM_TOO_SLOW));
        }
    }
    drops
}
