//! The end of every run: the calls end, each node can use the feature, and nothing remains.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use smalti::admin::Operation;
use smalti::groups::Generation;
use smalti::{Error, ErrorKind};
use smalti_sim::sleep;

use super::actions::{Argument, MapCall, NodeAction, StepAction};
use super::context::FAILOVER;
use super::engine::{Completion, Script, host_name};
use super::handles::{AppHandle, OpenRequest, TypedHandle};
use super::journal::{Declaration, HandleRole, Method, Stamp};
use super::process::AppProcess;
use super::world::{PermanentFault, Subject};
use crate::remedies::reported_operation;

pub(super) const OPERATOR_NEEDED: &str = "an operator ran the command that a node had reported";
pub(super) const MINORITY_FAILED: &str = "the majority made progress during a lasting fault";
pub(super) const NOTHING_REMAINED: &str = "no task and no file of the group remained";

/// The time in which a group must become available after a lost majority or a split brain.
const RECOVERED_WITHIN: Duration = Duration::from_secs(45);
/// The time after the last contact with a member for which `smalti group create` is refused.
const CREATE_REFUSAL: Duration = Duration::from_secs(60);
/// The time in which the calls of an audit must end. It includes the expiry of a lease.
const AUDITED_WITHIN: Duration = Duration::from_secs(40);
/// The argument with which `RemoveMany` removes the large values.
const LARGE_VALUES: Argument = Argument(1);

impl Script {
    pub(super) async fn finish(&self, seed: u64, steps: &[Completion]) {
        let setup = &self.run.setup;
        self.end_steps(steps).await;
        let mut members: Vec<usize> = (0..setup.nodes.len()).collect();
        members.retain(|node| !setup.is_guest(*node) || self.journal().admitted.is_some());
        self.settle(&members).await;
        self.audit(&members).await;
        if let Some(fault) = setup.lasting_fault.filter(|_| members.len() >= 3) {
            self.fail_minority(fault, members).await;
        } else if setup.guest.is_none() {
            self.clean_up(&members, seed).await;
        }
    }

    /// Runs `errand` on each of `nodes`, and fails the run unless it succeeds on all of them.
    pub(super) async fn on_each(
        &self,
        nodes: &[usize],
        goal: &'static str,
        errand: impl AsyncFn(&AppProcess) -> Result<(), Error> + Clone + 'static,
    ) {
        self.on_each_within(AUDITED_WITHIN, nodes, goal, errand)
            .await;
    }

    async fn on_each_within(
        &self,
        limit: Duration,
        nodes: &[usize],
        goal: &'static str,
        errand: impl AsyncFn(&AppProcess) -> Result<(), Error> + Clone + 'static,
    ) {
        let start = |node: &usize| {
            let errand = errand.clone();
            self.send(*node, async move |process| {
                if let Err(error) = errand(&process).await {
                    process.fail(format_args!(
                        "after the last step, a node fails to {goal}: {error}"
                    ));
                }
            })
        };
        let running: Vec<Completion> = nodes.iter().map(start).collect();
        if !self
            .wait(limit, || running.iter().all(Completion::is_done))
            .await
        {
            self.journal().time_out(format!(
                "after the last step, a node takes too long to {goal}"
            ));
        }
    }

