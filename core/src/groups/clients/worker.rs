//! The task that runs the state machine of a client, and connects it to one gateway after another.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::WireVersion;
use smalti_consensus::clients::{
    ClientMachine, ClientMessage, FollowEnd, GatewayMessage, GatewayRefusal, GatewayStatus,
    ReadAnswer, ReadFailure, ReadMode, SelectionInput,
};
use smalti_consensus::driver::{CallId, Outcome, Rejection};
use smalti_consensus::ids::Version;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::search::{AttachedGateway, MemberSearch, SearchEvent};
use super::target::ClientTarget;
use crate::connections::{LinkError, describe_attempt};
use crate::groups::member::calls::PendingCalls;
use crate::groups::member::commands::{CommandQueue, Submission};
use crate::groups::node::client_links::{queue, receive};
use crate::groups::{GroupStatus, Groups, QueryError, Stopped};
use crate::runtime::coop::cooperate;
use crate::runtime::oneshot;
use crate::task::timer::Timer;
use crate::task::warn_limited;
use crate::watch;

/// The maximum number of inputs of one kind in one turn.
const INPUTS_PER_TURN_MAX: usize = 1_024;

/// The maximum number of messages of the gateway in one turn.
const RECEIVED_MAX: usize = 64;

/// The maximum number of members whose failures an error lists.
const FAILURES_MAX: usize = 8;

/// The longest time for which a client that ends waits until its gateway has closed the session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A read, or a watch of the changes after a version.
pub(super) enum ReadKind {
    Read(ReadMode),
    Watch(Option<Version>),
}

/// A request of a handle that is not a command.
pub(super) enum ReadRequest {
    Start(
        u64,
        ReadKind,
        Bytes,
        oneshot::Sender<Result<ReadAnswer, QueryError>>,
    ),
    /// See [`ClientMachine::set_target`].
    Target(u64, Version, oneshot::Sender<Version>),
    Cancel(u64),
    /// See [`ClientMachine::hold`].
    Hold,
    Release,
}

/// The gateway that serves a client.
#[derive(Clone, Copy)]
pub(super) struct ServingGateway {
    pub(super) peer: PeerId,
    pub(super) wire_version: WireVersion,
    pub(super) status: GatewayStatus,
}

/// The state of a client that its handles can see.
#[derive(Clone, Default)]
pub(super) struct ClientState {
    pub(super) gateway: Option<ServingGateway>,
    pub(super) requires_tickets: bool,
    /// Whether the latest gateway has reported in-memory storage.
    pub(super) is_in_memory: bool,
    /// The last failure of each member since the client was last served.
    pub(super) failures: BTreeMap<PeerId, FollowEnd>,
    /// Whether each member that the catalog lists is in `failures`.
    pub(super) have_all_failed: bool,
}

impl ClientState {
    /// Returns the gateway if its wire version precedes `since`.
    pub(super) fn gateway_before(&self, since: WireVersion) -> Option<PeerId> {
        Some(self.gateway.filter(|it| it.wire_version < since)?.peer)
    }

    /// Returns why the client has no result.
    pub(super) fn explain(&self, groups: &Groups) -> String {
        let connections = &groups.context().connections;
        let failures = self.failures.iter().take(FAILURES_MAX);
        let failures = Vec::from_iter(failures.map(|(peer, end)| match end {
            // The usual cause is a wrong key on this node, and not a faulty member.
            FollowEnd::Violation(reason) => format!("peer {}: {reason}", peer.short()),
            FollowEnd::Lost | FollowEnd::Stalled => {
                let attempt = describe_attempt(&connections.dialled_addr(*peer));
                format!("peer {}: {end} ({attempt})", peer.short())
            }
            end => format!("peer {}: {end}", peer.short()),
        }));
        match (self.gateway, failures.is_empty()) {
            (_, false) => failures.join("; "),
            (Some(it), true) => format!("peer {} has not answered", it.peer.short()),
            (None, true) => format!(
                "no member was found; {}",
                ClientTarget::explain_no_member(groups)
            ),
        }
    }
}

