//! Deployment operations, which overlap with the faults of the plan, and the operator.

use std::convert::Infallible;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, PeerId};
use smalti_core::Network;
use smalti_core::admin::Operation;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{GroupCredentials, GroupKey, Unavailable};
use smalti_core::monitoring::GroupMetrics;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{
    AppResult, Control, NotReady, Orchestrator, Replica, Workload, operation_enabled, reached,
    sleep,
};

use super::dynamic::Stage;
use super::excuses::STRANDED_READER;
use super::run::{SystemRun, host_index, server_index};
use super::setup::{SystemSetup, pick};
use super::workloads::{Feature, MACHINE};
use super::{READER, SECOND, SERVERS, zone_of};
use crate::remedies::reported_operation;

const OPERATIONS_MAX: u64 = 3;
/// The time for which the operator waits for an automatic recovery. It exceeds the DNS TTL.
const OPERATOR_DELAY: Duration = Duration::from_secs(40);

/// An operation on the servers. A `Duration` is the downtime.
#[derive(Debug)]
enum ServerOperation {
    /// This many rolling updates. Each one undoes the previous one's change of the groups.
    RollingUpdates(u32),
    /// Runs the next version on one server for some time, and then rolls it back.
    Canary(String, Duration),
    SurgeUpdate,
    BlueGreenUpdate,
    Scale(usize),
    /// Scales to each size in turn, without waiting for the servers to become ready.
    Autoscale([usize; 3], Duration),
    /// Kills the servers of a zone.
    ZoneOutage(Vec<String>, Duration),
    Evict(Vec<String>, Duration),
    CrashLoop(String, Duration),
    /// Kills all servers immediately after a write has been acknowledged. This is repeated if the
    /// groups are durable.
    PowerCut(Duration),
    LoseDisks(Vec<String>, Duration),
    /// Makes the reads of a server's event files hang.
    HangEventReads(String, Duration),
    /// Restarts the router of the reader, which then has another external port.
    ResetNat,
}

impl ServerOperation {
    fn random(rng: &mut ChaCha8Rng, setup: &SystemSetup, mut servers: Vec<String>) -> Self {
        let downtime = between(rng, Duration::ZERO, 6 * SECOND);
        let one = servers.remove(below(rng, servers.len() as u64) as usize);
        let mut victims = vec![one.clone()];
        if chance(rng, 250_000) {
            victims.push(pick(rng, &servers));
        }
        match below(rng, 20) {
            _ if chance(rng, 80_000) => Self::HangEventReads(one, 4 * downtime),
            _ if setup.nat.is_some() && chance(rng, 250_000) => Self::ResetNat,
            _ if setup.has_zones && chance(rng, 400_000) => {
                let zone = |name: &String| server_index(name).map(zone_of);
                servers.retain(|name| zone(name) == zone(&one));
                servers.push(one);
                Self::ZoneOutage(servers, 3 * downtime)
            }
            0..=3 => Self::RollingUpdates(1),
            4 | 16 => Self::RollingUpdates(pick(rng, &[2, 3])),
            17 | 18 => Self::Canary(one, 2 * downtime),
            19 => Self::Autoscale([(); 3].map(|()| pick(rng, &[3, 4, 5, 6])), downtime),
            // New servers could not find each other if all listed servers were replaced.
            5..=7 if setup.lists_servers => Self::Scale(3),
            5 | 6 => Self::SurgeUpdate,
            7 => Self::BlueGreenUpdate,
            8 | 9 => Self::Scale(pick(rng, &[3, 3, 4, 5, 5])),
            10 => Self::Evict(victims, downtime),
            11 => Self::CrashLoop(one, downtime),
            12 | 13 => Self::PowerCut(downtime / 4),
            _ => Self::LoseDisks(victims, downtime),
        }
    }

    const fn updates(&self) -> u32 {
        match self {
            Self::RollingUpdates(count) => *count,
            Self::SurgeUpdate | Self::BlueGreenUpdate => 1,
            _ => 0,
        }
    }

