//! The client applications that use the group.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::rc::Rc;
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti::tickets::{Jwt, JwtTicketBuilder, RenewalError, SigningKey};
use smalti_base::id::SecretKey;
use smalti_core::groups::{
    ConsensusConfig, Discarded, Events, GenerationChange, Group, GroupEvent, GroupKey, GroupStatus,
    Index, JoinError, Queried, QueryError, Recovery, Stopped, Storage, Version,
};
use smalti_core::network::Error as NetworkError;
use smalti_core::{Consistency::Strong, Consistency::Weak, Network, watch};
use smalti_sim::history::ClientId;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;
use smalti_sim::{AppResult, operation_enabled, sleep, timeout};
use tokio::time::Instant;

use super::coverage_points;
use super::generations::GenerationSwitch;
use super::record::{GroupHistory, RunStats};
use super::registers::{Answer, Change, Contents, RegisterMachine};
use crate::cluster::Findings;

/// The number of registers.
const KEYS: u64 = 3;

/// The interval at which a host reports its status and, after the workload, its state.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The group and workload settings of a run.
#[derive(Clone, Debug)]
pub(super) struct GroupSetting {
    pub(super) config: ConsensusConfig,
    pub(super) storage: Storage,
    /// The mean time between two operations of a host.
    pub(super) pace: Duration,
    pub(super) command_timeout: Duration,
    /// The maximum delay before an operator forces the recovery of a group that has lost its
    /// quorum, or `None` if there is no operator.
    pub(super) operators: Option<Duration>,
    /// The lifetime of the tickets that members require, or `None` if they require no tickets.
    pub(super) tickets: Option<Duration>,
}

impl GroupSetting {
    /// Sets the deliberate bug that all members have.
    pub(super) fn with_mutant(mut self, mutant: Option<smalti_base::Mutant>) -> Self {
        self.config.mutant = mutant;
        self
    }
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientPhase {
    /// Clients perform random operations.
    Work,
    /// Each host must complete one write and one strong read, and then reports its state.
    Settle,
}

/// All clients of a run and their observations. Clones share their state.
#[derive(Clone)]
pub(super) struct GroupClients {
    record: Rc<RefCell<GroupHistory>>,
    /// The reason why the group has stopped on each host since the host's last boot.
    stopped: Rc<RefCell<BTreeMap<usize, String>>>,
    /// The most recently reported status of each host.
    statuses: Rc<RefCell<BTreeMap<usize, GroupStatus>>>,
    /// Instructs every host to force a recovery.
    recovery_requests: watch::Sender<()>,
    boots: Rc<RefCell<u32>>,
    phase: watch::Sender<ClientPhase>,
    setting: Rc<GroupSetting>,
    findings: Findings,
    seed: u64,
}

impl GroupClients {
    pub(super) fn new(seed: u64, setting: GroupSetting, findings: Findings) -> Self {
        Self {
            record: Rc::default(),
            stopped: Rc::default(),
            statuses: Rc::default(),
            recovery_requests: watch::Sender::new(()),
            boots: Rc::default(),
            phase: watch::Sender::new(ClientPhase::Work),
            setting: Rc::new(setting),
            findings,
            seed,
        }
    }

    /// Sets the simulation time. The hosts' own clocks drift, so the script provides a common time
    /// by calling this at every step.
    pub(super) fn tick(&self, elapsed: Duration) {
        self.record().now = SimTime::ZERO + elapsed;
    }

    pub(super) fn settle(&self) {
        self.phase.send_replace(ClientPhase::Settle);
    }

    /// Returns the reason why the group has stopped on `host`, if it has.
    pub(super) fn stopped(&self, host: usize) -> Option<String> {
        self.stopped.borrow().get(&host).cloned()
    }

    /// Forces a recovery on all hosts.
    pub(super) fn force_recovery(&self) {
        self.recovery_requests.send_replace(());
    }

    /// Returns whether a generation has lost its quorum and no host has a log. `hosts` is the
    /// number of hosts. In this state the members wait, because they cannot rule out that some
    /// other node still has a log.
    pub(super) fn has_no_surviving_log(&self, hosts: usize) -> bool {
        let statuses = self.statuses.borrow();
        let mut all = statuses.values();
        statuses.len() == hosts
            && statuses.values().any(|it| it.quorum_lost.is_some())
            && all.all(|it| it.last.index == Index::ZERO)
    }

