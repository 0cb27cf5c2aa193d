//! Tests a consumer that switches to a preferred producer.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, as in production"
)]

use std::collections::BTreeMap;
use std::time::Duration;

use smalti_base::id::{PeerId, Tag};
use smalti_core::Network;
use smalti_core::streams::{ConsumerEvent, Raw};
use smalti_sim::{AppResult, Simulation};

const STREAM: &str = "numbers";
const FIRST: &str = "first";
const BETTER: &str = "better";

/// Sends a message every 10 ms while there is a subscriber. Adds the preferred tag after
/// `better_after`, if set.
async fn produce(network: Network, better_after: Option<Duration>) -> AppResult {
    let producer = network
        .streams()
        .producer::<Raw>()
        .with_stream_id(STREAM)
        .build()
        .map_err(|error| error.to_string())?;
    let discovery = network.discovery().clone();
    if let Some(after) = better_after {
        tokio::spawn(async move {
            tokio::time::sleep(after).await;
            // This fails only if the node has stopped.
            let _ = discovery.add_tags(Tag::from(BETTER));
        });
    }
    loop {
        producer.send(Raw::from(vec![0; 100])).await?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn switching_to_preferred_producer_loses_no_messages() {
    let simulation = Simulation::new(1).duration(Duration::from_secs(60));
    let first = simulation.peer_id("p1");
    let second = simulation.peer_id("p2");
    simulation
        .service("p1", |network| async move {
            network.discovery().add_tags(Tag::from(FIRST))?;
            produce(network, None).await
        })
        .service("p2", |network| {
            produce(network, Some(Duration::from_secs(15)))
        })
        .host("consumer", move |network| async move {
            let builder = network.streams().consumer::<Raw>().with_stream_id(STREAM);
            // Prefer the first producer until the second producer adds the `BETTER` tag.
            let mut consumer = builder
                .with_max_producers(1)
                .prefer_tags(Tag::from(BETTER))
                .prefer_tags(Tag::from(FIRST))
                .build()?;
            let mut events = consumer.events();
            // For each producer, the next expected sequence number and the number of messages
            // received.
            let mut progress: BTreeMap<PeerId, (u64, u64)> = BTreeMap::new();
            let mut left = false;
            let mut overlap = 0;
            while !left || progress.get(&second).is_none_or(|(_, count)| *count < 100) {
                smalti_core::select! {
                    event = events.recv() => match event.ok_or("the node has stopped")?? {
                        ConsumerEvent::Lagged { messages, .. } => {
                            return Err(format!("{messages} messages are missing").into());
                        }
                        ConsumerEvent::Unsubscribed { peer, reason } => {
                            assert_eq!((peer, reason), (first, None));
                            left = true;
                        }
                        _ => {}
                    },
                    message = consumer.recv_with_meta() => {
                        let (_, meta) = message.ok_or("the node has stopped")?;
                        let (next, count) = progress
                            .entry(meta.producer)
                            .or_insert((meta.sequence, 0));
                        assert_eq!(meta.sequence, *next, "a message is missing");
                        *next += 1;
                        *count += 1;
                        if meta.producer == first && progress.contains_key(&second) {
                            overlap += 1;
                        }
                    },
                }
            }
            assert!(progress[&first].1 > 1_000, "{progress:?}");
            assert!(overlap > 0, "the two subscriptions should overlap");
            assert_eq!(consumer.producers(), [second]);
            Ok(())
        })
        .run()
        .expect("the consumer should switch producers");
}
