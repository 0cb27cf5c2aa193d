//! Benchmarks a Raft group that replicates a counter, in memory and on disk.
//!
//! Three nodes run in one process and use QUIC on loopback. The baseline is the RTT of raw quinn on
//! the same runtime in the same run. The cost of a commit includes all three nodes and the caller.
//!
//! `cargo bench -p smalti --bench groups
//! [-- latency|throughput|bulk|fingerprint|failover|late|many|all] [--rounds N]`
//!
//! `-- steady --rounds N` counts spurious leader changes for N periods of ten minutes. Run it while
//! other processes keep all cores busy.

mod baseline;
#[path = "../common/mod.rs"]
mod common;
mod counters;
mod fingerprint;
mod late;
#[path = "../common/process.rs"]
mod process;

use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use smalti::groups::{
    ApplyContext, ConsensusConfig, Group, GroupKey, Serialized, StateMachine, Storage,
};
use smalti::{Consistency::Strong, Network, UniqueId, discovery, unique_id};
use tokio::runtime::Runtime;

use self::baseline::{Quorum, ScratchFile};
use self::common::{CALLS, loopback, mode_and_rounds, percentiles, raw_round_trip, runtime};
use self::counters::Cost;
use self::process::resident;

const NODES: usize = 3;
/// The duration of each throughput measurement.
const SPAN: Duration = Duration::from_secs(2);

#[derive(Default)]
struct Counter(u64);

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Add(u64);

impl StateMachine for Counter {
    type Command = Add;
    type Output = u64;
    type Query = ();
    type QueryResult = u64;
    type Snapshot = Serialized<u64>;

    fn signature(&self) -> UniqueId {
        unique_id!("counter of the benchmark")
    }
    fn apply(&mut self, Add(n): Add, _context: ApplyContext) -> u64 {
        self.0 += n;
        self.0
    }
    fn query(&self, (): ()) -> u64 {
        self.0
    }
    fn snapshot(&self) -> Serialized<u64> {
        Serialized(self.0)
    }
    fn restore(&mut self, Serialized(count): Serialized<u64>) {
        self.0 = count;
    }
}

fn main() {
    // Cargo adds `--bench`.
    let (mode, rounds) = mode_and_rounds(std::env::args().skip(1).filter(|it| it != "--bench"));
    let wants = |workload: &str| mode == workload || mode == "all";
    if mode == "steady" {
        return steady(rounds);
    }
    let mut late = Vec::new();
    for round in 1..=rounds {
        println!("round {round}");
        for storage in [Storage::InMemory, Storage::Durable] {
            let runtime = runtime(2);
            runtime.block_on(async {
                let cluster = Cluster::start(storage).await;
                println!(
                    " {storage:?}: {NODES} nodes joined and elected a leader in {:.2?}",
                    cluster.joined_in
                );
                if wants("latency") {
                    latency(&cluster).await;
                }
                if wants("throughput") {
                    throughput(&cluster).await;
                }
                if wants("bulk") {
                    bulk(&cluster).await;
                }
                if wants("fingerprint") {
                    fingerprint::highest_share(&cluster).await;
                }
                if wants("failover") {
                    leader_leaves(cluster).await;
                }
            });
        }
        if wants("failover") {
            leader_crashes();
        }
        if wants("late") {
            late.extend(late::members());
        }
        if wants("many") {
            many_groups();
        }
    }
    if !late.is_empty() {
        let count = late.len();
        let (p50, p99) = percentiles(late);
        println!(
            "{count} late members have caught up after p50 {:.0} ms, p99 {:.0} ms",
            p50 / 1e3,
            p99 / 1e3
        );
    }
}

/// The parent of the nodes' data directories, which is removed when dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn new() -> Self {
        let tmp = Path::new(env!("CARGO_TARGET_TMPDIR"));
        Self(tmp.join(format!("bench-groups-{}", std::process::id())))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The directory does not exist if all storage was in memory.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

