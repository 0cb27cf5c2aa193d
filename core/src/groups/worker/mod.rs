//! The task that runs a group's consensus state machine on a node.

pub(super) mod announcement;
mod clients;
mod jobs;
pub(super) mod log;
mod observed;
mod shutdown;
mod storage;
mod undecodable;
mod voters;
pub(super) mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BytesMut;
use smalti_base::id::{Incarnation, PeerId, UniqueId};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_base::{Machine, mutant, wire};
use smalti_consensus as consensus;
use smalti_consensus;
use smalti_consensus::application::ReplicatedState as _;
use smalti_consensus::clients::{ClientId, GatewayMessage};
use smalti_consensus::creation::{GroupInput, GroupOutput, VoterReport};
use smalti_consensus::driver::{Claim, Input, Outcome, Output, ReadId, Rejection, WriteId};
use smalti_consensus::group::{DepartedMember, GroupMachine};
use smalti_consensus::ids::{Index, Version};
use smalti_consensus::messages::Envelope;
use smalti_consensus::storage::{StorageError, Write};
use tokio::sync::mpsc;

use self::announcement::Announcement;
use self::jobs::Jobs;
use self::log::{GroupLog, LoggedGroup};
use self::waiting::WaitTracker;
use super::bonds::multiplexer::Outgoing;
use super::error::{QueryError, Stopped};
use super::member::calls::{self, Outcomes, PendingCalls};
use super::member::commands::Submission;
use super::member::context::GroupsContext;
use super::member::feature::MemberData;
use super::member::inbox::{Event, LeaveRequest, MessageBytes};
use super::member::local::LocalMember;
use super::member::query::{Consistency, Query, QueryState};
use super::member::resources::SnapshotNeeds;
use super::member::transfers::Transfers;
use super::state::guarded::GuardedState;
use super::status::GroupStatus;
use super::status::event::GroupEvent;
use crate::buggify::BuggifyPoint;
use crate::meters::ElectionTimer;
use crate::observer::{self, Span};
use crate::runtime::{BoxFuture, Disk};
use crate::store::GroupStore;
use crate::store::events::writer::EventWriter;
use crate::task::events::EventSender;
use crate::task::timer::Timer;
use crate::task::warn_limited;

/// The maximum number of events in one turn. In a turn, the worker handles queued events and then
/// drains the outputs. The events of one turn share one append message per member and one disk
/// write.
const EVENTS_PER_TURN_MAX: usize = 1_024;

/// The duration of a simulated lag. It is too short to cause an election with the default settings.
const LAG: Duration = Duration::from_millis(750);

/// The resources that only the worker owns.
pub(super) struct GroupWorkerParts {
    pub(super) machine: GroupMachine,
    pub(super) events: mpsc::UnboundedReceiver<Event>,
    pub(super) queued: Arc<MessageBytes>,
    pub(super) store: Option<GroupStore>,
    pub(super) data_dir: Option<Arc<dyn Disk>>,
    pub(super) outputs: EventWriter,
    pub(super) notices: EventSender<GroupEvent>,
    pub(super) announcement: Announcement,
    pub(super) data: MemberData,
    /// The node's incarnation in the group after it has left permanently.
    pub(super) after_leaving: Incarnation,
}

/// The cleanup work for a group that has ended on this node.
#[derive(Default)]
pub(super) struct WorkerExit {
    /// The store, if it requires `cleanup`.
    pub(super) store: Option<GroupStore>,
    pub(super) cleanup: Option<StoreCleanup>,
    /// Removes the event files, after the log has been erased.
    pub(super) events_removal: Option<BoxFuture<'static, Result<(), StorageError>>>,
    /// Responds to the other members on behalf of this node, if the node will never return as the
    /// same member. It must not be used until the store is deleted.
    pub(super) departed: Option<DepartedMember>,
}

/// A change to the store of a member that has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreCleanup {
    /// The node has left permanently.
    Forget,
    /// The group was deleted, so the store retains only the record of the deletion.
    RecordDeletion,
    /// The state machine has rejected the group's state before the member came online, so the
    /// settings of this join must not replace the stored ones.
    UndoJoin,
}

