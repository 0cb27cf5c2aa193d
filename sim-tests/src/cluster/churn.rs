//! `discovery-churn`: hosts join, leave, crash and are partitioned, and their catalogs must then
//! converge.
//!
//! Every fourth seed runs the workload of short-lived nodes. A third of the others have no churn.
//! Instead, packets are lost, duplicated, reordered, corrupted and delayed throughout the run, and
//! the catalogs must converge despite these faults.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_core::discovery::Config;
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{Control, Simulation};

use super::catalogs::{Catalogs, LEARNT_LATE, LIVE_PEER_PURGED, REDISCOVERED};
use super::{
    Findings, HOSTS, convergence_timeout, jobs, name, observe, random_config, random_faults,
};
use crate::short_lived::{BURST_EXITED, has_jobs};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `discovery-churn`.
pub struct DiscoveryChurn;

const LEFT: &str = "a host left";
const JOINED_LATE: &str = "a host joined late";
const CRASHED_PERMANENTLY: &str = "a host crashed permanently";

/// The duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(40);
/// How long the effects of faults may persist after the fault phase.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The interval between checks of the catalogs.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between a host leaving and its process exiting.
const EXIT_DELAY: Duration = Duration::from_secs(2);

impl Scenario for DiscoveryChurn {
    fn name(&self) -> &'static str {
        "discovery-churn"
    }

    fn description(&self) -> &'static str {
        "hosts join, leave, crash and are partitioned; all catalogs converge to the live hosts"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[
            LEFT,
            JOINED_LATE,
            CRASHED_PERMANENTLY,
            LEARNT_LATE,
            LIVE_PEER_PURGED,
            REDISCOVERED,
            BURST_EXITED,
        ]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        if has_jobs(seed) {
            return jobs::run(seed, options.nodes(HOSTS), options);
        }
        let hosts = options.nodes(HOSTS) as usize;
        let (faults, plan) = HostPlan::generate(seed, hosts);
        let mut generated = vec![format!("{faults:?}"), format!("{:?}", plan.config)];
        let steps = plan.steps.iter();
        generated.extend(steps.map(|(at, step)| format!("{at:?} {step:?}")));

        let catalogs = Catalogs::new(hosts, plan.config.purge_after);
        let findings = Findings::default();
        let mut simulation = Simulation::new(seed)
            .faults(faults)
            .duration(FAULT_PHASE + plan.timeout + plan.stable_period * 2);
        if plan.has_churn {
            simulation = simulation.faults_until(FAULT_PHASE);
        }
        // Use stable keys in half of the runs. Only a node that retains its key can replace its own
        // catalog entry after a restart.
        let simulation = match seed % 2 {
            0 => simulation.with_stable_keys(),
            _ => simulation,
        };
        let simulation = catalogs.add_hosts(simulation, &plan.config);
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let catalogs = catalogs.clone();
            let findings = script_findings.clone();
            let plan = plan.clone();
            async move {
                let result = script(&plan, &control, &catalogs, &findings).await;
                findings.conclude(result);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

/// The settings of a run, apart from its faults.
#[derive(Clone)]
struct HostPlan {
    hosts: usize,
    config: Config,
    /// Whether the run starts with a fault phase, after which all faults are repaired.
    has_churn: bool,
    steps: Vec<(Duration, HostStep)>,
    /// The time limit for convergence, from the end of the fault phase if there is one.
    timeout: Duration,
    /// How long the catalogs must remain converged.
    stable_period: Duration,
}

impl HostPlan {
    fn generate(seed: u64, hosts: usize) -> (FaultPlan, Self) {
        let streams = Streams::new(seed);
        let faults = random_faults(&streams);
        if seed % 3 == 2 {
            let plan = Self {
                hosts,
                config: Config::default(),
                has_churn: false,
                steps: Vec::new(),
                timeout: Duration::from_secs(60),
                stable_period: Duration::from_secs(20),
            };
            return (FaultPlan::default().with_links(faults.links), plan);
        }
        let config = random_config(&streams);
        let plan = Self {
            hosts,
            has_churn: true,
            steps: random_steps(&mut streams.stream("steps"), hosts),
            timeout: convergence_timeout(&config),
            stable_period: Duration::from_secs(5),
            config,
        };
        (faults, plan)
    }
}

/// A host lifecycle event that is not part of the fault plan. Steps never affect the first host,
/// which is the bootstrap node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HostStep {
    /// The host starts if it is down.
    Start(usize),
    /// The host crashes and stays down unless a step or a fault restarts it.
    Down(usize),
    /// The host leaves gracefully.
    Leave(usize),
    /// The process of a host that has left exits.
    Exit(usize),
}

