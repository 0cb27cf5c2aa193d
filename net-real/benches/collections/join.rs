//! Measures how long readers take to join, and their impact on the writer.
//!
//! The writer and the late reader run in separate processes, so that their memory can be measured
//! separately. Both are this binary, started with a role argument.

use std::fmt;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use smalti::Network;
use smalti::collections::MapWriter;
use smalti::discovery::PeerAddr;
use tokio::sync::oneshot;

use super::common::{CALLS, cpu_time, runtime};
use super::{BATCH_LEN, ID, Numbers, SPAN, node, node_at};

/// The size of the map that the reader must catch up with.
const ENTRIES: u64 = 1_000_000;
/// The number of concurrent inserts, which is enough to saturate the writer.
const IN_FLIGHT: usize = 256;
/// The number of readers in the `crowd` benchmark.
const READERS: usize = 16;

const WRITER: &str = "join-writer";
const READER: &str = "join-reader";

/// The CPU affinity of the two processes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cores {
    /// Both processes share all cores.
    Shared,
    /// Each process has one core, as if on separate machines. Requires two cores and `taskset`.
    OneEach,
}

impl Cores {
    /// The argument that passes `OneEach` to the writer, which starts the reader.
    const ONE_EACH: &'static str = "one-core-each";

    /// Returns a command that runs `program`, pinned to `core` in `OneEach` mode.
    fn command(self, core: usize, program: &Path) -> Command {
        match self {
            Self::Shared => Command::new(program),
            Self::OneEach => {
                let mut command = Command::new("taskset");
                command.arg("-c").arg(core.to_string()).arg(program);
                command
            }
        }
    }
}

/// Runs the role that `arguments` name. Returns `false` if they do not name a role.
pub(crate) fn run_role(arguments: &[String]) -> bool {
    match arguments {
        [role] if role == WRITER => runtime(2).block_on(write(Cores::Shared)),
        [role, cores] if role == WRITER && cores == Cores::ONE_EACH => {
            runtime(2).block_on(write(Cores::OneEach));
        }
        [role, address] if role == READER => {
            let address = address.parse().expect("invalid writer address");
            runtime(2).block_on(read(address));
        }
        _ => return false,
    }
    true
}

/// Measures a reader that joins a map of a million entries while the writer is saturated.
pub(crate) fn join(cores: Cores) {
    let mut arguments = vec![WRITER];
    if cores == Cores::OneEach {
        arguments.push(Cores::ONE_EACH);
    }
    let mut writer = start(cores, 0, &arguments, Stdio::inherit());
    let ended = writer.wait().expect("failed to wait for the child process");
    assert!(ended.success(), "the writer failed");
}

fn start(cores: Cores, core: usize, arguments: &[&str], output: Stdio) -> Child {
    let this = std::env::current_exe().expect("failed to locate this binary");
    let mut command = cores.command(core, &this);
    let started = command.args(arguments).stdout(output).spawn();
    started.expect("failed to start this binary or taskset")
}

/// Returns the peak resident memory of this process, in MiB.
fn peak_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmHWM:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1));
    kib.and_then(|kib| kib.parse::<u64>().ok())
        .unwrap_or_default()
        / 1_024
}

/// The throughput and cost of inserts.
struct Rate {
    per_second: f64,
    /// The CPU time of this process per insert, in microseconds.
    cost: f64,
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { per_second, cost } = self;
        write!(f, "{per_second:.0} inserts/s at {cost:.1} us")
    }
}

/// Writes at the maximum rate until `is_over` returns `true`.
async fn write_until(writer: &MapWriter<u64, u64>, mut is_over: impl FnMut() -> bool) -> Rate {
    let (start, since) = (Instant::now(), cpu_time());
    let (mut next, mut written) = (0, 0_u64);
    let mut calls = FuturesUnordered::new();
    loop {
        let is_running = !is_over();
        while is_running && calls.len() < IN_FLIGHT {
            // Scatter the keys across the map.
            next = (next + 7_919) % ENTRIES;
            calls.push(writer.insert(next, next));
        }
        match calls.next().await {
            Some(result) => drop(result.expect("a quorum should be available")),
            None => break,
        }
        written += 1;
    }
    let cost = cpu_time() - since;
    Rate {
        per_second: written as f64 / start.elapsed().as_secs_f64(),
        cost: cost.as_secs_f64() * 1e6 / written as f64,
    }
}

async fn write_for(writer: &MapWriter<u64, u64>, span: Duration) -> Rate {
    let start = Instant::now();
    write_until(writer, || start.elapsed() > span).await
}

