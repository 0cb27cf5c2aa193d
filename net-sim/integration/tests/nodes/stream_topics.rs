//! Tests many consumers with different criteria, which share one subscription per node.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, as in production"
)]

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use smalti_core::streams::{
    Consumer, ConsumerEvent, Criteria, ProducerBuilder, Retention, SubscriptionRefusal,
    SubscriptionState, TryRecvError,
};
use smalti_core::{Network, select};
use smalti_sim::faults::{FaultPlan, LinkFaults};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::log::warnings;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Post {
    topic: String,
    number: u64,
    padding: Bytes,
}

fn post(topic: &str, number: u64, len: usize) -> Post {
    Post {
        topic: topic.to_owned(),
        number,
        padding: vec![0; len].into(),
    }
}

fn consumer(network: &Network, criteria: Criteria) -> Result<Consumer<Post>, smalti_core::Error> {
    network.streams().consumer().with_criteria(criteria).build()
}

fn topic(network: &Network, name: &str) -> Result<Consumer<Post>, smalti_core::Error> {
    consumer(network, Criteria::field("topic").is(name))
}

async fn next_number(consumer: &mut Consumer<Post>) -> u64 {
    consumer.recv().await.expect("the node is running").number
}

#[cfg(feature = "long")]
#[test]
fn each_of_300_rooms_receives_its_message() {
    Simulation::new(1)
        .service("api", |network| async move {
            let producer = network.streams().produce::<Post>();
            producer.when().subscribed().minimum_of(300).await?;
            assert_eq!(producer.stats().len(), 300);
            for room in 0..300 {
                producer.send(post(&room.to_string(), room, 0)).await?;
            }
            std::future::pending().await
        })
        .host("gateway", |network| async move {
            let rooms = (0..300).map(|room| topic(&network, &room.to_string()));
            let rooms: Vec<_> = rooms.collect::<Result<_, _>>()?;
            for (mut room, number) in rooms.into_iter().zip(0..) {
                assert_eq!(next_number(&mut room).await, number);
                assert_eq!((room.stats()[0].messages, room.stats()[0].lagged), (1, 0));
            }
            Ok(())
        })
        .run_twice()
        .expect("every room receives its message");
}

#[cfg(feature = "long")]
#[test]
fn three_nodes_with_10_000_topics_each_receive_their_messages_and_no_others() {
    const TOPICS: u64 = 10_000;
    // Neighbouring nodes have a tenth of their topics in common. The last ones have no consumer.
    const STRIDE: u64 = 9_000;
    const ALL: u64 = 3 * TOPICS;
    let mut simulation = Simulation::new(1).service("api", |network| async move {
        let producer = network.streams().produce::<Post>();
        producer
            .when()
            .subscribed()
            .minimum_of(ALL as usize)
            .await?;
        let posts = (0..2 * ALL).map(|number| post(&format!("{}/x", number % ALL), number, 0));
        producer.send_many(posts).await?;
        drop(producer);
        std::future::pending().await
    });
    for node in 0..3 {
        simulation = simulation.host(&format!("gateway-{node}"), move |network| async move {
            let mut consumers = Vec::new();
            for number in node * STRIDE..node * STRIDE + TOPICS {
                let criteria = match number % 2 {
                    0 => Criteria::field("topic").is(format!("{number}/x")),
                    _ => Criteria::field("topic").starts_with(format!("{number}/")),
                };
                consumers.push((number, consumer(&network, criteria)?));
            }
            for (number, consumer) in &mut consumers {
                assert_eq!(next_number(consumer).await, *number);
                assert_eq!(next_number(consumer).await, *number + ALL);
                // No message can follow the end of the producer.
                consumer.when().unsubscribed().await?;
                assert_eq!(consumer.try_recv(), Err(TryRecvError::Empty));
            }
            Ok(())
        });
    }
    simulation.run().expect("every topic receives its messages");
}

