//! Nodes behind NATs that block incoming packets connect through a relay.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use smalti::{Network, NetworkBuilder};
use tokio::time::timeout;

use crate::nodes::TIMEOUT;
use crate::router::{InboundPolicy, Nat};

/// The interval between messages while the test waits, which leaves CPU time for other tests.
const PACE: Duration = Duration::from_millis(20);

fn on_loopback() -> NetworkBuilder {
    let builder = Network::builder("relays")
        .no_auto_bootstrap()
        .with_open_network();
    builder.with_addresses([([127, 0, 0, 1], 0).into()])
}

/// A node behind a NAT that initially accepts packets only from the relay.
struct NodeBehindNat {
    node: Network,
    policy: Arc<Mutex<InboundPolicy>>,
    /// The number of packets received from addresses other than the relay's.
    direct_packets: Arc<AtomicUsize>,
}

async fn start_behind_nat(relay: &Network) -> NodeBehindNat {
    let address = relay.local().addresses()[0];
    let policy = Arc::new(Mutex::new(InboundPolicy::Only(address)));
    let direct_packets = Arc::new(AtomicUsize::new(0));
    let shared_policy = policy.clone();
    let counted = direct_packets.clone();
    let runtime = smalti::internal::runtime_with_socket(move |inner| {
        Arc::new(Nat {
            inner,
            policy: shared_policy.clone(),
            sent_to: Mutex::default(),
            direct_packets: counted.clone(),
            relay: address,
        })
    });
    let builder = on_loopback().with_bootstrap(relay.local().addr());
    let node = builder.build_on(Arc::new(runtime)).await.unwrap();
    NodeBehindNat {
        node,
        policy,
        direct_packets,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_use_a_relay_until_they_find_a_direct_path() {
    let relay = on_loopback().with_relaying().build().await.unwrap();
    let a = start_behind_nat(&relay).await;
    let b = start_behind_nat(&relay).await;
    let mut consumer = b.node.streams().consume::<u32>();
    let producer = a.node.streams().produce::<u32>();
    let subscribed = producer.when().subscribed();
    timeout(TIMEOUT, subscribed).await.unwrap().unwrap();
    let mut numbers = 0..;
    let mut pass = async |count| {
        for number in numbers.by_ref().take(count) {
            producer.send(number).await.unwrap();
            assert_eq!(consumer.recv().await, Some(number));
        }
    };
    timeout(TIMEOUT, pass(1_000)).await.unwrap();
    assert_eq!(a.direct_packets.load(Ordering::Relaxed), 0);

    // From now on, the NATs accept packets from addresses to which their nodes have sent, as most
    // NATs do. Both ends attempt hole punching at least every 30 s.
    for node in [&a, &b] {
        *node.policy.lock().unwrap() = InboundPolicy::Replies;
    }
    let mut pace = tokio::time::interval(PACE);
    // Each connection has a separate path, and gossip may find the direct one 30 s before the
    // stream does. The stream has found it once every message arrives with a direct packet.
    let found = async {
        let mut consecutive = 0;
        while consecutive < 50 {
            pace.tick().await;
            let before = b.direct_packets.load(Ordering::Relaxed);
            pass(1).await;
            let is_direct = b.direct_packets.load(Ordering::Relaxed) > before;
            consecutive = if is_direct { consecutive + 1 } else { 0 };
        }
    };
    timeout(TIMEOUT, found).await.unwrap();

    let without_relay = async {
        relay.shutdown().await;
        // Continue for longer than the idle timeout of a connection.
        let stopped_at = Instant::now();
        while stopped_at.elapsed() < Duration::from_secs(15) {
            pace.tick().await;
            pass(1).await;
        }
    };
    timeout(TIMEOUT, without_relay).await.unwrap();
    for node in [a.node, b.node] {
        node.shutdown().await;
    }
}