    /// Returns whether any one host can crash without data loss. This is the case if another host
    /// is online, or if no write has been acknowledged.
    pub(super) fn is_replicated(&self) -> bool {
        let statuses = self.statuses.borrow();
        let online = statuses.values().filter(|status| status.is_online);
        online.count() > 1 || !self.record().has_acknowledged()
    }

    /// Describes the status of all hosts.
    pub(super) fn describe(&self) -> String {
        let statuses = self.statuses.borrow();
        let statuses = statuses.iter().map(|(host, status)| {
            let generation = status.generation.map(|it| it.to_string());
            let unreachable_voters = status.quorum_lost.as_ref().map(|missing| missing.len());
            format!(
                "host {host} {:?} of {} in {}, last {}, commit {}, applied {}, {} voters, leader \
                 {}, unreachable voters {unreachable_voters:?}",
                status.role,
                generation.unwrap_or_default(),
                status.term,
                status.last.index,
                status.committed,
                status.applied,
                status.voters.len(),
                status.leader.is_some(),
            )
        });
        statuses.collect::<Vec<_>>().join("; ")
    }

    /// Returns the number of generations that the group has had.
    pub(super) fn generations_count(&self) -> usize {
        self.record().generations.count()
    }

    /// Returns the reason why the hosts have not converged, or `None` if they have. `hosts` is the
    /// number of hosts.
    pub(super) fn divergence(&self, hosts: usize) -> Option<String> {
        self.record().divergence(hosts)
    }

    /// Returns the first failure that has been recorded.
    pub(super) fn failure(&self) -> Option<String> {
        self.record().failure().cloned()
    }

    /// Validates all observations after the hosts have converged.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    pub(super) fn validate(&self) -> Result<RunStats, String> {
        self.record().validate()
    }

    pub(super) fn totals(&self) -> String {
        let boots = self.boots.borrow();
        format!("{}, {boots} host boots", self.record().totals())
    }

    fn record(&self) -> RefMut<'_, GroupHistory> {
        self.record.borrow_mut()
    }

    /// Runs the application of a host.
    pub(super) async fn run_host(
        self,
        host: usize,
        network: Result<Network, NetworkError>,
    ) -> AppResult {
        self.record().final_states.remove(&host);
        self.stopped.borrow_mut().remove(&host);
        self.statuses.borrow_mut().remove(&host);
        *self.boots.borrow_mut() += 1;
        let boot = *self.boots.borrow();
        let network = match network {
            Ok(network) => network,
            Err(NetworkError::Storage(error)) => return self.stop(host, error.to_string()).await,
            Err(error) => return Err(error.into()),
        };
        if let Some(lifetime) = self.setting.tickets {
            renew_ticket(&network, lifetime).await?;
            self.findings.reach(coverage_points::TICKETS);
        }
        let group = match self.join(&network).await {
            Ok(group) => group,
            Err(JoinError::Storage { error, .. }) => {
                return self.stop(host, error.to_string()).await;
            }
            Err(error) => return Err(error.into()),
        };
        let events = group.events();
        let client = GroupClient {
            rng: Streams::new(self.seed).stream(&format!("client {boot}")),
            clients: self.clone(),
            group,
            host,
            id: ClientId(boot),
        };
        let listener = Listener {
            clients: self.clone(),
            group: client.group.clone(),
            host,
            rng: Streams::new(self.seed).stream(&format!("operator {boot}")),
            generation_changes: 0,
        };
        // The listener is polled first, so that events are recorded before the client continues.
        let reason = smalti_core::select! {
            reason = listener.listen(events) => reason,
            () = client.run() => Stopped::ShutDown,
        };
        let Stopped::Storage(error) = &reason else {
            return Err(format!("the group has stopped on host {host}: {reason}").into());
        };
        self.findings.reach(coverage_points::stopped_by(error));
        self.join_again(host, &network).await;
        self.stop(host, reason.to_string()).await
    }

    async fn join(&self, network: &Network) -> Result<Group<RegisterMachine>, JoinError> {
        let mut builder = network.groups().with_key(GroupKey::from_bytes([5; 32]));
        if self.setting.tickets.is_some() {
            builder = builder.require_ticket(Jwt::with_key(ticket_key().verifying_key()));
        }
        builder
            .with_state_machine(RegisterMachine::default())
            .with_storage(self.setting.storage)
            .with_consensus_config(self.setting.config.clone())
            .with_command_timeout(self.setting.command_timeout)
            .join()
            .await
    }

    /// Checks that joining again fails until the host restarts, because the contents of a failed
    /// disk are unknown.
    async fn join_again(&self, host: usize, network: &Network) {
        match self.join(network).await {
            Err(JoinError::Storage { .. }) => self.findings.reach(coverage_points::REFUSED),
            other => {
                let cause = format!("host {host} joined again on a failed disk: {other:?}");
                self.record().fail(cause);
            }
        }
    }

    /// Records why the group has stopped, and waits for the host to be restarted.
    async fn stop(&self, host: usize, reason: String) -> AppResult {
        self.stopped.borrow_mut().insert(host, reason);
        std::future::pending().await
    }
}