    const fn changes_hosts(&self) -> bool {
        matches!(
            self,
            Self::SurgeUpdate
                | Self::BlueGreenUpdate
                | Self::Scale(_)
                | Self::Autoscale(..)
                | Self::LoseDisks(..)
        )
    }
}

/// The workload that operates the servers, and that requires them to become ready again.
pub(super) struct DeploymentOperations(pub(super) SystemRun);

impl DeploymentOperations {
    async fn perform(&self, control: &Control, operation: ServerOperation) -> Result<(), NotReady> {
        let run = &self.0;
        if operation.changes_hosts() {
            run.has_new_hosts.set(true);
        }
        let updates = operation.updates();
        let servers = &control.deployment(SERVERS);
        match operation {
            ServerOperation::RollingUpdates(count) => {
                for _ in 0..count {
                    servers.rolling_update().await?;
                }
            }
            ServerOperation::Canary(server, duration) => {
                run.canary.replace(Some(server.clone()));
                servers.evict(server.as_str(), Duration::ZERO).await;
                control.sleep(duration).await;
                run.canary.take();
                servers.evict(server.as_str(), Duration::ZERO).await;
            }
            ServerOperation::Autoscale(sizes, interval) => {
                for size in sizes {
                    servers.scale_to(size).await;
                    control.sleep(interval).await;
                }
            }
            ServerOperation::ZoneOutage(victims, downtime) => {
                servers.kill(victims.clone());
                control.sleep(downtime).await;
                servers.start(victims);
            }
            ServerOperation::SurgeUpdate => servers.surge_update().await?,
            ServerOperation::BlueGreenUpdate => servers.blue_green_update().await?,
            ServerOperation::Scale(count) => servers.scale_to(count).await,
            ServerOperation::Evict(victims, downtime) => servers.evict(victims, downtime).await,
            ServerOperation::CrashLoop(victim, downtime) => {
                servers.crash_loop(&victim, 3, downtime / 2, downtime).await;
            }
            ServerOperation::PowerCut(downtime) => {
                for _ in 0..if run.setup.is_durable() { 3 } else { 1 } {
                    run.next_write(control).await;
                    servers.kill(servers.replicas());
                    control.sleep(downtime).await;
                    servers.start(servers.replicas());
                }
            }
            ServerOperation::HangEventReads(victim, duration) => {
                control.hang_event_reads(victim.as_str(), true);
                control.sleep(duration).await;
                control.hang_event_reads(victim.as_str(), false);
            }
            ServerOperation::ResetNat => control.reset_nat(READER),
            ServerOperation::LoseDisks(victims, downtime) => {
                for host in victims.iter().filter_map(|name| server_index(name)) {
                    run.contract().record_disk_loss(host);
                }
                servers.lose_disks(victims, downtime).await;
            }
        }
        run.revision.set(run.revision.get() + updates);
        Ok(())
    }

    fn may_need_operator(&self) -> bool {
        self.0.epoch().is_none() || self.0.contract().was_majority_damaged()
    }

    /// Waits until the servers are ready. The creation of a group that has lost all of its members
    /// can outlast one progress deadline, because `smalti group create` is refused for 60 s.
    async fn ready_again(&self, servers: &Orchestrator) -> Result<(), NotReady> {
        match servers.ready().await {
            Err(_) if self.may_need_operator() => servers.ready().await,
            result => result,
        }
    }
}

impl Workload for DeploymentOperations {
    async fn ready(&self, control: &Control) -> AppResult {
        let servers = control.deployment(SERVERS);
        if self.0.setup.disk_slowdown > 1 {
            control.slow_disk(servers.replicas(), self.0.setup.disk_slowdown);
        }
        Ok(self.ready_again(&servers).await?)
    }

