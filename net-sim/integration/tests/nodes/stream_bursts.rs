//! Tests the examples of the book's section on slow consumers, with the default sizes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::join;
use serde::{Deserialize, Serialize};
use smalti_base::Mutant;
use smalti_core::streams::{Consumer, ProducerBuilder, Retention};
use smalti_core::{Criteria, Network};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{Simulation, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const MESSAGE_LEN: usize = 100_000;
const MESSAGES_PER_MB: usize = 10;

#[derive(Serialize, Deserialize)]
struct Chunk {
    topic: String,
    data: Bytes,
}

/// A burst to a consumer behind a link of 2 MB/s, and to a consumer on the producer's node.
#[derive(Clone, Copy)]
struct Burst {
    len_mb: usize,
    configure: fn(ProducerBuilder<Chunk>) -> ProducerBuilder<Chunk>,
    /// The topic of the local consumer. The burst has the topic `busy`.
    local_topic: &'static str,
    /// The time for which the remote consumer does not read after its first message.
    pause: Duration,
    is_lossy: bool,
}

const BURST: Burst = Burst {
    len_mb: 160,
    configure: |builder| builder,
    local_topic: "busy",
    pause: Duration::ZERO,
    is_lossy: false,
};

fn consumer(node: &Network, topic: &str) -> Consumer<Chunk> {
    let criteria = Criteria::field("topic").is(topic);
    let builder = node.streams().consumer().with_criteria(criteria);
    builder.build().expect("the node is running")
}

/// Reads until no message arrives for 20 s, and returns the number of messages.
async fn read(consumer: &mut Consumer<Chunk>, mut pause: Duration) -> usize {
    let mut count = 0;
    while timeout(20 * SECOND, consumer.recv()).await.is_some() {
        count += 1;
        sleep(std::mem::take(&mut pause)).await;
    }
    count
}

impl Burst {
    fn run(self) {
        let messages = self.len_mb * MESSAGES_PER_MB;
        let simulation = Simulation::new(1)
            .with_production_settings()
            .duration(600 * SECOND)
            .host("remote", move |node| async move {
                let count = read(&mut consumer(&node, "busy"), self.pause).await;
                assert_eq!(count < messages, self.is_lossy, "{count} of {messages}");
                Ok(())
            })
            .host("job", move |node| async move {
                let mut local = consumer(&node, self.local_topic);
                sleep(5 * SECOND).await;
                let mut producer = (self.configure)(node.streams().producer()).build()?;
                producer.when().subscribed().minimum_of(2).await?;
                let sending = async {
                    let chunk = |_| Chunk {
                        topic: "busy".to_owned(),
                        data: vec![1; MESSAGE_LEN].into(),
                    };
                    producer.send_many((0..messages).map(chunk)).await?;
                    producer.close().await
                };
                let (closed, count) = join(sending, read(&mut local, Duration::ZERO)).await;
                assert_eq!(
                    count,
                    if self.local_topic == "busy" {
                        messages
                    } else {
                        0
                    }
                );
                assert_eq!(closed.is_err(), self.is_lossy, "{closed:?}");
                if let Err(error) = closed {
                    let local = node.local().id().short().to_string();
                    let error = error.to_string();
                    assert!(
                        error.contains("too slow") && !error.contains(&local),
                        "{error}"
                    );
                }
                Ok(())
            })
            .script(async |control| {
                let mut link = LinkFaults::constant(Duration::from_millis(2));
                link.bandwidth = Some(2_000_000);
                control.path("job", "remote", link);
            });
        simulation
            .run()
            .expect("the burst has the documented result");
    }
}

#[test]
fn a_burst_below_the_limit_arrives() {
    Burst {
        len_mb: 40,
        ..BURST
    }
    .run();
}

#[test]
fn a_burst_beyond_the_limit_disconnects_the_slower_consumer() {
    Burst {
        is_lossy: true,
        ..BURST
    }
    .run();
}

#[test]
fn a_burst_beyond_the_limit_arrives_beside_an_idle_topic() {
    Burst {
        local_topic: "idle",
        ..BURST
    }
    .run();
}

#[test]
fn a_burst_beyond_the_limit_arrives_if_the_producer_waits_or_has_a_history() {
    Burst {
        configure: |builder| builder.disconnect_lagging(false),
        pause: 15 * SECOND,
        ..BURST
    }
    .run();
    Burst {
        configure: |builder| builder.with_history(Retention::default().max_bytes(200 << 20)),
        ..BURST
    }
    .run();
}

/// Pauses all `consumers` for 40 s during a burst of 30 MB. Their paths have different latencies.
fn pause_during_a_burst(consumers: &'static [&'static str]) {
    let messages = 3_000;
    let mut simulation = Simulation::new(1).with_production_settings();
    for name in consumers {
        simulation = simulation.host(name, move |node| async move {
            let count = read(&mut consumer(&node, "busy"), 40 * SECOND).await;
            assert_eq!(count, messages);
            Ok(())
        });
    }
    let simulation = simulation.host("job", move |node| async move {
        sleep(5 * SECOND).await;
        let mut producer = node.streams().produce();
        let chunk = |_| Chunk {
            topic: "busy".to_owned(),
            data: vec![1; 10_000].into(),
        };
        producer.send_many((0..messages).map(chunk)).await?;
        Ok(producer.close().await?)
    });
    let simulation = simulation.script(move |control| async move {
        for (millis, name) in (2..).zip(consumers) {
            let latency = Duration::from_millis(millis);
            control.path("job", *name, LinkFaults::constant(latency));
        }
    });
    let simulation = simulation.duration(600 * SECOND);
    simulation.run().expect("all messages arrive");
}

