//! Tests the `Sink` implementation of a producer with no consumers, with dead consumers, and on
//! close.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's tasks and clock, as in production"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::SinkExt;
use smalti_core::streams::UnsubscribeReason;
use smalti_core::streams::{ConsumerEvent, Raw};
use smalti_sim::Simulation;

#[test]
fn a_sink_waits_when_its_last_consumer_has_died() {
    let sent = Arc::new(AtomicU64::new(0));
    let counted = sent.clone();
    Simulation::new(1)
        .duration(Duration::from_secs(60))
        .service("producer", move |network| {
            let sent = counted.clone();
            async move {
                let mut producer = network
                    .streams()
                    .producer::<Raw>()
                    .disconnect_lagging(false)
                    .build()
                    .map_err(|error| error.to_string())?;
                // Use a separate task, which does not wait for the node's tasks.
                tokio::spawn(async move {
                    while let Ok(()) = producer.feed(Raw::from(vec![0; 4_096])).await {
                        let sent = sent.fetch_add(1, Ordering::Relaxed);
                        assert!(
                            sent < 100_000,
                            "the sink accepts messages without any consumer"
                        );
                    }
                });
                std::future::pending().await
            }
        })
        .service("consumer", |network| async move {
            let _consumer = network
                .streams()
                .consumer::<Raw>()
                .with_buffer_size(1)
                .build()?;
            std::future::pending().await
        })
        .script(|control| async move {
            control.sleep(Duration::from_millis(1_300)).await;
            control.crash("consumer");
            control.sleep(Duration::from_secs(40)).await;
        })
        .run()
        .expect("the simulation should succeed");
    assert!(sent.load(Ordering::Relaxed) > 100);
}

#[test]
fn sink_without_consumers_yields_to_other_tasks() {
    Simulation::new(1)
        .host("producer", |network| async move {
            let mut producer = network
                .streams()
                .producer::<Raw>()
                .online_when(|subscribers| subscribers.minimum_of(0))
                .build()
                .map_err(|error| error.to_string())?;
            let other = Arc::new(AtomicBool::new(false));
            let ran = other.clone();
            tokio::spawn(async move { ran.store(true, Ordering::Relaxed) });
            let mut sent = 0;
            while !other.load(Ordering::Relaxed) {
                producer.feed(Raw::from("x")).await?;
                sent += 1;
                assert!(sent < 100_000, "no other task has run");
            }
            Ok(())
        })
        .run()
        .expect("the other task runs");
}

#[test]
fn abandoning_the_last_close_stops_producer_in_bounded_time() {
    let closed = Arc::new(AtomicBool::new(false));
    let noted = closed.clone();
    let seen = Arc::new(AtomicBool::new(false));
    let notified = seen.clone();
    Simulation::new(1)
        .duration(Duration::from_secs(60))
        .service("producer", move |network| {
            let closed = noted.clone();
            async move {
                let mut producer = network
                    .streams()
                    .producer::<Raw>()
                    .disconnect_lagging(false)
                    .build()
                    .map_err(|error| error.to_string())?;
                let mut other = producer.clone();
                // Send until all buffers between the producer and the idle consumer are full.
                let full =
                    async { while let Ok(()) = producer.feed(Raw::from(vec![0; 16_384])).await {} };
                let full = tokio::time::timeout(Duration::from_secs(10), full).await;
                assert!(full.is_err(), "the queue is full");
                let first = tokio::time::timeout(Duration::from_secs(10), producer.close()).await;
                assert!(first.is_err(), "there is another handle");
                assert!(producer.feed(Raw::from("x")).await.is_err());
                let last = tokio::time::timeout(Duration::from_secs(2), other.close()).await;
                assert!(last.is_err(), "the consumer may block the producer");
                drop((producer, other));
                closed.store(true, Ordering::Relaxed);
                std::future::pending().await
            }
        })
        .service("consumer", move |network| {
            let notified = notified.clone();
            async move {
                let mut consumer = network
                    .streams()
                    .consumer::<Raw>()
                    .with_buffer_size(1)
                    .build()?;
                let mut events = consumer.events();
                // Do not receive until the producer has dropped the subscription.
                tokio::time::sleep(Duration::from_secs(35)).await;
                loop {
                    smalti_core::select! {
                        event = events.recv() => {
                            if let Some(Ok(ConsumerEvent::Unsubscribed { reason, .. })) = event {
                                assert_eq!(reason, Some(UnsubscribeReason::TooSlow));
                                notified.store(true, Ordering::Relaxed);
                            }
                        },
                        _ = consumer.recv() => {},
                    }
                }
            }
        })
        .script(|control| async move { control.sleep(Duration::from_secs(40)).await })
        .run()
        .expect("the simulation should succeed");
    assert!(closed.load(Ordering::Relaxed), "the handles should be gone");
    assert!(
        seen.load(Ordering::Relaxed),
        "the consumer should be notified"
    );
}
