//! `groups-created`: nodes create a group with default settings while their bootstrap peer starts
//! late, is paused, is partitioned in one direction, or restarts. Exactly one generation must form,
//! and no acknowledged write may be lost.
//!
//! Faults affect one host at a time, and after a restart the members have the bootstrap wait to
//! reconnect. The run therefore never meets a condition under which two generations may form.

use std::time::Duration;

use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, below, between, chance};

use super::clients::{Clients, Setting};
use super::rare;
use super::script::{SETTLES_MAX, Script, members};
use crate::cluster::{Findings, name, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `groups-created`.
pub struct Created;

const HOSTS: Nodes = Nodes {
    default: 4,
    min: 2,
    max: 7,
};

const LATE: &str = "the bootstrap peer started last";
const PAUSED: &str = "the bootstrap peer was paused";
const DEAF: &str = "the bootstrap peer could not receive from other hosts";
const MUTE: &str = "the bootstrap peer could not send to other hosts";
const RESTARTED: &str = "the bootstrap peer restarted";
const OTHER_RESTARTED: &str = "another host restarted";

/// The time in which members reconnect to a restarted bootstrap peer, which waits for them.
const REACHED_WITHIN: Duration = Duration::from_secs(20);
/// The time in which a host catches up after a pause or a partition.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(5);
/// The maximum duration of a disruption.
const LASTS_MAX: Duration = Duration::from_secs(15);
const TROUBLES: u64 = 4;

impl Scenario for Created {
    fn name(&self) -> &'static str {
        "groups-created"
    }

    fn description(&self) -> &'static str {
        "nodes create one group and lose no writes despite faults of their bootstrap peer"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[
            LATE,
            PAUSED,
            DEAF,
            MUTE,
            RESTARTED,
            OTHER_RESTARTED,
            rare::DURABLE,
            rare::VOLATILE,
        ]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let rng = &mut streams.stream("created");
        let hosts = match options.nodes {
            Some(_) => options.nodes(HOSTS),
            None => 2 + below(rng, 4) as u32,
        };
        let storage = if chance(rng, 300_000) {
            Storage::Durable
        } else {
            Storage::InMemory
        };
        let setting = Setting {
            config: ConsensusConfig::default(),
            storage,
            pace: between(rng, Duration::from_millis(50), Duration::from_millis(500)),
            command_timeout: Duration::from_secs(30),
            operators: None,
            tickets: None,
        };
        let setting = setting.with_mutant(options.mutant);
        let findings = Findings::default();
        findings.reach(match storage {
            Storage::Durable => rare::DURABLE,
            Storage::InMemory => rare::VOLATILE,
            _ => unreachable!("the test must handle the new variant"),
        });
        let troubles = draw_troubles(&streams, hosts as usize);
        let drawn = vec![format!("{hosts} hosts, {storage:?}, {troubles:?}")];
        let lasts = (LASTS_MAX + CATCHES_UP_WITHIN + REACHED_WITHIN * 2) * troubles.len() as u32;
        let clients = Clients::new(seed, setting, findings.clone());
        let simulation = members(seed, hosts, storage, &clients)
            .faults(FaultPlan::default())
            .duration(lasts + SETTLES_MAX);
        let (noted, working) = (findings.clone(), clients.clone());
        let simulation = simulation.script(move |control| {
            let script = Script::new(hosts as usize, seed, control, &working, &noted);
            let (findings, troubles) = (noted.clone(), troubles.clone());
            async move {
                let result = run(script, hosts as usize, &troubles, &findings).await;
                findings.conclude(result);
            }
        });
        observe(simulation, drawn, &findings, options)
    }
}

/// A fault that affects the bootstrap peer or another host.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    /// The bootstrap peer starts this much later than the other hosts.
    Late(Duration),
    Paused(Duration),
    /// The bootstrap peer cannot receive from the hosts with this index or higher.
    Deaf(usize, Duration),
    /// The bootstrap peer cannot send to the hosts with this index or higher.
    Mute(usize, Duration),
    Restarted(Duration),
    OtherRestarted(usize, Duration),
}

fn draw_troubles(streams: &Streams, hosts: usize) -> Vec<Trouble> {
    let rng = &mut streams.stream("troubles");
    let mut troubles = Vec::new();
    for number in 0..=below(rng, TROUBLES) {
        let lasts = between(rng, Duration::from_millis(10), LASTS_MAX);
        let other = 1 + below(rng, hosts as u64 - 1) as usize;
        troubles.push(match below(rng, 6) {
            0 if number == 0 => Trouble::Late(lasts),
            0 | 1 => Trouble::Paused(lasts),
            2 => Trouble::Deaf(other, lasts),
            3 => Trouble::Mute(other, lasts),
            4 => Trouble::Restarted(lasts),
            _ => Trouble::OtherRestarted(other, lasts),
        });
    }
    troubles
}

async fn run(
    mut script: Script,
    hosts: usize,
    troubles: &[Trouble],
    findings: &Findings,
) -> Result<(), String> {
    let first = name(0);
    let control = script.control.clone();
    for trouble in troubles {
        let is_crash = matches!(
            trouble,
            Trouble::Late(_) | Trouble::Restarted(_) | Trouble::OtherRestarted(..)
        );
        if is_crash {
            // A crash loses data that only this host has in memory, and another host may still be
            // catching up after a pause.
            script.passes(CATCHES_UP_WITHIN).await?;
            script.wait(REACHED_WITHIN, Clients::is_shared).await?;
            if !script.clients.is_shared() {
                continue;
            }
        }
        let pause = match *trouble {
            Trouble::Late(lasts) | Trouble::Restarted(lasts) => {
                findings.reach(if matches!(trouble, Trouble::Late(_)) {
                    LATE
                } else {
                    RESTARTED
                });
                control.crash(&*first);
                script.passes(lasts).await?;
                control.restart(&*first);
                REACHED_WITHIN
            }
            Trouble::OtherRestarted(host, lasts) => {
                findings.reach(OTHER_RESTARTED);
                control.crash(&*name(host));
                script.passes(lasts).await?;
                control.restart(&*name(host));
                REACHED_WITHIN
            }
            Trouble::Paused(lasts) => {
                findings.reach(PAUSED);
                control.pause(&*first);
                script.passes(lasts).await?;
                control.resume(&*first);
                Duration::ZERO
            }
            Trouble::Deaf(from, lasts) | Trouble::Mute(from, lasts) => {
                let is_deaf = matches!(trouble, Trouble::Deaf(..));
                findings.reach(if is_deaf { DEAF } else { MUTE });
                for other in from..hosts {
                    let (from, to) = if is_deaf {
                        (name(other), first.clone())
                    } else {
                        (first.clone(), name(other))
                    };
                    control.partition_oneway(&*from, &*to);
                }
                script.passes(lasts).await?;
                control.repair_all();
                Duration::ZERO
            }
        };
        script.passes(pause).await?;
    }
    script.settles().await?.check_that_all_is_kept()
}
