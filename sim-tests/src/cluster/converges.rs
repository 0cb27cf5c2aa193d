//! `discovery-converges`: hosts that know one address discover each other despite packet faults.

use std::time::Duration;

use smalti_core::discovery::Config;
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::Streams;
use smalti_sim::{Control, Simulation};

use super::catalogs::Catalogs;
use super::{Findings, HOSTS, name, observe, random_faults};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `discovery-converges`.
pub struct Converges;

/// The time limit for convergence.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the catalogs must remain converged.
const STABLE_PERIOD: Duration = Duration::from_secs(20);
/// The interval between checks of the catalogs.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Scenario for Converges {
    fn name(&self) -> &'static str {
        "discovery-converges"
    }

    fn description(&self) -> &'static str {
        "hosts discover each other while packets are lost, duplicated, reordered, corrupted and \
         delayed"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let plan = FaultPlan::default().with_links(random_faults(&Streams::new(seed)).links);
        let generated = vec![format!("{plan:?}")];
        let hosts = options.nodes(HOSTS) as usize;
        let (catalogs, findings) = (
            Catalogs::new(hosts, Config::default().purge_after),
            Findings::default(),
        );
        let mut simulation = Simulation::new(seed)
            .without_tokio_timers()
            .faults(plan)
            .duration(CONVERGENCE_TIMEOUT + STABLE_PERIOD * 2);
        for host in 0..hosts {
            let catalogs = catalogs.clone();
            simulation = simulation.service(&name(host), move |network| {
                catalogs.clone().run_host(host, network)
            });
        }
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let (catalogs, findings) = (catalogs.clone(), script_findings.clone());
            async move {
                let result = script(hosts, &control, &catalogs, &findings).await;
                findings.conclude(result);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

async fn script(
    hosts: usize,
    control: &Control,
    catalogs: &Catalogs,
    findings: &Findings,
) -> Result<(), String> {
    while let Err(cause) = all_agree(hosts, control, catalogs) {
        if control.elapsed() > CONVERGENCE_TIMEOUT {
            return Err(format!(
                "not converged after {CONVERGENCE_TIMEOUT:?}: {cause}"
            ));
        }
        control.sleep(POLL_INTERVAL).await;
    }
    let elapsed = control.elapsed();
    findings.measure(format!("{hosts} hosts agreed after {elapsed:?}"));
    while control.elapsed() < elapsed + STABLE_PERIOD {
        control.sleep(POLL_INTERVAL).await;
        all_agree(hosts, control, catalogs)
            .map_err(|cause| format!("the catalogs diverged after converging: {cause}"))?;
    }
    Ok(())
}

fn all_agree(hosts: usize, control: &Control, catalogs: &Catalogs) -> Result<(), String> {
    let live = catalogs.live_count();
    if live < hosts {
        return Err(format!("{live} of {hosts} hosts have started"));
    }
    catalogs.check_converged(control)
}