/// The latest period in which a simulation may make this replica lag.
struct LagPeriod {
    start: Instant,
    is_lagging: bool,
}

/// A strong read that waits for its confirmation.
struct StrongRead {
    started: Instant,
    query: Query,
}

/// The worker of one group.
pub(super) struct GroupWorker {
    parts: GroupWorkerParts,
    context: Arc<GroupsContext>,
    member: Arc<LocalMember>,
    calls: PendingCalls,
    jobs: Jobs,
    /// The signature of the application's state machine.
    signature: UniqueId,
    lag: LagPeriod,
    /// The end of the last pause of the process that the state machine knows of.
    resumed_at: Instant,
    reads: BTreeMap<ReadId, StrongRead>,
    next_read_id: u64,
    /// The weak reads, which run at the end of the turn. During a turn, consensus may have switched
    /// to another generation while the state still belongs to the previous one.
    weak_reads: Vec<Query>,
    outgoing: Vec<Outgoing>,
    bonded: BTreeSet<PeerId>,
    /// The queue of each client whose gateway is this member.
    clients: BTreeMap<ClientId, mpsc::UnboundedSender<GatewayMessage>>,
    wait: WaitTracker,
    reported_voters: Option<VoterReport>,
    published: GroupStatus,
    leader: ElectionTimer,
    log: GroupLog,
    transfers: Transfers,
    /// The last write that was submitted to the store.
    written: WriteId,
    /// The events of this turn. They are published after the status, so that a receiver finds the
    /// status up to date.
    events: Vec<GroupEvent>,
    /// The callers of `leave`, which are notified if the request is refused.
    leavers: Vec<LeaveRequest>,
    /// The value of the [`Event::Abandon`] that has stopped the member.
    abandonment: Option<Box<dyn Send>>,
    stopped: Option<Stopped>,
    has_ended: bool,
    is_leading_without_disk: bool,
    /// Whether the member has received [`Event::Discard`].
    is_discarded: bool,
    /// Whether the last damage that was counted is not known to be repaired.
    is_damaged: bool,
    /// The number of undecodable values when the state was last available.
    undecodable_values: u64,
    /// The demand for memory that was last reported to the node.
    demand: u64,
    /// The last argument of [`NodeResources::set_snapshots`].
    snapshots: SnapshotNeeds,
    /// The log index at which the state is next reported to the simulator.
    next_report: Index,
    /// Open while this member leads the group.
    leadership: Span,
}

impl GroupWorker {
    pub(super) fn new(
        context: Arc<GroupsContext>,
        member: Arc<LocalMember>,
        parts: GroupWorkerParts,
    ) -> Self {
        let state = parts.machine.state().expect("no job has started");
        Self {
            signature: state.signature(),
            calls: PendingCalls::new(member.name.clone(), member.budget.clone()),
            jobs: Jobs::default(),
            lag: LagPeriod {
                start: Instant::ZERO,
                is_lagging: false,
            },
            resumed_at: Instant::ZERO,
            reads: BTreeMap::new(),
            next_read_id: 0,
            weak_reads: Vec::new(),
            outgoing: Vec::new(),
            bonded: BTreeSet::new(),
            clients: BTreeMap::new(),
            wait: WaitTracker::default(),
            reported_voters: None,
            published: GroupStatus::new(),
            leader: ElectionTimer::default(),
            log: GroupLog::new(
                LoggedGroup {
                    id: member.group,
                    name: member.name.clone(),
                },
                &parts.machine.status(),
            ),
            transfers: Transfers::default(),
            written: WriteId::default(),
            events: Vec::new(),
            leavers: Vec::new(),
            abandonment: None,
            stopped: None,
            has_ended: false,
            is_leading_without_disk: false,
            is_discarded: false,
            is_damaged: context.resources.is_damaged(member.group),
            undecodable_values: 0,
            demand: 0,
            snapshots: SnapshotNeeds::default(),
            next_report: Index::ZERO,
            leadership: Span::default(),
            parts,
            context,
            member,
        }
    }

