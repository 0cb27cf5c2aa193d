//! Tests that new producers, taps and `close` lose no messages without a fault.

use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::{join, join3};
use serde::{Deserialize, Serialize};
use smalti_core::streams::{Consumer, Producer, Retention, Start, TrySendError};
use smalti_core::{Criteria, ErrorKind, Network};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Simulation, sleep, timeout};

use crate::log::warnings;

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);
/// The number of messages of an export, which exceeds all buffers.
const EXPORT_LEN: u32 = 1_500;

#[derive(Serialize, Deserialize)]
struct Flagged {
    is_urgent: bool,
    text: String,
}

fn simulation() -> Simulation {
    Simulation::new(1)
        .with_production_settings()
        .without_tokio_timers()
        .duration(600 * SECOND)
}

/// Runs `test` on a single node, and returns the warnings.
fn on_node(test: impl AsyncFn(Network) -> AppResult + Copy + 'static) -> String {
    let simulation = simulation().host("node", move |node| async move { test(node).await });
    warnings(|| drop(simulation.run().expect("the test passes")))
}

async fn export(producer: &Producer<Bytes>) {
    for _ in 0..EXPORT_LEN {
        let sent = producer.send(Bytes::from(vec![1; 10_000])).await;
        sent.expect("the producer is open");
    }
}

/// Reads until no message arrives for 20 s, and returns the number of messages.
async fn read(consumer: &mut Consumer<Bytes>, cost: Duration) -> u32 {
    let mut count = 0;
    while timeout(20 * SECOND, consumer.recv()).await.is_some() {
        count += 1;
        sleep(cost).await;
    }
    count
}

#[test]
fn each_new_producer_waits_for_all_consumers_and_not_for_those_that_decline() {
    const PRODUCERS: u64 = 8;
    let receive = async |node: Network| {
        let mut consumers = [node.streams().consume::<u64>(), node.streams().consume()];
        for message in 0..PRODUCERS {
            for consumer in &mut consumers {
                assert_eq!(consumer.recv().await, Some(message));
            }
        }
        Ok(())
    };
    let simulation = simulation()
        .host("near", receive)
        .host("far", receive)
        .service("declining", async |node| {
            let builder = node.streams().consumer::<u64>();
            let _consumer = builder.require(|_| false).build()?;
            std::future::pending().await
        })
        .service("former", async |node| {
            drop(node.streams().consume::<u64>());
            std::future::pending().await
        })
        .host("job", async |node| {
            sleep(5 * SECOND).await;
            for message in 0..PRODUCERS {
                let start = node.clock().now();
                let mut producer = node.streams().produce::<u64>();
                producer.feed(message).await?;
                let waited = node.clock().now().since(start);
                assert!(waited < 3 * SECOND / 2, "{waited:?}");
                producer.close().await?;
            }
            Ok(())
        })
        .script(async |control| {
            control.links(LinkFaults::constant(2 * MILLISECOND));
            control.path("far", "job", LinkFaults::constant(100 * MILLISECOND));
        });
    simulation.run().expect("all messages arrive");
}

#[test]
fn a_crashed_consumer_delays_a_new_producer_once_but_not_try_send() {
    let consume = async |node: Network| {
        let _consumer = node.streams().consume::<u64>();
        std::future::pending().await
    };
    let simulation = simulation()
        .service("running", consume)
        .service("crashed", consume)
        .host("job", async |node| {
            sleep(6 * SECOND).await;
            let start = node.clock().now();
            let producer = node.streams().produce::<u64>();
            producer.when().online().await?;
            producer.try_send(0)?;
            assert!(!producer.when().settled().is_condition_met());
            producer.send_many([1, 2]).await?;
            producer.send(3).await?;
            assert!(producer.when().settled().is_condition_met());
            let waited = node.clock().now().since(start);
            assert!(waited > 2 * SECOND && waited < 6 * SECOND, "{waited:?}");
            Ok(())
        })
        .script(async |control| {
            control.sleep(5 * SECOND).await;
            control.crash("crashed");
        });
    simulation.run().expect("the wait ends");
}