#[test]
fn nothing_is_lost_if_all_consumers_pause() {
    pause_during_a_burst(&["sole"]);
    pause_during_a_burst(&["near", "far"]);
}

/// Replaces a producer while its consumer has paused with a backlog, and returns the result.
fn replace_the_producer_of_a_paused_consumer() -> Result<(), String> {
    let simulation = Simulation::new(1).with_production_settings();
    let simulation = simulation.host("paused", async |node| {
        let mut consumer = node.streams().consume::<Bytes>();
        sleep(40 * SECOND).await;
        while consumer.recv().await.is_some_and(|it| it != "last") {}
        sleep(SECOND).await;
        Ok(())
    });
    let simulation = simulation.host("job", async |node| {
        sleep(5 * SECOND).await;
        let producer = node.streams().produce();
        let backlog = (0..1_500).map(|_| Bytes::from(vec![1; 1_000]));
        producer.send_many(backlog).await?;
        drop(producer);
        let mut next = node
            .streams()
            .producer()
            .disconnect_lagging(false)
            .build()?;
        let sent = timeout(SECOND, next.send(Bytes::from("last"))).await;
        sent.ok_or("the new producer waits for the application")??;
        Ok(next.close().await?)
    });
    let result = simulation.duration(100 * SECOND).run();
    result.map(drop).map_err(|error| error.to_string())
}

#[test]
fn the_backlog_of_a_dropped_producer_does_not_delay_the_next_one() {
    assert_eq!(replace_the_producer_of_a_paused_consumer(), Ok(()));
    Mutant::enable_on_thread(Some(Mutant::EarlierRunNotDrained));
    let error = replace_the_producer_of_a_paused_consumer().unwrap_err();
    assert!(error.contains("waits for the application"), "{error}");
}

/// Sends 120 MB to a local and a remote consumer, which both process 5 MB/s.
fn send_to_equally_slow_consumers(message_len: usize) -> Result<(), String> {
    let messages = 120_000_000 / message_len;
    let read = move |mut consumer: Consumer<Bytes>| async move {
        for _ in 0..messages {
            let message = timeout(60 * SECOND, consumer.recv()).await;
            message.flatten().ok_or("a message is lost")?;
            sleep(Duration::from_micros(message_len as u64 / 5)).await;
        }
        Ok(())
    };
    let simulation = Simulation::new(1).with_production_settings();
    let simulation = simulation.host("remote", move |node| read(node.streams().consume()));
    let simulation = simulation.host("job", move |node| async move {
        let local = node.streams().consume();
        let mut producer = node.streams().produce();
        producer.when().subscribed().minimum_of(2).await?;
        let sending = async {
            let message = Bytes::from(vec![1; message_len]);
            producer.send_many(vec![message; messages]).await?;
            producer.close().await
        };
        let (closed, received) = join(sending, read(local)).await;
        closed?;
        received
    });
    let simulation = simulation.script(async |control| {
        let link = LinkFaults::constant(Duration::from_millis(1)).with_bandwidth(125_000_000);
        control.path("job", "remote", link);
    });
    let result = simulation
        .without_tokio_timers()
        .duration(600 * SECOND)
        .run();
    result.map(drop).map_err(|error| error.to_string())
}

#[test]
fn equally_slow_consumers_lose_nothing() {
    // With its header of five bytes, the last one is the largest possible message.
    for message_len in [100_000, 16_000_000, (16 << 20) - 5] {
        let result = send_to_equally_slow_consumers(message_len);
        assert_eq!(result, Ok(()), "messages of {message_len} bytes");
    }
    Mutant::enable_on_thread(Some(Mutant::BufferedCountsAsRead));
    let error = send_to_equally_slow_consumers(1_000_000).unwrap_err();
    assert!(
        error.contains("too slow") || error.contains("is lost"),
        "{error}"
    );
}
