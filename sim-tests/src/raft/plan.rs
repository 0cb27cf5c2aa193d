//! Generates the parameters and the fault schedule of a run from its seed.

use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use smalti_consensus::config::{Config, LeadershipPreference, ReplicationLimits, Storage};
use smalti_core::internal::InternalSettings;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Churn, Fault, FaultEvent, FaultPlan, FaultSchedule, Latency, LinkFaults};
use smalti_sim::rng::{MILLION, Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::chaos::FinalNetwork;
use super::clients::RaftWorkload;
use super::cluster::{RaftSetup, creation_delay};
use super::network::{BondRules, DeliveryMode};
use super::trials::{self, CreationMode, ExtraFaults};
use super::{settings, sparse};
use crate::Options;

/// The maximum number of members, including non-voters.
pub(super) const MEMBERS_MAX: u32 = 9;

/// The duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(25);

/// The probability that all members but one leave, in parts per million.
const EXODUS_PPM: u32 = 50_000;

/// The plan for disk faults and power failures.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskFaultPlan {
    /// Failed syncs, each followed by a crash and a restart.
    failures: Option<Churn>,
    slow: Option<Churn>,
    full: Option<Churn>,
    /// Crashes of several nodes in quick succession.
    power: Option<Churn>,
}

/// The parameters of a run, which are derived from its seed.
#[derive(Clone, Debug)]
pub(super) struct RaftPlan {
    pub(super) setup: RaftSetup,
    faults: FaultPlan,
    disk_faults: DiskFaultPlan,
    trials: ExtraFaults,
    /// The start of the fault phase.
    faults_from: SimTime,
    /// The start time of each node.
    pub(super) starts: Vec<SimTime>,
    /// The nodes that leave the group, and when.
    pub(super) leaves: Vec<(SimTime, NodeIndex)>,
    /// The durable nodes that shut down gracefully, and when.
    pub(super) shutdowns: Vec<(SimTime, NodeIndex)>,
    pub(super) final_network: FinalNetwork,
}

impl RaftPlan {
    /// Generates a plan. The seed determines everything that `options` does not specify.
    pub(super) fn generate(streams: &Streams, options: &Options) -> Self {
        let mut rng = streams.stream("plan");
        let rng = &mut rng;
        let sampled = [3, 3, 3, 5, 5, 7][below(rng, 6) as usize];
        let voters = options.nodes.unwrap_or(sampled);
        let extra = if chance(rng, 300_000) {
            1 + below(rng, 2) as u32
        } else {
            0
        };
        let members = (voters + extra).min(MEMBERS_MAX);
        let mut config = generate_config(rng, voters);
        let is_calm = chance(rng, 500_000);
        let trials = ExtraFaults::generate(streams, members, &mut config);
        config.mutant = options.mutant;
        let faults_from = if is_calm || trials.creation != CreationMode::Together {
            SimTime::from(creation_delay(&config) * 4 + Duration::from_millis(500))
        } else {
            SimTime::ZERO
        };
        let until = faults_from + FAULT_PHASE;
        let preferences = (0..members).map(|member| {
            if member >= voters && chance(rng, 300_000) {
                LeadershipPreference::Observer
            } else if chance(rng, 50_000) {
                LeadershipPreference::Reluctant { factor: 3 }
            } else {
                LeadershipPreference::Normal
            }
        });
        let preferences = preferences.collect();
        let bonds = generate_bonds(rng, &config);
        let workload = generate_workload(rng, members);
        let disk_max =
            Duration::from_micros(50) + between(rng, Duration::ZERO, Duration::from_millis(20));
        let setup = RaftSetup {
            nodes: members,
            preferences,
            bonds,
            workload,
            operations: options.operations.clone(),
            disk: (Duration::from_micros(50), disk_max),
            is_canonical: chance(rng, 500_000),
            is_mixed: chance(&mut streams.stream("plan/settings"), settings::MIXED_PPM),
            chunk_len: if chance(rng, 500_000) { 64 } else { 1 << 16 },
            jobs: super::jobs::JobSettings::generate(rng),
            batch_window: trials::generate_batch_window(streams),
            creation_is_known: chance(rng, 650_000)
                && !matches!(trials.creation, CreationMode::Partitioned(..)),
            until,
            config,
        };
        let faults = generate_faults(rng, &setup.config);
        let disk_faults = generate_disk_faults(rng, setup.config.storage);
        let mut later = streams.stream("plan/starts");
        let starts = (0..members).map(|member| {
            let late = if member < voters {
                below(rng, 50)
            } else {
                below(rng, 15_000)
            };
            let late = SimTime::from(Duration::from_millis(late));
            trials.start(member, late, &setup.config, &mut later)
        });
        let starts = starts.collect();
        let leaves = chance(rng, 100_000).then(|| {
            let at = faults_from + between(rng, Duration::from_secs(2), FAULT_PHASE);
            (at, NodeIndex(below(rng, u64::from(members)) as u32))
        });
        let mut leaves: Vec<_> = leaves.into_iter().collect();
        leaves.extend(generate_exodus(streams, members, faults_from));
        Self {
            shutdowns: generate_shutdowns(streams, &setup, faults_from),
            setup,
            faults,
            disk_faults,
            trials,
            faults_from,
            starts,
            leaves,
            final_network: if chance(rng, 400_000) {
                FinalNetwork::FaultyMinority
            } else {
                FinalNetwork::Sparse
            },
        }
    }

