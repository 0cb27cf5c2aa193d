//! Step 2: two producers publish a typed stream to three consumers.

use std::collections::BTreeMap;
use std::time::Instant;

use futures_util::SinkExt;
use futures_util::future::{try_join, try_join_all};
use serde::{Deserialize, Serialize};
use smalti::{Consumer, Network, PeerId, Producer};

use crate::Result;

const PRODUCERS: usize = 2;

/// The number of messages that each producer publishes.
const MESSAGES: usize = 1_000;

/// The message type. The type identifies the stream, so there is no topic to configure.
#[derive(Serialize, Deserialize)]
struct Reading {
    sequence: usize,
}

pub(crate) async fn run(nodes: &[Network]) -> Result<()> {
    println!("   Nodes 1-2 produce a stream of `Reading` messages, and nodes 3-5 consume it.");
    let started = Instant::now();
    let (producing, consuming) = nodes.split_at(PRODUCERS);
    let mut producers: Vec<Producer<Reading>> = producing
        .iter()
        .map(|node| node.streams().produce())
        .collect();
    let mut consumers: Vec<Consumer<Reading>> = consuming
        .iter()
        .map(|node| node.streams().consume())
        .collect();
    for producer in &producers {
        let subscribed = producer.when().subscribed();
        subscribed.minimum_of(consumers.len()).await?;
    }
    let millis = started.elapsed().as_millis();
    println!("   The consumers found both producers and subscribed, with no broker ({millis} ms).");

    let started = Instant::now();
    try_join(
        try_join_all(producers.iter_mut().map(publish)),
        try_join_all(consumers.iter_mut().map(receive)),
    )
    .await?;
    let millis = started.elapsed().as_millis();
    println!("   Each consumer received {MESSAGES} messages per producer, in order ({millis} ms).");
    Ok(())
}

async fn publish(producer: &mut Producer<Reading>) -> Result<()> {
    for sequence in 0..MESSAGES {
        producer.feed(Reading { sequence }).await?;
    }
    Ok(producer.flush().await?)
}

/// Receives all messages, and checks that the messages of each producer arrive once and in order.
async fn receive(consumer: &mut Consumer<Reading>) -> Result<()> {
    let mut next: BTreeMap<PeerId, usize> = BTreeMap::new();
    for _ in 0..PRODUCERS * MESSAGES {
        let received = consumer.recv_with_meta().await;
        let (Reading { sequence }, meta) = received.ok_or("the stream ended early")?;
        let expected = next.entry(meta.producer).or_default();
        if sequence != *expected {
            return Err(format!("expected message {expected}, received {sequence}").into());
        }
        *expected += 1;
    }
    Ok(())
}