struct Cluster {
    /// The members, with the leader first.
    members: Vec<(Network, Group<Counter>)>,
    joined_in: Duration,
    storage: Storage,
    _scratch: Scratch,
}

async fn node(bootstrap: Option<&Network>, directory: Option<PathBuf>) -> Network {
    let mut config = discovery::Config::builder();
    if let Some(bootstrap) = bootstrap {
        config = config.with_bootstrap(bootstrap.local().addr());
    }
    let mut builder = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([loopback()]);
    if let Some(directory) = directory {
        builder = builder.with_data_dir(directory);
    }
    let builder = builder.with_discovery(config);
    let network = builder.build().await;
    network.expect("failed to start a node on loopback")
}

async fn join(network: &Network, storage: Storage) -> Group<Counter> {
    let builder = network.groups().with_key(GroupKey::from_bytes([3; 32]));
    let builder = builder.with_state_machine(Counter::default());
    let group = builder.with_storage(storage).join().await;
    group.expect("failed to join the group")
}

impl Cluster {
    async fn start(storage: Storage) -> Self {
        let scratch = Scratch::new();
        let mut networks: Vec<Network> = Vec::new();
        for number in 0..NODES {
            let directory =
                (storage == Storage::Durable).then(|| scratch.0.join(number.to_string()));
            networks.push(node(networks.first(), directory).await);
        }
        let started = Instant::now();
        let groups = join_all(networks.iter().map(|network| join(network, storage))).await;
        for group in &groups {
            group
                .when()
                .online()
                .await
                .expect("the node should be running");
        }
        let joined_in = started.elapsed();
        // Wait until all members are voters.
        loop {
            let voters = groups[0].status().voters.len();
            if voters == NODES {
                break;
            }
            groups[0]
                .when()
                .committed()
                .await
                .expect("the node should be running");
        }
        let mut members: Vec<_> = networks.into_iter().zip(groups).collect();
        members.sort_by_key(|(_, group)| !group.is_leader());
        Self {
            members,
            joined_in,
            storage,
            _scratch: scratch,
        }
    }

    fn leader(&self) -> &Group<Counter> {
        &self.members[0].1
    }

    fn follower(&self) -> &Group<Counter> {
        &self.members[1].1
    }

    /// Formats the cost of `count` commits since the given sample, and the commits per sync on each
    /// member.
    fn cost(&self, count: u64, since: Sample) -> String {
        let each = since.cost.per_operation(count);
        if self.storage == Storage::InMemory {
            return each;
        }
        let now = self.sample();
        let syncs = now.syncs - since.syncs;
        let took = now.sync_time - since.sync_time;
        let of_member = syncs as f64 / NODES as f64;
        let micros = took.as_secs_f64() * 1e6 / syncs as f64;
        format!(
            "{each}, {:.1} per sync of {micros:.0} us",
            count as f64 / of_member
        )
    }

    fn sample(&self) -> Sample {
        let mut sample = Sample {
            cost: Cost::so_far(),
            syncs: 0,
            sync_time: Duration::ZERO,
        };
        let networks = self.members.iter().map(|(network, _)| network);
        for writes in networks.filter_map(|network| network.metrics().read().disk_writes) {
            sample.syncs += writes.count();
            sample.sync_time += writes.sum;
        }
        sample
    }
}

/// The resources that all members have used so far.
#[derive(Clone, Copy)]
struct Sample {
    cost: Cost,
    syncs: u64,
    sync_time: Duration,
}

/// Runs `call` sequentially and returns its p50 and p99 latency.
async fn times<F: Future<Output = ()>>(mut call: impl FnMut() -> F) -> (f64, f64) {
    let mut times = Vec::with_capacity(CALLS);
    for _ in 0..CALLS {
        let start = Instant::now();
        call().await;
        times.push(start.elapsed());
    }
    percentiles(times)
}

