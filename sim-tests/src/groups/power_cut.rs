//! `groups-power-cut`: all hosts of a durable group lose power simultaneously while clients are
//! writing. Every acknowledged write must survive.
//!
//! In `groups-chaos`, hosts crash at different times, so the last host has usually completed its
//! writes before it crashes.

use std::time::Duration;

use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent, FaultSchedule, LinkFaults};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::clients::Setting;
use super::rare;
use super::record::Counts;
use super::script::troubled;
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
const TROUBLE: Duration = Duration::from_secs(20);
/// The range of intervals between power cuts. After the shortest interval, the group may not be
/// available again yet.
const CUTS_APART: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(8));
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
            rare::DURABLE,
            rare::REAL_STORES,
            rare::MAJORITY_DOWN,
            rare::WRITES_LOST,
        ]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let rng = &mut streams.stream("group");
        let hosts = match options.nodes {
            Some(_) => options.nodes(HOSTS),
            None => 1 + below(&mut streams.stream("hosts"), 5) as u32,
        };
        let setting = Setting {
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
        let drawn = vec![
            format!("{hosts} hosts, real stores {has_real_stores}, disk slowdown {slowness}"),
            format!("{setting:?}"),
        ];
        let findings = Findings::default();
        let check = Counts::check_that_all_is_kept;
        let mut simulation = troubled(seed, hosts, setting, TROUBLE, check, &findings)
            .fault_schedule(draw_cuts(&streams, hosts, slowness));
        if has_real_stores {
            findings.reach(rare::REAL_STORES);
            simulation = simulation.with_real_stores();
        } else {
            findings.reach(rare::DURABLE);
        }
        observe(simulation, drawn, &findings, options)
    }
}

/// Generates the power cuts. Disks are `slowness` times slower throughout the run, so that cuts
/// interrupt writes.
fn draw_cuts(streams: &Streams, hosts: u32, slowness: u32) -> FaultSchedule {
    let rng = &mut streams.stream("cuts");
    let all = || (0..hosts).map(NodeIndex);
    let event = |after, fault| FaultEvent {
        at: SimTime::ZERO + after,
        fault,
    };
    let slow = all().map(|host| event(Duration::ZERO, Fault::SlowDisk(host, slowness)));
    let mut events: Vec<FaultEvent> = slow.collect();
    let (least, most) = CUTS_APART;
    let mut cut = between(rng, least, most);
    while cut + DOWN_MAX < TROUBLE {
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