    /// Makes some durable groups refuse commands while they have fewer than three voters.
    pub(super) fn with_min_voters(mut self, streams: &Streams) -> Self {
        let config = &mut self.setup.config;
        let is_possible = config.storage == Storage::Durable && config.max_voters >= 3;
        if is_possible && chance(&mut streams.stream("plan/min voters"), 200_000) {
            config.min_voters = 3;
        }
        self
    }

    pub(super) fn describe(&self) -> Vec<String> {
        vec![
            format!("{:?}", self.setup),
            format!("{:?}", self.faults),
            format!("{:?}", self.disk_faults),
            format!("{:?}", self.trials),
            format!(
                "no faults until {}, starts at {:?}",
                self.faults_from, self.starts
            ),
            format!(
                "leaves {:?}, shutdowns {:?}, final network {:?}",
                self.leaves, self.shutdowns, self.final_network
            ),
        ]
    }

    /// Returns the times and the nodes of forced recoveries.
    pub(super) fn forced_recoveries(&self) -> &[(SimTime, NodeIndex)] {
        &self.trials.forced_recoveries
    }

    /// Generates the fault schedule.
    pub(super) fn schedule(&self, streams: &Streams) -> FaultSchedule {
        let nodes = self.setup.nodes;
        let calm = self.faults_from.since(SimTime::ZERO);
        let mut schedule = self
            .faults
            .schedule(streams, nodes, SimTime::from(FAULT_PHASE));
        let end = SimTime::from(FAULT_PHASE);
        let mut each = |label: &str, churn: Option<Churn>, generate: &mut FaultGenerator<'_>| {
            let Some(churn) = churn else { return };
            let mut rng = streams.stream(label);
            let mut at = SimTime::ZERO + between(&mut rng, Duration::ZERO, churn.every * 2);
            while at < end {
                let node = NodeIndex(below(&mut rng, u64::from(nodes)) as u32);
                let lasts = between(&mut rng, churn.lasts / 2, churn.lasts * 3 / 2);
                for (after, fault) in generate(&mut rng, node, lasts) {
                    let at = (at + after).min(end);
                    schedule.events.push(FaultEvent { at, fault });
                }
                at = at + lasts + between(&mut rng, churn.every / 2, churn.every * 3 / 2);
            }
        };
        each(
            "fault/sync",
            self.disk_faults.failures,
            &mut |rng, node, lasts| {
                let down = between(rng, Duration::ZERO, lasts);
                vec![
                    (Duration::ZERO, Fault::FailSync(node)),
                    (lasts, Fault::Crash(node)),
                    (lasts + down, Fault::Restart(node)),
                ]
            },
        );
        each(
            "fault/slow disk",
            self.disk_faults.slow,
            &mut |rng, node, lasts| {
                let times = 2 + below(rng, 50) as u32;
                vec![
                    (Duration::ZERO, Fault::SlowDisk(node, times)),
                    (lasts, Fault::SlowDisk(node, 1)),
                ]
            },
        );
        each(
            "fault/full disk",
            self.disk_faults.full,
            &mut |_, node, lasts| {
                vec![
                    (Duration::ZERO, Fault::FillDisk(node)),
                    (lasts, Fault::FreeDisk(node)),
                    (lasts, Fault::Crash(node)),
                    (lasts, Fault::Restart(node)),
                ]
            },
        );
        each(
            "fault/power",
            self.disk_faults.power,
            &mut |rng, _, lasts| {
                let mut faults = Vec::new();
                for node in (0..nodes).map(NodeIndex) {
                    if chance(rng, 700_000) {
                        let begin = between(rng, Duration::ZERO, lasts / 4);
                        let down = between(rng, Duration::ZERO, lasts);
                        faults.push((begin, Fault::Crash(node)));
                        faults.push((begin + down, Fault::Restart(node)));
                    }
                }
                faults
            },
        );
        let unit = self.setup.config.election_timeout;
        let links = self.faults.links;
        each(
            "fault/slow path",
            self.trials.slow_paths,
            &mut |rng, node, lasts| trials::slow_paths(rng, node, lasts, nodes, unit, links),
        );
        each(
            "fault/rolling",
            self.trials.rolling,
            &mut |rng, node, lasts| trials::rolling(rng, node, lasts, nodes),
        );
        each(
            "fault/majorities",
            self.trials.majorities,
            &mut |rng, node, lasts| trials::majorities(rng, node, lasts, nodes),
        );
        each("fault/sparse", self.trials.sparse, &mut |rng, _, lasts| {
            sparse::faults(rng, lasts, nodes)
        });
        each(
            "fault/slow founder",
            self.trials.slow_creator,
            &mut |rng, _, lasts| trials::slow_creator(rng, lasts),
        );
        schedule.events.sort_by_key(|event| event.at);
        for event in &mut schedule.events {
            // Initial clock faults apply from the start.
            let is_clock = matches!(event.fault, Fault::Drift(..) | Fault::Jump(..));
            if !(is_clock && event.at == SimTime::ZERO) {
                event.at = event.at + calm;
            }
        }
        schedule
            .events
            .extend(self.trials.first_faults(links, self.setup.until));
        schedule.events.sort_by_key(|event| event.at);
        if calm > Duration::ZERO {
            // Packet loss and delay also start with the fault phase.
            let links = std::mem::replace(&mut schedule.links, healthy_links());
            let at = SimTime::from(calm);
            let slot = schedule.events.partition_point(|event| event.at < at);
            let fault = Fault::Links(links);
            schedule.events.insert(slot, FaultEvent { at, fault });
        }
        schedule
    }
}