#[test]
fn a_fast_and_a_stalled_tap_do_not_change_the_stream() {
    let log = on_node(async |node| {
        let streams = node.streams();
        let builder = streams.producer().with_queue_limit(4 << 20);
        let mut producer = builder.with_max_consumers(2).build()?;
        let tap = || streams.consumer::<Bytes>().best_effort().build();
        let mut fast = tap()?;
        let mut stalled = tap()?;
        sleep(SECOND).await;
        assert_eq!(producer.stats().len(), 2);
        let sent = producer.try_send(Bytes::new());
        assert!(matches!(sent, Err(TrySendError::Offline(_))));

        let mut worker = streams.consume::<Bytes>();
        let exporting = async {
            let start = node.clock().now();
            export(&producer).await;
            producer.close().await.expect("a tap does not fail `close`");
            node.clock().now().since(start)
        };
        let working = read(&mut worker, 5 * MILLISECOND);
        let tapping = read(&mut fast, Duration::ZERO);
        let (elapsed, worked, tapped) = join3(exporting, working, tapping).await;
        assert_eq!([worked, tapped], [EXPORT_LEN; 2]);
        assert!(elapsed < EXPORT_LEN * 5 * MILLISECOND, "{elapsed:?}");
        assert!(read(&mut stalled, Duration::ZERO).await < EXPORT_LEN);
        Ok(())
    });
    assert_eq!(log, "");
}

#[test]
fn the_drop_of_a_slow_consumer_names_the_remedies() {
    let log = on_node(async |node| {
        let builder = node.streams().consumer::<Bytes>();
        let _stalled = builder.with_buffer_size(1).build()?;
        let mut fast = node.streams().consume::<Bytes>();
        let producer = node
            .streams()
            .producer()
            .with_queue_limit(1 << 20)
            .build()?;
        join(export(&producer), read(&mut fast, Duration::ZERO)).await;
        Ok(())
    });
    assert!(log.contains("disconnected a slow consumer"), "{log}");
    assert!(log.contains("disconnect_lagging(false)"), "{log}");
}

/// Returns a producer whose queue holds a whole export.
fn deep_producer(node: &Network) -> Producer<Bytes> {
    let builder = node.streams().producer().with_buffer_size(10_000);
    builder.build().expect("the stream is new")
}

#[test]
fn close_waits_for_a_steady_consumer() {
    let log = on_node(async |node| {
        let mut consumer = node.streams().consume::<Bytes>();
        let mut producer = deep_producer(&node);
        export(&producer).await;
        let (closed, count) = join(producer.close(), read(&mut consumer, 20 * MILLISECOND)).await;
        closed?;
        assert_eq!(count, EXPORT_LEN);
        Ok(())
    });
    assert_eq!(log, "");
}

#[test]
fn close_waits_for_the_messages_in_the_buffers_of_the_transport() {
    const BATCHES: u32 = 2;
    const BATCH_LEN: u32 = 250;
    let receive = |cost| {
        move |node: Network| async move {
            let count = read(&mut node.streams().consume(), cost).await;
            assert_eq!(count, BATCHES * BATCH_LEN);
            Ok(())
        }
    };
    let simulation = simulation()
        .host("fast", receive(Duration::ZERO))
        .host("slow", receive(100 * MILLISECOND))
        .host("job", async |node| {
            sleep(5 * SECOND).await;
            for _ in 0..BATCHES {
                let mut producer = node.streams().produce();
                let batch = (0..BATCH_LEN).map(|_| Bytes::from(vec![1; 1_000]));
                producer.send_many(batch).await?;
                producer.close().await?;
            }
            node.shutdown().await;
            Ok(())
        })
        .script(async |control| {
            let mut link = LinkFaults::constant(2 * MILLISECOND);
            link.bandwidth = Some(20_000);
            control.path("job", "slow", link);
        });
    simulation.run().expect("all messages arrive");
}

#[test]
fn a_tap_keeps_up_while_the_queue_of_other_criteria_is_full() {
    on_node(async |node| {
        let streams = node.streams();
        let criteria = Criteria::field("is_urgent").is(true);
        let mut worker = streams
            .consumer::<Flagged>()
            .with_criteria(criteria)
            .build()?;
        let mut tap = streams.consumer::<Flagged>().best_effort().build()?;
        let producer = streams.producer::<Flagged>().with_buffer_size(8).build()?;
        sleep(SECOND).await;
        let sending = producer.send_many((0..500).map(|_| Flagged {
            is_urgent: true,
            text: "x".repeat(10_000),
        }));
        let working = async {
            for _ in 0..500 {
                worker.recv().await;
                sleep(MILLISECOND).await;
            }
        };
        let tapping = timeout(20 * SECOND, async {
            for _ in 0..400 {
                tap.recv().await;
            }
        });
        let (sent, (), tapped) = join3(sending, working, tapping).await;
        sent?;
        assert!(tapped.is_some(), "the tap has missed most messages");
        Ok(())
    });
}

