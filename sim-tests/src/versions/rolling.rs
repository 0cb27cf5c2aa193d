//! `versions`: a rolling upgrade under load, followed by a rollback and a final upgrade.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use smalti_base::sync::IgnorePoison;
use smalti_core::Network;
use smalti_core::groups::ConsensusConfig;
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{AppResult, Control, Simulation};

use super::application::{Harness, serve};
use super::reports::{NewWrites, NodeReport, PauseMeter, ReportLog};
use super::{New, Old};
use crate::cluster::{Findings, name, observe};
use crate::values::seed_hash_order;
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `versions`.
pub struct Rolling;

const HOSTS: Nodes = Nodes {
    default: 3,
    min: 3,
    max: 5,
};

const REJECTED: &str = "a new command was rejected while a voter did not know it";
const ACCEPTED: &str = "a new command was executed once all voters knew it";
const REJECTED_WHILE_DOWN: &str = "a new command was rejected because of a voter that was down";
const SNAPSHOT: &str = "snapshots were taken often";

/// The time limit for forming the group or for a host to rejoin. The limit covers the group and
/// dial timeouts.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum interval between two acknowledgements, which allows for an election and retries.
const GAP_MAX: Duration = Duration::from_secs(15);
/// The maximum downtime of a host.
const DOWN_MAX: Duration = Duration::from_secs(3);
/// The time after which the connections to a crashed host have timed out.
const DISCONNECTED_AFTER: Duration = Duration::from_secs(12);

/// The state that the hosts share with the script.
#[derive(Default)]
struct RollingState {
    /// Whether each host runs the new version.
    is_new: Vec<bool>,
    /// Whether upgraded hosts should submit new commands.
    is_to_try: bool,
    reports: ReportLog,
}

#[derive(Clone, Default)]
struct SharedState(Arc<Mutex<RollingState>>);

impl SharedState {
    fn lock(&self) -> MutexGuard<'_, RollingState> {
        self.0.lock().ignore_poison()
    }

    /// Runs the version that is currently deployed on the host.
    async fn run_host(
        self,
        host: u32,
        network: Result<Network, smalti_core::network::Error>,
        config: ConsensusConfig,
    ) -> AppResult {
        let network = network?;
        let is_new = self.lock().is_new[host as usize];
        let harness = Arc::new(HostHarness {
            host,
            shared: self.clone(),
        });
        let served = if is_new {
            serve::<New>(network, host, config, harness).await
        } else {
            serve::<Old>(network, host, config, harness).await
        };
        if let Err(error) = served {
            let failure = NodeReport::Failed(error.to_string());
            self.lock().reports.record(host, failure);
        }
        Ok(())
    }
}

/// Forwards the reports of one host to the script.
struct HostHarness {
    host: u32,
    shared: SharedState,
}

impl Harness for HostHarness {
    fn report(&self, report: NodeReport) {
        self.shared.lock().reports.record(self.host, report);
    }

    fn should_try_new_command(&self) -> bool {
        self.shared.lock().is_to_try
    }
}

impl Scenario for Rolling {
    fn name(&self) -> &'static str {
        "versions"
    }

    fn description(&self) -> &'static str {
        "rolling upgrade and rollback between versions with different types; no write is lost or \
         rejected"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[REJECTED, REJECTED_WHILE_DOWN, ACCEPTED, SNAPSHOT]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        seed_hash_order(seed);
        let hosts = options.nodes(HOSTS) as usize;
        let rng = &mut Streams::new(seed).stream("versions");
        let mut config = ConsensusConfig::default().with_mutant(options.mutant);
        let findings = Findings::default();
        if chance(rng, 500_000) {
            config.snapshot_interval = 64;
            config.log_window = 16;
            findings.reach(SNAPSHOT);
        }
        // Each round starts at a random host, and each downtime is random.
        let mut steps = Vec::new();
        for _ in 0..3 {
            let first = below(rng, hosts as u64) as usize;
            for host in 0..hosts {
                let down = between(rng, Duration::ZERO, DOWN_MAX);
                steps.push(((first + host) % hosts, down));
            }
        }
        // Let a host stay down only if there are three hosts. With more, the group may remove that
        // host from the voters.
        let stays_down = hosts == 3 && chance(rng, 250_000);
        let generated = vec![format!(
            "{hosts} hosts, {steps:?}, extended downtime of the last old host: {stays_down}"
        )];
        let shared = SharedState::default();
        shared.lock().is_new = vec![false; hosts];
        let limit = (REJOIN_TIMEOUT + DOWN_MAX) * (steps.len() as u32 + 3);
        let mut simulation = Simulation::new(seed)
            .faults(FaultPlan::default())
            .duration(limit);
        for host in 0..hosts {
            let (shared, config) = (shared.clone(), config.clone());
            simulation = simulation.service_with_start_errors(
                &name(host),
                |builder| builder.with_data_dir("data"),
                move |network| {
                    shared
                        .clone()
                        .run_host(host as u32, network, config.clone())
                },
            );
        }
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let run = RollingRun {
                hosts,
                stays_down,
                control,
                shared: shared.clone(),
                findings: script_findings.clone(),
            };
            let (findings, steps) = (script_findings.clone(), steps.clone());
            async move { findings.conclude(run.script(&steps).await) }
        });
        observe(simulation, generated, &findings, options)
    }
}