async fn fill(writer: &MapWriter<u64, u64>, entries: u64) {
    for first in (0..entries).step_by(BATCH_LEN as usize) {
        let all = (first..first + BATCH_LEN).map(|number| (number, number));
        writer
            .extend(all)
            .await
            .expect("a quorum should be available");
    }
}

/// Runs the writer process.
async fn write(cores: Cores) {
    let network = node(None).await;
    let writer = Numbers::builder(&network, ID).online_writer().await;
    let writer = writer.expect("a sole writer should have a quorum");
    fill(&writer, ENTRIES).await;
    let (alone, memory_before) = (write_for(&writer, SPAN * 2).await, peak_memory());
    let address = network.local().addr().to_string();
    let mut reader = start(cores, 1, &[READER, &address], Stdio::piped());
    let output = reader.stdout.take().expect("the output should be piped");
    let (caught_up_tx, mut caught_up_rx) = oneshot::channel();
    let reading = tokio::task::spawn_blocking(move || {
        let report = BufReader::new(output).lines().next();
        // The receiver is dropped only if the writer has failed.
        let _ = caught_up_tx.send(());
        report.and_then(Result::ok).unwrap_or_default()
    });
    let mut is_caught_up = false;
    let during = write_until(&writer, || {
        is_caught_up |= caught_up_rx.try_recv().is_ok();
        is_caught_up
    })
    .await;
    let report = reading.await.expect("the task panicked");
    let followed = write_for(&writer, SPAN * 2).await;
    let on = match cores {
        Cores::Shared => "all cores shared",
        Cores::OneEach => "one core each",
    };
    println!("  join, {on}: {report}");
    println!(
        "  join, {on}: writer alone: {alone}; during catch-up: {during}, {:.0} %; after catch-up: {followed}; writer's peak memory: {memory_before} MiB before, {} MiB after",
        during.per_second / alone.per_second * 100.0,
        peak_memory()
    );
    network.shutdown().await;
    assert!(
        reader
            .wait()
            .expect("failed to wait for the child process")
            .success()
    );
}

/// Runs the reader process, which prints a line for the writer once it has caught up.
async fn read(writer: PeerAddr) {
    let network = node_at(Some(writer)).await;
    let (start, since) = (Instant::now(), cpu_time());
    let reader = Numbers::builder(&network, ID).online_reader().await;
    let reader = reader.expect("the writer should be available");
    let (took, cost) = (start.elapsed(), cpu_time() - since);
    assert_eq!(reader.len() as u64, ENTRIES);
    println!(
        "the reader caught up with {ENTRIES} entries in {took:.2?}, using {cost:.2?} of CPU time \
         and a peak of {} MiB",
        peak_memory()
    );
    std::io::stdout().flush().expect("failed to flush stdout");
    // Wait until the writer has shut down.
    reader
        .when()
        .offline()
        .await
        .expect("the node should be running");
    network.shutdown().await;
}

/// Measures one writer with sixteen readers, all in one process.
pub(crate) async fn crowd() {
    let writing = node(None).await;
    let writer = Numbers::builder(&writing, ID).online_writer().await;
    let writer = writer.expect("a sole writer should have a quorum");
    let alone = write_for(&writer, SPAN).await;
    let networks: Vec<Network> = join_all((0..READERS).map(|_| node(Some(&writing)))).await;
    let opening = networks
        .iter()
        .map(|it| Numbers::builder(it, ID).online_reader());
    let opened = join_all(opening).await.into_iter();
    let readers: Vec<_> = opened
        .map(|it| it.expect("the writer should be available"))
        .collect();
    let mut times = Vec::with_capacity(CALLS);
    for number in 0..CALLS as u64 {
        let start = Instant::now();
        let written = writer.insert(number, number).await;
        let version = written.expect("a quorum should be available").version;
        futures_util::future::try_join_all(readers.iter().map(|it| it.when().reaches(version)))
            .await
            .expect("the node should be running");
        times.push(start.elapsed());
    }
    times.sort_unstable();
    let (p50, p99) = (times[CALLS / 2], times[CALLS * 99 / 100]);
    let start = Instant::now();
    let rate = write_for(&writer, SPAN).await;
    let written = start.elapsed();
    let last = writer
        .insert(0, 0)
        .await
        .expect("a quorum should be available")
        .version;
    futures_util::future::try_join_all(readers.iter().map(|it| it.when().reaches(last)))
        .await
        .expect("the node should be running");
    println!(
        "  {READERS} readers in one process: insert visible on all: p50 {p50:.0?}  p99 {p99:.0?}"
    );
    println!(
        "  {READERS} readers: {rate} across all nodes, final replication lag {:.2?}; without readers: {alone}",
        start.elapsed() - written
    );
    for network in networks.iter().chain([&writing]) {
        network.shutdown().await;
    }
}
