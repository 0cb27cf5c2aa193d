//! Benchmarks writes to in-memory replicated maps with one or three writers and a reader.
//!
//! The nodes run in one process and use QUIC on loopback.
//!
//! `cargo bench -p smalti --bench collections`

#[path = "common/cpu.rs"]
mod cpu;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use smalti::Network;
use smalti::collections::{Map, MapReader, MapWriter};

use self::cpu::cpu_time;

const ROUNDS: usize = 3;
/// The numbers of writers and of maps to measure. One writer commits alone, and three need a
/// quorum. Each map is a separate Raft group.
const LAYOUTS: [(usize, usize); 3] = [(1, 1), (3, 1), (3, 100)];
/// The duration of each throughput measurement.
const SPAN: Duration = Duration::from_secs(2);
/// The number of entries per `extend`.
const BATCH_LEN: u64 = 1_000;

type Numbers = Map<u64, u64>;

#[tokio::main(worker_threads = 2)]
async fn main() {
    for round in 1..=ROUNDS {
        println!("round {round}");
        for (writers, maps) in LAYOUTS {
            println!("  writers: {writers}, maps: {maps}");
            let cluster = Cluster::start(writers, maps).await;
            rates(&cluster).await;
            cluster.shut_down().await;
        }
    }
}

async fn node(bootstrap: Option<&Network>) -> Network {
    let mut builder = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([(Ipv4Addr::LOCALHOST, 0).into()]);
    if let Some(bootstrap) = bootstrap {
        builder = builder.with_bootstrap(bootstrap.local().addr());
    }
    let network = builder.build().await;
    network.expect("failed to start a node on loopback")
}

struct Cluster {
    networks: Vec<Network>,
    maps: Vec<Replicas>,
}

/// The handles of one map.
struct Replicas {
    /// The leader.
    writer: MapWriter<u64, u64>,
    _others: Vec<MapWriter<u64, u64>>,
    reader: MapReader<u64, u64>,
}

impl Replicas {
    /// Opens a reader on the last node, and writers on the others.
    async fn open(networks: &[Network], name: String) -> Self {
        let (reading, writing) = networks.split_last().expect("the list should not be empty");
        let opening = writing
            .iter()
            .map(|node| Numbers::builder(node, name.as_str()).online_writer());
        let writers = join_all(opening).await.into_iter();
        let mut writers: Vec<_> = writers
            .map(|it| it.expect("a quorum should be available"))
            .collect();
        let reader = Numbers::builder(reading, name.as_str())
            .online_reader()
            .await;
        let reader = reader.expect("a quorum should be available");
        // Wait until all writers are voters.
        while writers[0].status().voters.len() < writing.len() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        writers.sort_by_key(|writer| !writer.status().is_leader());
        Self {
            writer: writers.remove(0),
            _others: writers,
            reader,
        }
    }
}

impl Cluster {
    async fn start(writers: usize, maps: usize) -> Self {
        let mut networks: Vec<Network> = Vec::new();
        for _ in 0..=writers {
            networks.push(node(networks.first()).await);
        }
        let opening = (0..maps).map(|number| Replicas::open(&networks, format!("map {number}")));
        let maps = join_all(opening).await;
        Self { networks, maps }
    }

    async fn shut_down(self) {
        for network in &self.networks {
            network.shutdown().await;
        }
    }
}

/// Measures how many entries per second are written and replicated to the reader.
async fn rates(cluster: &Cluster) {
    for (in_flight, entries) in [(1, 1), (256, 1), (4, BATCH_LEN)] {
        let start = Instant::now();
        let since = cpu_time();
        let mut written = 0_u64;
        let mut next = 0_u64;
        let mut calls = FuturesUnordered::new();
        let mut maps = cluster.maps.iter().cycle();
        loop {
            while calls.len() < in_flight && start.elapsed() < SPAN {
                let first = next % (1 << 20);
                next += entries;
                let writer = &maps.next().expect("the cycle has no end").writer;
                calls.push(async move {
                    if entries == 1 {
                        writer.insert(first, first).await.map(drop)
                    } else {
                        let all = (first..first + entries).map(|number| (number, number));
                        writer.extend(all).await.map(drop)
                    }
                });
            }
            let Some(result) = calls.next().await else {
                break;
            };
            result.expect("a quorum should be available");
            written += entries;
        }
        for map in &cluster.maps {
            let last = map.writer.version().expect("the writer is online");
            let replicated = map.reader.when().reaches(last).await;
            replicated.expect("the node should be running");
        }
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