struct RollingRun {
    hosts: usize,
    /// Whether the last host with the old version stays down for a long time.
    stays_down: bool,
    control: Control,
    shared: SharedState,
    findings: Findings,
}

impl RollingRun {
    async fn script(&self, steps: &[(usize, Duration)]) -> Result<(), String> {
        self.converge("at the start").await?;
        for (step, (host, down)) in steps.iter().enumerate() {
            let is_new = (step / self.hosts).is_multiple_of(2);
            let when = format!("after restarting {} (new version: {is_new})", name(*host));
            self.control.crash(name(*host));
            self.shared.lock().is_new[*host] = is_new;
            self.check_available_for(*down, "while a host was down")
                .await?;
            if self.stays_down && step + 1 == self.hosts {
                // The host that is down is still a voter and could return with the old version, so
                // it must still block the new command.
                self.check_available_for(
                    DISCONNECTED_AFTER,
                    "during the extended downtime of a host",
                )
                .await?;
                self.expect_rejection(&format!("while {} was down", name(*host)))
                    .await?;
                self.findings.reach(REJECTED_WHILE_DOWN);
            }
            self.control.restart(name(*host));
            self.converge(&when).await?;
            let is_mixed = {
                let state = self.shared.lock();
                state.is_new.contains(&true) && state.is_new.contains(&false)
            };
            if is_mixed {
                self.expect_rejection(&when).await?;
                self.findings.reach(REJECTED);
            }
        }
        // All hosts run the new version, so the new command must be accepted. Retry for a while,
        // because the last host may not have announced its version to every node yet.
        let begun = self.control.elapsed();
        while let Some(reason) = self.try_new_command().await?.rejection {
            if self.control.elapsed() - begun > GAP_MAX {
                return Err(format!(
                    "all voters know the new command, but it was rejected: {reason}"
                ));
            }
        }
        self.findings.reach(ACCEPTED);
        self.converge("after the new command").await?;
        // The restarted host must restore the version that is in use.
        self.control.crash(name(0));
        self.check_available_for(DOWN_MAX, "after the upgrade")
            .await?;
        self.control.restart(name(0));
        self.converge("at the end").await
    }

    /// Checks that a new command is rejected.
    async fn expect_rejection(&self, when: &str) -> Result<(), String> {
        match self.try_new_command().await?.accepted_by {
            Some(target) => Err(format!(
                "{when}: the {target} executed a command that a voter does not know"
            )),
            None => Ok(()),
        }
    }

    /// Instructs the upgraded hosts to submit the writes that require the new version.
    async fn try_new_command(&self) -> Result<NewWrites, String> {
        {
            let mut state = self.shared.lock();
            // Discard late results of the previous attempt.
            state.reports.take_tried();
            state.is_to_try = true;
        }
        let mut writes = PauseMeter::default();
        loop {
            self.control.sleep(Duration::from_millis(100)).await;
            self.check(&mut writes, "while new commands were tried")?;
            let mut state = self.shared.lock();
            if let Some(tried) = state.reports.take_tried() {
                state.is_to_try = false;
                return Ok(tried);
            }
        }
    }

    /// Waits until every host has written, has received heartbeats from all other hosts, and has
    /// all previously acknowledged writes. Writes must continue meanwhile.
    async fn converge(&self, when: &str) -> Result<(), String> {
        let mark = self.shared.lock().reports.mark();
        let begun = self.control.elapsed();
        let mut writes = PauseMeter::default();
        loop {
            self.control.sleep(Duration::from_millis(100)).await;
            self.check(&mut writes, when)?;
            let state = self.shared.lock();
            if state.reports.is_settled(self.hosts as u32, &mark) {
                return Ok(());
            }
            let elapsed = self.control.elapsed() - begun;
            if elapsed > REJOIN_TIMEOUT {
                let reports = &state.reports;
                return Err(format!(
                    "{when}: not converged after {elapsed:?}: {reports:?}"
                ));
            }
        }
    }

    /// Advances time by `time`, and checks that the group remains available.
    async fn check_available_for(&self, time: Duration, when: &str) -> Result<(), String> {
        let until = self.control.elapsed() + time;
        let mut writes = PauseMeter::default();
        while self.control.elapsed() < until {
            self.control.sleep(Duration::from_millis(100)).await;
            self.check(&mut writes, when)?;
        }
        Ok(())
    }

    /// Checks that writes are being acknowledged and that no node has failed.
    fn check(&self, writes: &mut PauseMeter, when: &str) -> Result<(), String> {
        let reports = &self.shared.lock().reports;
        if let Some(failure) = reports.failure() {
            return Err(format!("{when}: {failure}"));
        }
        let longest = writes.pause(reports, self.control.elapsed());
        if longest > GAP_MAX {
            return Err(format!("{when}: no write was acknowledged for {GAP_MAX:?}"));
        }
        Ok(())
    }
}
