//! `groups-created`: nodes create a group with default settings while their bootstrap peer starts
//! late, is paused, is partitioned in one direction, or restarts. Exactly one generation must form,
//! and no acknowledged write may be lost.
//!
//! The run avoids every condition under which two generations may form. Faults affect one host at a
//! time, and a restarted bootstrap peer waits for `bootstrap_wait`, which gives the members time to
//! reconnect.

use std::time::Duration;

use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, below, between, chance};

use super::clients::{GroupClients, GroupSetting};
use super::coverage_points;
use super::script::{CONVERGENCE_MAX, Script, members};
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
const INBOUND_BLOCKED: &str = "the bootstrap peer could not receive from other hosts";
const OUTBOUND_BLOCKED: &str = "the bootstrap peer could not send to other hosts";
const RESTARTED: &str = "the bootstrap peer restarted";
const OTHER_RESTARTED: &str = "another host restarted";

/// The time for which a restarted bootstrap peer waits for the members to reconnect.
const RECONNECT_TIME: Duration = Duration::from_secs(20);
/// The time in which a host catches up after a pause or a partition.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// The maximum duration of a disruption.
const DURATION_MAX: Duration = Duration::from_secs(15);
const DISRUPTIONS_MAX: u64 = 4;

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
            INBOUND_BLOCKED,
            OUTBOUND_BLOCKED,
            RESTARTED,
            OTHER_RESTARTED,
            coverage_points::DURABLE,
            coverage_points::VOLATILE,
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
        let setting = GroupSetting {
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
            Storage::Durable => coverage_points::DURABLE,
            Storage::InMemory => coverage_points::VOLATILE,
            _ => unreachable!("the test must handle the new variant"),
        });
        let disruptions = random_disruptions(&streams, hosts as usize);
        let generated = vec![format!("{hosts} hosts, {storage:?}, {disruptions:?}")];
        let duration =
            (DURATION_MAX + CATCH_UP_TIME + RECONNECT_TIME * 2) * disruptions.len() as u32;
        let clients = GroupClients::new(seed, setting, findings.clone());
        let simulation = members(seed, hosts, storage, &clients)
            .faults(FaultPlan::default())
            .duration(duration + CONVERGENCE_MAX);
        let (script_findings, script_clients) = (findings.clone(), clients.clone());
        let simulation = simulation.script(move |control| {
            let script = Script::new(
                hosts as usize,
                seed,
                control,
                &script_clients,
                &script_findings,
            );
            let (findings, disruptions) = (script_findings.clone(), disruptions.clone());
            async move {
                let result = run(script, hosts as usize, &disruptions, &findings).await;
                findings.conclude(result);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

/// A fault that affects the bootstrap peer or another host.
#[derive(Clone, Copy, Debug)]
enum Disruption {
    /// The bootstrap peer starts this much later than the other hosts.
    Late(Duration),
    Paused(Duration),
    /// The bootstrap peer cannot receive from the hosts with this index or higher.
    InboundBlocked(usize, Duration),
    /// The bootstrap peer cannot send to the hosts with this index or higher.
    OutboundBlocked(usize, Duration),
    Restarted(Duration),
    OtherRestarted(usize, Duration),
}

fn random_disruptions(streams: &Streams, hosts: usize) -> Vec<Disruption> {
    let rng = &mut streams.stream("troubles");
    let mut disruptions = Vec::new();
    for number in 0..=below(rng, DISRUPTIONS_MAX) {
        let duration = between(rng, Duration::from_millis(10), DURATION_MAX);
        let other = 1 + below(rng, hosts as u64 - 1) as usize;
        disruptions.push(match below(rng, 6) {
            0 if number == 0 => Disruption::Late(duration),
            0 | 1 => Disruption::Paused(duration),
            2 => Disruption::InboundBlocked(other, duration),
            3 => Disruption::OutboundBlocked(other, duration),
            4 => Disruption::Restarted(duration),
            _ => Disruption::OtherRestarted(other, duration),
        });
    }
    disruptions
}

async fn run(
    mut script: Script,
    hosts: usize,
    disruptions: &[Disruption],
    findings: &Findings,
) -> Result<(), String> {
    let first = name(0);
    let control = script.control.clone();
    for disruption in disruptions {
        let is_crash = matches!(
            disruption,
            Disruption::Late(_) | Disruption::Restarted(_) | Disruption::OtherRestarted(..)
        );
        if is_crash {
            // Let all hosts catch up before the crash. A host that was paused may still be behind,
            // and the crash would lose any data that only the crashed host has in memory.
            script.advance(CATCH_UP_TIME).await?;
            script
                .wait(RECONNECT_TIME, GroupClients::is_replicated)
                .await?;
            if !script.clients.is_replicated() {
                continue;
            }
        }
        let pause = match *disruption {
            Disruption::Late(duration) | Disruption::Restarted(duration) => {
                findings.reach(if matches!(disruption, Disruption::Late(_)) {
                    LATE
                } else {
                    RESTARTED
                });
                control.crash(&*first);
                script.advance(duration).await?;
                control.restart(&*first);
                RECONNECT_TIME
            }
            Disruption::OtherRestarted(host, duration) => {
                findings.reach(OTHER_RESTARTED);
                control.crash(&*name(host));
                script.advance(duration).await?;
                control.restart(&*name(host));
                RECONNECT_TIME
            }
            Disruption::Paused(duration) => {
                findings.reach(PAUSED);
                control.pause(&*first);
                script.advance(duration).await?;
                control.resume(&*first);
                Duration::ZERO
            }
            Disruption::InboundBlocked(from, duration)
            | Disruption::OutboundBlocked(from, duration) => {
                let is_inbound = matches!(disruption, Disruption::InboundBlocked(..));
                findings.reach(if is_inbound {
                    INBOUND_BLOCKED
                } else {
                    OUTBOUND_BLOCKED
                });
                for other in from..hosts {
                    let (from, to) = if is_inbound {
                        (name(other), first.clone())
                    } else {
                        (first.clone(), name(other))
                    };
                    control.partition_oneway(&*from, &*to);
                }
                script.advance(duration).await?;
                control.repair_all();
                Duration::ZERO
            }
        };
        script.advance(pause).await?;
    }
    script.converge().await?.check_no_loss()
}
