//! Benchmarks streams against raw quinn, which sends the same bytes in 64 KiB writes with the same
//! transport settings.
//!
//! - `throughput`: one and four consumers.
//! - `latency`: one-way latency.
//! - `topics`: CPU time per message with one topic and with 10,000.
//!
//! `cargo bench -p smalti --bench streams [throughput|latency|topics]`

#[path = "../common/cpu.rs"]
mod cpu;
mod topics;

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::SinkExt;
use smalti::internal::QuicEndpoint;
use smalti::streams::Raw;
use smalti::*;
use smalti_base::wire::Alpn;
use smalti_core::discovery::Config;
use smalti_core::runtime::{Endpoint, EndpointConfig, Tuning};

const PROTOCOL: Alpn = Alpn::new("/bench/1");
const WRITE_LEN: usize = 64 * 1_024;
const HEADER_LEN: usize = 4;
const ROUNDS: usize = 7;

fn main() {
    let modes: [(&str, fn()); 3] = [
        ("throughput", throughput),
        ("latency", latencies),
        ("topics", topics::compare),
    ];
    let is_named = |mode: &str| std::env::args().any(|argument| argument == mode);
    let runs_all = !modes.iter().any(|(mode, _)| is_named(mode));
    for (mode, measure) in modes {
        if runs_all || is_named(mode) {
            measure();
            println!();
        }
    }
}

/// Prints a Markdown table of throughput. Each round measures all columns in turn, so that a
/// temporary slowdown of the machine affects all of them.
fn throughput() {
    println!("Thousands of messages delivered per second: median and range of {ROUNDS} rounds.\n");
    println!(
        "| bytes | consumers | Smalti, unbatched | Smalti, batched | raw quinn | batched, % of \
         quinn | batched, CPU ns per message |"
    );
    println!("|{}", " --- |".repeat(7));
    for (len, delivered) in [(64, 4_000_000), (1_024, 500_000), (65_536, 10_000)] {
        for consumers in [1, 4] {
            let messages = delivered / consumers;
            let rate = |time: Duration| delivered as f64 / time.as_secs_f64() / 1e3;
            let mut columns: [Vec<f64>; 5] = Default::default();
            let [of_one, of_many, of_quinn, shares, costs] = &mut columns;
            for _ in 0..ROUNDS {
                of_one.push(rate(run(streams(len, messages, consumers, Batching::One))));
                let before = cpu::cpu_time();
                let many = rate(run(streams(len, messages, consumers, Batching::Many)));
                let cost = cpu::cpu_time() - before;
                let raw = rate(run(quinn(len, messages, consumers)));
                of_many.push(many);
                of_quinn.push(raw);
                shares.push(100.0 * many / raw);
                costs.push(cost.as_nanos() as f64 / delivered as f64);
            }
            println!(
                "| {len} | {consumers} | {} |",
                columns.map(median_and_range).join(" | ")
            );
        }
    }
}

/// Whether messages are sent and received individually or in batches.
#[derive(Clone, Copy)]
enum Batching {
    /// One message per call.
    One,
    /// Many messages per call.
    Many,
}

fn latencies() {
    println!("one-way latency of 64 bytes at 1,000/s");
    let streams = Delays::of(run(latency()));
    let quinn = Delays::of(run(latency_of_quinn()));
    println!(
        "streams  p50 {:>9.1?}  p99 {:>9.1?}",
        streams.p50, streams.p99
    );
    println!("quinn    p50 {:>9.1?}  p99 {:>9.1?}", quinn.p50, quinn.p99);
    println!(
        "ratio    p50 {:>9.2}  p99 {:>9.2}",
        streams.p50.div_duration_f64(quinn.p50),
        streams.p99.div_duration_f64(quinn.p99)
    );
}

/// Latency percentiles.
struct Delays {
    p50: Duration,
    p99: Duration,
}

impl Delays {
    fn of(mut delays: Vec<Duration>) -> Self {
        delays.sort_unstable();
        let at = |percent: usize| delays[(delays.len() - 1) * percent / 100];
        Self {
            p50: at(50),
            p99: at(99),
        }
    }
}

fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.expect("failed to start tokio").block_on(future)
}

fn median_and_range(mut samples: Vec<f64>) -> String {
    samples.sort_by(f64::total_cmp);
    match samples[..] {
        [least, .., most] => format!(
            "{:.0} ({least:.0} to {most:.0})",
            samples[samples.len() / 2]
        ),
        _ => "not measured".to_owned(),
    }
}

fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

async fn node(bootstrap: Option<&Network>) -> Network {
    let mut config = Config::builder();
    if let Some(bootstrap) = bootstrap {
        config = config.with_bootstrap(bootstrap.local().addr());
    }
    let builder = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([loopback()])
        .with_discovery(config);
    builder.build().await.expect("failed to bind on loopback")
}

async fn streams(len: usize, messages: usize, consumers: usize, calls: Batching) -> Duration {
    let from = node(None).await;
    let mut producer = from.streams().produce::<Raw>();
    let mut readers = Vec::new();
    for _ in 0..consumers {
        let to = node(Some(&from)).await;
        let mut consumer = to.streams().consume::<Raw>();
        readers.push(tokio::spawn(async move {
            if let Batching::Many = calls {
                let mut taken = 0;
                let mut batch = Vec::new();
                while taken < messages {
                    taken += consumer.recv_many(&mut batch, 1_024).await;
                    assert!(batch.drain(..).all(|message: Raw| message.len() == len));
                }
                return to;
            }
            for sequence in 0..messages {
                let (message, meta) = consumer
                    .recv_with_meta()
                    .await
                    .expect("the node should be running");
                assert_eq!((message.len(), meta.sequence), (len, sequence as u64));
            }
            to
        }));
    }
    producer
        .when()
        .subscribed()
        .minimum_of(consumers)
        .await
        .expect("the node should be running");
    let message = Raw::from(vec![7; len]);
    let started = Instant::now();
    // Send from a spawned task, as the raw quinn baseline does.
    let sending = tokio::spawn(async move {
        match calls {
            Batching::One => {
                for _ in 0..messages {
                    let fed = producer.feed(message.clone()).await;
                    fed.expect("failed to send");
                }
            }
            Batching::Many => {
                let all = std::iter::repeat_n(message, messages);
                producer.send_many(all).await.expect("failed to send");
            }
        }
        producer
    });
    let _producer = sending.await.expect("the task panicked");
    let mut nodes = Vec::new();
    for reader in readers {
        nodes.push(reader.await.expect("the consumer failed"));
    }
    let elapsed = started.elapsed();
    for node in nodes.iter().chain([&from]) {
        node.shutdown().await;
    }
    elapsed
}

fn bind(name: &str) -> (SecretKey, Arc<QuicEndpoint>) {
    let secret_key = SecretKey::from(name);
    let config = EndpointConfig {
        secret_key: secret_key.clone(),
        addresses: vec![loopback()],
        protocols: vec![PROTOCOL],
        tuning: Tuning::default(),
    };
    let endpoint = internal::bind_quic(config);
    (secret_key, endpoint.expect("failed to bind on loopback"))
}

/// Both ends of a raw quinn stream, and the handles that keep its connection open.
struct QuinnPair {
    send: quinn::SendStream,
    recv: quinn::RecvStream,
    connections: [quinn::Connection; 2],
    _receiver: Arc<QuicEndpoint>,
}

async fn quinn_pair(from: &QuicEndpoint, name: &str) -> QuinnPair {
    let (key, to) = bind(name);
    let address = to.addresses()[0];
    let connecting = from
        .connect_quinn(key.peer_id(), address, PROTOCOL)
        .expect("address");
    let incoming = to.quinn().expect("open").accept().await.expect("open");
    let accepting = incoming.accept().expect("open");
    let (dialled, accepted) =
        tokio::try_join!(connecting, accepting).expect("the peer should respond");
    let (mut send, _) = dialled.open_bi().await.expect("open");
    // The peer learns of a stream with its first bytes.
    send.write_all(&[0]).await.expect("open");
    let (_, mut recv) = accepted.accept_bi().await.expect("open");
    recv.read_exact(&mut [0]).await.expect("open");
    QuinnPair {
        send,
        recv,
        connections: [dialled, accepted],
        _receiver: to,
    }
}

