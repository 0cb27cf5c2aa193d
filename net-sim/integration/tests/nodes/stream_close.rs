//! Tests that no messages are lost if a producer closes immediately after sending.
//!
//! The runs have no faults, but the seeds vary the latency of each packet. This exercises a race
//! between the reply to a subscription and the catalog update that removes the producer.

use std::ops::Range;
use std::time::Duration;

use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use smalti_core::Network;
use smalti_core::streams::Fold;
use smalti_sim::{AppResult, Simulation, sleep, timeout};

const SEEDS: Range<u64> = 0..16;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the hosts that `hosts` adds with every seed.
fn check(hosts: impl Fn(Simulation) -> Simulation) {
    for seed in SEEDS {
        if let Err(error) = hosts(Simulation::new(seed).without_tokio_timers()).run() {
            panic!("seed {seed}: {error}");
        }
    }
}

/// Waits for `consumers` subscribers, sends `message` and closes the producer.
async fn send_and_close(node: &Network, consumers: usize, message: u64) -> AppResult {
    let mut producer = node.streams().produce::<u64>();
    producer.when().subscribed().minimum_of(consumers).await?;
    producer.send(message).await?;
    Ok(producer.close().await?)
}

/// Fails unless the node receives all of `messages` in order.
async fn receive(node: Network, messages: Range<u64>) -> AppResult {
    let mut consumer = node.streams().consume::<u64>();
    for message in messages {
        let received = timeout(TIMEOUT, consumer.recv()).await;
        assert_eq!(received, Some(Some(message)));
    }
    Ok(())
}

#[test]
fn a_message_sent_just_before_close_arrives() {
    smalti_sim::check(200, |seed| {
        Simulation::new(seed)
            .without_tokio_timers()
            .host("producer", |node| async move {
                send_and_close(&node, 1, 0).await
            })
            .host("consumer", |node| receive(node, 0..1))
    });
}

#[test]
fn a_message_sent_just_before_drop_arrives() {
    check(|simulation| {
        simulation
            .host("producer", |node| async move {
                let producer = node.streams().produce::<u64>();
                producer.when().subscribed().await?;
                Ok(producer.try_send(0)?)
            })
            .host("consumer", |node| receive(node, 0..1))
    });
}

#[test]
fn every_consumer_receives_a_message_sent_just_before_shutdown() {
    check(|simulation| {
        simulation
            .host("first", |node| receive(node, 0..1))
            .host("second", |node| receive(node, 0..1))
            .host("producer", |node| async move {
                send_and_close(&node, 2, 0).await?;
                node.shutdown().await;
                Ok(())
            })
    });
}

#[test]
fn a_consumer_receives_the_message_of_each_recreated_producer() {
    check(|simulation| {
        simulation
            .host("producer", |node| async move {
                for message in 0..4 {
                    send_and_close(&node, 1, message).await?;
                }
                Ok(())
            })
            .host("consumer", |node| receive(node, 0..4))
    });
}

#[test]
fn a_waiting_consumer_that_replaces_another_receives_the_last_message() {
    check(|simulation| {
        let waiting = simulation.peer_id("waiting");
        simulation
            .host("producer", move |node| async move {
                let producer = node.streams().producer::<u64>().with_max_consumers(1);
                let mut producer = producer.build()?;
                let subscribed = producer.when().subscribed();
                subscribed
                    .with_predicate(move |it| *it.id() == waiting)
                    .await?;
                producer.send(0).await?;
                Ok(producer.close().await?)
            })
            .host("leaving", |node| async move {
                let _consumer = node.streams().consume::<u64>();
                sleep(Duration::from_secs(4)).await;
                Ok(())
            })
            .host("waiting", |node| async move {
                sleep(Duration::from_secs(2)).await;
                receive(node, 0..1).await
            })
    });
}

#[test]
fn a_stalled_consumer_receives_its_backlog_after_the_producer_has_shut_down() {
    const MESSAGES: u64 = 5;
    check(|simulation| {
        simulation
            .host("producer", |node| async move {
                let mut producer = node.streams().produce::<u64>();
                for message in 0..MESSAGES {
                    producer.send(message).await?;
                    // Pause, so that each message travels in its own segment. The first segments
                    // fill the consumer's inbox, and the rest wait in the transport.
                    sleep(Duration::from_millis(200)).await;
                }
                producer.close().await?;
                node.shutdown().await;
                Ok(())
            })
            .host("consumer", |node| async move {
                let consumer = node.streams().consumer::<u64>().with_buffer_size(1);
                let mut consumer = consumer.build()?;
                sleep(Duration::from_secs(10)).await;
                for message in 0..MESSAGES {
                    let received = timeout(TIMEOUT, consumer.recv()).await;
                    assert_eq!(received, Some(Some(message)));
                }
                Ok(())
            })
    });
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum(u64);

impl Fold<u64> for Sum {
    fn fold(&mut self, message: u64) {
        self.0 += message;
    }
}

#[test]
fn every_view_receives_the_final_state() {
    // A producer sends at most 16 snapshots at a time, and the rate limit makes each take more than
    // a second. The 17th view therefore needs a new snapshot after the producer has closed.
    const VIEWS: usize = 17;
    check(|simulation| {
        let producer = simulation.peer_id("producer");
        simulation
            .host("producer", |node| async move {
                let producer = node.streams().producer::<u64>().with_fold::<Sum>();
                let mut producer = producer.with_max_egress(20).build()?;
                producer.when().subscribed().minimum_of(VIEWS).await?;
                producer.send(7).await?;
                Ok(producer.close().await?)
            })
            .host("viewer", move |node| async move {
                let views = (0..VIEWS).map(|_| node.streams().view::<u64, Sum>().build());
                for mut view in views.collect::<Result<Vec<_>, _>>()? {
                    while view.get(&producer).is_none_or(|sum| sum.0 != 7) {
                        let changed = timeout(TIMEOUT, view.changed()).await;
                        assert_eq!(changed, Some(Ok(())));
                    }
                }
                Ok(())
            })
    });
}
