//! Nodes behind routers that let nobody in reach each other through a third one.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::SinkExt;
use smalti::{Network, NetworkBuilder, backend::QuicRuntime};
use tokio::time::timeout;

use crate::router::{Lets, Router};

/// For each step of the test.
const PATIENCE: Duration = Duration::from_secs(60);
/// The time between two messages while the test waits, so that it leaves the processor to others.
const PACE: Duration = Duration::from_millis(20);

fn on_loopback() -> NetworkBuilder {
    let builder = Network::builder("relays").no_auto_bootstrap();
    builder.with_addresses([([127, 0, 0, 1], 0).into()])
}

/// A node behind a router that lets nobody in but the relay at first.
struct Behind {
    node: Network,
    lets: Arc<Mutex<Lets>>,
    /// How many packets have come to it from others than the relay.
    straight: Arc<AtomicUsize>,
}

async fn behind(relay: &Network) -> Behind {
    let address = relay.local().addresses()[0];
    let lets = Arc::new(Mutex::new(Lets::Only(address)));
    let straight = Arc::new(AtomicUsize::new(0));
    let (of_router, counted) = (lets.clone(), straight.clone());
    let runtime = QuicRuntime::new().with_socket(move |inner| {
        Arc::new(Router {
            inner,
            lets: of_router.clone(),
            sent_to: Mutex::default(),
            straight: counted.clone(),
            relay: address,
        })
    });
    let builder = on_loopback().with_bootstrap(relay.local().addr());
    let node = builder.build_on(Arc::new(runtime)).await.unwrap();
    Behind {
        node,
        lets,
        straight,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_reach_each_other_through_a_relay_until_they_find_a_straight_way() {
    let relay = on_loopback().with_relaying().build().await.unwrap();
    let (a, b) = (behind(&relay).await, behind(&relay).await);
    let mut consumer = b.node.streams().consume::<u32>();
    let mut producer = a.node.streams().produce::<u32>();
    let subscribed = producer.when().subscribed();
    timeout(PATIENCE, subscribed).await.unwrap().unwrap();
    let mut numbers = 0..;
    let mut pass = async |count| {
        for number in numbers.by_ref().take(count) {
            producer.send(number).await.unwrap();
            assert_eq!(consumer.recv().await, Some(number));
        }
    };
    timeout(PATIENCE, pass(1_000)).await.unwrap();
    assert_eq!(a.straight.load(Ordering::Relaxed), 0);

    // From now on the routers are like most. Both ends ask each other for a straight way, at least every 30 s.
    for node in [&a, &b] {
        *node.lets.lock().unwrap() = Lets::Answers;
    }
    let mut pace = tokio::time::interval(PACE);
    let found = async {
        while a.straight.load(Ordering::Relaxed) < 20 {
            pace.tick().await;
            pass(1).await;
        }
    };
    timeout(PATIENCE, found).await.unwrap();

    let without_relay = async {
        relay.shutdown().await;
        // Longer than a connection lives on which nothing is heard.
        let gone = Instant::now();
        while gone.elapsed() < Duration::from_secs(15) {
            pace.tick().await;
            pass(1).await;
        }
    };
    timeout(PATIENCE, without_relay).await.unwrap();
    for node in [a.node, b.node] {
        node.shutdown().await;
    }
}