/// A function that generates a sequence of related faults, usually for one node. The sequence lasts
/// about the given duration, and each fault's time is an offset from the first fault.
type FaultGenerator<'a> =
    dyn FnMut(&mut ChaCha8Rng, NodeIndex, Duration) -> Vec<(Duration, Fault)> + 'a;

/// Returns the link settings of a healthy network.
pub(super) fn healthy_links() -> LinkFaults {
    LinkFaults::default().with_latency(Latency {
        min: Duration::from_millis(1),
        mean: Duration::from_millis(2),
        max: Duration::from_millis(5),
    })
}

/// Shortens the catch-up timeouts. If a request is lost or its source is paused, a member then
/// retries with another source within the time limits of the checks.
fn shorten_catch_up_timeouts(config: &mut Config) {
    config.fetch_timeout = config.forward_timeout / 2;
    config.snapshot_request_timeout = config.forward_timeout / 2;
    config.snapshot_ttl = config.forward_timeout * 10;
}

pub(super) fn generate_config(rng: &mut impl Rng, voters: u32) -> Config {
    let mut config = Config::default();
    if !chance(rng, 200_000) {
        // These timeouts have similar proportions to the defaults, but are 4 to 13 times shorter.
        let unit = between(rng, Duration::from_millis(150), Duration::from_millis(500));
        config.election_timeout = unit;
        config.election_timeout_jitter = unit / 4 + between(rng, Duration::ZERO, unit);
        config.heartbeat_interval = unit / 4;
        config.heartbeat_jitter = unit / 14;
        config.forward_timeout = unit / 2 + between(rng, Duration::ZERO, unit);
        config.query_timeout = unit / 2 + between(rng, Duration::ZERO, unit);
        config.max_missed_heartbeats = 3 + below(rng, 10) as u32;
    }
    shorten_catch_up_timeouts(&mut config);
    config.fetch_batch_size = 512;
    config.max_voters = voters;
    config.storage = if chance(rng, 500_000) {
        Storage::Durable
    } else {
        Storage::InMemory
    };
    if !chance(rng, 250_000) {
        config.snapshot_interval = 1 << (4 + below(rng, 9));
        *config.log_window_mut() = below(rng, config.snapshot_interval * 2);
    }
    if chance(rng, 300_000) {
        *config.sessions_max_mut() = 1 + below(rng, 8) as u32;
    }
    if chance(rng, 300_000) {
        *config.session_bytes_max_mut() = 8 << below(rng, 6);
    }
    if chance(rng, 600_000) {
        *config.replication_mut() = generate_limits(rng);
    }
    config
}

