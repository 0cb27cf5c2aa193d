//! Benchmarks the overhead of serving metrics.
//!
//! Measures the CPU time per 64-byte message and per command. Runs alternate between nodes that are
//! scraped once per second and nodes that serve no metrics.
//!
//! `cargo bench -p smalti --features prometheus --bench metrics`

#[path = "common/cpu.rs"]
mod cpu;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::SinkExt;
use smalti::Network;
use smalti::groups::{Group, GroupKey};
use smalti::streams::Raw;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use self::cpu::cpu_time;

const PAIRS: usize = 20;
const MESSAGES: u32 = 2_000_000;
const COMMANDS: u32 = 50_000;
const MESSAGE_LEN: usize = 64;

fn main() {
    let mut ratios = (Vec::new(), Vec::new());
    for pair in 0..PAIRS {
        // Alternate the order within pairs to cancel out ordering bias.
        let served_first = pair % 2 == 0;
        let (first, second) = (measure(served_first), measure(!served_first));
        let (with, without) = if served_first {
            (first, second)
        } else {
            (second, first)
        };
        ratios.0.push(with.0 / without.0);
        ratios.1.push(with.1 / without.1);
        println!(
            "each message {:.0} ns, without metrics {:.0}; each command {:.1} us, without metrics {:.1}",
            with.0 * 1e3,
            without.0 * 1e3,
            with.1,
            without.1
        );
    }
    let (messages, commands) = (median(ratios.0), median(ratios.1));
    println!(
        "median of {PAIRS} pairs: messages {messages:.3}, commands {commands:.3} times the CPU time"
    );
}

fn median(mut ratios: Vec<f64>) -> f64 {
    ratios.sort_unstable_by(f64::total_cmp);
    ratios[ratios.len() / 2]
}

/// Returns the CPU time of both nodes per message and per command, in microseconds.
fn measure(are_served: bool) -> (f64, f64) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.expect("failed to start tokio").block_on(async {
        let from = node(None, are_served).await;
        let to = node(Some(&from), are_served).await;
        let scraping = [&from, &to].map(|node| {
            node.metrics()
                .served_at()
                .map(|at| tokio::spawn(scrape(at)))
        });

        let mut producer = from.streams().produce::<Raw>();
        let mut consumer = to.streams().consume::<Raw>();
        producer
            .when()
            .subscribed()
            .await
            .expect("the node should be running");
        let before = cpu_time();
        let reading = tokio::spawn(async move {
            for _ in 0..MESSAGES {
                consumer.recv().await.expect("the node should be running");
            }
        });
        let message = Raw::from(vec![7; MESSAGE_LEN]);
        for _ in 0..MESSAGES {
            producer
                .feed(message.clone())
                .await
                .expect("failed to send");
        }
        producer.flush().await.expect("failed to send");
        reading.await.expect("the task panicked");
        let of_message = each(cpu_time() - before, MESSAGES);

        let groups = [join(&from).await, join(&to).await];
        for group in &groups {
            group
                .when()
                .online()
                .await
                .expect("the node should be running");
        }
        let leader = groups.iter().find(|group| group.is_leader());
        let leader = leader.expect("the group should have a leader");
        let before = cpu_time();
        for _ in 0..COMMANDS {
            leader
                .execute(())
                .await
                .expect("the group should be running");
        }
        let of_command = each(cpu_time() - before, COMMANDS);
        for scraping in scraping.into_iter().flatten() {
            scraping.abort();
        }
        for node in [to, from] {
            node.shutdown().await;
        }
        (of_message, of_command)
    })
}

fn each(time: Duration, count: u32) -> f64 {
    time.as_secs_f64() * 1e6 / f64::from(count)
}

fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

async fn node(bootstrap: Option<&Network>, is_served: bool) -> Network {
    let mut builder = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([loopback()]);
    builder = builder.with_bootstrap(bootstrap.map(|node| node.local().addr()));
    if is_served {
        builder = builder.with_prometheus_addr(loopback());
    }
    builder
        .build()
        .await
        .expect("failed to start a node on loopback")
}

async fn join(network: &Network) -> Group {
    let group = network.groups().with_key(GroupKey::from_bytes([3; 32]));
    group.join().await.expect("failed to join the group")
}

/// Scrapes the metrics once per second, which is 15 times as often as Prometheus does.
async fn scrape(address: SocketAddr) {
    loop {
        let mut stream = TcpStream::connect(address)
            .await
            .expect("the request failed");
        let request = b"GET /metrics HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.expect("the request failed");
        let mut answer = Vec::new();
        stream
            .read_to_end(&mut answer)
            .await
            .expect("the request failed");
        assert!(answer.starts_with(b"HTTP/1.1 200"));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