/// Sends 8 MB to each of the topics `slow` and `fast`.
async fn flood(builder: ProducerBuilder<Post>) -> AppResult {
    let producer = builder
        .with_buffer_size(16)
        .with_queue_limit(2 << 20)
        .build()?;
    producer.when().subscribed().minimum_of(2).await?;
    for number in 0..400 {
        producer.send(post("slow", number, 20_000)).await?;
        producer.send(post("fast", number, 20_000)).await?;
    }
    std::future::pending().await
}

/// Receives the messages of [`flood`], and returns the longest pause between two of them.
async fn receive_all(network: &Network, consumer: &mut Consumer<Post>) -> Duration {
    assert_eq!(next_number(consumer).await, 0);
    let mut longest = Duration::ZERO;
    for number in 1..400 {
        let start = network.clock().now();
        assert_eq!(next_number(consumer).await, number);
        longest = longest.max(network.clock().now().since(start));
    }
    longest
}

fn slow_consumer(network: &Network) -> Result<Consumer<Post>, smalti_core::Error> {
    let builder = network.streams().consumer().with_buffer_size(1);
    builder
        .with_criteria(Criteria::field("topic").is("slow"))
        .build()
}

#[cfg(feature = "long")]
#[test]
fn large_messages_for_a_stuck_consumer_do_not_block_the_others() {
    Simulation::new(1)
        .service("api", |network| async move {
            let producer = network.streams().producer().build()?;
            producer.when().subscribed().minimum_of(2).await?;
            for number in 0..10 {
                producer.send(post("slow", number, 15 << 20)).await?;
            }
            producer.send(post("fast", 0, 1)).await?;
            std::future::pending().await
        })
        .host("gateway", |network| async move {
            let _stuck = topic(&network, "slow")?;
            let mut fast = topic(&network, "fast")?;
            assert_eq!(next_number(&mut fast).await, 0);
            Ok(())
        })
        .script(|control| async move {
            control.path("gateway", "api", LinkFaults::constant(SECOND / 10));
        })
        .run()
        .unwrap();
}

#[cfg(feature = "long")]
#[test]
fn a_stuck_consumer_does_not_delay_the_others_on_its_node() {
    for has_history in [false, true] {
        Simulation::new(1)
            .service("api", move |network| {
                if has_history {
                    flood(
                        network
                            .streams()
                            .producer()
                            .with_history(Retention::default().max_messages(800)),
                    )
                } else {
                    flood(network.streams().producer())
                }
            })
            .host("gateway", move |network| async move {
                let mut stuck = slow_consumer(&network)?;
                let mut fast = topic(&network, "fast")?;
                let mut events = stuck.events();
                let pause = receive_all(&network, &mut fast).await;
                assert!(pause < SECOND / 10, "{pause:?}");
                if has_history {
                    receive_all(&network, &mut stuck).await;
                    return Ok(());
                }
                loop {
                    select! {
                        event = events.recv() => {
                            if let Some(Ok(ConsumerEvent::Lagged { .. })) = event {
                                return Ok(());
                            }
                        },
                        _ = stuck.recv() => {},
                    }
                }
            })
            .run()
            .expect("only the stuck consumer is affected");
    }
}

#[cfg(feature = "long")]
#[test]
fn a_slow_consumer_that_shares_a_subscription_misses_nothing_if_lagging_is_allowed() {
    // The consumer either reads slowly, or stops reading.
    for (first_pause, pause) in [(Duration::ZERO, SECOND / 10), (20 * SECOND, Duration::ZERO)] {
        Simulation::new(1)
            .duration(120 * SECOND)
            .service("api", move |network| {
                flood(network.streams().producer().disconnect_lagging(false))
            })
            .host("gateway", move |network| async move {
                let mut slow = slow_consumer(&network)?;
                let mut fast = topic(&network, "fast")?;
                let slowly = async {
                    sleep(first_pause).await;
                    for number in 0..400 {
                        assert_eq!(next_number(&mut slow).await, number);
                        sleep(pause).await;
                    }
                };
                futures_util::future::join(slowly, receive_all(&network, &mut fast)).await;
                Ok(())
            })
            .run()
            .expect("both consumers receive all messages");
    }
}

