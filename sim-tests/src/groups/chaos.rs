//! `groups-chaos`: a group runs under network, clock, process and disk faults. Acknowledged writes
//! must survive, histories must be linearizable, and the group must become available again when it
//! can.
//!
//! Hosts crash, sometimes a majority simultaneously. Members of a durable group restart with their
//! durable state. Members of an in-memory group return as new members, so the group must be
//! recovered from the surviving state.
//!
//! Disks lose or tear unsynced writes, fail, fill up and slow down. The group stops on a host whose
//! disk has failed, and resumes there when the host is restarted. In some runs, members require
//! tickets, which expire.

use std::time::Duration;

use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_sim::faults::{Churn, FaultPlan};
use smalti_sim::rng::{Streams, below, between, chance};

use super::clients::GroupSetting;
use super::coverage_points;
use super::script::workload_simulation;
use crate::cluster::{Findings, observe, random_faults};
use crate::raft::shorten_catch_up_timeouts;
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `groups-chaos`.
pub struct GroupsChaos;

const HOSTS: Nodes = Nodes {
    default: 5,
    min: 1,
    max: 7,
};

/// The duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(40);

impl Scenario for GroupsChaos {
    fn name(&self) -> &'static str {
        "groups-chaos"
    }

    fn description(&self) -> &'static str {
        "a group retains acknowledged writes, is linearizable, and becomes available after faults"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        coverage_points::ALL
    }

    fn exemptions(&self) -> &'static [(&'static str, u32)] {
        coverage_points::EXCUSES
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let most = options.nodes(HOSTS);
        let hosts = if options.nodes.is_some() {
            most
        } else {
            3 + below(&mut streams.stream("hosts"), 3) as u32
        };
        let setting = random_setting(&streams);
        let setting = setting.with_mutant(options.mutant);
        let plan = random_fault_plan(&streams, setting.storage);
        let has_real_stores =
            setting.storage == Storage::Durable && chance(&mut streams.stream("stores"), 250_000);
        let generated = vec![
            format!("{hosts} hosts, real stores {has_real_stores}"),
            format!("{plan:?}"),
            format!("{setting:?}"),
        ];
        let findings = Findings::default();
        findings.reach(match setting.storage {
            Storage::Durable if has_real_stores => coverage_points::REAL_STORES,
            Storage::Durable => coverage_points::DURABLE,
            Storage::InMemory => coverage_points::VOLATILE,
            _ => unreachable!("the test must handle the new variant"),
        });
        if plan.slow_disks.is_some() {
            findings.reach(coverage_points::SLOW_DISK);
        }
        if plan.slow_nodes.is_some() {
            findings.reach(coverage_points::SLOW_NODE);
        }
        // Some generated settings permit the loss of acknowledged writes, so this scenario does not
        // check for losses. It checks the history of each generation separately.
        let mut simulation =
            workload_simulation(seed, hosts, setting, FAULT_PHASE, |_| Ok(()), &findings)
                .faults(plan)
                .faults_until(FAULT_PHASE);
        // Without a bootstrap list, a partition can create a second generation.
        if chance(&mut streams.stream("bootstrap"), 250_000) {
            simulation = simulation.without_bootstrap();
        }
        if has_real_stores {
            simulation = simulation.with_real_stores();
        }
        observe(simulation, generated, &findings, options)
    }
}

/// Randomizes the catch-up settings.
pub(crate) fn randomize_catch_up(config: &mut ConsensusConfig, streams: &Streams) {
    let rng = &mut streams.stream("catching up");
    config.fetch_batch_size = [3, 64, 512, 2_000][below(rng, 4) as usize];
    shorten_catch_up_timeouts(config);
}

fn random_setting(streams: &Streams) -> GroupSetting {
    let rng = &mut streams.stream("group");
    let mut config = ConsensusConfig::default()
        .with_snapshot_interval([8, 64, 16_384][below(rng, 3) as usize])
        .with_log_window([4, 64, 16_384][below(rng, 3) as usize]);
    if chance(rng, 500_000) {
        // Halve all timeouts, so that more happens within a run.
        config.heartbeat_interval /= 2;
        config.heartbeat_jitter /= 2;
        config.election_timeout /= 2;
        config.election_timeout_jitter /= 2;
        config.forward_timeout /= 2;
        config.query_timeout /= 2;
    }
    randomize_catch_up(&mut config, streams);
    if chance(rng, 200_000) {
        let unit = config.election_timeout;
        config.recover_after = Some(between(rng, unit, unit * 10));
    }
    GroupSetting {
        config,
        storage: if chance(rng, 550_000) {
            Storage::Durable
        } else {
            Storage::InMemory
        },
        pace: between(rng, Duration::from_millis(10), Duration::from_millis(500)),
        command_timeout: between(rng, Duration::from_secs(1), Duration::from_secs(10)),
        operators: chance(rng, 300_000)
            .then(|| between(rng, Duration::from_millis(1), Duration::from_secs(10))),
        tickets: random_ticket_lifetime(streams),
    }
}

/// Returns the ticket lifetime if members require tickets. The shortest lifetimes are comparable to
/// the clock skew.
fn random_ticket_lifetime(streams: &Streams) -> Option<Duration> {
    let rng = &mut streams.stream("tickets");
    chance(rng, 250_000).then(|| between(rng, Duration::from_secs(6), Duration::from_secs(60)))
}

fn random_fault_plan(streams: &Streams, storage: Storage) -> FaultPlan {
    let mut plan = random_faults(streams);
    let rng = &mut streams.stream("blackouts");
    if chance(rng, 400_000) {
        plan.blackouts = Some(Churn {
            every: between(rng, Duration::from_secs(4), Duration::from_secs(20)),
            lasts: between(rng, Duration::from_millis(100), Duration::from_secs(12)),
        });
    }
    plan.add_slow_nodes(&mut streams.stream("slow nodes"));
    if storage == Storage::Durable {
        plan.add_disk_faults(&mut streams.stream("disks"));
    }
    plan
}