    /// Runs the group until it ends on this node.
    pub(super) async fn run(mut self: Box<Self>) -> WorkerExit {
        let mut batch = Vec::new();
        let mut timer = Timer::new(self.context.tasks.runtime().clone());
        self.handle(self.now(), Event::LimitsChanged);
        loop {
            let snapshots = self.snapshots;
            self.end_turn();
            if let Some(reason) = self.stopped.clone() {
                let exit = self.end(reason);
                self.parts.outputs.stop();
                self.jobs.stop_writing().await;
                return exit;
            }
            // Only the group that receives the turn is notified, but this one may have lost it.
            let has_requeued = self.snapshots.saving != snapshots.saving;
            if has_requeued {
                self.handle(self.now(), Event::LimitsChanged);
            }
            if self.start_state_job() || has_requeued {
                continue;
            }
            self.log_transfer_progress();
            let deadline = self.deadline();
            let parts = &mut self.parts;
            let events = parts.events.recv_many(&mut batch, EVENTS_PER_TURN_MAX);
            crate::select! {
                _ = timer.until(deadline) => {},
                job = self.jobs.finished() => self.job_finished(job),
                // The record of the member has a sender, so the queue stays open.
                _ = events => {
                    let now = self.read_clocks();
                    for event in batch.drain(..) {
                        self.handle(now, event);
                    }
                },
            }
            // The clock decides, because events can keep arriving before the timer fires. A leader
            // would then send its heartbeats without ever checking its quorum.
            if deadline.is_some_and(|(at, _)| at <= self.now()) {
                self.handle_timeout();
            }
        }
    }

    const fn config(&self) -> &consensus::config::Config {
        self.parts.machine.config()
    }

    fn now(&self) -> Instant {
        self.context.tasks.runtime().now()
    }

    /// Returns the current time, and passes the wall-clock time to the state machine.
    fn read_clocks(&mut self) -> Instant {
        let runtime = self.context.tasks.runtime();
        self.parts.machine.set_wall_clock(runtime.wall());
        let now = runtime.now();
        if let Some(pause) = self.context.connections.liveness().last_pause()
            && std::mem::replace(&mut self.resumed_at, pause.end) != pause.end
        {
            self.parts.machine.handle(now, Input::Paused(pause));
        }
        now
    }

    fn deadline(&self) -> Option<(Instant, &'static str)> {
        let calls = self.calls.poll_timeout().map(|at| (at, "command timeout"));
        let machine = self.parts.machine.poll_timeout();
        let waiting = self
            .wait
            .poll_timeout()
            .map(|at| (at, "long wait for a group"));
        [machine, calls, waiting].into_iter().flatten().min()
    }

    fn handle_timeout(&mut self) {
        let now = self.read_clocks();
        // Handle queued events before the timeout. On an overloaded node, the message that would
        // prevent the timeout may already be in the queue.
        for _ in 0..EVENTS_PER_TURN_MAX {
            let Ok(event) = self.parts.events.try_recv() else {
                break;
            };
            self.handle(now, event);
        }
        self.parts.machine.handle_timeout(now);
        for call in self.calls.handle_timeout(now) {
            self.parts.machine.handle(now, Input::Cancel(call));
            // Do not report the timeout yet. The command may have been sent, so only the group can
            // decide that it will never be applied.
            if mutant!(self.config(), TimedOutUndecided) {
                self.calls.ended(call, Outcome::Cancelled);
            }
        }
    }

    // ---- Inputs ----