pub(super) struct ClientWorker {
    queue: Arc<CommandQueue>,
    state: watch::Sender<ClientState>,
    machine: ClientMachine,
    calls: PendingCalls,
    reads: BTreeMap<u64, oneshot::Sender<Result<ReadAnswer, QueryError>>>,
    /// The callers that wait until a watch in `reads` has reached its target.
    targets: BTreeMap<u64, oneshot::Sender<Version>>,
    search: MemberSearch,
    /// The status that was last published.
    published: Option<GatewayStatus>,
    /// The reason that the handles receive when the worker ends.
    stop_reason: Stopped,
}

impl ClientWorker {
    pub(super) fn new(
        queue: Arc<CommandQueue>,
        timeout: Duration,
        state: watch::Sender<ClientState>,
        search: MemberSearch,
    ) -> Self {
        let groups = &search.target.groups;

        let random = u64::from_le_bytes(queue.tasks.runtime().seed("client").as_chunks().0[0]);
        Self {
            machine: ClientMachine::new(
                groups.default_config().clone(),
                groups.context().local,
                timeout,
                random,
            ),
            calls: PendingCalls::new(queue.name.clone(), queue.budget.clone()),
            queue,
            state,
            reads: BTreeMap::new(),
            targets: BTreeMap::new(),
            search,
            published: None,
            stop_reason: Stopped::ShutDown,
        }
    }

    /// Runs the client until `closing` is cancelled.
    pub(super) async fn run(
        mut self,
        mut commands: mpsc::UnboundedReceiver<Submission>,
        mut reads: mpsc::UnboundedReceiver<ReadRequest>,
        closing: CancellationToken,
    ) {
        let runtime = self.queue.tasks.runtime().clone();
        let mut timer = Timer::new(runtime.clone());
        let mut submissions = Vec::new();
        let mut requests = Vec::new();
        loop {
            let deadline = self.end_turn(runtime.now());
            let local = async {
                crate::select! {
                    count = commands.recv_many(&mut submissions, INPUTS_PER_TURN_MAX) => count > 0,
                    count = reads.recv_many(&mut requests, INPUTS_PER_TURN_MAX) => count > 0,
                }
            };
            let mut message = None;
            crate::select! {
                () = closing.cancelled() => break,
                _ = timer.until(deadline.map(|at| (at, "client"))) => {
                    for call in self.calls.handle_timeout(runtime.now()) {
                        self.machine.cancel(call);
                    }
                },
                reply = self.search.step() => message = reply,
                is_open = local => if !is_open { break },
            }
            let now = runtime.now();
            for count in 1..=RECEIVED_MAX {
                let Some(next) = message.take() else { break };
                self.receive(now, next);
                message = (count < RECEIVED_MAX)
                    .then(|| self.search.try_receive())
                    .flatten();
            }
            if self.stop_reason == Stopped::Deleted {
                break;
            }
            self.handle_search_events(now);
            // A steady flow of one kind of input must not starve the others.
            submissions
                .extend(std::iter::from_fn(|| commands.try_recv().ok()).take(INPUTS_PER_TURN_MAX));
            submissions.drain(..).for_each(|it| self.execute(it));
            requests.extend(std::iter::from_fn(|| reads.try_recv().ok()).take(INPUTS_PER_TURN_MAX));
            requests
                .drain(..)
                .for_each(|request| self.read(now, request));
            // Reading a stream does not yield to the other tasks.
            cooperate().await;
        }
        // Callers read the reason as soon as their requests fail.
        self.publish_stop();
        commands.close();
        let link = self
            .search
            .take_gateway()
            .filter(|_| self.machine.has_session());
        self.machine.stop();
        while let Ok(submission) = commands.try_recv() {
            self.execute(submission);
        }
        let tasks = self.queue.tasks.clone();
        drop((self, reads));
        if let Some(mut link) = link {
            let close = async {
                queue(&mut link.sender, &ClientMessage::Close)?;
                link.sender.flush().await?;
                loop {
                    receive::<GatewayMessage>(&mut link.receiver).await?;
                }
            };
            // The gateway ends the link once it has closed the session.
            let _: Option<Result<(), LinkError>> =
                tasks.timeout(CLOSE_TIMEOUT, "close a session", close).await;
        }
    }

