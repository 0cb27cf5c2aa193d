//! Benchmarks an in-memory replicated map with one or three writers and a reader.
//!
//! The nodes run in one process and use QUIC on loopback. The baseline is the RTT of raw quinn on
//! the same runtime in the same run.
//!
//! `cargo bench -p smalti --bench collections [-- rate|visible|late|get|join|crowd|all] [--rounds
//! N]`

#[path = "../common/mod.rs"]
mod common;
mod join;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use smalti::collections::{Map, MapReader, MapWriter};
use smalti::discovery::PeerAddr;
use smalti::{Network, StoreId, discovery, unique_id};

use self::common::{
    CALLS, cpu_time, loopback, mode_and_rounds, percentiles, raw_round_trip, runtime,
};
use self::join::Cores;

const ID: StoreId = unique_id!("map of the benchmark");
/// The writer counts to measure. One writer commits alone, and three need a quorum.
const WRITERS: [usize; 2] = [1, 3];
/// The duration of each throughput measurement.
const SPAN: Duration = Duration::from_secs(2);
/// The number of entries per `extend`.
const BATCH_LEN: u64 = 1_000;
/// The number of entries that a late reader must catch up with.
const ENTRIES: u64 = 100_000;

type Numbers = Map<u64, u64>;

fn main() {
    // Cargo adds `--bench`.
    let arguments: Vec<_> = std::env::args()
        .skip(1)
        .filter(|it| it != "--bench")
        .collect();
    if join::run_role(&arguments) {
        return;
    }
    let (mode, rounds) = mode_and_rounds(arguments.into_iter());
    let wants = |workload: &str| mode == workload || mode == "all";
    for round in 1..=rounds {
        println!("round {round}");
        if wants("join") {
            join::join(Cores::Shared);
            join::join(Cores::OneEach);
        }
        if wants("crowd") {
            runtime(2).block_on(join::crowd());
        }
        if wants("visible") || wants("rate") || wants("get") {
            for writers in WRITERS {
                println!("  writers: {writers}");
                runtime(2).block_on(shared(writers, &wants));
            }
        }
        if wants("late") {
            runtime(2).block_on(late_reader());
        }
    }
}

/// Runs the selected benchmarks that share one cluster.
async fn shared(writers: usize, wants: &impl Fn(&str) -> bool) {
    let cluster = Cluster::start(writers).await;
    if wants("visible") {
        visible(&cluster).await;
    }
    if wants("rate") {
        rates(&cluster).await;
    }
    if wants("get") {
        gets(&cluster).await;
    }
    cluster.shut_down().await;
}

async fn node(bootstrap: Option<&Network>) -> Network {
    node_at(bootstrap.map(|bootstrap| bootstrap.local().addr())).await
}

async fn node_at(bootstrap: Option<PeerAddr>) -> Network {
    let mut config = discovery::Config::builder();
    if let Some(bootstrap) = bootstrap {
        config = config.with_bootstrap(bootstrap);
    }
    let builder = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([loopback()]);
    let network = builder.with_discovery(config).build().await;
    network.expect("failed to start a node on loopback")
}

struct Cluster {
    networks: Vec<Network>,
    /// The leader.
    writer: MapWriter<u64, u64>,
    _others: Vec<MapWriter<u64, u64>>,
    reader: MapReader<u64, u64>,
}

