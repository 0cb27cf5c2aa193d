//! Nodes with default settings on one thread, and the measurement of their work.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::groups::{GroupStatus, Storage};
use smalti::logs::Log;
use smalti::{Network, NetworkBuilder};
use tokio::runtime::{Builder, Runtime};

use crate::backend::{Counters, CountingBackend};

/// The limit of each step on the paused clock, which advances only while all nodes are idle.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Changes the settings of a node.
type Configure = fn(NetworkBuilder) -> NetworkBuilder;

/// The work of all nodes, per operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    pub(crate) allocations: f64,
    /// The total size of the allocations, which shows how often a payload is copied.
    pub(crate) bytes: f64,
    pub(crate) packets: f64,
    pub(crate) syncs: f64,
    pub(crate) wakeups: f64,
}

impl Cost {
    const fn counts(self) -> [f64; 5] {
        [
            self.allocations,
            self.bytes,
            self.packets,
            self.syncs,
            self.wakeups,
        ]
    }

    pub(crate) fn times(self, factor: f64) -> Self {
        let [allocations, bytes, packets, syncs, wakeups] = self.counts().map(|it| it * factor);
        Self {
            allocations,
            bytes,
            packets,
            syncs,
            wakeups,
        }
    }

    #[track_caller]
    pub(crate) fn assert_within(self, limit: Self) {
        let mut pairs = self.counts().into_iter().zip(limit.counts());
        let is_within = pairs.all(|(count, limit)| count <= limit);
        assert!(is_within, "{self:.2?} exceeds {limit:.2?}");
    }
}

/// Durable members, and one more node without a data directory.
pub(crate) struct Cluster {
    pub(crate) members: Vec<Network>,
    pub(crate) outsider: Network,
    counters: Arc<Counters>,
    runtime: Runtime,
    directory: PathBuf,
}

impl Cluster {
    pub(crate) fn start(members: usize) -> Self {
        Self::start_with(members, |node| node)
    }

    /// Starts nodes whose settings `configure` changes.
    pub(crate) fn start_with(members: usize, configure: Configure) -> Self {
        let mut runtime = Builder::new_current_thread();
        Self::start_on(runtime.start_paused(true), members, configure)
    }

    /// Starts the nodes on another runtime. The allocations of its threads are not counted.
    pub(crate) fn start_on(runtime: &mut Builder, members: usize, configure: Configure) -> Self {
        static STARTED: AtomicU64 = AtomicU64::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let name = format!("costs-{}-{number}", std::process::id());
        let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
        let runtime = runtime.enable_all().build();
        let runtime = runtime.expect("failed to start a runtime");
        let counters = Arc::new(Counters::default());
        let mut nodes: Vec<Network> = Vec::new();
        for number in 0..=members {
            let mut builder = configure(Network::builder("costs"))
                .no_auto_bootstrap()
                .with_addresses([(Ipv4Addr::LOCALHOST, 0).into()])
                .with_bootstrap(Vec::from_iter(nodes.first().map(|it| it.local().addr())));
            if number < members {
                builder = builder.with_data_dir(directory.join(number.to_string()));
            }
            let started = async {
                builder
                    .build_on(CountingBackend::new(counters.clone()))
                    .await
            };
            nodes.push(runtime.block_on(started).expect("failed to start a node"));
        }
        Self {
            outsider: nodes.pop().expect("the last node is the outsider"),
            members: nodes,
            counters,
            runtime,
            directory,
        }
    }

    pub(crate) fn run<T>(&self, step: impl Future<Output = T>) -> T {
        let limited = async { tokio::time::timeout(TIMEOUT, step).await };
        self.runtime.block_on(limited).expect("the step timed out")
    }

    /// Opens a durable map on all members, and returns their handles, starting with the leader's.
    pub(crate) fn open_map(&self, name: &str) -> Vec<MapWriter<u64, String>> {
        let open = async |node| {
            let builder = Map::builder(node, name).with_config(durable());
            builder.writer().await.expect("failed to open the map")
        };
        self.open(open, |map| map.status())
    }

    /// Opens a durable log on all members, and returns their handles, starting with the leader's.
    pub(crate) fn open_log(&self, name: &str) -> Vec<Log<String>> {
        let open = async |node| {
            let builder = Log::builder(node, name).with_config(durable());
            builder
                .online_writer()
                .await
                .expect("failed to open the log")
        };
        self.open(open, |log| log.status())
    }

    fn open<'a, T>(
        &'a self,
        open: impl AsyncFn(&'a Network) -> T,
        status: impl Fn(&T) -> GroupStatus,
    ) -> Vec<T> {
        self.run(async {
            let mut handles = join_all(self.members.iter().map(|node| open(node))).await;
            // A group has at most five voters, and their number is odd.
            let voters = self.members.len().min(5);
            while handles.iter().any(|it| status(it).voters.len() < voters) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            handles.sort_by_key(|handle| !status(handle).is_leader());
            handles
        })
    }

    /// Runs `count` operations with `in_flight` at a time, and returns the cost of one.
    pub(crate) fn cost(&self, count: u64, in_flight: usize, operation: impl AsyncFn(u64)) -> Cost {
        let counted = async |number| self.counters.count_polls(pin!(operation(number))).await;
        let run = || {
            let operations = stream::iter(0..count).map(&counted);
            self.run(operations.buffer_unordered(in_flight).count());
        };
        // The first run opens sessions and streams, and lets buffers and windows grow.
        run();
        let Counters {
            packets,
            syncs,
            wakeups,
        } = &*self.counters;
        let counters = [packets, syncs, wakeups];
        for counter in counters {
            counter.store(0, Ordering::Relaxed);
        }
        let allocated = allocation_counter::measure(run);
        let [packets, syncs, wakeups] = counters.map(|it| it.load(Ordering::Relaxed) as f64);
        let total = Cost {
            allocations: allocated.count_total as f64,
            bytes: allocated.bytes_total as f64,
            packets,
            syncs,
            wakeups,
        };
        let cost = total.times(1.0 / count as f64);
        let test = std::thread::current();
        let test = test.name().unwrap_or_default();
        let members = self.members.len();
        println!("{test}, {members} members, {in_flight} in flight: {cost:.2?}");
        cost
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let nodes = self.members.iter().chain([&self.outsider]);
        self.runtime
            .block_on(join_all(nodes.map(Network::shutdown)));
        // A failed test must report its own error.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

pub(crate) fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}
