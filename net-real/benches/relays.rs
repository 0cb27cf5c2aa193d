//! Compares the throughput, latency and CPU time of relayed and direct paths.
//!
//! All nodes run in one process on loopback.
//!
//! `cargo bench -p smalti --bench relays`

#[path = "common/cpu.rs"]
mod cpu;
#[path = "../tests/basic/router.rs"]
mod router;

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::SinkExt;
use smalti::network::PeerPath;
use smalti::streams::Raw;
use smalti::{Network, NetworkBuilder, backend::QuicRuntime};

use self::cpu::cpu_time;
use self::router::{InboundPolicy, Nat};

const MESSAGE_LEN: usize = 16 << 10;
/// Ten seconds of traffic at a relay's per-node rate limit.
const MESSAGES: usize = 40_000_000 / MESSAGE_LEN;
const ECHOES: usize = 2_000;

/// The kind of path between the two nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathKind {
    /// A direct path to a known address.
    Dialled,
    /// A relayed path.
    Relayed,
    /// A direct path established by hole punching.
    HolePunched,
}

fn main() {
    println!("{:>8} {:>8} {:>14} {:>12}", "path", "MB/s", "CPU/MB", "RTT");
    for _ in 0..3 {
        for path_kind in [PathKind::Dialled, PathKind::Relayed, PathKind::HolePunched] {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build();
            runtime
                .expect("failed to start tokio")
                .block_on(measure(path_kind));
        }
    }
}

fn builder() -> NetworkBuilder {
    let builder = Network::builder("bench").no_auto_bootstrap();
    builder.with_addresses([(Ipv4Addr::LOCALHOST, 0).into()])
}

/// Starts a node, behind a NAT if `policy` is set.
async fn node(relay: &Network, policy: Option<Arc<Mutex<InboundPolicy>>>) -> Network {
    let relay_at = relay.local().addresses()[0];
    let runtime = QuicRuntime::new().with_socket(move |inner| match &policy {
        Some(policy) => Arc::new(Nat {
            inner,
            policy: policy.clone(),
            sent_to: Mutex::default(),
            direct_packets: Arc::default(),
            relay: relay_at,
        }),
        None => inner,
    });
    let builder = builder().with_bootstrap(relay.local().addr());
    let node = builder.build_on(Arc::new(runtime)).await;
    node.expect("failed to start a node on loopback")
}

async fn measure(path_kind: PathKind) {
    let relay = builder().with_relaying().build().await;
    let relay = relay.expect("failed to start a node on loopback");
    let only = InboundPolicy::Only(relay.local().addresses()[0]);
    let policy = Arc::new(Mutex::new(only));
    let nat_policy = (path_kind != PathKind::Dialled).then(|| policy.clone());
    let (a, b) = (
        node(&relay, nat_policy.clone()).await,
        node(&relay, nat_policy).await,
    );
    let (mut producer, mut at_b) = (a.streams().produce::<Raw>(), b.streams().consume::<Raw>());
    producer
        .when()
        .subscribed()
        .await
        .expect("the node should be running");
    if path_kind == PathKind::HolePunched {
        *policy.lock().expect("the lock is poisoned") = InboundPolicy::Replies;
        while !matches!(a.path_to(b.local().id()), Some(PeerPath::Direct(_))) {
            producer
                .send(Raw::from(vec![7; 64]))
                .await
                .expect("failed to send");
            at_b.recv().await.expect("the node should be running");
        }
    }

    let (started, before) = (Instant::now(), cpu_time());
    let reading = tokio::spawn(async move {
        for _ in 0..MESSAGES {
            at_b.recv().await.expect("the node should be running");
        }
        at_b
    });
    let message = Raw::from(vec![7; MESSAGE_LEN]);
    for _ in 0..MESSAGES {
        producer
            .feed(message.clone())
            .await
            .expect("failed to send");
    }
    producer.flush().await.expect("failed to send");
    let mut at_b = reading.await.expect("the task panicked");
    let (elapsed, used) = (started.elapsed(), cpu_time() - before);
    let megabytes = (MESSAGES * MESSAGE_LEN) as f64 / 1e6;

    let (mut back, mut at_a) = (b.streams().produce::<u32>(), a.streams().consume::<u32>());
    back.when()
        .subscribed()
        .await
        .expect("the node should be running");
    let mut times = Vec::with_capacity(ECHOES);
    for number in 0..ECHOES as u32 {
        let sent_at = Instant::now();
        producer
            .send(Raw::from(vec![7; 64]))
            .await
            .expect("failed to send");
        at_b.recv().await.expect("the node should be running");
        back.send(number).await.expect("failed to send");
        at_a.recv().await.expect("the node should be running");
        times.push(sent_at.elapsed());
    }
    times.sort_unstable();
    println!(
        "{:>8} {:>8.1} {:>11.2} ms {:>12.1?}",
        match path_kind {
            PathKind::Dialled => "dialled",
            PathKind::Relayed => "relayed",
            PathKind::HolePunched => "punched",
        },
        megabytes / elapsed.as_secs_f64(),
        used.as_secs_f64() * 1e3 / megabytes,
        times[ECHOES / 2],
    );
    for node in [a, b, relay] {
        let _ = tokio::time::timeout(Duration::from_secs(20), node.shutdown()).await;
    }
}