    fn handle(&mut self, now: Instant, event: Event) {
        let input = match event {
            Event::Message { peer, payload } => {
                self.parts.queued.release(&payload);
                // A bond that has ended may have left messages in the queue.
                if !self.bonded.contains(&peer) {
                    return;
                }
                match wire::decode::<Envelope>(&payload) {
                    Ok(envelope) if self.is_lagging(now, &envelope) => return,
                    Ok(envelope) => Input::Message(peer, envelope),
                    Err(error) => {
                        let group = &self.member.name;
                        let name = peer.short();
                        warn_limited!(
                            self.context.tasks,
                            %group,
                            peer = %name,
                            %error,
                            "failed to decode a message from a member"
                        );
                        self.context
                            .multiplexer
                            .report_malformed(self.member.group, peer);
                        return;
                    }
                }
            }
            Event::Execute(submission) => {
                let count = submission.commands.count() as usize;
                let operation = submission.operation;
                if let Some(outcome) = calls::injected_failure(&self.member.name, operation, count)
                {
                    return self.reject(submission, &outcome);
                }
                let Submission {
                    commands,
                    term,
                    cost,
                    reply,
                    sent,
                    timeout,
                    ..
                } = submission;
                let first = self
                    .calls
                    .open(operation, sent, timeout, count, cost, reply);
                match term {
                    Some(term) => Input::ExecuteInTerm(term, first, commands),
                    None => Input::ExecuteMany(first, commands),
                }
            }
            Event::Query {
                query,
                consistency,
                timeout,
            } => {
                self.query(now, consistency, timeout, query);
                return;
            }
            Event::Client(id, event) => return self.handle_client(now, id, event),
            Event::Input(input) => input,
            Event::Refused(peer, reason) => {
                self.notice(GroupEvent::Refused(peer, reason));
                return;
            }
            Event::LimitsChanged => {
                let limits = self
                    .context
                    .resources
                    .limits(self.member.group, self.parts.store.is_some());
                self.parts.outputs.set_cache_limit(limits.cache_bytes / 2);
                Input::Limits(limits)
            }
            Event::Creation(GroupOutput::Create { epoch, is_restore }) => {
                Input::Create(consensus::driver::Creation {
                    epoch,
                    time: self.context.tasks.runtime().wall(),
                    is_restore,
                })
            }
            Event::Creation(GroupOutput::Confirm(generation)) => Input::Confirm(generation),
            Event::Creation(GroupOutput::Deleted(deletions)) => Input::Deleted(deletions),
            // The host of group creation verifies tombstones itself.
            Event::Creation(GroupOutput::Tombstones(_)) => return,
            Event::Creation(GroupOutput::Waiting(reason)) => return self.wait.reported = reason,
            Event::Delete(timeout) => Input::DeleteBy(now + timeout),
            Event::Usage(usage) => {
                let join_only = !usage.may_create || self.published.flags.is_suspended;
                let creation = &self.context.creation;
                creation.send(self.member.group, GroupInput::JoinOnly(join_only));
                Input::Standby(usage.is_standby)
            }
            Event::Descriptor(encoded) => {
                if let Some(store) = &self.parts.store {
                    store.set_descriptor(encoded);
                }
                return;
            }
            Event::ShutDown => Input::ShutDownBy(now + self.context.departure_window),
            Event::Discard => {
                self.is_discarded = true;
                Input::Restart
            }
            Event::TransferLeadership(target, reply) => {
                if !self.transfers.request(target, reply) {
                    return;
                }
                Input::TransferLeadership(target)
            }
            Event::Abandon(pending) => {
                // The member continues if it has just joined a generation.
                self.parts.machine.handle(now, Input::Abandon);
                if self.parts.machine.status().role == consensus::driver::Role::Stopped {
                    self.abandonment.get_or_insert(pending);
                }
                return;
            }
            Event::Leave(request) => {
                self.leavers.push(request);
                Input::LeaveBy(now + self.context.departure_window)
            }
        };
        match input {
            Input::Bonded(peer, _) => {
                self.bonded.insert(peer);
                self.notice(GroupEvent::Bonded(peer));
                self.log.reachability(&self.published, peer, true);
            }
            Input::Unbonded(peer) => {
                self.bonded.remove(&peer);
                self.notice(GroupEvent::Unbonded(peer));
                self.log.reachability(&self.published, peer, false);
            }
            Input::Reachable(peer) => self.log.reachability(&self.published, peer, true),
            Input::Unreachable(peer) => self.log.reachability(&self.published, peer, false),
            Input::SetPreference(it) => self.check_preference(it),
            Input::Restart => self.log.is_restarting = true,
            _ => {}
        }
        self.parts.machine.handle(now, input);
    }