    /// Repairs the faults, lets the calls end, and cancels those that may wait without a limit.
    async fn end_steps(&self, steps: &[Completion]) {
        self.repair_all().await;
        let guest = self.run.setup.nodes.len() - 1;
        if self.journal().admitted.is_some() {
            // New keys are deployed with a rolling restart.
            for node in 0..=guest {
                self.begin_outage(node, NodeAction::Shutdown, None);
                self.repair_faults().await;
                self.sleep(Duration::from_secs(1)).await;
            }
            self.repair_all().await;
        }
        let is_overdue = || {
            let journal = &mut *self.journal();
            let now = journal.stamp();
            let mut pending = journal
                .calls
                .iter()
                .filter(|call| call.period.until == Stamp::NEVER);
            pending.all(|call| {
                let limit = journal.limit_of(call).unwrap_or_default();
                call.period.from.plus(limit + FAILOVER) < now
            })
        };
        self.wait(FAILOVER + Duration::from_secs(5), || {
            steps.iter().all(Completion::is_done)
        })
        .await;
        self.wait(Duration::MAX, is_overdue).await;
        let nodes: Vec<usize> = (0..=guest).collect();
        self.on_each(&nodes, "drop its futures", async |process| {
            process.drop_futures_and_leases();
            let is_usual = |handle: &Rc<AppHandle>| {
                process.journal().handle(handle.index()).declaration == Declaration::Usual
            };
            let mut handles = process.handles.take();
            handles.retain(|handle| is_usual(handle) && handle.is_writer());
            process.handles.replace(handles);
            Ok(())
        })
        .await;
        self.sleep(self.run.setup.round_trip()).await;
        let quiet = {
            let journal = self.journal();
            let calls = journal
                .calls
                .iter()
                .filter(|call| matches!(call.method, Method::Delete | Method::Leave));
            let ends = calls.map(|call| {
                journal
                    .effective_period(call)
                    .extended(journal.propagation())
            });
            ends.map(|period| period.until.time).max()
        };
        self.sleep_until(quiet.unwrap_or_default()).await;
        // Only a restart of the process corrects the type and the settings of a member.
        let misconfigured = self.journal().misconfigured_nodes();
        for node in misconfigured {
            self.begin_outage(node, NodeAction::Shutdown, None);
            self.repair_all().await;
        }
    }

    /// Opens a writer on each member, and waits until all are online in the same generation.
    async fn settle(&self, members: &[usize]) {
        let start = self.journal().stamp();
        let excuse = self.journal().excuse_loss(start.until(start));
        let awaits_voter = self.journal().awaits_missing_voter(start.until(start));
        let has_operator = excuse.is_some() && self.journal().may_need_operator(start);
        let limit = if has_operator && self.run.setup.is_durable {
            RECOVERED_WITHIN + CREATE_REFUSAL
        } else if excuse.is_some() || awaits_voter {
            RECOVERED_WITHIN
        } else {
            self.journal().probation()
        };
        let mut operator_turn = 0;
        while !self.journal().has_failed() {
            let reports = Rc::new(RefCell::new(Vec::new()));
            let shared = reports.clone();
            self.on_each(members, "open the group", async move |process| {
                let report = process.report().await?;
                shared.borrow_mut().push(report);
                Ok(())
            })
            .await;
            let reports = reports.take();
            let generations: BTreeSet<_> =
                reports.iter().map(|report| report.as_ref().ok()).collect();
            let now = self.journal().stamp();
            if generations.len() == 1 && !generations.contains(&None) {
                self.journal().settled = Some(now);
                break;
            }
            let waited = start.until(now).length();
            if waited > limit {
                let violation =
                    "after the last step, the members do not come online in one generation";
                self.journal().time_out(format!("{violation}: {reports:?}"));
            }
            if has_operator && waited > FAILOVER * (1 + operator_turn) {
                self.operate(members, operator_turn as usize).await;
                operator_turn += 1;
            }
            self.sleep(Duration::from_millis(200).max(waited / 8)).await;
        }
        if let Some(excuse) = excuse.filter(|_| operator_turn > 0) {
            self.journal().coverage.reach(excuse.name);
        }
    }

    /// Runs the command of the first member that reports one. The order changes with each `turn`.
    async fn operate(&self, members: &[usize], turn: usize) {
        let has_acted = Rc::new(Cell::new(false));
        for node in members.iter().cycle().skip(turn).take(members.len()) {
            let shared = has_acted.clone();
            self.on_each(&[*node], "act as the operator", async move |process| {
                shared.set(process.run_reported_command().await?);
                Ok(())
            })
            .await;
            if has_acted.get() {
                let journal = &mut *self.journal();
                let now = journal.stamp();
                journal.operated.get_or_insert(now);
                return journal.coverage.reach(OPERATOR_NEEDED);
            }
        }
    }

    async fn audit(&self, members: &[usize]) {
        self.on_each(members, "use the group", AppProcess::audit)
            .await;
    }

