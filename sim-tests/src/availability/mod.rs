//! `availability`: the three promises of `guarantees.md`, checked for every operation.
//!
//! All settings have their defaults, and the network and the disks are healthy. One disruption
//! happens at a time, so the scenario has no excuses.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `setup` | The deployment, the features and the disruptions that a seed selects |
//! | `disruptions` | The script, which restarts, scales and fails the nodes |
//! | `application` | The processes, which write, read, call and hold leases |
//! | `deadlines` | The time by which each operation must have succeeded |
//! | `run` | The state that the script and the processes share |

mod application;
mod deadlines;
mod disruptions;
mod run;
mod setup;
#[cfg(test)]
mod tests;

use std::time::Duration;

use smalti_base::Mutant;
use smalti_sim::campaign::run_simulation;
use smalti_sim::{Deployment, Simulation};

use self::run::AvailabilityRun;
use self::setup::AvailabilitySetup;
use crate::{Nodes, Options, Outcome, Scenario};

/// The deployment whose replicas are writers of all groups, and serve the balanced functions.
const SERVERS: &str = "server";
/// The deployment whose replicas are clients of all groups.
const CLIENTS: &str = "client";
/// The client that never stops, and serves the functions that have a single handler.
const ANCHOR: &str = "client-0";
/// The client that restarts and fails. It is also a reader of the map.
const VISITOR: &str = "client-1";

const SECOND: Duration = Duration::from_secs(1);
/// The number of hosts that two updates of seven servers require.
const HOSTS_MAX: usize = 21;

/// The scenario `availability`.
pub struct AvailabilityScenario;

impl Scenario for AvailabilityScenario {
    fn name(&self) -> &'static str {
        "availability"
    }

    fn description(&self) -> &'static str {
        "no operation fails or is late during a restart, a scaling or the fault of one node"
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
        run::COVERAGE
    }

    fn accepts_faults(&self) -> bool {
        false
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        Mutant::enable_on_thread(options.mutant);
        let servers = options.nodes.map(|_| options.nodes(self.nodes()) as usize);
        let run = AvailabilityRun::new(AvailabilitySetup::random(seed, servers));
        let outcome = run_simulation(simulation(&run), options);
        Outcome {
            generated: vec![format!("{:?}", run.setup)],
            measured: run.longest_operations(),
            ..outcome
        }
    }
}

fn simulation(run: &AvailabilityRun) -> Simulation {
    let mut servers = deployment(run, SERVERS).replicas(run.setup.servers);
    if run.setup.is_durable {
        servers = servers.with_disks();
    }
    let script = run.clone();
    Simulation::new(run.setup.seed)
        .with_production_settings()
        .without_tokio_timers()
        .duration(600 * SECOND)
        .deployment(servers.max_hosts(HOSTS_MAX))
        .deployment(deployment(run, CLIENTS).replicas(2).max_hosts(2))
        .script(move |control| disruptions::script(script.clone(), control))
}

fn deployment(run: &AvailabilityRun, name: &str) -> Deployment {
    let shared = run.clone();
    let main = move |network, replica| application::main(shared.clone(), network, replica);
    let mut deployment = Deployment::new(name, main).probe_period(run.setup.probe_period);
    if run.setup.lists_servers {
        deployment = deployment.bootstrap([0, 1, 2].map(|it| format!("{SERVERS}-{it}")));
    } else {
        deployment = deployment.bootstrap(SERVERS);
    }
    if run.setup.has_fixed_addresses {
        deployment = deployment.with_fixed_addresses();
    }
    if run.setup.shares_dns_cache {
        deployment = deployment.with_shared_dns_cache();
    }
    deployment
}
