//! Benchmarks the CPU time per call on loopback, compared with a raw quinn stream or connection per
//! request. Also measures the rate and the latency of streamed replies.
//!
//! `cargo bench -p smalti --bench functions`

#[path = "common/connected.rs"]
mod connected;
#[path = "common/cpu.rs"]
mod cpu;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use smalti::declare::FunctionDef;
use smalti::functions::{Caller, Never};
use smalti::streams::Raw;
use smalti::{Network, NetworkBuilder, function};

use self::connected::Connected;
use self::cpu::cpu_time;

const ROUNDS: usize = 3;
const CALLS: usize = 100_000;
const CONNECTIONS: usize = 500;
const IN_FLIGHT: usize = 1_024;
const REQUEST: [u8; 64] = [7; 64];
const SHORT_STREAMS: usize = 1_001;
const STREAM_SHAPES: [StreamShape; 2] = [
    StreamShape {
        reply_len: 64,
        replies: 500_000,
    },
    StreamShape {
        reply_len: 256 << 10,
        replies: 2_000,
    },
];

/// The request of a streamed call.
#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
struct StreamShape {
    reply_len: usize,
    replies: usize,
}

function!(Echo = fn(Raw) -> Raw, "bench.echo");
function!(Repeat = fn(StreamShape) -> Raw, "bench.repeat", idempotent);

#[tokio::main(worker_threads = 2)]
async fn main() {
    println!("{IN_FLIGHT} in flight, 64 bytes each way: CPU time per call, both ends");
    for _ in 0..ROUNDS {
        let stream = raw().await;
        let call = calls().await;
        let connection = connection_per_call().await;
        println!(
            "quinn stream {stream:>5.1} us   call {call:>5.1} us ({:.2} times)   \
             quinn connection {connection:>6.0} us",
            call / stream
        );
    }
    println!("streamed replies: rate of one long call, and median time of a call with two replies");
    streams().await;
}

/// Runs `count` calls and returns the CPU time per call, in microseconds.
async fn cost<F: Future<Output = ()>>(count: usize, call: impl Fn() -> F) -> f64 {
    let before = cpu_time();
    let calls = stream::iter(0..count).map(|_| call());
    let calls = calls.buffer_unordered(IN_FLIGHT.min(count));
    calls.for_each(|()| std::future::ready(())).await;
    (cpu_time() - before).as_secs_f64() * 1e6 / count as f64
}

async fn serve_echo(acceptor: quinn::Connection) {
    while let Ok((mut send, mut recv)) = acceptor.accept_bi().await {
        tokio::spawn(async move {
            let request = recv
                .read_to_end(64)
                .await
                .expect("failed to read the request");
            send.write_all(&request)
                .await
                .expect("failed to write the response");
            send.finish().expect("open");
        });
    }
}

async fn send_request(dialer: &quinn::Connection) {
    let (mut send, mut recv) = dialer.open_bi().await.expect("open");
    send.write_all(&REQUEST).await.expect("open");
    send.finish().expect("open");
    assert_eq!(
        recv.read_to_end(64).await.expect("the peer should respond"),
        REQUEST
    );
}

async fn raw() -> f64 {
    let connected = Connected::new().await;
    let answering = tokio::spawn(serve_echo(connected.acceptor.clone()));
    let cost = cost(CALLS, || send_request(&connected.dialer)).await;
    answering.abort();
    cost
}

async fn connection_per_call() -> f64 {
    let before = cpu_time();
    for _ in 0..CONNECTIONS {
        let connected = Connected::new().await;
        let answering = tokio::spawn(serve_echo(connected.acceptor.clone()));
        send_request(&connected.dialer).await;
        answering.abort();
    }
    (cpu_time() - before).as_secs_f64() * 1e6 / CONNECTIONS as f64
}

fn node() -> NetworkBuilder {
    let builder = Network::builder("bench").no_auto_bootstrap();
    builder.with_addresses([(Ipv4Addr::LOCALHOST, 0).into()])
}

/// Starts a node, and then another node that joins it.
async fn two_nodes() -> [Network; 2] {
    let first = node().build().await;
    let first = first.expect("failed to start a node on loopback");
    let second = node().with_bootstrap(first.local().addr()).build().await;
    [first, second.expect("failed to start a node on loopback")]
}

async fn calls() -> f64 {
    let [server, caller] = two_nodes().await;
    let handler = Echo::handler(&server)
        .with_max_concurrent(IN_FLIGHT)
        .serve(|request, _| std::future::ready(Ok(request)))
        .expect("failed to register the handler");
    let echo = Echo::caller(&caller).build();
    echo.available().await.expect("the node should be running");
    let cost = cost(CALLS, || async {
        let reply = echo.call(Raw::from(REQUEST.to_vec())).await;
        assert_eq!(reply.expect("the request failed").len(), REQUEST.len());
    });
    let cost = cost.await;
    drop(handler);
    caller.shutdown().await;
    server.shutdown().await;
    cost
}

/// Reads all replies of one call, and returns the elapsed time.
async fn time_stream(repeat: &Caller<StreamShape, Raw, Never>, shape: StreamShape) -> Duration {
    let start = Instant::now();
    let mut replies = repeat.stream(shape).await.expect("the request failed");
    let mut len = 0;
    while let Some(reply) = replies.recv().await {
        len += reply.expect("the stream failed").len();
    }
    assert_eq!(len, shape.replies * shape.reply_len);
    start.elapsed()
}

async fn streams() {
    let [server, caller] = two_nodes().await;
    let _handler = Repeat::handler(&server)
        .serve_many(|shape, _| {
            stream::repeat(Ok(Raw::from(vec![7; shape.reply_len]))).take(shape.replies)
        })
        .expect("failed to register the handler");
    let plain = Repeat::caller(&caller).build();
    let idle = plain.with_idle_timeout(Duration::from_secs(10));
    for shape in STREAM_SHAPES {
        for _ in 0..ROUNDS {
            for (name, repeat) in [("one timeout", &plain), ("idle timeout", &idle)] {
                let rate = shape.replies as f64 / time_stream(repeat, shape).await.as_secs_f64();
                let mut times = Vec::new();
                for _ in 0..SHORT_STREAMS {
                    times.push(
                        time_stream(
                            repeat,
                            StreamShape {
                                replies: 2,
                                ..shape
                            },
                        )
                        .await,
                    );
                }
                times.sort_unstable();
                println!(
                    "{:>6} bytes   {name:<12} {rate:>9.0} replies/s {:>6.1} MB/s {:>6} us",
                    shape.reply_len,
                    rate * shape.reply_len as f64 / 1e6,
                    times[SHORT_STREAMS / 2].as_micros()
                );
            }
        }
    }
    caller.shutdown().await;
    server.shutdown().await;
}