/// Lowers about half of the limits of replication to a few entries of about 100 bytes each.
fn generate_limits(rng: &mut impl Rng) -> ReplicationLimits {
    let mut vary = |default: usize, lowest: usize| {
        if chance(rng, 500_000) {
            lowest << below(rng, 4)
        } else {
            default
        }
    };
    let default = ReplicationLimits::DEFAULT;
    ReplicationLimits {
        append_bytes: vary(default.append_bytes, 100),
        append_entries: vary(default.append_entries, 1),
        probe_bytes: vary(default.probe_bytes, 50),
        in_flight_bytes: vary(default.in_flight_bytes, 200),
        in_flight_appends: vary(default.in_flight_appends, 1),
        backlog_bytes: vary(default.backlog_bytes, 50),
        catch_up_entries: vary(default.catch_up_entries as usize, 2) as u64,
    }
}

/// Occasionally schedules all members but one to leave in quick succession.
fn generate_exodus(streams: &Streams, members: u32, from: SimTime) -> Vec<(SimTime, NodeIndex)> {
    let mut rng = streams.stream("plan/exodus");
    if !chance(&mut rng, EXODUS_PPM) {
        return Vec::new();
    }
    let begins = from + between(&mut rng, Duration::from_secs(2), FAULT_PHASE / 2);
    let stays = below(&mut rng, u64::from(members)) as u32;
    let others = (0..members).filter(|member| *member != stays);
    let leaves = others.map(|member| {
        let after = between(&mut rng, Duration::ZERO, FAULT_PHASE / 3);
        (begins + after, NodeIndex(member))
    });
    leaves.collect()
}

/// Generates up to three graceful shutdowns for some runs with durable storage.
fn generate_shutdowns(
    streams: &Streams,
    setup: &RaftSetup,
    from: SimTime,
) -> Vec<(SimTime, NodeIndex)> {
    let rng = &mut streams.stream("plan/shutdowns");
    if setup.config.storage != Storage::Durable || !chance(rng, 300_000) {
        return Vec::new();
    }
    let shutdowns = (0..=below(rng, 3)).map(|_| {
        let at = from + between(rng, FAULT_PHASE / 4, FAULT_PHASE * 9 / 10);
        (at, NodeIndex(below(rng, u64::from(setup.nodes)) as u32))
    });
    shutdowns.collect()
}

