//! `groups-power-cut`: all hosts of a durable group lose power simultaneously while clients are
//! writing. Every acknowledged write must survive.
//!
//! `groups-chaos` rarely tests this case. Its hosts crash at different times, so the last host has
//! usually completed its writes before it crashes.

use std::time::Duration;

use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent, FaultSchedule, LinkFaults};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::clients::GroupSetting;
use super::coverage_points;
use super::record::RunStats;
use super::script::workload_simulation;
use crate::cluster::{Findings, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `groups-power-cut`.
pub struct PowerCut;

const HOSTS: Nodes = Nodes {
    default: 3,
    min: 1,
    max: 7,
};

/// The duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(20);
/// The range of intervals between power cuts. After the shortest interval, the group may not be
/// available again yet.
const CUT_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(8));
/// The maximum downtime of a host.
const DOWN_MAX: Duration = Duration::from_secs(1);

impl Scenario for PowerCut {
    fn name(&self) -> &'static str {
        "groups-power-cut"
    }

    fn description(&self) -> &'static str {
        "a durable group retains acknowledged writes when all hosts lose power simultaneously"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[
            coverage_points::DURABLE,
            coverage_points::REAL_STORES,
            coverage_points::MAJORITY_DOWN,
            coverage_points::WRITES_LOST,
        ]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let rng = &mut streams.stream("group");
        let hosts = match options.nodes {
            Some(_) => options.nodes(HOSTS),
            None => 1 + below(&mut streams.stream("hosts"), 5) as u32,
        };
        let setting = GroupSetting {
            config: ConsensusConfig::default(),
            storage: Storage::Durable,
            pace: between(rng, Duration::from_millis(50), Duration::from_millis(500)),
            command_timeout: Duration::from_secs(5),
            operators: None,
            tickets: None,
        };
        let setting = setting.with_mutant(options.mutant);
        let has_real_stores = chance(rng, 250_000);
        let slowness = [1, 10, 100][below(rng, 3) as usize];
        let generated = vec![
            format!("{hosts} hosts, real stores {has_real_stores}, disk slowdown {slowness}"),
            format!("{setting:?}"),
        ];
        let findings = Findings::default();
        let check = RunStats::check_no_loss;
        let mut simulation =
            workload_simulation(seed, hosts, setting, FAULT_PHASE, check, &findings)
                .fault_schedule(random_cuts(&streams, hosts, slowness));
        if has_real_stores {
            findings.reach(coverage_points::REAL_STORES);
            simulation = simulation.with_real_stores();
        } else {
            findings.reach(coverage_points::DURABLE);
        }
        observe(simulation, generated, &findings, options)
    }
}

/// Generates the power cuts. Disks are `slowness` times slower throughout the run, so that cuts
/// interrupt writes.
fn random_cuts(streams: &Streams, hosts: u32, slowness: u32) -> FaultSchedule {
    let rng = &mut streams.stream("cuts");
    let all = || (0..hosts).map(NodeIndex);
    let event = |after, fault| FaultEvent {
        at: SimTime::ZERO + after,
        fault,
    };
    let slow = all().map(|host| event(Duration::ZERO, Fault::SlowDisk(host, slowness)));
    let mut events: Vec<FaultEvent> = slow.collect();
    let (least, most) = CUT_INTERVAL;
    let mut cut = between(rng, least, most);
    while cut + DOWN_MAX < FAULT_PHASE {
        for host in all() {
            let back = cut + between(rng, Duration::from_millis(10), DOWN_MAX);
            events.push(event(cut, Fault::Crash(host)));
            events.push(event(back, Fault::Restart(host)));
        }
        cut += between(rng, least, most);
    }
    events.sort_by_key(|event| event.at);
    FaultSchedule {
        links: LinkFaults::default(),
        events,
    }
}