fn random_steps(rng: &mut ChaCha8Rng, hosts: usize) -> Vec<(Duration, HostStep)> {
    let mut steps = Vec::new();
    let some_time = |rng: &mut ChaCha8Rng| between(rng, Duration::from_secs(1), FAULT_PHASE);
    let latecomers = chance(rng, 500_000);
    for host in 1..hosts {
        if latecomers && chance(rng, 400_000) {
            steps.push((Duration::ZERO, HostStep::Down(host)));
            steps.push((some_time(rng), HostStep::Start(host)));
        }
    }
    let mut left = Vec::new();
    if chance(rng, 600_000) {
        for _ in 0..=below(rng, 2) {
            let host = 1 + below(rng, hosts as u64 - 1) as usize;
            let at = some_time(rng);
            steps.push((at, HostStep::Leave(host)));
            steps.push((at + EXIT_DELAY, HostStep::Exit(host)));
            left.push((at, host));
        }
    }
    // Some hosts restart after leaving.
    for (at, host) in left {
        if chance(rng, 300_000) {
            let again = at + EXIT_DELAY + between(rng, Duration::ZERO, Duration::from_secs(20));
            steps.push((again, HostStep::Start(host)));
        }
    }
    if chance(rng, 300_000) {
        let host = 1 + below(rng, hosts as u64 - 1) as usize;
        steps.push((some_time(rng), HostStep::Down(host)));
    }
    // The sort is stable, so simultaneous steps stay in the order in which they were generated.
    steps.sort_by_key(|(at, _)| *at);
    steps
}

async fn script(
    plan: &HostPlan,
    control: &Control,
    catalogs: &Catalogs,
    findings: &Findings,
) -> Result<(), String> {
    // An agreement before this time may not last, because a node that was partitioned can still be
    // purged before its next announcement arrives.
    let mut settled_at = Duration::ZERO;
    if plan.has_churn {
        let mut steps = plan.steps.iter().peekable();
        while control.elapsed() < FAULT_PHASE || steps.peek().is_some() {
            let now = control.elapsed();
            while let Some((_, step)) = steps.next_if(|(at, _)| *at <= now) {
                step.execute(control, catalogs, findings);
            }
            catalogs.check_departures(control, findings)?;
            control.sleep(POLL_INTERVAL).await;
        }
        control.repair_all();
        settled_at = control.elapsed() + GRACE_PERIOD;
    }
    let check_converged = || match catalogs.live_count() {
        live if !plan.has_churn && live < plan.hosts => {
            Err(format!("{live} of {} hosts have started", plan.hosts))
        }
        _ => catalogs.check_converged(control),
    };
    let start = control.elapsed();
    // The time since which the catalogs have agreed.
    let mut agreed = None;
    loop {
        catalogs.check_departures(control, findings)?;
        let now = control.elapsed();
        match (check_converged(), agreed) {
            (Ok(()), Some(since)) if now >= since + plan.stable_period => {
                let live = catalogs.live_count();
                findings.measure(format!("{live} hosts agreed after {:?}", since - start));
                return Ok(());
            }
            (Ok(()), since) => agreed = since.or(Some(now)),
            (Err(cause), Some(since)) if since >= settled_at => {
                return Err(format!("the catalogs diverged after converging: {cause}"));
            }
            (Err(cause), _) if now > start + plan.timeout => {
                return Err(format!("not converged after {:?}: {cause}", plan.timeout));
            }
            (Err(_), _) => agreed = None,
        }
        control.sleep(POLL_INTERVAL).await;
    }
}

impl HostStep {
    fn execute(self, control: &Control, catalogs: &Catalogs, findings: &Findings) {
        match self {
            Self::Start(host) => {
                if !control.is_up(&name(host)) {
                    findings.reach(JOINED_LATE);
                    control.restart(name(host));
                }
            }
            Self::Down(host) => {
                if control.elapsed() > Duration::ZERO && control.is_up(&name(host)) {
                    findings.reach(CRASHED_PERMANENTLY);
                }
                control.crash(name(host));
            }
            Self::Leave(host) => {
                if catalogs.leave(host) {
                    findings.reach(LEFT);
                }
            }
            Self::Exit(host) => {
                if control.has_finished(&name(host)) {
                    control.crash(name(host));
                }
            }
        }
    }
}
