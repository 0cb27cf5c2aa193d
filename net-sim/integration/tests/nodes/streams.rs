//! Tests streams between simulated nodes. The `system` scenario tests them under random faults.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, as in production"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{FutureExt, SinkExt};
use smalti_base::id::{PeerId, StreamId};
use smalti_core::Network;
use smalti_core::streams::{ConsumerEvent, Raw};
use smalti_sim::faults::FaultPlan;
use smalti_sim::{AppResult, Simulation};

const LAST: u64 = 300;

fn stream() -> StreamId {
    StreamId::from("numbers")
}

/// Sends numbers in bursts, and then repeats the last number forever.
async fn produce(network: Network) -> AppResult {
    let producer = network
        .streams()
        .producer::<Raw>()
        .with_stream_id(stream())
        .with_buffer_size(16)
        .build()?;
    let mut pause = tokio::time::interval(Duration::from_millis(50));
    for number in 0u64.. {
        let number = number.min(LAST);
        // Pad the number to exercise flow control.
        let mut message = number.to_le_bytes().to_vec();
        message.resize(8 + (number as usize * 37) % 5_000, number as u8);
        while let Err(error) = producer.try_send(Raw::from(message.clone())) {
            if matches!(error, smalti_core::streams::TrySendError::Offline(_)) {
                producer.when().online().await?;
            }
            pause.tick().await;
        }
        if number % 7 == 0 || number == LAST {
            pause.tick().await;
        }
    }
    Ok(())
}

/// Receives and checks messages until the last number has arrived from each of `producers`.
async fn consume(network: Network, producers: Vec<PeerId>) -> AppResult {
    let mut consumer = network
        .streams()
        .consumer::<Raw>()
        .with_stream_id(stream())
        .with_buffer_size(16)
        .build()?;
    let mut events = consumer.events();
    let mut next_sequence: BTreeMap<PeerId, u64> = BTreeMap::new();
    let mut missing: BTreeMap<PeerId, u64> = BTreeMap::new();
    let mut announced: BTreeMap<PeerId, u64> = BTreeMap::new();
    let mut done: BTreeSet<PeerId> = BTreeSet::new();
    while producers.iter().any(|producer| !done.contains(producer)) {
        let (message, meta) = consumer
            .recv_with_meta()
            .await
            .ok_or("the node has stopped")?;
        let number = u64::from_le_bytes(message[..8].try_into()?);
        if message[8..].iter().any(|byte| *byte != number as u8) {
            return Err(format!("message {number} is corrupted").into());
        }
        match next_sequence.get(&meta.producer) {
            Some(&next) if meta.sequence < next => {
                return Err(format!("{} after {next}", meta.sequence).into());
            }
            Some(&next) => *missing.entry(meta.producer).or_default() += meta.sequence - next,
            None => {}
        }
        next_sequence.insert(meta.producer, meta.sequence + 1);
        // A gap must have been reported before the message that follows it.
        while let Some(Some(Ok(event))) = tokio::task::unconstrained(events.recv()).now_or_never() {
            if let ConsumerEvent::Lagged { peer, messages } = event {
                *announced.entry(peer).or_default() += messages;
            }
        }
        let [missing, announced] =
            [&missing, &announced].map(|it| it.get(&meta.producer).copied().unwrap_or(0));
        if announced < missing {
            return Err(
                format!("{missing} messages are missing, but {announced} were reported").into(),
            );
        }
        if number == LAST {
            done.insert(meta.producer);
        }
    }
    Ok(())
}

fn simulation(seed: u64) -> Simulation {
    let base = Simulation::new(seed);
    let producers: Vec<PeerId> = ["p1", "p2"].map(|name| base.peer_id(name)).into();
    let first = producers.clone();
    let second = producers;
    base.service("p1", produce)
        .service("p2", produce)
        .host("c1", move |network| consume(network, first.clone()))
        .host("c2", move |network| consume(network, second.clone()))
}

#[test]
fn all_messages_are_delivered_deterministically_without_faults() {
    simulation(1).run_twice().expect("all is delivered");
}

#[test]
fn consumer_on_slow_link_is_not_disconnected() {
    // Limit the bandwidth, so that one batch from the producer takes seconds to transmit.
    let mut plan = FaultPlan::default();
    plan.links.bandwidth = Some(100_000);
    let simulation = Simulation::new(1)
        .faults(plan)
        .duration(Duration::from_secs(60));
    simulation
        .service("producer", |network| async move {
            // The buffer is small enough to stay full.
            let producer = network.streams().producer::<Raw>().with_buffer_size(32);
            let mut producer = producer.build()?;
            producer.when().subscribed().await?;
            for _ in 0..100 {
                producer.feed(Raw::from(vec![7; 8_192])).await?;
            }
            std::future::pending().await
        })
        .host("consumer", |network| async move {
            let mut consumer = network
                .streams()
                .consumer::<Raw>()
                .with_buffer_size(4)
                .build()?;
            for sequence in 0..100 {
                let (_, meta) = consumer
                    .recv_with_meta()
                    .await
                    .ok_or("the node has stopped")?;
                assert_eq!(meta.sequence, sequence, "a message is missing");
            }
            Ok(())
        })
        .run()
        .expect("nothing is missing");
}