impl Cluster {
    async fn start(count: usize) -> Self {
        let mut networks: Vec<Network> = Vec::new();
        for _ in 0..=count {
            networks.push(node(networks.first()).await);
        }
        let (reading, writing) = networks.split_last().expect("the list should not be empty");
        let opening = writing
            .iter()
            .map(|node| Numbers::builder(node, ID).online_writer());
        let writers = join_all(opening).await.into_iter();
        let mut writers: Vec<_> = writers
            .map(|it| it.expect("a quorum should be available"))
            .collect();
        let reader = Numbers::builder(reading, ID).online_reader().await;
        let reader = reader.expect("a quorum should be available");
        // Wait until all writers are voters.
        while writers[0].status().voters.len() < count {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        writers.sort_by_key(|writer| !writer.status().is_leader());
        Self {
            writer: writers.remove(0),
            _others: writers,
            reader,
            networks,
        }
    }

    async fn shut_down(self) {
        for network in &self.networks {
            network.shutdown().await;
        }
    }
}

/// Measures the latency from an insert at the leader until the entry is visible on a reader.
async fn visible(cluster: &Cluster) {
    let raw = raw_round_trip().await;
    let mut times = Vec::with_capacity(CALLS);
    for number in 0..CALLS as u64 {
        let start = Instant::now();
        let written = cluster.writer.insert(number, number).await;
        let written = written.expect("a quorum should be available");
        cluster
            .reader
            .when()
            .reaches(written.version)
            .await
            .expect("the node should be running");
        assert_eq!(cluster.reader.get(&number), Some(number));
        times.push(start.elapsed());
    }
    let (p50, p99) = percentiles(times);
    println!(
        "  raw quinn round trip, 64 B: p50 {:.1} us  p99 {:.1} us",
        raw.0, raw.1
    );
    println!(
        "  insert visible on a reader: p50 {p50:.1} us  p99 {p99:.1} us, {:.2} raw round trips",
        p50 / raw.0
    );
}

/// Measures how many entries per second are written and replicated to the reader.
async fn rates(cluster: &Cluster) {
    for (in_flight, entries) in [(1, 1), (256, 1), (4, BATCH_LEN)] {
        let (start, since) = (Instant::now(), cpu_time());
        let (mut written, mut next) = (0_u64, 0_u64);
        let mut calls = FuturesUnordered::new();
        let mut last = None;
        loop {
            while calls.len() < in_flight && start.elapsed() < SPAN {
                let first = next % (1 << 20);
                next += entries;
                let writer = cluster.writer.clone();
                calls.push(async move {
                    if entries == 1 {
                        writer.insert(first, first).await.map(|it| it.version)
                    } else {
                        let all = (first..first + entries).map(|number| (number, number));
                        writer.extend(all).await.map(|it| it.version)
                    }
                });
            }
            let Some(version) = calls.next().await else {
                break;
            };
            last = Some(version.expect("a quorum should be available"));
            written += entries;
        }
        cluster
            .reader
            .when()
            .reaches(last.expect("something was written"))
            .await
            .expect("the node should be running");
        let rate = written as f64 / start.elapsed().as_secs_f64();
        let cost = (cpu_time() - since).as_secs_f64() * 1e6 / written as f64;
        let workload = if entries == 1 {
            "insert"
        } else {
            "extend of 1,000"
        };
        println!(
            "  {workload}, {in_flight} in flight: {rate:.0} entries/s replicated to the reader, {cost:.1} us of CPU time each across all nodes"
        );
    }
}

/// Measures the throughput of local reads on the reader during concurrent writes.
async fn gets(cluster: &Cluster) {
    let stop = Arc::new(AtomicBool::new(false));
    let (writer, stopped) = (cluster.writer.clone(), stop.clone());
    let writing = tokio::spawn(async move {
        let mut written = 0_u64;
        while !stopped.load(Ordering::Relaxed) {
            let calls = join_all((0..64).map(|number| writer.insert(number, written))).await;
            written += calls.into_iter().filter(Result::is_ok).count() as u64;
        }
        written
    });
    let reader = cluster.reader.clone();
    let reading = tokio::task::spawn_blocking(move || {
        let (start, mut read) = (Instant::now(), 0_u64);
        while start.elapsed() < SPAN {
            for number in 0..1_000 {
                std::hint::black_box(reader.get(&(number % 64)));
            }
            read += 1_000;
        }
        read as f64 / start.elapsed().as_secs_f64()
    });
    let rate = reading.await.expect("the task panicked");
    stop.store(true, Ordering::Relaxed);
    let written = writing.await.expect("the task panicked") as f64 / SPAN.as_secs_f64();
    println!("  get: {rate:.0}/s in one thread, during {written:.0} inserts/s");
}

/// Measures how long a new reader takes to catch up with a full map that has three writers.
async fn late_reader() {
    let cluster = Cluster::start(3).await;
    for first in (0..ENTRIES).step_by(BATCH_LEN as usize) {
        let all = (first..first + BATCH_LEN).map(|number| (number, number));
        cluster
            .writer
            .extend(all)
            .await
            .expect("a quorum should be available");
    }
    let late = node(cluster.networks.first()).await;
    let start = Instant::now();
    let reader = Numbers::builder(&late, ID).online_reader().await;
    let reader = reader.expect("a quorum should be available");
    let took = start.elapsed();
    assert_eq!(reader.len() as u64, ENTRIES);
    println!("  late reader: {ENTRIES} entries after {took:.2?}");
    late.shutdown().await;
    cluster.shut_down().await;
}
