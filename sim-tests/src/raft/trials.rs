//! Additional fault classes that only some runs use.
//!
//! Each class is generated from its own random stream, so adding a class does not change the runs
//! that do not use it.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::config::{Config, Storage};
use smalti_core::internal::InternalSettings;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Churn, Fault, FaultEvent, Latency, LinkFaults};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::cluster::creation_delay;

/// The way in which a group is created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum CreationMode {
    /// All voters start together.
    #[default]
    Together,
    /// One node creates the group alone, and the other nodes start later.
    Alone,
    /// Two partitions each create a generation. The partition ends at the given time.
    Partitioned(Vec<NodeIndex>, Vec<NodeIndex>, SimTime),
}

/// A period of high latency between two partitions after they reconnect.
#[derive(Clone, Copy, Debug)]
struct SlowReconnect {
    latency: Latency,
    until: SimTime,
}

/// The additional faults of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct ExtraFaults {
    pub(super) creation: CreationMode,
    /// High latency between two partitions, so that responses arrive only after the requests have
    /// timed out.
    slow_reconnect: Option<SlowReconnect>,
    /// Paths whose latency is close to the election timeout, so that messages of one term arrive in
    /// the next.
    pub(super) slow_paths: Option<Churn>,
    /// One node is partitioned during a rolling restart of the others.
    pub(super) rolling: Option<Churn>,
    /// A majority of the nodes crashes at about the same time, and restarts.
    pub(super) majorities: Option<Churn>,
    /// The network is partially connected: a ring, or two halves that share one node.
    pub(super) sparse: Option<Churn>,
    /// The group is created by a single node, whose disk falls behind those of the other members.
    /// That node then crashes.
    pub(super) slow_creator: Option<Churn>,
    /// Forced recoveries, which operators request whether or not they are appropriate.
    pub(super) forced_recoveries: Vec<(SimTime, NodeIndex)>,
}

impl ExtraFaults {
    /// Generates the faults for a group of `members` nodes, and adjusts `config` if a class
    /// requires it.
    pub(super) fn generate(streams: &Streams, members: u32, config: &mut Config) -> Self {
        let unit = config.election_timeout;
        let churn = |label: &str, ppm| {
            let mut rng = streams.stream(label);
            chance(&mut rng, ppm).then(|| Churn {
                every: between(&mut rng, unit, unit * 12),
                lasts: between(&mut rng, unit, unit * 8),
            })
        };
        let slow_paths = churn("plan/slow paths", 250_000);
        let rolling = churn("plan/rolling", 100_000);
        let majorities = churn("plan/majorities", 250_000);
        let sparse = churn("plan/sparse", 250_000);
        let rng = &mut streams.stream("plan/orders");
        let mut forced_recoveries = Vec::new();
        if chance(rng, 150_000) {
            for _ in 0..=below(rng, 4) {
                let at = between(rng, Duration::from_secs(5), Duration::from_secs(40));
                let node = NodeIndex(below(rng, u64::from(members)) as u32);
                forced_recoveries.push((SimTime::from(at), node));
            }
        }
        if chance(rng, 50_000) && config.storage == Storage::InMemory {
            config.recover_after = Some(between(rng, unit * 2, unit * 30));
        }
        let rng = &mut streams.stream("plan/snapshots");
        if chance(rng, 150_000) {
            config.snapshot_interval = 1 + below(rng, 15);
            *config.log_window_mut() = below(rng, config.snapshot_interval * 2);
        }
        let rng = &mut streams.stream("plan/beginning");
        let sampled = below(rng, 100);
        let creation = match sampled {
            0..12 if members > 2 => CreationMode::Alone,
            12..22 if members > 1 => split_members(rng, members, config),
            _ => CreationMode::Together,
        };
        let rng = &mut streams.stream("plan/far apart");
        let slow_reconnect = match &creation {
            CreationMode::Partitioned(.., from) if chance(rng, 400_000) => {
                Some(SlowReconnect::generate(rng, unit, *from))
            }
            _ => None,
        };
        let rng = &mut streams.stream("plan/slow founder");
        let may_forget = creation == CreationMode::Alone && config.storage == Storage::Durable;
        let slow_creator =
            (may_forget && chance(rng, 500_000)).then(|| generate_slow_creator(rng, unit));
        Self {
            creation,
            slow_reconnect,
            slow_paths,
            rolling,
            majorities,
            sparse,
            slow_creator,
            forced_recoveries,
        }
    }

    /// Returns the start time of a node that would otherwise start at `at`.
    pub(super) fn start(
        &self,
        node: u32,
        at: SimTime,
        config: &Config,
        rng: &mut ChaCha8Rng,
    ) -> SimTime {
        if self.creation != CreationMode::Alone || node == 0 {
            return at;
        }
        let after = creation_delay(config) * 2;
        at.max(SimTime::from(
            after + between(rng, Duration::ZERO, Duration::from_secs(8)),
        ))
    }

    /// Returns the initial faults of a run whose fault phase ends at `end`.
    pub(super) fn first_faults(&self, links: LinkFaults, end: SimTime) -> Vec<FaultEvent> {
        let CreationMode::Partitioned(left, right, until) = &self.creation else {
            return Vec::new();
        };
        let event = |at, fault: fn(_, _) -> Fault| FaultEvent {
            at,
            fault: fault(left.clone(), right.clone()),
        };
        let mut faults = vec![
            event(SimTime::ZERO, Fault::Partition),
            event(*until, Fault::EndPartition),
        ];
        if let Some(slow_reconnect) = self.slow_reconnect {
            let slow = links.with_latency(slow_reconnect.latency).with_loss_ppm(0);
            for (one, other) in pairs(left, right) {
                for (from, to) in [(one, other), (other, one)] {
                    let at = |at, links| FaultEvent {
                        at,
                        fault: Fault::Path(from, to, links),
                    };
                    faults.extend([at(*until, slow), at(slow_reconnect.until.min(end), links)]);
                }
            }
        }
        faults
    }
}