/// Returns the key that signs the tickets of all hosts.
fn ticket_key() -> SigningKey {
    SigningKey::ed_dsa(SecretKey::from("tickets"))
}

/// Issues a ticket to the node, and renews it before each expiry.
async fn renew_ticket(network: &Network, lifetime: Duration) -> Result<(), RenewalError> {
    let (clock, local) = (network.clock(), network.local().id());
    let renewed = network.discovery().renew_ticket(move || {
        let builder = JwtTicketBuilder::new(ticket_key()).issued_at(clock.wall());
        let ticket = builder.expires_in(lifetime).build(&local);
        ready(Ok::<_, Infallible>(ticket))
    });
    renewed.await
}

/// Records the group events of a host.
struct Listener {
    clients: GroupClients,
    group: Group<RegisterMachine>,
    host: usize,
    rng: ChaCha8Rng,
    /// The number of generation changes that have been processed.
    generation_changes: u64,
}

impl Listener {
    /// Simulates an operator who resolves a conflict in favour of either generation after a random
    /// delay.
    fn resolve_conflict(&mut self, status: &GroupStatus) {
        if let Some(conflict) = status.conflict.filter(|_| status.is_leader())
            && chance(&mut self.rng, 200_000)
        {
            let keeps_sealed = chance(&mut self.rng, 500_000);
            let keep = if keeps_sealed {
                conflict.sealed
            } else {
                conflict.active
            };
            // A refusal means that the conflict has just ended.
            let _ = self.group.resolve(keep);
        }
    }

    fn recover(&self) {
        // A refusal means that the group has regained its quorum, or has stopped.
        let _ = self.group.recover();
    }

    /// Processes events until the group stops, and returns the reason.
    async fn listen(mut self, mut events: Events<GroupEvent>) -> Stopped {
        let mut recover_at: Option<Instant> = None;
        let mut recovery_requests = self.clients.recovery_requests.subscribe();
        loop {
            let event = smalti_core::select! {
                event = events.recv() => event,
                () = due(recover_at) => {
                    recover_at = None;
                    self.recover();
                    self.clients.findings.reach(coverage_points::RECOVERY_FORCED);
                    continue;
                },
                // `self` also holds the sender, so waiting cannot fail.
                _ = recovery_requests.changed() => {
                    self.recover();
                    continue;
                },
                () = sleep(REPORT_INTERVAL) => {
                    let status = self.group.status();
                    self.resolve_conflict(&status);
                    self.clients.statuses.borrow_mut().insert(self.host, status);
                    continue;
                },
            };
            match event {
                Some(Ok(GroupEvent::Discarded(_) | GroupEvent::Recovered(_))) => {
                    self.take_generation_changes().await;
                }
                Some(Ok(GroupEvent::QuorumLost { .. })) => {
                    self.clients.findings.reach(coverage_points::QUORUM_LOST);
                    if let Some(max_delay) = self.clients.setting.operators {
                        let after = between(&mut self.rng, Duration::ZERO, max_delay);
                        recover_at = Some(Instant::now() + after);
                    }
                }
                Some(Ok(GroupEvent::Leader(Some(_)))) => recover_at = None,
                Some(Ok(GroupEvent::Stopped(reason))) => return reason,
                Some(Ok(_)) => {}
                None => return Stopped::ShutDown,
                Some(Err(lagged)) => {
                    let cause = format!("host {} has missed events: {lagged}", self.host);
                    self.clients.record().fail(cause);
                }
            }
        }
    }

