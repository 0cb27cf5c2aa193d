//! `system`: several features run together on one deployment, during faults and deployment
//! operations.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `setup` | The cluster, the settings and the workloads that a seed selects |
//! | `access` | The write key and the tickets that protect the groups in some runs |
//! | `run` | The state that the workloads of a run share |
//! | `contract` | The loss and the unavailability that the injected faults permit |
//! | `attempts` | The checks that apply to the operations of all workloads |
//! | `excuses` | The reasons for which the checkers accept a failure or a loss |
//! | `goodput` | The speed of the links, which determines the deadlines of bulk traffic |
//! | `dynamic` | The groups that are created at run time, and when the contract covers them |
//! | `operations` | Updates, scaling, crash loops and lost disks, and the operator |
//! | `disks` | Damaged files and failing disks, and the audit of each server's files |
//! | `paths` | Heavy loss on a single path |
//! | `lasting` | Faults of a minority that never end |
//! | `writes` | The checker for acknowledged and rejected writes |
//! | `feed` | The checker for the consumers of a log or of a group's outputs |
//! | `workloads` | One workload for each feature |
//!
//! A workload panics if it observes a violation. It returns the errors that it does not expect,
//! which fail the run unless the process is shutting down.

mod access;
mod attempts;
mod contract;
mod disks;
mod dynamic;
mod excuses;
mod feed;
mod goodput;
mod lasting;
mod operations;
mod paths;
mod run;
mod setup;
mod workloads;
mod writes;

use std::time::Duration;

use smalti_base::Mutant;
use smalti_core::Network;
use smalti_sim::campaign::run_simulation;
use smalti_sim::{AppResult, Deployment, NodeIndex, Replica, Simulation};

use self::attempts::OperationAudit;
use self::lasting::LastingFaultWorkload;
use self::operations::DeploymentOperations;
use self::paths::PathFaults;
use self::run::{SystemRun, server_index};
use self::setup::SystemSetup;
pub(crate) use self::setup::pick;
use self::workloads::{Feature, intrusion, space};
use crate::values::seed_hash_order;
use crate::{Excuse, Nodes, Options, Outcome, Scenario};

/// The deployment whose replicas are members of all groups. It is added to the simulation first, so
/// the index of a host is also its ordinal.
const SERVERS: &str = "server";
/// The deployment that reads and consumes, and writes only as a client.
const READERS: &str = "reader";
/// The only replica of [`READERS`].
const READER: &str = "reader-0";

const SECOND: Duration = Duration::from_secs(1);
/// The length of the fault phase, unless an operation outlasts it.
const FAULTS_FOR: Duration = Duration::from_secs(30);
/// The number of hosts that three surge updates of seven replicas require, with room for scaling.
const HOSTS_MAX: usize = 32;
const ZONES: usize = 3;

/// Returns the zone of a server, if the deployment has zones.
const fn zone_of(host: NodeIndex) -> usize {
    host.0 as usize % ZONES
}

/// The scenario `system`.
pub struct System;

impl Scenario for System {
    fn name(&self) -> &'static str {
        "system"
    }

    fn description(&self) -> &'static str {
        "all features meet their guarantees together, during faults and deployment operations"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 3,
            min: 3,
            max: 7,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[]
    }

    fn required_points(&self) -> &'static [&'static str] {
        &[
            contract::LOSSY_PATH_TOLERATED,
            lasting::MAJORITY_SERVED,
            intrusion::CHANGE_REFUSED,
        ]
    }

    fn excuses(&self) -> &'static [Excuse] {
        excuses::ALL
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        seed_hash_order(seed);
        // The setup measures the links, which the mutant of an earlier run must not affect.
        Mutant::enable_on_thread(None);
        let replicas = options.nodes.map(|_| options.nodes(self.nodes()) as usize);
        let mut setup = SystemSetup::random(seed, replicas);
        setup.measure_goodput();
        Mutant::enable_on_thread(options.mutant);
        Outcome {
            generated: vec![format!("{setup:?}")],
            ..run_simulation(simulation(&SystemRun::new(setup)), options)
        }
    }
}