    /// Returns whether a simulation drops `envelope` to make this replica lag.
    fn is_lagging(&mut self, now: Instant, envelope: &Envelope) -> bool {
        if !matches!(envelope.message, consensus::messages::Message::Append(_)) {
            return false;
        }
        if now >= self.lag.start + 2 * LAG {
            self.lag.start = now;
            self.lag.is_lagging = BuggifyPoint::LaggingReplica.fires_in(&self.member.name);
        }
        self.lag.is_lagging && now < self.lag.start + LAG
    }

    /// Answers commands without submitting them, and returns their cost to the budget.
    fn reject(&self, submission: Submission, outcome: &Outcome) {
        self.member.budget.add_permits(submission.cost);
        let count = submission.commands.count() as usize;
        // The caller may have dropped its future.
        let _ = submission.reply.send(Outcomes::all(count, outcome));
    }

    fn query(&mut self, now: Instant, consistency: Consistency, timeout: Duration, query: Query) {
        match consistency {
            // A weak query waits for the end of the turn. It could otherwise miss earlier commands,
            // or return discarded state under the id of the next generation.
            Consistency::Weak
                if mutant!(self.config(), QueryWithinTurn) && self.state().is_some() =>
            {
                self.read(query, self.version());
            }
            Consistency::Weak => self.weak_reads.push(query),
            Consistency::Strong if BuggifyPoint::Busy.fires_for(&self.member.name, "read") => {
                query(Err(QueryError::Busy));
            }
            Consistency::Strong => {
                let id = ReadId(self.next_read_id);
                self.next_read_id += 1;
                self.reads.insert(
                    id,
                    StrongRead {
                        started: now,
                        query,
                    },
                );
                self.parts.machine.handle(now, Input::Read(id, timeout));
            }
        }
    }

    fn version(&self) -> Option<Version> {
        self.parts.machine.version()
    }

    /// Runs a query on the state. If the query panics, the group stops at the end of the turn.
    fn read(&self, query: Query, version: Option<Version>) {
        query(Ok(QueryState {
            machine: &self.parts.machine,
            state: self.state().expect("a job takes the state after the reads"),
            version,
        }));
    }

    /// Reports a new claim to the bootstrap peers, and advertises the generation in the catalog if
    /// this node holds its log.
    fn claim(&mut self, claim: Claim) {
        let generation = match &claim {
            Claim::Member(registration) => Some(registration.generation),
            _ => None,
        };
        self.parts.announcement.set(generation);
        self.context
            .creation
            .send(self.member.group, GroupInput::Claim(claim));
    }

    /// Updates the catalog entry and the bonds if this member has become a leaf, or has ceased to
    /// be one.
    fn update_leaf(&mut self) {
        let is_leaf = self.parts.machine.is_leaf();
        if self.parts.announcement.set_leaf(is_leaf) {
            tracing::debug!(group = %self.member.name, is_leaf, "bonds between readers changed");
            let peers = self
                .context
                .multiplexer
                .set_leaf(self.member.group, is_leaf);
            self.parts.machine.expect_bonds(peers);
        }
    }

    // ---- Outputs ----