    async fn faults(&self, control: &Control, until: Duration) -> AppResult {
        let servers = control.deployment(SERVERS);
        let streams = Streams::new(self.0.setup.seed);
        let changes_tickets = self.0.setup.features.contains(&Feature::Intrusion);
        let count = below(&mut streams.stream("operations"), OPERATIONS_MAX + 1);
        for number in 0..count.max(changes_tickets.into()) {
            // Each operation has its own random stream, so that shrinking can skip one operation
            // without changing the others.
            let rng = &mut streams.stream(&format!("operation {number}"));
            control
                .sleep(between(rng, Duration::ZERO, 12 * SECOND))
                .await;
            let operation = match number {
                0 if changes_tickets => ServerOperation::RollingUpdates(1),
                _ => ServerOperation::random(rng, &self.0.setup, servers.replicas()),
            };
            if control.elapsed() >= until || !operation_enabled(format_args!("{operation:?}")) {
                continue;
            }
            match self.perform(control, operation).await {
                // After a permitted loss, an update can be stuck until the operator acts.
                Err(_) if self.may_need_operator() => break,
                result => result?,
            }
        }
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        let run = &self.0;
        let servers = control.deployment(SERVERS);
        let patience = control.elapsed() + OPERATOR_DELAY;
        let is_over = || run.contract().is_settled() || control.elapsed() >= patience;
        control.wait_until(is_over).await;
        run.has_operator.set(true);
        self.ready_again(&servers).await?;
        if run.setup.has_reader {
            control.deployment(super::READERS).ready().await?;
        }
        // A node verifies its files once a minute, and may need the operator afterwards.
        let is_slow = run.setup.has_disk_faults || self.may_need_operator();
        let deadline = control.elapsed() + if is_slow { 240 } else { 60 } * SECOND;
        let is_over = || run.contract().is_settled() || control.elapsed() >= deadline;
        control.wait_until(is_over).await;
        if !run.contract().is_settled() {
            return Err(format!("the servers do not stay healthy: {:?}", run.dynamic).into());
        }
        // The final checks include the reader.
        let is_stranded = || run.is_reader_stranded.get() && run.contract().may_have_conflict();
        let deadline = control.elapsed() + OPERATOR_DELAY;
        let is_over = || !is_stranded() || control.elapsed() >= deadline;
        control.wait_until(is_over).await;
        if is_stranded() {
            return Err("the reported command does not end the wait of the reader".into());
        }
        Ok(())
    }
}

/// A command of the operator, with the node that must receive it.
pub(super) struct OperatorCommand(PeerId, GroupCredentials, Operation);

impl OperatorCommand {
    /// Returns the command for the member of `group` on `network`.
    fn new(run: &SystemRun, network: &Network, group: &GroupMetrics, operation: Operation) -> Self {
        let credentials = match &*group.name {
            MACHINE => GroupCredentials::new(group.group).with_key(GroupKey::named(MACHINE)),
            name => CollectionConfig::default().credentials(name, group.group),
        };
        let credentials = run.setup.access.operator(credentials);
        Self(network.local().id(), credentials, operation)
    }

    fn created_group(&self) -> Option<GroupId> {
        (self.2 == Operation::Create).then(|| self.1.group())
    }
}