    /// Processes the queued generation changes. A change is queued before the event that announces
    /// it is delivered, and the queue may already hold later changes too.
    async fn take_generation_changes(&mut self) {
        for (number, change) in self.group.take_generation_changes() {
            self.generation_changes += 1;
            if number != self.generation_changes {
                let (host, missed) = (self.host, self.generation_changes);
                let cause =
                    format!("host {host} received generation change {number} and missed {missed}");
                self.clients.record().fail(cause);
            }
            match change {
                GenerationChange::Discarded(discarded) => self.discarded(&discarded),
                GenerationChange::Recovered(recovered) => self.recovered(&recovered).await,
                other => {
                    let cause = format!(
                        "host {} received an unknown generation change: {other:?}",
                        self.host
                    );
                    self.clients.record().fail(cause);
                }
            }
        }
        if self.generation_changes == 0 {
            let cause = format!(
                "host {} received an event for a generation change that is not available",
                self.host
            );
            self.clients.record().fail(cause);
        }
    }

    fn discarded(&self, discarded: &Discarded) {
        self.clients.findings.reach(coverage_points::DISCARDED);
        if discarded.commands > 0 {
            self.clients
                .findings
                .reach(coverage_points::DISCARDED_WITH_DATA);
        }
        let state =
            discarded.state::<<RegisterMachine as smalti_core::groups::StateMachine>::Snapshot>();
        let switch = state
            .map_err(|error| error.to_string())
            .map(|state| GenerationSwitch {
                host: self.host,
                from: discarded.version,
                into: discarded.into,
                previous_state: Some(state.0),
                at: None,
                is_proved: true,
            });
        self.record_switch(switch);
    }

    async fn recovered(&self, recovered: &Recovery) {
        let findings = &self.clients.findings;
        let is_automatic = self.clients.setting.config.recover_after.is_some();
        findings.reach(match recovered.is_proved {
            true => coverage_points::RECOVERED,
            false if is_automatic => coverage_points::RECOVERED_AFTER_TIMEOUT,
            false => coverage_points::RECOVERED_BY_OPERATOR,
        });
        let state =
            recovered.state::<<RegisterMachine as smalti_core::groups::StateMachine>::Snapshot>();
        let switch = state
            .map_err(|error| error.to_string())
            .map(|state| GenerationSwitch {
                host: self.host,
                from: recovered.parent,
                into: recovered.generation,
                previous_state: state.map(|state| state.0),
                at: Some(recovered.at.index.0),
                is_proved: recovered.is_proved,
            });
        if matches!(
            &switch,
            Ok(GenerationSwitch {
                previous_state: Some(_),
                ..
            })
        ) {
            findings.reach(coverage_points::SWITCHED_LATE);
        }
        self.record_switch(switch);
        // Record the initial state now, since the generation may end before any host reports its
        // final state.
        if let Some((version, contents)) = local_state(&self.group).await {
            let mut record = self.clients.record();
            let result = record.generations.record_state(version, &contents);
            record.expect(result);
        }
    }

    fn record_switch(&self, switch: Result<GenerationSwitch, String>) {
        let mut record = self.clients.record();
        let result = switch.and_then(|switch| record.generations.record_switch(switch));
        record.expect(result);
    }
}

async fn due(at: Option<Instant>) {
    match at {
        Some(at) => sleep(at - Instant::now()).await,
        None => std::future::pending().await,
    }
}

/// Returns the complete local state, or `None` if the host is not in a generation or the group has
/// stopped.
async fn local_state(group: &Group<RegisterMachine>) -> Option<(Version, Contents)> {
    let state_report: Result<_, QueryError> = group.query(None, Weak).await;
    match state_report {
        Ok(Queried {
            version: Some(version),
            result: Answer::All(contents),
        }) => Some((version, *contents)),
        _ => None,
    }
}