/// Compares durable commits with their lower bound. The measurements alternate, so that both see
/// the same disk and machine conditions.
async fn compare_with_baseline(leader: &Group<Counter>) {
    // Use a few long turns, because the first calls of a turn are slower.
    const TURNS: usize = 8;
    let mut quorum = Quorum::start(NODES);
    let mut floor = Vec::new();
    let mut ours = Vec::new();
    for _ in 0..TURNS {
        for _ in 0..CALLS / TURNS {
            let start = Instant::now();
            quorum.commit().await;
            floor.push(start.elapsed());
        }
        for _ in 0..CALLS / TURNS {
            let start = Instant::now();
            leader
                .execute(Add(1))
                .await
                .expect("a quorum should be available");
            ours.push(start.elapsed());
        }
    }
    quorum.end().await;
    let floor = percentiles(floor);
    let ours = percentiles(ours);
    for (name, (p50, p99)) in [
        ("baseline: raw quinn and files", floor),
        ("execute, alternating with baseline", ours),
    ] {
        println!("  {name:<34} p50 {p50:>7.1} us  p99 {p99:>7.1} us");
    }
}

async fn latency(cluster: &Cluster) {
    let leader = cluster.leader();
    let follower = cluster.follower();
    let raw = raw_round_trip().await;
    let fsync = (cluster.storage == Storage::Durable).then(|| fsync(1));
    if let Some(one) = fsync {
        println!("  {:<34} p50 {one:>7.1} us", "fdatasync of 4 KiB");
        // Also measure concurrent syncs, because the members share one disk and one host's CPU.
        let each = self::fsync(NODES);
        println!("  {:<34} p50 {each:>7.1} us", "concurrently, one per node");
        compare_with_baseline(leader).await;
    }
    let report = |name: &str, since, (p50, p99): (f64, f64)| {
        let ratio = (p50 - 1.5 * fsync.unwrap_or_default()) / raw.0;
        let workload = if fsync.is_some() {
            " less 1.5 fsyncs"
        } else {
            ""
        };
        let cost = cluster.cost(CALLS as u64, since);
        println!(
            "  {name:<34} p50 {p50:>7.1} us  p99 {p99:>7.1} us  {ratio:>5.2} raw round trips{workload}; {cost}"
        );
    };
    println!(
        "  {:<34} p50 {:>7.1} us  p99 {:>7.1} us",
        "raw quinn round trip, 64 B", raw.0, raw.1
    );
    let execute = |group: &Group<Counter>| {
        let group = group.clone();
        move || {
            let group = group.clone();
            async move {
                group
                    .execute(Add(1))
                    .await
                    .expect("a quorum should be available");
            }
        }
    };
    let query = |group: &Group<Counter>| {
        let group = group.clone();
        move || {
            let group = group.clone();
            async move {
                group
                    .query((), Strong)
                    .await
                    .expect("a quorum should be available");
            }
        }
    };
    let since = cluster.sample();
    report("execute at the leader", since, times(execute(leader)).await);
    let since = cluster.sample();
    report(
        "execute at a follower",
        since,
        times(execute(follower)).await,
    );
    let raw_query = |name: &str, since: Cost, (p50, p99): (f64, f64)| {
        let ratio = p50 / raw.0;
        let cost = since.per_operation(CALLS as u64);
        println!(
            "  {name:<34} p50 {p50:>7.1} us  p99 {p99:>7.1} us  {ratio:>5.2} raw round trips; {cost}"
        );
    };
    let since = Cost::so_far();
    raw_query(
        "strong query at the leader",
        since,
        times(query(leader)).await,
    );
    let since = Cost::so_far();
    raw_query(
        "strong query at a follower",
        since,
        times(query(follower)).await,
    );
    let since = cluster.sample();
    let everywhere = times(|| async {
        let executed = leader
            .execute(Add(1))
            .await
            .expect("a quorum should be available");
        for (_, group) in &cluster.members {
            group
                .when()
                .committed()
                .reaches(executed.version.index)
                .await
                .expect("the node should be running");
        }
    });
    report("applied on every member", since, everywhere.await);
}

