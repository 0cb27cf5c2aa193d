//! `groups-late-node`: a node with a slow disk joins a group that is far ahead, and catches up
//! while the other nodes continue to write. No commit may wait for the late node.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::id::{PeerId, UniqueId};
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::groups::{
    ApplyContext, BondsConfig, ConsensusConfig, Group, GroupKey, Serialized, StateMachine, Storage,
};
use smalti_core::internal::InternalSettings;
use smalti_sim::faults::{FaultPlan, Latency, LinkFaults};
use smalti_sim::rng::{Streams, below};
use smalti_sim::{AppResult, Control, Simulation, sleep};
use tokio::time::Instant;

use crate::cluster::{Findings, name, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `groups-late-node`.
pub struct Late;

const BY_ENTRIES: &str = "the late node caught up from the log";
const BY_SNAPSHOT: &str = "the late node caught up from a snapshot and the subsequent entries";

/// The number of initial hosts. One more host joins late.
const INITIAL_HOSTS: usize = 3;
/// The number of concurrent commands per initial host.
const WRITERS: usize = 2;
/// The lowest seed that directly sets the backlog. With such a seed, the late node starts `seed`
/// entries behind.
const SEED_IS_ENTRIES: u64 = 1_000;
/// The range of backlogs, in entries, for seeds below `SEED_IS_ENTRIES`.
const ENTRIES: (u64, u64) = (4_000, 20_000);
/// The slowdown factor of the late node's disk, with which a sync takes 20 to 400 ms.
const DISK_SLOWDOWN: u32 = 200;
/// The size of the padding in a snapshot, in bytes.
const PADDING: usize = 1 << 20;
/// How long commit latency is measured before the node joins.
const BASELINE_PERIOD: Duration = Duration::from_secs(3);
/// The base time limit for catching up. `CATCH_UP_TIMEOUT_PER_ENTRY` is added for each entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_TIMEOUT_PER_ENTRY: Duration = Duration::from_micros(500);
/// The maximum latency of any commit.
const COMMIT_MAX: Duration = Duration::from_millis(500);
/// The maximum number of bytes that a node may queue for the late node, regardless of its lag.
const QUEUED_BYTES_MAX: usize = 4 << 20;

impl Scenario for Late {
    fn name(&self) -> &'static str {
        "groups-late-node"
    }

    fn description(&self) -> &'static str {
        "a late node with a slow disk catches up without delaying commits; seed 1000000 sets \
         that many entries"
    }

    fn nodes(&self) -> Nodes {
        let count = INITIAL_HOSTS as u32 + 1;
        Nodes {
            default: count,
            min: count,
            max: count,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[BY_ENTRIES, BY_SNAPSHOT]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let mut rng = Streams::new(seed).stream("late");
        let entries = if seed < SEED_IS_ENTRIES {
            ENTRIES.0 + below(&mut rng, ENTRIES.1 - ENTRIES.0)
        } else {
            seed
        };
        let has_all = seed.is_multiple_of(2);
        let findings = Findings::default();
        findings.reach(if has_all { BY_ENTRIES } else { BY_SNAPSHOT });
        let mut config = ConsensusConfig::default();
        if has_all {
            // Retain the whole log, so that the node needs no snapshot.
            config.snapshot_interval = u64::MAX / 4;
            *config.log_window_mut() = u64::MAX / 4;
        } else {
            config.snapshot_interval = 1_000;
            *config.log_window_mut() = 500;
        }
        let generated = vec![format!("{entries} entries behind, {config:?}")];
        let catch_up_timeout = CATCH_UP_TIMEOUT
            + CATCH_UP_TIMEOUT_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX);
        let links = LinkFaults::default().with_latency(Latency {
            min: Duration::from_micros(50),
            mean: Duration::from_micros(500),
            max: Duration::from_millis(3),
        });
        let mut simulation = Simulation::new(seed)
            .faults(FaultPlan::default().with_links(links))
            .duration(catch_up_timeout * 40);
        let shared = LateRun {
            late: simulation.peer_id(&name(INITIAL_HOSTS)),
            measured: Rc::default(),
            config,
        };
        for host in 0..=INITIAL_HOSTS {
            let shared = shared.clone();
            simulation = simulation.service_with(
                &name(host),
                |builder| {
                    builder
                        .with_data_dir("data")
                        .with_groups(BondsConfig::default())
                },
                move |network| run_host(host, network, shared.clone()),
            );
        }
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let shared = shared.clone();
            let findings = script_findings.clone();
            async move {
                let result = script(&control, &shared, &findings, entries, catch_up_timeout).await;
                findings.conclude(result);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

/// The state that the hosts share with the script.
#[derive(Clone)]
struct LateRun {
    late: PeerId,
    measured: Rc<RefCell<Measured>>,
    config: ConsensusConfig,
}

#[derive(Default)]
struct Measured {
    phase: LatePhase,
    /// The commit index of the first host.
    committed: u64,
    /// The applied index of the late node, once it has joined the group.
    late: Option<u64>,
    /// The commit latencies before the late node joined. `since` holds the latencies after it
    /// joined.
    before: Vec<Duration>,
    since: Vec<Duration>,
    /// The maximum number of bytes that any node has queued for the late node.
    waiting: usize,
    failure: Option<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum LatePhase {
    /// The log is growing.
    #[default]
    Growing,
    /// The log is growing, and the baseline commit latency is being measured.
    Measuring,
    /// The late node has joined.
    Late,
}

async fn script(
    control: &Control,
    shared: &LateRun,
    findings: &Findings,
    entries: u64,
    catch_up_timeout: Duration,
) -> Result<(), String> {
    control.slow_disk(name(INITIAL_HOSTS), DISK_SLOWDOWN);
    let phase = |phase| shared.measured.borrow_mut().phase = phase;
    control
        .wait_until(|| shared.measured.borrow().committed >= entries)
        .await;
    phase(LatePhase::Measuring);
    control.sleep(BASELINE_PERIOD).await;
    phase(LatePhase::Late);
    let begun = control.elapsed();
    let behind = shared.measured.borrow().committed;
    let is_over = || {
        let measured = shared.measured.borrow();
        // Writes continue, so the late node always trails slightly. Allow a lag of 50 entries,
        // which covers the commits during one command.
        let is_caught_up = measured
            .late
            .is_some_and(|late| late + 50 >= measured.committed);
        is_caught_up || measured.failure.is_some() || control.elapsed() > begun + catch_up_timeout
    };
    control.wait_until(is_over).await;
    let took = control.elapsed() - begun;
    let mut measured = shared.measured.borrow_mut();
    if let Some(failure) = measured.failure.take() {
        return Err(failure);
    }
    let before = Latencies::of(&mut measured.before);
    let since = Latencies::of(&mut measured.since);
    let late = measured.late;
    let committed = measured.committed;
    let waiting = measured.waiting;
    findings.measure(format!(
        "{behind} entries behind, caught up in {took:?} and {} further entries; commit latency \
         before {before:?}, during {since:?}; at most {waiting} bytes queued",
        committed - behind
    ));
    if took > catch_up_timeout {
        return Err(format!(
            "after {took:?} the late node has applied {late:?} of {committed}"
        ));
    }
    if since.p99 > before.p99 * 2 || since.max > COMMIT_MAX {
        return Err(format!(
            "commit latency was {before:?} before the late node joined, and {since:?} afterwards"
        ));
    }
    if waiting > QUEUED_BYTES_MAX {
        return Err(format!("{waiting} bytes were queued for the late node"));
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
#[expect(dead_code, reason = "some fields are only printed with `Debug`")]
struct Latencies {
    count: usize,
    p50: Duration,
    p99: Duration,
    max: Duration,
}

impl Latencies {
    fn of(all: &mut [Duration]) -> Self {
        all.sort_unstable();
        let at = |part: usize| {
            let index = (all.len() * part / 100).min(all.len().saturating_sub(1));
            all.get(index).copied().unwrap_or_default()
        };
        Self {
            count: all.len(),
            p50: at(50),
            p99: at(99),
            max: at(100),
        }
    }
}

async fn run_host(host: usize, network: Network, shared: LateRun) -> AppResult {
    while host == INITIAL_HOSTS && shared.measured.borrow().phase != LatePhase::Late {
        sleep(Duration::from_millis(50)).await;
    }
    let builder = network.groups().with_key(GroupKey::from_bytes([6; 32]));
    let group = builder
        .with_state_machine(Counter::default())
        .with_storage(Storage::Durable)
        .with_consensus_config(shared.config.clone())
        .join()
        .await?;
    if host == INITIAL_HOSTS {
        loop {
            let status = group.status();
            let applied = status.generation.map(|_| status.applied.0);
            shared.measured.borrow_mut().late = applied;
            sleep(Duration::from_millis(10)).await;
        }
    }
    group.when().online().await?;
    let writers = (0..WRITERS).map(|_| write(&group, &shared));
    let watch = watch(host, &group, &shared);
    futures_util::future::join(watch, futures_util::future::join_all(writers)).await;
    Ok(())
}

/// Executes commands sequentially and records their latencies.
async fn write(group: &Group<Counter>, shared: &LateRun) {
    loop {
        let phase = shared.measured.borrow().phase;
        let begun = Instant::now();
        let result = group.execute(()).await;
        let took = begun.elapsed();
        let mut measured = shared.measured.borrow_mut();
        match (result, phase) {
            (Err(error), _) => {
                let failure = format!("a command failed: {error}");
                measured.failure.get_or_insert(failure);
                return;
            }
            (Ok(_), LatePhase::Growing) => {}
            (Ok(_), LatePhase::Measuring) => measured.before.push(took),
            (Ok(_), LatePhase::Late) => measured.since.push(took),
        }
    }
}

/// Records the commit index and the bytes that are queued for the late node.
async fn watch(host: usize, group: &Group<Counter>, shared: &LateRun) {
    loop {
        {
            let bonds = group.bonds();
            let late = bonds.iter().find(|bond| bond.peer == shared.late);
            let mut measured = shared.measured.borrow_mut();
            measured.waiting = measured.waiting.max(late.map_or(0, |bond| bond.waiting));
            if host == 0 {
                measured.committed = group.committed().0;
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// A state machine that counts commands.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = ();
    type Output = u64;
    type Query = ();
    type QueryResult = u64;
    type Snapshot = Serialized<Padded>;

    fn signature(&self) -> UniqueId {
        unique_id!("counter of groups-late-node")
    }

    fn apply(&mut self, (): (), _context: ApplyContext) -> u64 {
        self.0 += 1;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Serialized<Padded> {
        Serialized(Padded {
            count: self.0,
            padding: "-".repeat(PADDING),
        })
    }

    fn restore(&mut self, Serialized(padded): Serialized<Padded>) {
        self.0 = padded.count;
    }
}

/// A snapshot with padding, which makes its size significant.
#[derive(Serialize, Deserialize)]
struct Padded {
    count: u64,
    padding: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_catches_up(seed: u64) {
        let outcome = Late.run(seed, &Options::default());
        assert_eq!(outcome.failure, None, "{:?}", outcome.measured);
    }

    #[test]
    fn slow_late_node_catches_up_from_log_without_delaying_commits() {
        assert_catches_up(1_000);
    }

    #[test]
    fn slow_late_node_catches_up_from_snapshot_without_delaying_commits() {
        assert_catches_up(1_001);
    }
}