pub(super) fn generate_bonds(rng: &mut impl Rng, config: &Config) -> BondRules {
    let unit = config.election_timeout;
    let delivery = if chance(rng, 500_000) {
        DeliveryMode::Datagrams
    } else {
        DeliveryMode::Streams
    };
    let idle_timeout = between(rng, unit / 2, unit * 10);
    BondRules {
        delivery,
        idle_timeout,
        unreachable_after: chance(rng, 500_000).then_some(unit / 4),
        partitions_stop_in_flight: chance(rng, 500_000),
        replaced_ppm: if chance(rng, 300_000) { 500_000 } else { 0 },
    }
}

pub(super) fn generate_workload<R: Rng>(rng: &mut R, members: u32) -> RaftWorkload {
    // The total number of operations per second of all nodes.
    let rate = [10, 30, 100, 200][below(rng, 4) as usize];
    let some = |rng: &mut R, ppm| if chance(rng, 500_000) { ppm } else { 0 };
    RaftWorkload {
        every: Duration::from_secs(1) * members / rate,
        pending_max: 1 + below(rng, 16) as usize,
        keys: 1 + below(rng, 5) as u8,
        reads_ppm: [0, 100_000, 500_000][below(rng, 3) as usize],
        cancel_ppm: some(rng, 50_000),
        transfer_ppm: some(rng, 10_000),
        operations_max: 5_000,
        batch_ppm: some(rng, 100_000),
    }
}

/// Generates the standard fault classes, scaled to the group's election timeout.
fn generate_faults(rng: &mut ChaCha8Rng, config: &Config) -> FaultPlan {
    // Durations are scaled to the election timeout below.
    let mut plan = FaultPlan::swarm(rng).with_prolonged_max(Duration::ZERO);
    let unit = config.election_timeout;
    let churn = |rng: &mut ChaCha8Rng, of: &mut Option<Churn>| {
        if let Some(churn) = of {
            churn.every = between(rng, unit / 2, unit * 12);
            churn.lasts = between(rng, unit / 20, unit * 6);
        }
    };
    churn(rng, &mut plan.partitions);
    churn(rng, &mut plan.one_way);
    churn(rng, &mut plan.crashes);
    churn(rng, &mut plan.pauses);
    if let Some(flapping) = &mut plan.flapping {
        flapping.every = between(rng, unit / 10, unit);
        flapping.lasts = between(rng, unit / 50, unit / 2);
    }
    // The state machines never read a wall clock.
    plan.jumps = None;
    plan.offset_max = Duration::ZERO;
    // In most runs, latencies are low enough for an election to succeed.
    if !chance(rng, 100_000) {
        let latency = &mut plan.links.latency;
        latency.min = latency.min.min(unit / 20);
        latency.mean = latency.mean.min(unit / 10).max(latency.min);
        latency.max = latency.max.min(unit * 2).max(latency.mean);
    }
    plan.links.reorder_delay = plan.links.reorder_delay.min(unit);
    plan.links.bandwidth = None;
    plan
}

fn generate_disk_faults(rng: &mut ChaCha8Rng, storage: Storage) -> DiskFaultPlan {
    let churn = |rng: &mut ChaCha8Rng, ppm| {
        chance(rng, ppm).then(|| Churn {
            every: between(rng, Duration::from_secs(1), Duration::from_secs(10)),
            lasts: between(rng, Duration::from_millis(50), Duration::from_secs(3)),
        })
    };
    let power = churn(rng, MILLION / 8);
    if storage == Storage::InMemory {
        return DiskFaultPlan {
            power,
            ..DiskFaultPlan::default()
        };
    }
    DiskFaultPlan {
        failures: churn(rng, MILLION / 4),
        slow: churn(rng, MILLION / 4),
        full: churn(rng, MILLION / 4),
        power,
    }
}