async fn quinn(len: usize, messages: usize, consumers: usize) -> Duration {
    let (_, from) = bind("from");
    let total = messages * (len + HEADER_LEN);
    let mut pairs = Vec::new();
    for n in 0..consumers {
        pairs.push(quinn_pair(&from, &format!("to {n}")).await);
    }
    let started = Instant::now();
    let mut tasks = Vec::new();
    for pair in pairs {
        let QuinnPair {
            mut send,
            mut recv,
            connections,
            _receiver,
        } = pair;
        tasks.push(tokio::spawn(async move {
            let mut slots = [const { Bytes::new() }; 32];
            let mut received = 0;
            while let Some(count) = recv.read_chunks(&mut slots).await.expect("open") {
                received += slots[..count].iter().map(Bytes::len).sum::<usize>();
            }
            assert_eq!(received, total);
            drop((connections, _receiver));
        }));
        tasks.push(tokio::spawn(async move {
            let chunk = Bytes::from(vec![7; WRITE_LEN]);
            let mut left = total;
            while left > 0 {
                let now = left.min(WRITE_LEN);
                send.write_chunk(chunk.slice(..now)).await.expect("open");
                left -= now;
            }
            send.finish().expect("open");
            let _ = send.stopped().await;
        }));
    }
    for task in tasks {
        task.await.expect("the task panicked");
    }
    started.elapsed()
}

/// The number of messages per latency measurement. One is sent every millisecond.
const LATENCY_MESSAGES: usize = 5_000;

/// Returns the one-way latencies of raw quinn, as a baseline for [`latency`].
async fn latency_of_quinn() -> Vec<Duration> {
    let (_, from) = bind("from");
    let mut pair = quinn_pair(&from, "to").await;
    let origin = Instant::now();
    let reader = tokio::spawn(async move {
        let mut delays = Vec::with_capacity(LATENCY_MESSAGES);
        let mut message = [0; 64 + HEADER_LEN];
        while delays.len() < LATENCY_MESSAGES {
            pair.recv.read_exact(&mut message).await.expect("open");
            delays.push(delay(origin, &message));
        }
        delays
    });
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    for _ in 0..LATENCY_MESSAGES {
        ticks.tick().await;
        let message = stamped(origin, 64 + HEADER_LEN);
        pair.send.write_chunk(message.into()).await.expect("open");
    }
    reader.await.expect("the task panicked")
}

/// Creates a message that contains its creation time.
fn stamped(origin: Instant, len: usize) -> Vec<u8> {
    let mut message = vec![0; len];
    message[..8].copy_from_slice(&(origin.elapsed().as_nanos() as u64).to_le_bytes());
    message
}

/// Returns the time since `message` was created.
fn delay(origin: Instant, message: &[u8]) -> Duration {
    let sent_at = u64::from_le_bytes(message[..8].try_into().expect("eight bytes"));
    origin.elapsed() - Duration::from_nanos(sent_at)
}

/// Returns the one-way latencies of 64-byte messages, sent one per millisecond.
async fn latency() -> Vec<Duration> {
    let from = node(None).await;
    let to = node(Some(&from)).await;
    let producer = from.streams().produce::<Raw>();
    let mut consumer = to.streams().consume::<Raw>();
    producer
        .when()
        .subscribed()
        .await
        .expect("the node should be running");
    let origin = Instant::now();
    let reader = tokio::spawn(async move {
        let mut delays = Vec::with_capacity(LATENCY_MESSAGES);
        while delays.len() < LATENCY_MESSAGES {
            let message = consumer.recv().await.expect("the node should be running");
            delays.push(delay(origin, &message));
        }
        delays
    });
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    for _ in 0..LATENCY_MESSAGES {
        ticks.tick().await;
        let message = stamped(origin, 64);
        producer
            .try_send(Raw::from(message))
            .expect("failed to write");
    }
    reader.await.expect("the task panicked")
}