    /// Publishes the reason why the client stops, and returns it.
    fn publish_stop(&self) -> Stopped {
        let stop = |it: &mut GroupStatus| *it = it.after_stop(self.stop_reason.clone());
        self.queue.status.send_modify(stop);
        self.stop_reason.clone()
    }

    fn execute(&mut self, submission: Submission) {
        let Submission {
            operation,
            cost,
            reply,
            sent,
            timeout,
            ..
        } = submission;
        let count = submission.commands.count() as usize;
        let first = self
            .calls
            .open(operation, sent, timeout, count, cost, reply);
        if let Err(rejection) = self.machine.execute(first, submission.commands) {
            self.reject(first, count, &rejection);
        }
    }

    fn reject(&mut self, first: CallId, count: usize, rejection: &Rejection) {
        for call in (first.0..).take(count) {
            self.calls
                .ended(CallId(call), Outcome::Rejected(rejection.clone()));
        }
    }

    fn read(&mut self, now: Instant, request: ReadRequest) {
        match request {
            ReadRequest::Start(id, kind, query, reply) => {
                self.reads.insert(id, reply);
                match kind {
                    ReadKind::Read(mode) => self.machine.read(now, id, mode, query),
                    ReadKind::Watch(since) => self.machine.watch(id, query, since),
                }
            }
            ReadRequest::Target(id, version, reply) => {
                if self.reads.contains_key(&id) {
                    self.targets.insert(id, reply);
                    self.machine.set_target(id, version);
                }
            }
            ReadRequest::Cancel(id) => {
                self.targets.remove(&id);
                self.reads.remove(&id);
                self.machine.cancel_read(id);
            }
            ReadRequest::Hold => self.machine.hold(),
            ReadRequest::Release => self.machine.release(),
        }
    }

    fn handle_search_events(&mut self, now: Instant) {
        while let Some(event) = self.search.poll_event() {
            match event {
                SearchEvent::Attached(member) => self.attach(now, &member),
                SearchEvent::Left(peer, end) => {
                    let group = &self.queue.name;
                    let gateway = peer.short();
                    warn_limited!(self.queue.tasks, %group, %gateway, reason = %end, "client lost its gateway");
                    self.machine.detach(now);
                    self.record_failure(peer, end);
                }
                SearchEvent::Failed(peer, end) => self.record_failure(peer, end),
            }
        }
    }

    fn attach(&mut self, now: Instant, member: &AttachedGateway) {
        self.machine.attach(now, member.may_write);
        self.published = None;
        self.state.send_modify(|state| {
            state.requires_tickets = member.requires_tickets;
            state.is_in_memory = !member.is_durable;
        });
    }

    fn receive(&mut self, now: Instant, message: GatewayMessage) {
        let Some(peer) = self.search.gateway().map(|link| link.peer) else {
            return;
        };
        match message {
            GatewayMessage::Refused(GatewayRefusal::Deleted(generation))
                if self.machine.is_deleted_with(generation) =>
            {
                self.stop_reason = Stopped::Deleted;
            }
            GatewayMessage::Refused(refusal) => {
                let end = FollowEnd::Refused(refusal);
                self.search.handle(now, SelectionInput::Failed(peer, end));
            }
            message => {
                // A gateway that fails each time right after its status needs a backoff.
                if !matches!(message, GatewayMessage::Status(_)) && self.machine.status().is_some()
                {
                    self.search.handle(now, SelectionInput::Served);
                    self.search.handle(now, SelectionInput::Progressed);
                    self.state
                        .send_if_modified(|it| !std::mem::take(&mut it.failures).is_empty());
                }
                if matches!(message, GatewayMessage::Idle { .. }) {
                    self.machine
                        .record_incomplete(now, self.search.incomplete_results());
                }
                self.machine.receive(now, message);
                if self.machine.is_unheard() {
                    self.search.handle(now, SelectionInput::Unheard);
                }
            }
        }
    }