/// Acts as the operator, if the faults are among those that require one. The operator runs the
/// command that a node reports, and removes the abandoned groups that are unavailable.
pub(super) async fn run_operator(
    run: &SystemRun,
    network: &Network,
    replica: &Replica,
) -> Infallible {
    let local = network.local().id();
    loop {
        sleep(SECOND).await;
        // The operator would split the groups by recovering a partitioned minority.
        if run.contract().is_abandoned(host_index(replica.name())) {
            continue;
        }
        // A node cannot send a command to itself.
        let is_remote = |command: &mut OperatorCommand| command.0 != local;
        let commands: Vec<_> = run
            .remedies
            .borrow_mut()
            .extract_if(.., is_remote)
            .collect();
        for OperatorCommand(peer, credentials, operation) in commands {
            // A refusal means that the situation has changed, or that it is too early.
            match network.admin().operate(peer, credentials, operation).await {
                Ok(()) => reached("an operator repaired a group"),
                Err(error) => tracing::info!(%error, ?operation, "operator command refused"),
            }
        }
        let may_be_needed = run.epoch().is_none() || run.contract().was_majority_damaged();
        if run.has_operator.get() && run.roll(10) == 0 {
            let is_allowed = |operation| may_be_needed && is_justified(run, operation);
            for remedy in remedies(run, network, is_allowed) {
                let mut queued = run.remedies.borrow_mut();
                // The operator would split a group by creating it on two nodes simultaneously.
                let group = remedy.created_group();
                if group.is_none() || queued.iter().all(|it| it.created_group() != group) {
                    queued.push(remedy);
                }
            }
        }
    }
}

/// Queues the command that the reader reports for a generation that has been replaced. This does
/// not wait for the end of all faults, because the reads on that node fail in the meantime.
pub(super) fn resolve_stranded_reader(run: &SystemRun, network: &Network) {
    run.is_reader_stranded.set(false);
    for group in network.metrics().read().groups {
        let operation = group.unavailable.as_ref().and_then(reported_operation);
        let Some(operation @ Operation::Resolve(_)) = operation else {
            continue;
        };
        run.is_reader_stranded.set(true);
        if run.contract().may_strand_reader() {
            reached(STRANDED_READER.name);
            let command = OperatorCommand::new(run, network, &group, operation);
            run.remedies.borrow_mut().push(command);
        }
    }
}

fn is_justified(run: &SystemRun, operation: Operation) -> bool {
    let mut contract = run.contract();
    if contract.was_majority_damaged() {
        contract.permit_loss();
    }
    contract.may_need_operator()
        || match operation {
            // Servers without their state wait for every listed peer.
            Operation::Create => run.dynamic.lacks_listed_server.get(),
            Operation::Resolve(_) => contract.may_have_conflict(),
            _ => false,
        }
}

/// Returns the command that removes a group of which nothing is required, or prepares its removal.
fn removal(group: &GroupMetrics, reason: &Unavailable) -> Operation {
    let status = &group.status;
    let is_stranded = status.quorum_lost.is_some();
    match reason {
        _ if status.flags.is_suspended || (is_stranded && status.flags.is_passive) => {
            Operation::Forget
        }
        Unavailable::Forming(_) if !is_stranded => Operation::Create,
        _ => match reported_operation(reason) {
            Some(resolve @ Operation::Resolve(_)) => resolve,
            _ if is_stranded => Operation::Recover,
            _ => Operation::Delete,
        },
    }
}

/// Returns the commands for the unavailable groups. Only a removal needs no permission.
fn remedies(
    run: &SystemRun,
    network: &Network,
    is_allowed: impl Fn(Operation) -> bool,
) -> impl Iterator<Item = OperatorCommand> {
    let groups = network.metrics().read().groups.into_iter();
    groups.filter_map(move |group| {
        let stage = run.dynamic.stage(&group.name);
        let operation = match group.unavailable.clone()? {
            reason if stage == Some(Stage::Abandoned) => removal(&group, &reason),
            // Damaged data may belong to a later generation, so a node never discards it itself.
            Unavailable::Suspended if matches!(stage, Some(Stage::Deleting | Stage::Deleted)) => {
                Operation::Forget
            }
            _ if stage.is_some_and(|it| it != Stage::Established) => return None,
            // A suspended member refers to the book, which has these commands.
            Unavailable::Suspended if group.status.generation.is_none() => Operation::Create,
            Unavailable::Suspended if group.status.quorum_lost.is_some() => Operation::Recover,
            reason => reported_operation(&reason)?,
        };
        if stage.is_none_or(|it| it == Stage::Established) && !is_allowed(operation) {
            return None;
        }
        Some(OperatorCommand::new(run, network, &group, operation))
    })
}