async fn throughput(cluster: &Cluster) {
    let leader = cluster.leader();
    for in_flight in [1, 64, 256, 1_024] {
        let start = Instant::now();
        let mut done = 0_u64;
        let since = cluster.sample();
        let first = leader.committed();
        let mut calls = FuturesUnordered::new();
        while start.elapsed() < SPAN {
            while calls.len() < in_flight {
                calls.push(
                    leader
                        .feed(Add(1))
                        .await
                        .expect("the group should be running"),
                );
            }
            let executed = calls.next().await.expect("calls should be in flight");
            executed.expect("a quorum should be available");
            done += 1;
        }
        while let Some(executed) = calls.next().await {
            executed.expect("a quorum should be available");
            done += 1;
        }
        let rate = done as f64 / start.elapsed().as_secs_f64();
        let entries = leader.committed().0 - first.0;
        let batch = done as f64 / entries as f64;
        let cost = cluster.cost(done, since);
        println!(
            "  {in_flight:>5} in flight: {rate:>9.0} commits/s, {batch:>6.1} commands per entry; {cost}"
        );
    }
}

/// Measures command throughput with batches of a thousand commands.
async fn bulk(cluster: &Cluster) {
    const COUNT: usize = 1_000;
    let leader = cluster.leader();
    for in_flight in [1, 4] {
        let start = Instant::now();
        let mut done = 0_u64;
        let since = cluster.sample();
        let mut calls = FuturesUnordered::new();
        while start.elapsed() < SPAN {
            while calls.len() < in_flight {
                calls.push(leader.feed_many((0..COUNT).map(|_| Add(1))).await);
            }
            let executed = calls.next().await.expect("calls should be in flight");
            done += executed.into_iter().filter(Result::is_ok).count() as u64;
        }
        let rate = done as f64 / start.elapsed().as_secs_f64();
        let cost = cluster.cost(done, since);
        println!("  execute_many({COUNT}), {in_flight} at a time: {rate:>9.0} commands/s; {cost}");
    }
}

/// Measures the unavailability after a graceful shutdown of the leader.
async fn leader_leaves(mut cluster: Cluster) {
    let (network, group) = cluster.members.remove(0);
    let survivor = cluster.members[0].1.clone();
    drop(group);
    let start = Instant::now();
    let leaving = tokio::spawn(async move { network.shutdown().await });
    // Wait for the leader change, unless it has already happened.
    let old = survivor.leader();
    let changed = survivor.when().leader_changed();
    if old == survivor.leader() {
        changed.await.expect("the node should be running");
    }
    survivor
        .execute(Add(1))
        .await
        .expect("a quorum should be available");
    println!("  leader leaves: next commit after {:.1?}", start.elapsed());
    leaving.await.expect("the task panicked");
    for (network, _) in &cluster.members {
        network.shutdown().await;
    }
}

/// Starts three voters on separate runtimes, and waits until the group has a leader.
fn start_on_separate_runtimes() -> Vec<(Runtime, Network, Group<Counter>)> {
    let mut members: Vec<(Runtime, Network, Group<Counter>)> = Vec::new();
    for _ in 0..NODES {
        let runtime = runtime(1);
        let first = members.first().map(|(_, network, _)| network);
        let (network, group) = runtime.block_on(async {
            let network = node(first, None).await;
            let group = join(&network, Storage::InMemory).await;
            (network, group)
        });
        members.push((runtime, network, group));
    }
    for (runtime, _, group) in &members {
        runtime.block_on(async {
            while group.status().voters.len() < NODES {
                group
                    .when()
                    .committed()
                    .await
                    .expect("the node should be running");
            }
            group
                .when()
                .online()
                .await
                .expect("the node should be running");
        });
    }
    members
}