#[test]
fn consumers_with_equal_criteria_share_the_bandwidth() {
    // One copy of the messages takes 4 s, and a copy for each consumer would take 40 s.
    let mut plan = FaultPlan::default();
    plan.links.bandwidth = Some(1_000_000);
    Simulation::new(1)
        .faults(plan)
        .duration(60 * SECOND)
        .service("api", |network| async move {
            let producer = network.streams().produce::<Post>();
            producer.when().subscribed().minimum_of(10).await?;
            let posts = (0..400).map(|number| post("news", number, 10_000));
            producer.send_many(posts).await?;
            std::future::pending().await
        })
        .host("gateway", |network| async move {
            let consumers = (0..10).map(|_| topic(&network, "news"));
            let mut consumers: Vec<_> = consumers.collect::<Result<_, _>>()?;
            consumers[0].when().subscribed().await?;
            let start = network.clock().now();
            futures_util::future::join_all(
                consumers.iter_mut().map(|it| receive_all(&network, it)),
            )
            .await;
            let elapsed = network.clock().now().since(start);
            assert!(elapsed < 8 * SECOND, "{elapsed:?}");
            Ok(())
        })
        .run()
        .expect("the messages are transmitted once");
}

#[test]
fn the_consumer_limit_counts_the_consumers_of_one_node_separately() {
    Simulation::new(1)
        .service("api", |network| async move {
            let producer = network.streams().producer::<Post>().with_max_consumers(1);
            let _producer = producer.build()?;
            std::future::pending().await
        })
        .host("gateway", |network| async move {
            let first = topic(&network, "a")?;
            first.when().subscribed().await?;
            let second = topic(&network, "b")?;
            sleep(SECOND).await;
            assert_eq!(second.stats()[0].state, SubscriptionState::Waiting);
            drop(first);
            Ok(second.when().subscribed().await?)
        })
        .run()
        .expect("the second consumer gets the slot of the first");
}

#[test]
fn a_refusal_is_reported_until_the_subscription_succeeds() {
    let simulation = Simulation::new(1);
    let gateway = simulation.peer_id("gateway");
    let refusal = || SubscriptionRefusal::TooManyCriteria { max: 64 };
    let simulation = simulation
        .duration(60 * SECOND)
        .host("api", move |network| async move {
            let producer = network.streams().produce::<Post>();
            producer.when().subscribed().minimum_of(64).await?;
            for expected in [vec![(refusal(), 1)], vec![]] {
                while network.admin().inspect(gateway).await?.streams[0].refused != expected {
                    sleep(SECOND).await;
                }
            }
            Ok(())
        })
        .service("gateway", move |network| async move {
            let above = |number: u64| consumer(&network, Criteria::field("number").above(number));
            let mut accepted: Vec<_> = (0..64).map(above).collect::<Result<_, _>>()?;
            for consumer in &accepted {
                consumer.when().subscribed().await?;
            }
            let refused = above(64)?;
            let mut events = refused.events();
            topic(&network, "indexed")?.when().subscribed().await?;
            sleep(10 * SECOND).await;
            let event = events.recv().now_or_never().flatten();
            assert!(
                matches!(event, Some(Ok(ConsumerEvent::Refused { .. }))),
                "{event:?}"
            );
            assert_eq!(refused.stats()[0].refusal, Some(refusal()));
            accepted.pop();
            refused.when().subscribed().await?;
            assert_eq!(refused.stats()[0].refusal, None);
            std::future::pending().await
        });
    let log = warnings(|| drop(simulation.run().expect("the refusal is reported")));
    for message in ["subscription refused", "refused a consumer"] {
        let mut lines = log.lines().filter(|line| line.contains(message));
        assert!(
            lines.any(|line| line.contains("cannot be indexed")),
            "{log}"
        );
    }
}
