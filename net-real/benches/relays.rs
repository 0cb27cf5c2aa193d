//! What a relay costs: rate, latency and processor time between two nodes that reach each other through a third one, beside the same two that reach each other straight.
//! All run in one process, on loopback. `cargo bench -p smalti --bench relays`

#[path = "common/processor.rs"]
mod processor;
#[path = "../tests/basic/router.rs"]
mod router;

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::SinkExt;
use smalti::network::PeerPath;
use smalti::streams::Raw;
use smalti::{Network, NetworkBuilder, backend::QuicRuntime};

use self::processor::cpu_time;
use self::router::{Lets, Router};

const MESSAGE_LEN: usize = 16 << 10;
/// Ten seconds of what a relay carries for one node.
const MESSAGES: usize = 40_000_000 / MESSAGE_LEN;
const ECHOES: usize = 2_000;

/// How the two nodes reach each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    /// By their addresses.
    Dialled,
    /// Through the relay alone.
    Relayed,
    /// Straight, which they have found by the relay.
    Found,
}

fn main() {
    println!(
        "{:>8} {:>8} {:>14} {:>12}",
        "way", "MB/s", "processor/MB", "there, back"
    );
    for _ in 0..3 {
        for way in [Way::Dialled, Way::Relayed, Way::Found] {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build();
            runtime.expect("tokio starts").block_on(measure(way));
        }
    }
}

fn builder() -> NetworkBuilder {
    let builder = Network::builder("bench").no_auto_bootstrap();
    builder.with_addresses([(Ipv4Addr::LOCALHOST, 0).into()])
}

/// A node behind a router, unless it is to be dialled.
async fn node(relay: &Network, lets: Option<Arc<Mutex<Lets>>>) -> Network {
    let relay_at = relay.local().addresses()[0];
    let runtime = QuicRuntime::new().with_socket(move |inner| match &lets {
        Some(lets) => Arc::new(Router {
            inner,
            lets: lets.clone(),
            sent_to: Mutex::default(),
            straight: Arc::default(),
            relay: relay_at,
        }),
        None => inner,
    });
    let builder = builder().with_bootstrap(relay.local().addr());
    let node = builder.build_on(Arc::new(runtime)).await;
    node.expect("a node starts on loopback")
}

async fn measure(way: Way) {
    let relay = builder().with_relaying().build().await;
    let relay = relay.expect("a node starts on loopback");
    let only = Lets::Only(relay.local().addresses()[0]);
    let lets = Arc::new(Mutex::new(only));
    let routers = (way != Way::Dialled).then(|| lets.clone());
    let (a, b) = (
        node(&relay, routers.clone()).await,
        node(&relay, routers).await,
    );
    let (mut there, mut at_b) = (a.streams().produce::<Raw>(), b.streams().consume::<Raw>());
    there.when().subscribed().await.expect("still running");
    if way == Way::Found {
        *lets.lock().expect("nobody panics") = Lets::Answers;
        while !matches!(a.path_to(b.local().id()), Some(PeerPath::Direct(_))) {
            there
                .send(Raw::from(vec![7; 64]))
                .await
                .expect("it has a consumer");
            at_b.recv().await.expect("the node runs");
        }
    }

    let (started, before) = (Instant::now(), cpu_time());
    let reading = tokio::spawn(async move {
        for _ in 0..MESSAGES {
            at_b.recv().await.expect("the node runs");
        }
        at_b
    });
    let message = Raw::from(vec![7; MESSAGE_LEN]);
    for _ in 0..MESSAGES {
        there
            .feed(message.clone())
            .await
            .expect("it has a consumer");
    }
    there.flush().await.expect("it has a consumer");
    let mut at_b = reading.await.expect("no panic");
    let (elapsed, used) = (started.elapsed(), cpu_time() - before);
    let megabytes = (MESSAGES * MESSAGE_LEN) as f64 / 1e6;

    let (mut back, mut at_a) = (b.streams().produce::<u32>(), a.streams().consume::<u32>());
    back.when().subscribed().await.expect("still running");
    let mut times = Vec::with_capacity(ECHOES);
    for number in 0..ECHOES as u32 {
        let asked = Instant::now();
        there
            .send(Raw::from(vec![7; 64]))
            .await
            .expect("it has a consumer");
        at_b.recv().await.expect("the node runs");
        back.send(number).await.expect("it has a consumer");
        at_a.recv().await.expect("the node runs");
        times.push(asked.elapsed());
    }
    times.sort_unstable();
    println!(
        "{:>8} {:>8.1} {:>11.2} ms {:>12.1?}",
        match way {
            Way::Dialled => "dialled",
            Way::Relayed => "relayed",
            Way::Found => "found",
        },
        megabytes / elapsed.as_secs_f64(),
        used.as_secs_f64() * 1e3 / megabytes,
        times[ECHOES / 2],
    );
    for node in [a, b, relay] {
        let _ = tokio::time::timeout(Duration::from_secs(20), node.shutdown()).await;
    }
}