    fn record_failure(&self, peer: PeerId, end: FollowEnd) {
        let members = Vec::from_iter(self.search.target.members().iter().map(|it| it.peer));
        self.state.send_modify(|state| {
            // The previous gateway is still published if the leader has failed during a move.
            state.gateway = None;
            state.failures.retain(|other, _| members.contains(other));
            state.failures.insert(peer, end);
            state.have_all_failed = members.iter().all(|it| state.failures.contains_key(it));
        });
    }

    /// Sends the messages and the results of a turn, and returns the next deadline.
    fn end_turn(&mut self, now: Instant) -> Option<Instant> {
        self.report_preference(now);
        let is_draining = self.search.is_draining();
        self.search.send(self.machine.poll_reads(now));
        if !is_draining {
            self.search.send(self.machine.poll_commands(now));
        }
        if self.machine.requires_probes() {
            self.search.start_probes();
        } else {
            self.search.stop_probes();
        }
        self.publish();
        while let Some((call, outcome)) = self.machine.poll_ended() {
            self.calls.ended(call, outcome);
        }
        while let Some((id, version)) = self.machine.poll_reached() {
            // The caller may have dropped its watch.
            let _ = self.targets.remove(&id).map(|reply| reply.send(version));
        }
        while let Some((id, answer)) = self.machine.poll_answer() {
            self.targets.remove(&id);
            let answer = answer.map_err(|failure| match failure {
                ReadFailure::Busy => QueryError::Busy,
                ReadFailure::TimedOut => {
                    let groups = &self.search.target.groups;
                    QueryError::Unreachable(self.state.borrow().explain(groups))
                }
                ReadFailure::Invalid(reason) => QueryError::Invalid(reason.to_string()),
            });
            // The caller may have dropped its future.
            let _ = self.reads.remove(&id).map(|reply| reply.send(answer));
        }
        let deadlines = [
            self.machine.poll_timeout().filter(|_| !is_draining),
            self.machine.read_timeout(),
            self.calls.poll_timeout(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Tells the selection which gateway the client prefers, and whether it is ready to move.
    fn report_preference(&mut self, now: Instant) {
        if let Some(preference) = self.machine.poll_preference(now) {
            self.search.handle(now, preference);
        }
        if self.search.is_draining() && !self.machine.has_sent() {
            self.search.handle(now, SelectionInput::Drained);
        }
        self.handle_search_events(now);
    }

    fn publish(&mut self) {
        let status = self.machine.status();
        if std::mem::replace(&mut self.published, status) == status {
            return;
        }
        if let Some(status) = status {
            *self.queue.version_limit.lock().ignore_poison() = status.versions;
            self.queue
                .status
                .send_modify(|it| it.generation = Some(status.generation));
        }
        let gateway = self.search.gateway().zip(status);
        let gateway = gateway.map(|(link, status)| ServingGateway {
            peer: link.peer,
            wire_version: link.sender.wire_version(),
            status,
        });
        self.state.send_modify(|state| state.gateway = gateway);
    }
}

/// Ends the calls that remain, also if the node cancels the task.
impl Drop for ClientWorker {
    fn drop(&mut self) {
        self.queue.status.end(self.publish_stop());
        self.state.send_modify(|state| state.gateway = None);
        self.state.end(self.stop_reason.clone());
        self.queue.budget.close();
        self.machine.stop();
        while let Some((call, outcome)) = self.machine.poll_ended() {
            self.calls.ended(call, outcome);
        }
        self.calls.end_all();
    }
}
