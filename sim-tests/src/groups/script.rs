//! The script that the group scenarios share. The script advances time and waits for convergence
//! after the faults.

use std::time::Duration;

use smalti_core::NetworkBuilder;
use smalti_core::groups::Storage;
use smalti_sim::{Control, Simulation};

use super::clients::{GroupClients, GroupSetting};
use super::coverage_points;
use super::record::RunStats;
use super::supervisor::Supervisor;
use crate::cluster::{Findings, name};

/// The maximum time until dead links are detected and redial backoffs have expired.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The time limit, after the grace period, for all hosts to complete a write and a read and to
/// converge. The limit covers ten election timeouts plus the rediscovery of hosts that were
/// unreachable.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The additional time limit if several generations must merge. The delay between their merge
/// attempts doubles after each failure.
const MERGE_TIMEOUT: Duration = Duration::from_secs(150);

/// The maximum time that a group needs to converge.
pub(super) const CONVERGENCE_MAX: Duration = GRACE_PERIOD
    .saturating_add(CONVERGENCE_TIMEOUT)
    .saturating_mul(2)
    .saturating_add(MERGE_TIMEOUT);

/// Returns a simulation in which every host is a member of the group and runs a client.
pub(super) fn members(
    seed: u64,
    hosts: u32,
    storage: Storage,
    clients: &GroupClients,
) -> Simulation {
    let configure = move |builder: NetworkBuilder| match storage {
        Storage::Durable => builder.with_data_dir("data"),
        Storage::InMemory => builder,
        _ => unreachable!("the test must handle the new variant"),
    };
    let simulation = Simulation::new(seed).without_tokio_timers();
    (0..hosts as usize).fold(simulation, |simulation, host| {
        let clients = clients.clone();
        simulation.service_with_start_errors(&name(host), configure, move |network| {
            clients.clone().run_host(host, network)
        })
    })
}

/// Returns a simulation that runs the workload for `fault_phase`, after which the group must
/// converge and pass `check`. The caller adds the faults.
pub(super) fn workload_simulation(
    seed: u64,
    hosts: u32,
    setting: GroupSetting,
    fault_phase: Duration,
    check: fn(RunStats) -> Result<(), String>,
    findings: &Findings,
) -> Simulation {
    let storage = setting.storage;
    let clients = GroupClients::new(seed, setting, findings.clone());
    let findings = findings.clone();
    members(seed, hosts, storage, &clients)
        .duration(fault_phase + CONVERGENCE_MAX)
        .script(move |control| {
            let mut script = Script::new(hosts as usize, seed, control, &clients, &findings);
            let findings = findings.clone();
            async move {
                let run = async {
                    script.advance(fault_phase).await?;
                    check(script.converge().await?)
                };
                findings.conclude(run.await);
            }
        })
}

/// Drives a run by advancing time, supervising the hosts and waiting for convergence.
pub(super) struct Script {
    hosts: usize,
    supervisor: Supervisor,
    pub(super) control: Control,
    pub(super) clients: GroupClients,
    findings: Findings,
}

impl Script {
    pub(super) fn new(
        hosts: usize,
        seed: u64,
        control: Control,
        clients: &GroupClients,
        findings: &Findings,
    ) -> Self {
        Self {
            hosts,
            supervisor: Supervisor::new(hosts, seed),
            control,
            clients: clients.clone(),
            findings: findings.clone(),
        }
    }

    /// Advances time by `time`.
    ///
    /// # Errors
    ///
    /// Fails if a violation is detected in the meantime.
    pub(super) async fn advance(&mut self, time: Duration) -> Result<(), String> {
        self.wait(time, |_| false).await
    }

    /// Repairs all faults and waits until all hosts report identical states.
    ///
    /// # Errors
    ///
    /// Fails if the hosts do not converge or the history is invalid.
    pub(super) async fn converge(&mut self) -> Result<RunStats, String> {
        self.control.repair_all();
        self.advance(GRACE_PERIOD).await?;
        self.clients.settle();
        let hosts = self.hosts;
        let agree = |clients: &GroupClients| clients.divergence(hosts).is_none();
        let begun = self.control.elapsed();
        let is_clear =
            |clients: &GroupClients| agree(clients) || clients.has_no_surviving_log(hosts);
        self.wait(CONVERGENCE_TIMEOUT, is_clear).await?;
        if self.clients.has_no_surviving_log(hosts) {
            self.findings.reach(coverage_points::NO_SURVIVING_LOG);
            self.clients.force_recovery();
            self.wait(CONVERGENCE_TIMEOUT, agree).await?;
        }
        if self.clients.generations_count() > 1 {
            self.wait(MERGE_TIMEOUT, agree).await?;
        }
        let took = self.control.elapsed() - begun;
        if let Some(cause) = self.clients.divergence(hosts) {
            let states = self.clients.describe();
            return Err(format!("{took:?} after the last fault: {cause}; {states}"));
        }
        let counts = self.clients.validate()?;
        let reached = [
            (counts.unknown, coverage_points::UNKNOWN),
            (counts.lost, coverage_points::LOST),
            (counts.unchecked, coverage_points::UNCHECKED),
            (self.lost_writes(), coverage_points::WRITES_LOST),
        ];
        for (_, state) in reached.into_iter().filter(|(count, _)| *count > 0) {
            self.findings.reach(state);
        }
        self.findings.measure(format!(
            "{}; {} acknowledged writes lost; converged in {took:?}",
            self.clients.totals(),
            counts.lost
        ));
        Ok(counts)
    }

    fn lost_writes(&self) -> u64 {
        let hosts = 0..self.hosts;
        hosts
            .map(|host| self.control.lost_writes(&name(host)))
            .sum()
    }

    /// Updates the clients' time and supervises the hosts until `holds` returns `true` or `limit`
    /// has elapsed.
    ///
    /// # Errors
    ///
    /// Fails if a violation is detected in the meantime.
    pub(super) async fn wait(
        &mut self,
        limit: Duration,
        holds: impl Fn(&GroupClients) -> bool,
    ) -> Result<(), String> {
        let until = self.control.elapsed() + limit;
        let mut result = Ok(());
        let (supervisor, control) = (&mut self.supervisor, &self.control);
        let (clients, findings) = (&self.clients, &self.findings);
        control
            .wait_until(|| {
                let now = control.elapsed();
                clients.tick(now);
                result = supervisor.poll(control, clients, findings);
                result.is_err() || clients.failure().is_some() || holds(clients) || now >= until
            })
            .await;
        match clients.failure() {
            Some(cause) => Err(cause),
            None => result,
        }
    }
}