/// Counts spurious leader changes and tracks the slowest commit, at ten commits per second.
fn steady(rounds: usize) {
    let members = start_on_separate_runtimes();
    let (runtime, _, group) = &members[0];
    let begun = Instant::now();
    let first = group.status().term;
    let mut slowest = Duration::ZERO;
    for round in 1..=rounds as u32 {
        while begun.elapsed() < round * Duration::from_secs(600) {
            let call = Instant::now();
            let executed = runtime.block_on(async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                group.execute(Add(1)).await
            });
            executed.expect("a quorum should be available");
            slowest = slowest.max(call.elapsed());
        }
        let changes = group.status().term.0 - first.0;
        println!(
            "{} minutes: {changes} leader changes; the slowest commit took {slowest:.0?}",
            begun.elapsed().as_secs() / 60
        );
    }
    for (runtime, network, _) in members {
        runtime.block_on(async { network.shutdown().await });
    }
}

/// Measures the unavailability after a leader crash.
fn leader_crashes() {
    let mut members = start_on_separate_runtimes();
    let leader_index = members.iter().position(|(_, _, group)| group.is_leader());
    let (runtime, network, group) =
        members.remove(leader_index.expect("the group should have a leader"));
    let start = Instant::now();
    drop(runtime);
    let (survivor, _, survivors) = &members[0];
    survivor.block_on(async {
        survivors
            .execute(Add(1))
            .await
            .expect("a quorum should be available")
    });
    let took = start.elapsed();
    let timeouts = took.as_secs_f64() / ConsensusConfig::default().election_timeout.as_secs_f64();
    println!(" leader dies: next commit after {took:.2?}, {timeouts:.2} election timeouts");
    drop((network, group));
    for (runtime, network, _) in members {
        runtime.block_on(async { network.shutdown().await });
    }
}

/// Measures the cost of two hundred idle groups on five nodes.
fn many_groups() {
    const GROUPS: u8 = 200;
    runtime(2).block_on(async {
        let mut networks: Vec<Network> = Vec::new();
        for _ in 0..5 {
            networks.push(node(networks.first(), None).await);
        }
        let memory = resident();
        let start = Instant::now();
        let mut groups = Vec::new();
        for number in 0..GROUPS {
            for network in &networks {
                let key = GroupKey::from_bytes([number + 1; 32]);
                let group = network.groups().with_key(key).with_state_machine(Counter::default());
                groups.push(group.join().await.expect("failed to join the group"));
            }
        }
        for group in &groups {
            group.when().online().await.expect("the node should be running");
        }
        let online = start.elapsed();
        for group in &groups {
            let mut committed = group.when().committed();
            while group.status().voters.len() < 5 {
                committed.await.expect("the node should be running");
                committed = group.when().committed();
            }
        }
        let memberships = groups.len();
        let each = (resident() - memory) / memberships as f64;
        // Groups quiesce after two idle seconds, but some are still changing their voters.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let since = Cost::so_far();
        let span = Duration::from_secs(10);
        tokio::time::sleep(span).await;
        let cpu = Cost::so_far().cpu - since.cpu;
        let busy = cpu.as_secs_f64() / span.as_secs_f64();
        println!(
            " many: {GROUPS} groups of 5 nodes online in {online:.2?}; idle: {:.1} % of one core for all five, {each:.0} KiB for each of {memberships} memberships",
            busy * 100.0
        );
        for network in &networks {
            network.shutdown().await;
        }
    });
}

/// Returns the median time to write and sync 4 KiB in microseconds, while `concurrency` threads
/// each sync a separate file.
fn fsync(concurrency: usize) -> f64 {
    const ROUNDS: usize = 200;
    let together = Barrier::new(concurrency);
    let one = |number: usize| {
        let file = ScratchFile::new(number);
        let times = (0..ROUNDS).map(|_| {
            together.wait();
            let start = Instant::now();
            file.sync();
            start.elapsed()
        });
        times.collect::<Vec<Duration>>()
    };
    let times = std::thread::scope(|scope| {
        let one = &one;
        let threads: Vec<_> = (0..concurrency)
            .map(|number| scope.spawn(move || one(number)))
            .collect();
        let times = threads
            .into_iter()
            .map(|it| it.join().expect("the task panicked"));
        times.flatten().collect::<Vec<_>>()
    });
    percentiles(times).0
}
