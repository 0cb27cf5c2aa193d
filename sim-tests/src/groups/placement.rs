//! `groups-placement`: hosts at sites with unequal latencies share many groups. After partitions
//! and pauses, leadership must settle at voters that are close to a majority, and no automatic move
//! may make a command fail.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_core::Network;
use smalti_core::groups::{ConsensusConfig, Group, GroupKey, GroupStatus};
use smalti_sim::faults::{Latency, LinkFaults};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::cluster::{Findings, name, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `groups-placement`.
pub struct Placement;

const HOSTS: Nodes = Nodes {
    default: 3,
    min: 3,
    max: 7,
};

const GROUPS: usize = 24;
/// The time in which the groups form, and in which they recover from the last fault.
const RECOVERY: Duration = Duration::from_secs(20);
/// The time in which the election backoff decays and the leaders move.
const SETTLING: Duration = Duration::from_secs(300);
/// The final phase, in which no election may take place.
const SETTLED: Duration = Duration::from_secs(180);
/// The pause between two commands of a host.
const PACE: Duration = Duration::from_secs(3);

const MOVED: &str = "a leader moved automatically";

/// The state that the hosts share with the script.
#[derive(Default)]
struct PlacementBoard {
    /// The id and the groups of each host.
    hosts: BTreeMap<usize, (PeerId, Vec<Group>)>,
    /// Whether the groups have recovered from the last fault, so that all commands must succeed.
    has_recovered: bool,
}

/// The one-way latency between each pair of hosts.
type LatencyMatrix = Vec<Vec<Duration>>;

impl Scenario for Placement {
    fn name(&self) -> &'static str {
        "groups-placement"
    }

    fn description(&self) -> &'static str {
        "the leaders of many groups settle close to a majority if latencies are unequal"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[MOVED]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let hosts = match options.nodes {
            Some(_) => options.nodes(HOSTS) as usize,
            None => 3 + below(&mut streams.stream("hosts"), 3) as usize,
        };
        let latencies = random_latencies(&mut streams.stream("sites"), hosts);
        let generated = vec![format!("latencies {latencies:?}")];
        let (findings, board) = (
            Findings::default(),
            Rc::<RefCell<PlacementBoard>>::default(),
        );
        let mut simulation = Simulation::new(seed)
            .without_tokio_timers()
            .duration(2 * (SETTLING + SETTLED));
        let config = ConsensusConfig::default()
            .with_balance_leaders(true)
            .with_mutant(options.mutant);
        for host in 0..hosts {
            let (config, board) = (config.clone(), board.clone());
            simulation = simulation.service(&name(host), move |network| {
                member(network, host, config.clone(), board.clone())
            });
        }
        let shared = findings.clone();
        let simulation = simulation.script(move |control| {
            let (board, latencies, findings) = (board.clone(), latencies.clone(), shared.clone());
            let mut rng = streams.stream("faults");
            async move {
                set_latencies(&control, &latencies);
                inject_faults(&control, &mut rng, hosts).await;
                findings.conclude(check(&control, &board, &latencies, &findings).await);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

/// Assigns each host to one of three sites, which lie on a line. At least two sites are used.
fn random_latencies(rng: &mut ChaCha8Rng, hosts: usize) -> LatencyMatrix {
    let sites = [(); 3].map(|()| between(rng, Duration::ZERO, Duration::from_millis(100)));
    let others = (2..hosts).map(|_| sites[below(rng, 3) as usize]);
    let sites: Vec<_> = [sites[0], sites[1]].into_iter().chain(others).collect();
    let local = Duration::from_millis(1);
    let from = |site: &Duration| sites.iter().map(|it| local + it.abs_diff(*site)).collect();
    sites.iter().map(from).collect()
}

fn set_latencies(control: &Control, latencies: &LatencyMatrix) {
    for (from, row) in latencies.iter().enumerate() {
        for (to, &min) in row.iter().enumerate().filter(|(to, _)| *to != from) {
            let mut latency = Latency::constant(min);
            (latency.mean, latency.max) = (min + min / 20, min + min / 5);
            let links = LinkFaults::default().with_latency(latency);
            control.path(name(from), name(to), links);
        }
    }
}

/// Joins all groups, and writes to them in turn.
async fn member(
    network: Network,
    host: usize,
    config: ConsensusConfig,
    board: Rc<RefCell<PlacementBoard>>,
) -> AppResult {
    let mut groups = Vec::new();
    for number in 0..GROUPS {
        let key = GroupKey::from_bytes([number as u8 + 1; 32]);
        let builder = network.groups().with_key(key);
        groups.push(builder.with_consensus_config(config.clone()).join().await?);
    }
    let entry = (network.local().id(), groups.clone());
    board.borrow_mut().hosts.insert(host, entry);
    for group in groups.iter().cycle().skip(host * 5) {
        sleep(PACE).await;
        let must_succeed = board.borrow().has_recovered;
        let result = group.execute(()).await;
        if must_succeed {
            result?;
        }
    }
    Ok(())
}

/// Partitions or pauses one host at a time, which moves its leaders to arbitrary hosts.
async fn inject_faults(control: &Control, rng: &mut ChaCha8Rng, hosts: usize) {
    control.sleep(RECOVERY).await;
    for _ in 0..below(rng, 4) {
        let victim = name(below(rng, hosts as u64) as usize);
        let others: Vec<_> = (0..hosts).map(name).filter(|it| *it != victim).collect();
        let duration = between(rng, Duration::from_secs(1), Duration::from_secs(40));
        if chance(rng, 500_000) {
            control.partition(&*victim, others);
            control.sleep(duration).await;
            control.repair_all();
        } else {
            control.pause(&*victim);
            control.sleep(duration).await;
            control.resume(&*victim);
        }
        control.sleep(duration / 4).await;
    }
    control.sleep(RECOVERY).await;
}

/// Returns the status of each group at its leader.
fn leaders(board: &PlacementBoard) -> Result<Vec<GroupStatus>, String> {
    let leader = |number: usize| {
        let mut all = board.hosts.values().map(|it| it.1[number].status());
        all.find(GroupStatus::is_leader)
            .ok_or_else(|| format!("group {number} has no leader"))
    };
    (0..GROUPS).map(leader).collect()
}

/// Returns the round-trip time in which `voter` reaches a majority of `voters`.
fn distance(
    board: &PlacementBoard,
    latencies: &LatencyMatrix,
    voters: &[PeerId],
    voter: PeerId,
) -> Duration {
    let host = |id| board.hosts.values().position(|it| it.0 == id);
    let host = |id| host(id).expect("every voter is a host");
    let rtt = |other: &PeerId| 2 * latencies[host(voter)][host(*other)];
    let mut rtts: Vec<_> = voters.iter().map(rtt).collect();
    rtts.sort();
    rtts[voters.len() / 2]
}

async fn check(
    control: &Control,
    board: &RefCell<PlacementBoard>,
    latencies: &LatencyMatrix,
    findings: &Findings,
) -> Result<(), String> {
    board.borrow_mut().has_recovered = true;
    let terms = || {
        let board = board.borrow();
        let term = |at: usize| board.hosts.values().map(|it| it.1[at].status().term).max();
        (0..GROUPS).map(term).collect::<Vec<_>>()
    };
    let recovered = terms();
    control.sleep(SETTLING).await;
    let settled = terms();
    let moved = settled
        .iter()
        .zip(&recovered)
        .filter(|(a, b)| a != b)
        .count();
    findings.measure(format!("the leaders of {moved} groups moved"));
    if moved > 0 {
        findings.reach(MOVED);
    }
    control.sleep(SETTLED).await;
    let last = terms();
    if last != settled {
        return Err(format!(
            "leadership has not settled: the terms changed from {settled:?} to {last:?}"
        ));
    }
    let board = board.borrow();
    for (number, status) in leaders(&board)?.iter().enumerate() {
        let distance = |voter| distance(&board, latencies, &status.voters, voter);
        let nearest = status.voters.iter().copied().map(distance).min();
        // The limit allows for the margin of a move and for the tolerance of two announcements.
        let limit = nearest.map(|nearest| nearest * 5 / 2 + Duration::from_millis(55));
        let own = status.leader.map(distance);
        if own > limit {
            return Err(format!(
                "the leader of group {number} is {own:?} from a majority, and another voter \
                 {nearest:?}"
            ));
        }
    }
    Ok(())
}