    /// Executes the state machine's outputs, and publishes the status.
    fn end_turn(&mut self) {
        self.report_storage();
        self.count_undecodable_values();
        let started = self.now();
        let before = self.version();
        self.drain_outputs();
        if self.version().map(|it| it.index) > before.map(|it| it.index) {
            self.record_inline_apply(started);
        }
        self.count_undecodable_values();
        if let Some(state) = self.state() {
            state.publish(self.version());
            for query in std::mem::take(&mut self.weak_reads) {
                self.read(query, self.version());
            }
        }
        if let Some(reason) = self.state().and_then(GuardedState::failed).cloned() {
            self.stopped.get_or_insert(reason);
            if !mutant!(self.config(), TornStateReported) {
                self.outgoing.clear();
                return;
            }
        }
        if let Some(limit) = self.parts.machine.poll_version_limit() {
            *self.member.version_limit.lock().ignore_poison() = limit;
        }
        if observer::is_observed() && self.state().is_some() {
            self.report_state();
        }
        if !self.outgoing.is_empty() {
            self.context
                .multiplexer
                .send(self.member.group, &mut self.outgoing);
            self.outgoing.clear();
        }
        self.update_leaf();
        self.report_voters();
        let now = self.now();
        let status = self.parts.machine.status();
        let demand = self.context.resources.demand_of(status.log_memory);
        if std::mem::replace(&mut self.demand, demand) != demand {
            self.context.resources.set_demand(self.member.group, demand);
        }
        let is_cramped = status.oversized_download.is_some();
        let snapshots = SnapshotNeeds {
            saving: status.saving,
            is_cramped,
        };
        if std::mem::replace(&mut self.snapshots, snapshots) != snapshots {
            self.context
                .resources
                .set_snapshots(self.member.group, snapshots);
        }
        let own = waiting::of_member(&self.parts.machine, &status);
        let waiting = self.wait.update(now, &self.log.group, own);
        let is_current =
            status.flags.is_current && self.undecodable_values == 0 && !status.flags.is_passive;
        self.parts.outputs.set_current(is_current);
        let mut status = self
            .published
            .updated(&status, self.parts.machine.redundancy(), waiting);
        self.report_undecodable_values(&mut status);
        if status != self.published {
            let leader = &mut self.leader;
            let meter = &self.member.meter;
            leader.update(now, status.leader.is_some(), meter);
            self.log.status(&self.published, &status);
            self.count_damage(&status);
            self.report_status(&status);
            if status.quorum_lost != self.published.quorum_lost {
                // Contact the missing voters even if the catalog no longer lists them as members. A
                // voter that has left permanently can then confirm its departure.
                let targets = self.parts.machine.status().missing_peers.clone();
                self.context.multiplexer.seek(self.member.group, targets);
            }
            self.published.clone_from(&status);
            self.member.status.send_replace(status);
        }
        self.log.progress(now, &self.parts.machine.status());
        self.send_to_clients();
        self.publish_events();
    }

    /// Counts the start and the end of damage. Missing events are reported only while the member
    /// is current, so a repair is complete once the member is ready.
    fn count_damage(&mut self, status: &GroupStatus) {
        let is_damaged = status.is_damaged() || (self.is_damaged && !status.flags.is_ready);
        if std::mem::replace(&mut self.is_damaged, is_damaged) != is_damaged {
            self.context
                .resources
                .set_damaged(self.member.group, is_damaged);
        }
    }

    fn drain_outputs(&mut self) {
        while let Some(output) = self.parts.machine.poll_output() {
            let Some(state) = self.state() else {
                self.handle_output(output);
                continue;
            };
            // Outputs derived from an inconsistent state must reach neither the disk nor another
            // member.
            if state.failed().is_some() && !mutant!(self.config(), TornStateReported) {
                break;
            }
            // A caller that receives an outcome must find its effect in the published state.
            if !mutant!(self.config(), OutcomeBeforeEffect) {
                state.publish(self.version());
            }
            self.handle_output(output);
        }
    }