    /// Checks that the other members make progress while one of them has failed permanently.
    async fn fail_minority(&self, fault: PermanentFault, mut members: Vec<usize>) {
        let StepAction::Node(action) = fault.action else {
            unreachable!("a lasting fault is an action of the environment")
        };
        self.on_each(&[fault.node], "write", async |process| {
            process.write_once().await;
            Ok(())
        })
        .await;
        if self.journal().has_failed() {
            return;
        }
        self.begin_outage(fault.node, action, None);
        // The fault never ends, but it excuses only the failover.
        let now = self.journal().stamp();
        self.journal()
            .faults
            .last_mut()
            .expect("the fault was recorded")
            .period
            .until = now;
        members.retain(|node| *node != fault.node);
        // The steps of a world rarely write at the moment when another voter fails.
        if self.run.setup.subject == Subject::Map {
            self.send(members[0], async |process| process.write_once().await);
        }
        self.sleep(FAILOVER).await;
        self.audit(&members).await;
        self.journal().coverage.reach(MINORITY_FAILED);
    }

    /// Deletes the group or ends all of its members, and checks that nothing remains.
    async fn clean_up(&self, members: &[usize], seed: u64) {
        let is_hosted = self
            .journal()
            .processes
            .iter()
            .any(|it| it.hosts_since < Stamp::NEVER);
        if self.run.setup.is_durable || is_hosted || seed.is_multiple_of(2) {
            self.on_each(&[0], "delete the group", async |process| {
                process.delete(Argument::default()).await
            })
            .await;
            let propagation = self.journal().propagation();
            self.sleep(propagation).await;
            self.on_each(members, "learn of the deletion", async |process| {
                let handles = process.handles.borrow();
                let mut members = handles.iter().filter_map(|handle| handle.member());
                if members.any(|member| member.status().stopped.is_none()) {
                    process.fail("a member is running after the deletion of its group");
                }
                Ok(())
            })
            .await;
        } else if self.run.setup.subject == Subject::Map {
            // Only the members of leases end with their handles.
            self.on_each(members, "leave the group", AppProcess::leave_all)
                .await;
        }
        // A client of leases tries to release its keys, even if the last member has just left.
        let mut limit = AUDITED_WITHIN;
        if self.run.setup.subject != Subject::Map {
            let nodes = self.run.setup.nodes.iter();
            limit = nodes.fold(limit, |limit, node| limit.max(4 * node.command_timeout()));
        }
        let goal = "end the tasks of the group";
        self.on_each_within(limit, members, goal, async |process| {
            process.handles.take();
            let network = &process.network;
            while !network.groups().joined().is_empty()
                || smalti_core::testing::group_tasks(network) > process.idle_tasks.get()
            {
                sleep(Duration::from_millis(500)).await;
            }
            Ok(())
        })
        .await;
        let remaining_file = || {
            let files = members
                .iter()
                .flat_map(|node| self.control.disk(&host_name(*node)).files().into_keys());
            files
                .into_iter()
                .find(|name| name.starts_with("data/snapshot-") || name.starts_with("data/events-"))
        };
        if !self.wait(FAILOVER, || remaining_file().is_none()).await {
            let name = remaining_file().unwrap_or_default();
            self.journal().time_out(format!(
                "a file of the group remains on a node after its deletion: {name}"
            ));
        }
        self.journal().coverage.reach(NOTHING_REMAINED);
    }
}

impl AppProcess {
    /// Returns a writer that has not stopped, and opens one if necessary.
    async fn running_writer(&self) -> Result<Rc<AppHandle>, Error> {
        self.check_stopped_handles();
        let is_usable = |handle: &Rc<AppHandle>| {
            let journal = self.journal();
            let record = journal.handle(handle.index());
            // A set of leases stops working at any attempt to leave.
            let has_left = journal.first_departure(self.index, record.period).is_some();
            let is_running = handle
                .member()
                .is_some_and(|member| member.status().stopped.is_none());
            is_running && !has_left && record.role != HandleRole::Joiner
        };
        let handle = self
            .handles
            .borrow()
            .iter()
            .find(|handle| is_usable(handle))
            .cloned();
        match handle {
            Some(handle) => Ok(handle),
            None => self.open(OpenRequest::of(HandleRole::Writer)).await,
        }
    }

