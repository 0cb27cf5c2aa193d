//! Benchmarks RPC on loopback.
//!
//! - `calls`: CPU time per call, compared with a raw quinn stream or connection per request.
//! - `slow`: tail latency when one of eight handlers becomes slow.
//! - `flood`: memory usage of a node that is flooded with calls.
//!
//! `cargo bench -p smalti --bench functions [-- calls|slow|flood] [--rounds N]`

#[path = "common/connected.rs"]
mod connected;
#[path = "common/cpu.rs"]
mod cpu;

use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use smalti::declare::FunctionDef;
use smalti::discovery::BootstrapPeer;
use smalti::streams::Raw;
use smalti::{Network, NetworkBuilder, function};

use self::connected::Connected;
use self::cpu::cpu_time;

const CALLS: usize = 100_000;
const CONNECTIONS: usize = 500;
const IN_FLIGHT: usize = 1_024;
const REQUEST: [u8; 64] = [7; 64];

function!(Echo = fn(Raw) -> Raw, "bench.echo");
function!(Work = fn(u64) -> u64, "bench.work");
function!(Store = fn(Raw) -> u64, "bench.store");

fn main() {
    let (mut mode, mut rounds) = ("all".to_owned(), 3);
    // Cargo adds `--bench`.
    let mut arguments = std::env::args().skip(1).filter(|it| it != "--bench");
    while let Some(argument) = arguments.next() {
        match &*argument {
            "--rounds" => {
                let count = arguments.next().and_then(|it| it.parse().ok());
                rounds = count.expect("--rounds requires a number");
            }
            _ => mode = argument,
        }
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("failed to start tokio");
    runtime.block_on(async {
        if mode == SERVES {
            return serve().await;
        }
        if matches!(&*mode, "all" | "calls") {
            println!("{IN_FLIGHT} in flight, 64 bytes each way: CPU time per call, both ends");
            for _ in 0..rounds {
                let (raw, calls) = (raw().await, calls().await);
                let dialled = connection_per_call().await;
                println!(
                    "quinn stream {raw:>5.1} us   call {calls:>5.1} us ({:.2} times)   quinn connection {dialled:>6.0} us",
                    calls / raw
                );
            }
        }
        if matches!(&*mode, "all" | "slow") {
            println!("eight handlers of 5 ms each, of which one becomes ten times slower: 99th percentile");
            for _ in 0..rounds {
                let [before, after] = slow().await;
                println!("before {before:.1?}   after {after:.1?}");
            }
        }
        if matches!(&*mode, "all" | "flood") {
            println!("{IN_FLIGHT} concurrent 64 KiB calls to a function that serves one per second; \
                 latency is that of another function on the same node");
            flood().await;
        }
    });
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

async fn calls() -> f64 {
    let server = node()
        .build()
        .await
        .expect("failed to start a node on loopback");
    let handler = Echo::handler(&server)
        .with_max_concurrent(IN_FLIGHT)
        .serve(|request, _| std::future::ready(Ok(request)))
        .expect("failed to register the handler");
    let caller = node().with_bootstrap(server.local().addr()).build().await;
    let caller = caller.expect("failed to start a node on loopback");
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

/// The mode argument of the server process in the `flood` benchmark.
const SERVES: &str = "serves";

async fn serve() {
    let server = node()
        .build()
        .await
        .expect("failed to start a node on loopback");
    let clock = server.clock();
    let store = Store::handler(&server)
        .with_max_concurrent(1)
        .serve(move |_, _| {
            let clock = clock.clone();
            async move {
                clock.sleep(Duration::from_secs(1)).await;
                Ok(1)
            }
        });
    let echo = Echo::handler(&server).serve(|request, _| std::future::ready(Ok(request)));
    println!("{}", server.local().addr());
    std::future::pending::<()>().await;
    drop((store, echo));
}

/// A server process that is killed when dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Server {
    /// Returns the server's resident memory, in MiB.
    fn memory(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id()));
        let status = status.expect("failed to read the process status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        kib.expect("the process status lacks VmRSS") / 1_024
    }
}

async fn flood() {
    let program = std::env::current_exe().expect("failed to locate this binary");
    let child = Command::new(program)
        .arg(SERVES)
        .stdout(Stdio::piped())
        .spawn();
    let mut server = Server(child.expect("failed to start the server"));
    let mut address = String::new();
    let stdout = server.0.stdout.take().expect("the output should be piped");
    BufReader::new(stdout)
        .read_line(&mut address)
        .expect("failed to read the server's address");
    let address = address
        .trim()
        .parse::<BootstrapPeer>()
        .expect("invalid address");
    let caller = node().with_bootstrap(address).build().await;
    let caller = caller.expect("failed to start a node on loopback");
    let (echo, store) = (
        Echo::caller(&caller).build(),
        Store::caller(&caller).build(),
    );
    futures_util::future::try_join(echo.available(), store.available())
        .await
        .expect("the node should be running");
    let latency = async || {
        let mut times = Vec::new();
        for _ in 0..2_000 {
            let begun = Instant::now();
            let reply = echo.call(Raw::from(REQUEST.to_vec())).await;
            reply.expect("the request failed");
            times.push(begun.elapsed());
        }
        times.sort_unstable();
        times[times.len() * 99 / 100]
    };
    println!(
        "before: {} MiB, 99th percentile {:.1?}",
        server.memory(),
        latency().await
    );
    let store = store.with_timeout(Duration::from_secs(2));
    let flooding = tokio::spawn(async move {
        let calls = stream::iter(0..).map(|_: u64| store.call(Raw::from(vec![7; 64 << 10])));
        calls
            .buffer_unordered(IN_FLIGHT)
            .for_each(|_| std::future::ready(()))
            .await;
    });
    for second in [2, 4, 6, 8, 10] {
        caller.clock().sleep(Duration::from_secs(2)).await;
        println!(
            "after {second} s: {} MiB, 99th percentile {:.1?}",
            server.memory(),
            latency().await
        );
    }
    flooding.abort();
    caller.shutdown().await;
}

async fn slow() -> [Duration; 2] {
    let delay = Arc::new(AtomicU64::new(5));
    let (mut nodes, mut handlers) = (Vec::<Network>::new(), Vec::new());
    for number in 0..8 {
        let bootstrap: Vec<_> = nodes
            .first()
            .map(|it| it.local().addr())
            .into_iter()
            .collect();
        let builder = node().with_bootstrap(bootstrap);
        let node = builder
            .build()
            .await
            .expect("failed to start a node on loopback");
        let (clock, delay) = (node.clock(), delay.clone());
        let handler = Work::handler(&node).serve(move |request, _| {
            let delay = match number {
                0 => delay.load(Ordering::Relaxed),
                _ => 5,
            };
            let clock = clock.clone();
            async move {
                clock.sleep(Duration::from_millis(delay)).await;
                Ok(request)
            }
        });
        handlers.push(handler.expect("failed to register the handler"));
        nodes.push(node);
    }
    let caller = node().with_bootstrap(nodes[0].local().addr()).build().await;
    let caller = caller.expect("failed to start a node on loopback");
    let mut all = caller.discovery().catalog_watch();
    let discovered = all.wait_for(|catalog| catalog.peers_count() >= 8).await;
    discovered.expect("the node should be running");
    let work = Work::caller(&caller).build();
    work.available().await.expect("the node should be running");
    let measure = async || {
        let calls = stream::iter(0..20_000).map(async |request| {
            let begun = Instant::now();
            work.call(request).await.expect("the request failed");
            begun.elapsed()
        });
        let mut times: Vec<Duration> = calls.buffer_unordered(32).collect().await;
        times.sort_unstable();
        times[times.len() * 99 / 100]
    };
    let before = measure().await;
    delay.store(50, Ordering::Relaxed);
    let after = measure().await;
    drop(handlers);
    caller.shutdown().await;
    for node in nodes {
        node.shutdown().await;
    }
    [before, after]
}