impl SlowReconnect {
    /// Generates the period for partitions that reconnect at `from`.
    fn generate(rng: &mut ChaCha8Rng, unit: Duration, from: SimTime) -> Self {
        Self {
            latency: Latency::constant(between(rng, unit / 2, unit * 3 / 2)),
            until: from + unit * 10 + between(rng, Duration::ZERO, unit * 20),
        }
    }
}

fn generate_slow_creator(rng: &mut ChaCha8Rng, unit: Duration) -> Churn {
    Churn {
        every: between(rng, unit * 2, unit * 8),
        lasts: between(rng, unit / 2, unit * 2),
    }
}

/// Splits the members into two partitions, for long enough that each creates a generation.
fn split_members(rng: &mut ChaCha8Rng, members: u32, config: &Config) -> CreationMode {
    let size = 1 + below(rng, u64::from(members) - 1) as usize;
    let mut right: Vec<NodeIndex> = (0..members).map(NodeIndex).collect();
    let mut left = Vec::new();
    for _ in 0..size {
        let slot = below(rng, right.len() as u64) as usize;
        left.push(right.remove(slot));
    }
    let until = creation_delay(config) * 5;
    let until = until + between(rng, Duration::ZERO, Duration::from_secs(5));
    CreationMode::Partitioned(left, right, SimTime::from(until))
}

/// Returns the Cartesian product of `left` and `right`.
fn pairs(left: &[NodeIndex], right: &[NodeIndex]) -> impl Iterator<Item = (NodeIndex, NodeIndex)> {
    left.iter()
        .flat_map(|one| right.iter().map(|other| (*one, *other)))
}

/// The maximum downtime of a node during a restart.
const DOWN_MAX: Duration = Duration::from_millis(300);

/// Slows down the paths from or to `node`.
///
/// These paths lose no packets. A retransmission would take several times the high latency, and
/// would block the stream for longer than any timeout.
pub(super) fn slow_paths(
    rng: &mut ChaCha8Rng,
    node: NodeIndex,
    lasts: Duration,
    nodes: u32,
    unit: Duration,
    links: LinkFaults,
) -> Vec<(Duration, Fault)> {
    let latency = Latency::constant(between(rng, unit / 4, unit * 2));
    let is_from = chance(rng, 500_000);
    let mut faults = Vec::new();
    for other in (0..nodes).map(NodeIndex).filter(|other| *other != node) {
        if chance(rng, 700_000) {
            let (from, to) = if is_from {
                (node, other)
            } else {
                (other, node)
            };
            let slow = links.with_latency(latency).with_loss_ppm(0);
            faults.push((Duration::ZERO, Fault::Path(from, to, slow)));
            faults.push((lasts, Fault::Path(from, to, links)));
        }
    }
    faults
}

/// Partitions `node`, and restarts the other nodes one by one.
pub(super) fn rolling(
    rng: &mut ChaCha8Rng,
    node: NodeIndex,
    lasts: Duration,
    nodes: u32,
) -> Vec<(Duration, Fault)> {
    let others = (0..nodes).map(NodeIndex).filter(|other| *other != node);
    let others: Vec<NodeIndex> = others.collect();
    let mut faults = vec![
        (Duration::ZERO, Fault::Partition(vec![node], others.clone())),
        (lasts, Fault::EndPartition(vec![node], others.clone())),
    ];
    for (number, other) in (0..).zip(&others) {
        let at = lasts * number / nodes + between(rng, Duration::ZERO, lasts / nodes);
        faults.push((at, Fault::Crash(*other)));
        let down = between(rng, Duration::ZERO, DOWN_MAX);
        faults.push((at + down, Fault::Restart(*other)));
    }
    faults
}

/// Crashes a majority of the nodes, including `node`, within a short time.
pub(super) fn majorities(
    rng: &mut ChaCha8Rng,
    node: NodeIndex,
    lasts: Duration,
    nodes: u32,
) -> Vec<(Duration, Fault)> {
    let mut others: Vec<NodeIndex> = (0..nodes).map(NodeIndex).filter(|it| *it != node).collect();
    let mut crashed = vec![node];
    while crashed.len() < nodes as usize / 2 + 1 && !others.is_empty() {
        let slot = below(rng, others.len() as u64) as usize;
        crashed.push(others.remove(slot));
    }
    let mut faults = Vec::new();
    for node in crashed {
        let at = between(rng, Duration::ZERO, DOWN_MAX);
        let down = between(rng, Duration::ZERO, lasts);
        faults.push((at, Fault::Crash(node)));
        faults.push((at + down, Fault::Restart(node)));
    }
    faults
}

/// Slows down the disk of the first node for the duration `lasts`, and then crashes the node.
pub(super) fn slow_creator(rng: &mut ChaCha8Rng, lasts: Duration) -> Vec<(Duration, Fault)> {
    let creator = NodeIndex(0);
    let down = between(rng, Duration::ZERO, DOWN_MAX);
    vec![
        (Duration::ZERO, Fault::SlowDisk(creator, 10_000)),
        (lasts, Fault::Crash(creator)),
        (lasts, Fault::SlowDisk(creator, 1)),
        (lasts + down, Fault::Restart(creator)),
    ]
}

/// Generates the time for which drivers batch inputs before they poll outputs.
pub(super) fn generate_batch_window(streams: &Streams) -> Duration {
    let rng = &mut streams.stream("plan/driver");
    if chance(rng, 200_000) {
        between(rng, Duration::from_micros(10), Duration::from_millis(10))
    } else {
        Duration::ZERO
    }
}