    fn handle_output(&mut self, output: Output) {
        match output {
            Output::Send(peer, envelope) => self.send(peer, &envelope),
            Output::Persist(id, write) => self.persist(id, write),
            Output::Job(id, job) => self.start_job(id, job),
            Output::Events(status, batches) => self.parts.outputs.publish(*status, batches),
            Output::Ended(call, outcome) => {
                // The caller may drop its handle before this turn ends, and the supervisor would
                // stop a member that reports no generation.
                if self.published.generation.is_none() {
                    let generation = self.parts.machine.status().generation;
                    let status = &self.member.status;
                    status.send_if_modified(|it| {
                        std::mem::replace(&mut it.generation, generation) != generation
                    });
                }
                if matches!(outcome, Outcome::Rejected(Rejection::NotLeader)) {
                    self.publish_deposal();
                }
                let outcome = self.reported_outcome(outcome);
                if let Some((sent, count)) = self.calls.ended(call, outcome) {
                    let took = self.now().since(sent);
                    self.member.meter.commands.record(took, count);
                }
            }
            Output::ReadReady(id, version) => {
                if let Some(StrongRead { started, query }) = self.reads.remove(&id) {
                    let took = self.now().since(started);
                    self.member.meter.strong_reads.record(took, 1);
                    self.read(query, Some(version));
                }
            }
            Output::ReadFailed(id, error) => {
                if let Some(StrongRead { query, .. }) = self.reads.remove(&id) {
                    let reason = self.stopped.clone().unwrap_or(Stopped::ShutDown);
                    query(Err(QueryError::of(error, || self.reported_reason(reason))));
                }
            }
            Output::Claim(claim) => self.claim(claim),
            Output::Deleted(deletions) => {
                let group = self.member.group;
                self.context.resources.record_deletions(group, *deletions);
                self.context
                    .creation
                    .send(group, GroupInput::Deleted(deletions));
            }
            Output::Event(event) => self.event(event),
            Output::Stopped(reason) => {
                self.stopped.get_or_insert(reason.into());
            }
        }
    }

    /// Publishes the end of a leadership before the end of the turn. `while_leader` must notice it
    /// before its task can fail with `NotLeader` on another thread.
    fn publish_deposal(&self) {
        let status = self.parts.machine.status();
        if self.published.is_leader() && status.role != self.published.role {
            self.member.status.send_modify(|it| {
                it.role = status.role;
                it.leader = None;
                it.is_online = false;
            });
        }
    }

    fn persist(&mut self, id: WriteId, write: Box<Write>) {
        let Some(store) = &self.parts.store else {
            // This cannot happen. An in-memory member never writes, and a durable member always has
            // a store.
            debug_assert!(false, "a member without a store has written {write:?}");
            return;
        };
        self.written = id;
        store.write(id, write);
        // The mutant reports the write as durable too early. A crash would still lose it.
        if mutant!(self.config(), WriteAssumedDurable) {
            let now = self.now();
            self.parts.machine.handle(now, Input::Persisted(id));
        }
    }

    /// Returns the outcome to report to the caller, which only a mutant changes.
    fn reported_outcome(&self, outcome: Outcome) -> Outcome {
        match outcome {
            // The mutant reports an unknown outcome as a rejection. A caller may then retry the
            // command, which could be applied twice.
            Outcome::Unknown if mutant!(self.config(), UnknownRejected) => {
                Outcome::Rejected(Rejection::Stopped)
            }
            outcome => outcome,
        }
    }

    fn send(&mut self, peer: PeerId, envelope: &Envelope) {
        let mut payload = BytesMut::with_capacity(wire::INITIAL_CAPACITY + envelope.entries_size());
        if let Err(error) = wire::encode_into(envelope, &mut payload) {
            debug_assert!(false, "internal messages can be encoded: {error}");
            return;
        }
        self.outgoing.push(Outgoing {
            peer,
            payload: payload.freeze(),
            priority: envelope.priority(),
        });
    }

    fn event(&mut self, event: consensus::driver::Event) {
        self.log.event(&self.context.tasks, &event);
        if let consensus::driver::Event::TransferEnded(result) = event {
            self.transfers.end(result);
        }
        if let consensus::driver::Event::LeaveRefused(reason) = event {
            for caller in self.leavers.drain(..) {
                // The caller may have dropped its future.
                let _ = caller.refusal.send(reason);
            }
        }
        self.events.extend(GroupEvent::of(event));
    }

    fn publish_events(&mut self) {
        self.transfers.reply();
        for event in std::mem::take(&mut self.events) {
            self.publish_event(event);
        }
    }

    fn publish_event(&mut self, mut event: GroupEvent) {
        if let GroupEvent::GenerationChanged(change) = &mut event {
            self.parts.data.generation_changes.add(change);
            let mut published = self.published.clone();
            published.generation_changes = change.number;
            self.published.clone_from(&published);
            self.member.status.send_replace(published);
        }
        self.notice(event);
    }

    fn notice(&self, notice: GroupEvent) {
        self.parts.notices.send(notice);
    }
}