/// Returns whether `seed` has the setup that is required to detect `mutant`.
pub(crate) fn can_detect(seed: u64, mutant: Mutant) -> bool {
    let setup = SystemSetup::random(seed, None);
    let required = match mutant {
        // A sync must still be pending when the write has been acknowledged and the power fails.
        Mutant::WriteAssumedDurable => return setup.is_durable() && setup.disk_slowdown > 100,
        Mutant::HeadroomIgnored
        | Mutant::FullDiskNotCompacted
        | Mutant::SnapshotTurnIgnored
        | Mutant::DownloadSpaceUnchecked
        | Mutant::RestoreSpaceUnchecked => Feature::Space,
        Mutant::SessionOutlivesTtl | Mutant::FencingTokenReused => Feature::Leases,
        // Only three durable servers use a new version while an old one is still running.
        Mutant::VersionsIgnored if !setup.is_durable() || setup.replicas != 3 => return false,
        Mutant::VersionsIgnored | Mutant::TimersFollowWallClock | Mutant::SnapshotOmitsTimers => {
            Feature::Machine
        }
        Mutant::ReceivedMessagesRequestedAgain => Feature::Streams,
        Mutant::WatchEndsBeforeTarget => Feature::Map,
        Mutant::MessageIdExpiresEarly | Mutant::FilterSkipsMatch => Feature::Log,
        _ => return true,
    };
    setup.features.contains(&required)
}

fn simulation(run: &SystemRun) -> Simulation {
    let setup = &run.setup;
    let mut simulation = Simulation::new(setup.seed)
        .faults(setup.faults.clone())
        .faults_for(FAULTS_FOR)
        .duration(1_200 * SECOND)
        .coverage_points(
            [
                contract::COVERAGE,
                disks::COVERAGE,
                dynamic::COVERAGE,
                lasting::COVERAGE,
                intrusion::COVERAGE,
                space::COVERAGE,
            ]
            .concat(),
        )
        .deployment(deployment(run, SERVERS, setup.replicas).max_hosts(HOSTS_MAX));
    if setup.has_reader {
        simulation = simulation.deployment(deployment(run, READERS, 1).max_hosts(1));
    }
    if let Some(nat) = setup.nat {
        simulation = simulation.behind(READER, nat);
    }
    if setup.has_shipped_settings {
        simulation = simulation.with_production_settings();
    }
    for feature in &setup.features {
        simulation = feature.add_to(simulation, run.clone());
    }
    if setup.has_disk_faults {
        simulation = simulation.workload(disks::DiskWorkload::new(run.clone()));
    }
    if let Some(fault) = setup.lasting_fault {
        let run = run.clone();
        simulation = simulation.workload(LastingFaultWorkload { run, fault });
    }
    let run = run.clone();
    let simulation = simulation
        .workload(DeploymentOperations(run.clone()))
        .workload(PathFaults(run.clone()))
        .workload(OperationAudit(run.clone()));
    simulation.script(move |control| run.clone().enforce_contract(control))
}

/// Returns a deployment with the settings that the book recommends.
fn deployment(run: &SystemRun, name: &str, replicas: usize) -> Deployment {
    let shared = run.clone();
    let main = move |network, replica| main(shared.clone(), network, replica);
    let setup = run.setup.clone();
    let bootstrap = if setup.lists_servers {
        [0, 1, setup.replicas - 1]
            .map(|it| format!("{SERVERS}-{it}"))
            .into()
    } else {
        vec![SERVERS.to_owned()]
    };
    let mut deployment = Deployment::new(name, main)
        .replicas(replicas)
        .bootstrap(bootstrap)
        .with_initial_bootstrap_wait()
        .configure(move |mut builder, replica| {
            if setup.skips_bootstrap_wait {
                builder = builder.with_bootstrap_wait(Duration::ZERO);
            }
            if !setup.lists_servers {
                builder = builder.with_bootstrap_expect(3);
            }
            if setup.nat.is_some() && server_index(replica.name()).is_some() {
                builder = builder.with_relaying();
            }
            if let Some(host) = server_index(replica.name()).filter(|_| setup.has_zones) {
                builder = builder.with_zone(format!("zone-{}", zone_of(host)));
            }
            builder
        });
    // A new server must copy the others' data, which takes minutes on the slowest links.
    if run.setup.features.contains(&Feature::Space) {
        let transfer = run.setup.transfer_time(space::CAPACITY_MAX);
        deployment = deployment.progress_deadline(120 * SECOND + transfer);
    }
    if run.setup.shares_dns_cache {
        deployment = deployment.with_shared_dns_cache();
    }
    if run.setup.has_disks && !(name == READERS && run.setup.has_diskless_reader()) {
        deployment.with_disks()
    } else {
        deployment
    }
}

/// The `main` function of each process. The workloads run alongside it.
async fn main(run: SystemRun, network: Network, replica: Replica) -> AppResult {
    let mut process = run.begin_process(&replica);
    run.setup.access.present_ticket(&network).await?;
    smalti_core::select! {
        () = replica.terminated() => {},
        never = operations::run_operator(&run, &network, &replica) => match never {},
        never = run.scrape_metrics(&network, &replica) => match never {},
    }
    process.begin_shutdown();
    network.shutdown().await;
    process.has_shut_down = true;
    Ok(())
}