    /// Returns the generation in which this member is online, or else a description of its status.
    async fn report(&self) -> Result<Result<Generation, String>, Error> {
        let handle = self.running_writer().await?;
        let status = handle.member().expect("a writer is a member").status();
        if status.is_online && self.journal().map.has_large_values {
            // A node with a full disk may need the space to catch up. The oracles check the result.
            for call in [MapCall::Read, MapCall::RemoveMany] {
                drop(self.call_map_with(&handle, call, LARGE_VALUES).await);
            }
        }
        let generation = status
            .generation
            .filter(|_| status.is_online && status.conflict.is_none());
        Ok(generation.ok_or_else(|| {
            format!(
                "n{}: waiting {:?}, quorum lost {:?}, conflict {:?}, stopped {:?}",
                self.node,
                status.waiting,
                status.quorum_lost.is_some(),
                status.conflict,
                status.stopped
            )
        }))
    }

    /// Runs the command that this node reports for the group. Returns whether it was accepted.
    async fn run_reported_command(&self) -> Result<bool, Error> {
        let handle = self.running_writer().await?;
        let member = handle.member().expect("a writer is a member");
        let group = member.group_id();
        let mut groups = self.network.metrics().read().groups.into_iter();
        let reason = groups
            .find(|it| it.group == group)
            .and_then(|it| it.unavailable);
        match reason.as_ref().and_then(reported_operation) {
            Some(Operation::Resolve(other)) => {
                // The active generation of a conflict may have been deleted.
                let sealed = member.status().conflict.map(|conflict| conflict.sealed);
                member.resolve(sealed.unwrap_or(other))?;
            }
            Some(Operation::Recover) => member.recover()?,
            Some(Operation::Forget) => self.network.groups().forget(group).await?,
            // Every node has opened the group under its old name, which must end the wait of an
            // in-memory group. The command is refused while a member may be alive.
            Some(Operation::Create) if self.run.setup.is_durable => {
                return Ok(self.network.admin().create(group).is_ok());
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Writes to the map, or tries to acquire a lease. The oracles check the result.
    pub(super) async fn write_once(&self) {
        match self.run.setup.subject {
            Subject::Map => drop(self.call_map(MapCall::Insert, Argument::default()).await),
            _ => drop(
                self.call_leases(super::actions::LeaseCall::TryAcquire, Argument::default())
                    .await,
            ),
        }
    }

    /// Uses the group as a member and as a client. Nothing excuses an error.
    async fn audit(&self) -> Result<(), Error> {
        let writer = self.running_writer().await?;
        let client = self.open(OpenRequest::of(HandleRole::Client)).await?;
        self.forget(&client);
        for handle in [writer, client] {
            if self.run.setup.subject == Subject::Map {
                self.audit_map(&handle).await?;
                continue;
            }
            // A client acquires only durable leases.
            for key in (0..2).filter(|_| handle.is_writer() || self.run.setup.is_durable) {
                let lease = self.acquire(&handle, Method::Acquire, key).await?;
                self.release(lease.expect("acquire waits for the lease"))
                    .await?;
            }
        }
        if self.run.setup.guest.is_some() && self.journal().admitted.is_none() {
            self.open_unrelated().await?;
        }
        Ok(())
    }

    async fn audit_map(&self, handle: &AppHandle) -> Result<(), Error> {
        let argument = Argument::default();
        if let TypedHandle::MapWriter(map) = &handle.typed {
            map.online().await?;
        }
        self.call_map_with(handle, MapCall::Read, argument).await?;
        while self.has_read_expiring_key() {
            sleep(Duration::from_secs(1)).await;
            self.call_map_with(handle, MapCall::Read, argument).await?;
        }
        // Writes resume a few seconds after a removal has freed the disk.
        while let Err(error) = self.call_map_with(handle, MapCall::Insert, argument).await {
            if error.kind() != ErrorKind::LimitExceeded {
                return Err(error);
            }
            sleep(Duration::from_secs(1)).await;
        }
        self.rewind();
        self.call_map_with(handle, MapCall::Watch, argument).await
    }
}