/// The client of one boot of a host.
struct GroupClient {
    clients: GroupClients,
    group: Group<RegisterMachine>,
    host: usize,
    id: ClientId,
    rng: ChaCha8Rng,
}

impl GroupClient {
    /// Runs the workload until the group stops.
    async fn run(mut self) {
        let mut phase = self.clients.phase.subscribe();
        while !self.has_stopped() && *phase.borrow_and_update() == ClientPhase::Work {
            let pause = between(&mut self.rng, Duration::ZERO, self.clients.setting.pace * 2);
            // The loop condition detects a phase change.
            let _ = timeout(pause, phase.changed()).await;
            // Each operation has a separate generator, so that skipping one does not affect the
            // others.
            let mut rng = ChaCha8Rng::seed_from_u64(self.rng.next_u64());
            if operation_enabled(format_args!("{} does something", self.id)) {
                self.operate(&mut rng).await;
            }
        }
        // Retry until one write and one read have succeeded.
        while !self.has_stopped() && self.change(0, Change::Add(1)).await.is_none() {}
        while !self.has_stopped() && self.read(0).await.is_none() {}
        while !self.has_stopped() {
            match local_state(&self.group).await {
                Some(state_report) => drop(
                    self.clients
                        .record()
                        .final_states
                        .insert(self.host, state_report),
                ),
                None => drop(self.clients.record().final_states.remove(&self.host)),
            }
            sleep(REPORT_INTERVAL).await;
        }
        // The group has stopped. Do nothing further, because the listener reports the reason.
        std::future::pending::<()>().await;
    }

    fn has_stopped(&self) -> bool {
        self.group.status().stopped.is_some()
    }

    async fn operate(&self, rng: &mut ChaCha8Rng) {
        let key = below(rng, KEYS) as u8;
        if chance(rng, 300_000) {
            // The read fails if no majority is reachable.
            let _ = self.read(key).await;
            return;
        }
        let change = |rng: &mut ChaCha8Rng| {
            let value = below(rng, 4);
            match below(rng, 3) {
                0 => Change::Put(value),
                1 => Change::Swap(value, below(rng, 4)),
                _ => Change::Add(1),
            }
        };
        // The outcome is recorded in the history.
        if chance(rng, 250_000) {
            let count = 2 + below(rng, 4);
            let together: Vec<_> = (0..count)
                .map(|_| (below(rng, KEYS) as u8, change(rng)))
                .collect();
            self.change_together(&together).await;
        } else {
            let change = change(rng);
            let _ = self.change(key, change).await;
        }
    }

    async fn change(&self, key: u8, change: Change) -> Option<Version> {
        let (operation, command) = self.clients.record().begin(self.id, key, change);
        let result = self.group.execute(command).await;
        self.clients.record().ended(operation, command.id, result)
    }

    async fn change_together(&self, changes: &[(u8, Change)]) {
        let begun = changes
            .iter()
            .map(|(key, change)| self.clients.record().begin(self.id, *key, *change));
        let begun: Vec<_> = begun.collect();
        let commands = begun.iter().map(|(_, command)| *command);
        let results = self.group.execute_many(commands).await;
        let mut record = self.clients.record();
        if results.len() != begun.len() {
            let (results, commands) = (results.len(), begun.len());
            record.fail(format!("{commands} commands have {results} results"));
        }
        for ((operation, command), result) in begun.into_iter().zip(results) {
            record.ended(operation, command.id, result);
        }
    }

    async fn read(&self, key: u8) -> Option<Version> {
        let operation = self.clients.record().read(self.id, key);
        let result = self.group.query(Some(key), Strong).await;
        let mut record = self.clients.record();
        let read = match result {
            Ok(Queried {
                version: Some(version),
                result: Answer::Value(value),
            }) => Some((value, version)),
            Ok(answer) => {
                record.fail(format!("a strong read returned {answer:?}"));
                None
            }
            Err(_) => None,
        };
        record.read_ended(operation, read);
        read.map(|(_, version)| version)
    }
}