#[test]
fn close_names_the_node_of_a_stopped_consumer() {
    on_node(async |node| {
        let _stalled = node.streams().consume::<Bytes>();
        let mut producer = deep_producer(&node);
        export(&producer).await;
        let error = producer.close().await.expect_err("messages are discarded");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let expected = format!("node {} may have missed", node.local().id().short());
        assert!(error.to_string().contains(&expected), "{error}");
        Ok(())
    });
}

#[test]
fn a_drop_and_a_shutdown_report_a_loss_after_five_seconds() {
    let dropped = on_node(async |node| {
        let _stalled = node.streams().consume::<Bytes>();
        export(&deep_producer(&node)).await;
        sleep(6 * SECOND).await;
        Ok(())
    });
    assert!(dropped.contains("ended with a loss"), "{dropped}");

    let simulation = simulation()
        .service("stalled", async |node| {
            let _stalled = node.streams().consume::<Bytes>();
            std::future::pending().await
        })
        .host("job", async |node| {
            let mut producer = deep_producer(&node);
            export(&producer).await;
            let start = node.clock().now();
            let (closed, ()) = join(producer.close(), node.shutdown()).await;
            assert!(closed.is_err() && node.clock().now().since(start) < 8 * SECOND);
            Ok(())
        });
    simulation.run().expect("the shutdown ends");
}

#[test]
fn a_send_that_waits_for_ten_seconds_logs_the_reason() {
    let alone = on_node(async |node| {
        let producer = node.streams().produce::<u64>();
        assert!(timeout(11 * SECOND, producer.send(1)).await.is_none());
        Ok(())
    });
    assert!(alone.contains("the stream has no consumer"), "{alone}");

    let blocked = on_node(async |node| {
        let _stalled = node
            .streams()
            .consumer::<Bytes>()
            .with_buffer_size(1)
            .build()?;
        let producer = node.streams().producer().with_buffer_size(1).build()?;
        assert!(timeout(11 * SECOND, export(&producer)).await.is_none());
        Ok(())
    });
    assert!(blocked.contains("is not reading"), "{blocked}");
}

#[test]
fn a_send_after_a_long_pause_waits_for_a_new_subscription() {
    let simulation = simulation()
        .host("consumer", async |node| {
            let mut consumer = node.streams().consume::<u64>();
            assert_eq!(consumer.recv().await, Some(1));
            assert_eq!(consumer.recv().await, Some(2));
            Ok(())
        })
        .service("job", async |node| {
            let start = node.clock().now();
            let producer = node.streams().produce::<u64>();
            producer.send(1).await?;
            // The timer expires during the pause.
            sleep((start + 5 * SECOND + MILLISECOND).since(node.clock().now())).await;
            producer.send(2).await?;
            std::future::pending().await
        })
        .script(async |control| {
            control.sleep(4_900 * MILLISECOND).await;
            control.pause("job");
            control.sleep(15 * SECOND).await;
            control.resume("job");
        });
    simulation.run().expect("both messages arrive");
}

#[test]
fn a_producer_that_waits_for_the_slowest_consumer_also_waits_for_a_replay() {
    on_node(async |node| {
        let builder = node.streams().producer().disconnect_lagging(false);
        let history = Retention::default().max_messages(500);
        let mut producer = builder.with_history(history).build()?;
        let message = |_| Bytes::from(vec![1; 10_000]);
        producer.send_many((0..500).map(message)).await?;
        let builder = node.streams().consumer().with_buffer_size(1);
        let mut consumer = builder.start(Start::Oldest).build()?;
        producer.when().subscribed().await?;
        let sending = async {
            export(&producer).await;
            producer.close().await
        };
        let (closed, count) = join(sending, read(&mut consumer, MILLISECOND)).await;
        assert_eq!(count, 500 + EXPORT_LEN);
        Ok(closed?)
    });
}

#[test]
fn closing_a_clone_does_not_wait_for_later_messages() {
    on_node(async |node| {
        let mut consumer = node.streams().consume::<Bytes>();
        let producer = node.streams().producer().with_buffer_size(100).build()?;
        let mut clone = producer.clone();
        let closing = async {
            sleep(SECOND).await;
            timeout(5 * SECOND, clone.close()).await
        };
        let reading = read(&mut consumer, 20 * MILLISECOND);
        let (closed, (), _) = join3(closing, export(&producer), reading).await;
        Ok(closed.ok_or("`close` is starved")??)
    });
}
