//! The task that runs the state machine of a client, and connects it to one gateway after another.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::clients::{
    ClientMachine, ClientMessage, GatewayMessage, GatewayRefusal, GatewayStatus, ReadAnswer,
    ReadFailure, ReadMode, Service,
};
use smalti_consensus::events::FollowEnd;
use smalti_consensus::{CallId, Outcome, Rejection, Version};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::search::{ClientTarget, MemberLink, MemberSearch};
use super::server::{queue, receive};
use crate::groups::worker::calls::PendingCalls;
use crate::groups::worker::inbox::Event;
use crate::groups::{CommandQueue, GroupStatus, QueryError, Stopped};
use crate::runtime::{BoxFuture, oneshot};
use crate::task::timer::Timer;
use crate::task::{optional, warn_limited};
use crate::watch;

/// The maximum number of inputs of one kind in one turn.
const INPUTS_PER_TURN_MAX: usize = 1_024;

/// The number of received messages at which a stream is no longer read.
const RECEIVED_MAX: usize = 64;

/// The longest time for which a move to the leader waits for the commands in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum time between two attempts to move to the leader.
const MOVE_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of members whose failures an error lists.
const FAILURES_MAX: usize = 8;

/// The longest time for which a client that ends waits until its gateway has closed the session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A read, or a watch of the changes after a version.
pub(super) enum ReadKind {
    Read(ReadMode),
    Watch(Option<Version>),
}

/// A read of a handle, or its cancellation.
pub(super) enum ReadRequest {
    Start(
        u64,
        ReadKind,
        Bytes,
        oneshot::Sender<Result<ReadAnswer, QueryError>>,
    ),
    Cancel(u64),
}

/// The state of a client that its handles can see.
#[derive(Clone, Default)]
pub(super) struct ClientState {
    /// The gateway and its status, while one serves the client.
    pub(super) gateway: Option<(PeerId, GatewayStatus)>,
    pub(super) requires_tickets: bool,
    /// The last failure of each member since the client was last served.
    pub(super) failures: BTreeMap<PeerId, FollowEnd>,
    /// Whether each member that the catalog lists is in `failures`.
    pub(super) have_all_failed: bool,
}

impl ClientState {
    /// Returns why the client has no result.
    pub(super) fn explain(&self) -> String {
        let failures = self.failures.iter().take(FAILURES_MAX);
        let failures = Vec::from_iter(failures.map(|(peer, end)| match end {
            // The usual cause is a wrong key on this node, and not a faulty member.
            FollowEnd::Violation(reason) => format!("peer {}: {reason}", peer.short()),
            end => format!("peer {}: {end}", peer.short()),
        }));
        match (self.gateway, failures.is_empty()) {
            (_, false) => failures.join("; "),
            (Some((peer, _)), true) => format!("peer {} has not answered", peer.short()),
            (None, true) => "no member was found; check the network, the name, the kind and the \
                             secret, and that a node has opened the group and has had a leader \
                             since its last crash"
                .to_owned(),
        }
    }
}

/// The worker's side of the task that runs the stream to a gateway.
struct GatewayLink {
    peer: PeerId,
    outgoing: mpsc::UnboundedSender<ClientMessage>,
    incoming: mpsc::Receiver<Result<GatewayMessage, FollowEnd>>,
}

/// The move of a client to a better gateway.
#[derive(Default)]
struct GatewayMove {
    request: Option<BoxFuture<'static, Result<MemberLink, FollowEnd>>>,
    /// The stream to the new gateway, and the time until which it waits for the commands in flight.
    ready: Option<(MemberLink, Instant)>,
    /// The target of the last attempt, and the time before which it is not tried again.
    tried: Option<(PeerId, Instant)>,
}

pub(super) struct ClientWorker {
    queue: Arc<CommandQueue>,
    state: watch::Sender<ClientState>,
    service: Service,
    machine: ClientMachine,
    calls: PendingCalls,
    reads: BTreeMap<u64, oneshot::Sender<Result<ReadAnswer, QueryError>>>,
    search: MemberSearch,
    link: Option<GatewayLink>,
    moving: GatewayMove,
    /// The status that was last published.
    published: Option<GatewayStatus>,
    /// The reason that the handles receive when the worker ends.
    stop_reason: Stopped,
}

impl ClientWorker {
    pub(super) fn new(
        queue: Arc<CommandQueue>,
        state: watch::Sender<ClientState>,
        search: MemberSearch,
        service: Service,
    ) -> Self {
        let (groups, timeout) = (&search.target.groups, queue.command_timeout);
        let random = u64::from_le_bytes(queue.tasks.runtime().seed("client").as_chunks().0[0]);
        Self {
            machine: ClientMachine::new(
                groups.default_config().clone(),
                groups.0.local,
                timeout,
                random,
            ),
            calls: PendingCalls::new(queue.budget.clone()),
            queue,
            state,
            service,
            reads: BTreeMap::new(),
            search,
            link: None,
            moving: GatewayMove::default(),
            published: None,
            stop_reason: Stopped::ShutDown,
        }
    }

    /// Runs the client until `closing` is cancelled.
    pub(super) async fn run(
        mut self,
        mut commands: mpsc::UnboundedReceiver<Event>,
        mut reads: mpsc::UnboundedReceiver<ReadRequest>,
        closing: CancellationToken,
    ) {
        let runtime = self.queue.tasks.runtime().clone();
        let mut timer = Timer::new(runtime.clone());
        let (mut events, mut requests, mut messages) = (Vec::new(), Vec::new(), Vec::new());
        loop {
            let deadline = self.end_turn(runtime.now());
            let search = self.link.is_none().then(|| self.search.next(self.service));
            let incoming = self
                .link
                .as_mut()
                .map(|it| it.incoming.recv_many(&mut messages, RECEIVED_MAX));
            let local = async {
                crate::select! {
                    count = commands.recv_many(&mut events, INPUTS_PER_TURN_MAX) => count > 0,
                    count = reads.recv_many(&mut requests, INPUTS_PER_TURN_MAX) => count > 0,
                }
            };
            crate::select! {
                () = closing.cancelled() => break,
                _ = timer.until(deadline.map(|at| (at, "client"))) => {
                    for call in self.calls.handle_timeout(runtime.now()) {
                        self.machine.cancel(call);
                    }
                },
                found = optional(search) => match found {
                    Ok(link) => self.attach(runtime.now(), link),
                    Err((peer, end)) => self.record_failure(peer, end),
                },
                found = optional(self.moving.request.as_mut()) => {
                    self.moving.request = None;
                    self.moving.ready = found.ok().map(|link| (link, runtime.now() + DRAIN_TIMEOUT));
                },
                count = optional(incoming) => messages.extend((count == 0).then_some(Err(FollowEnd::Lost))),
                is_open = local => if !is_open { break },
            }
            let now = runtime.now();
            messages
                .drain(..)
                .for_each(|message| self.receive(now, message));
            if self.stop_reason == Stopped::Deleted {
                break;
            }
            // A steady flow of one kind of input must not starve the others.
            events
                .extend(std::iter::from_fn(|| commands.try_recv().ok()).take(INPUTS_PER_TURN_MAX));
            events.drain(..).for_each(|event| self.execute(now, event));
            requests.extend(std::iter::from_fn(|| reads.try_recv().ok()).take(INPUTS_PER_TURN_MAX));
            requests
                .drain(..)
                .for_each(|request| self.read(now, request));
        }
        // Callers read the reason as soon as their requests fail.
        self.publish_stop();
        commands.close();
        let link = self.link.take().filter(|_| self.machine.has_session());
        self.machine.stop();
        while let Ok(event) = commands.try_recv() {
            self.execute(runtime.now(), event);
        }
        let tasks = self.queue.tasks.clone();
        drop((self, reads));
        if let Some(mut link) = link
            && link.outgoing.send(ClientMessage::Close).is_ok()
        {
            let closed = async { while let Some(Ok(_)) = link.incoming.recv().await {} };
            tasks
                .timeout(CLOSE_TIMEOUT, "close a session", closed)
                .await;
        }
    }

    /// Publishes the reason why the client stops, and returns it.
    fn publish_stop(&self) -> Stopped {
        let stop = |it: &mut GroupStatus| *it = it.after_stop(self.stop_reason.clone());
        self.queue.status.send_modify(stop);
        self.stop_reason.clone()
    }

    fn execute(&mut self, now: Instant, event: Event) {
        // Handles send no other events to a client.
        if let Event::Execute {
            commands,
            cost,
            reply,
            sent,
            timeout,
            ..
        } = event
        {
            let count = commands.count() as usize;
            let first = self.calls.open((now, sent, timeout), count, cost, reply);
            if let Err(rejection) = self.machine.execute(first, commands) {
                self.reject(first, count, &rejection);
            }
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
            ReadRequest::Cancel(id) => {
                self.reads.remove(&id);
                self.machine.cancel_read(id);
            }
        }
    }

    /// Makes `link` the stream to the gateway.
    fn attach(&mut self, now: Instant, link: MemberLink) {
        let (outgoing, to_send) = mpsc::unbounded_channel();
        let (received, incoming) = mpsc::channel(RECEIVED_MAX);
        let (peer, requires_tickets) = (link.peer, link.accepted.requires_tickets);
        self.machine.attach(now, link.accepted.may_write);
        self.published = None;
        self.state
            .send_modify(|state| state.requires_tickets = requires_tickets);
        self.link = Some(GatewayLink {
            peer,
            outgoing,
            incoming,
        });
        let (target, timeout) = (
            self.search.target.clone(),
            self.search.selection.progress_timeout(peer),
        );
        self.queue.tasks.spawn(
            "stream to a gateway",
            run_link((target, timeout), link, to_send, received),
        );
    }

    fn receive(&mut self, now: Instant, message: Result<GatewayMessage, FollowEnd>) {
        let Some(peer) = self.link.as_ref().map(|link| link.peer) else {
            return;
        };
        let end = match message {
            Ok(GatewayMessage::Refused(GatewayRefusal::Deleted)) => {
                self.stop_reason = Stopped::Deleted;
                return;
            }
            Ok(GatewayMessage::Refused(refusal)) => FollowEnd::Refused(refusal),
            Err(end) => end,
            Ok(message) => {
                // A gateway that fails each time right after its status needs a backoff.
                if !matches!(message, GatewayMessage::Status(_)) && self.machine.status().is_some()
                {
                    self.search.cancel_requests();
                    self.search.selection.forgive();
                    self.state
                        .send_if_modified(|it| !std::mem::take(&mut it.failures).is_empty());
                }
                self.machine.receive(now, message);
                if !self.machine.is_unheard() || self.search.target.members() == [peer] {
                    return;
                }
                FollowEnd::Stalled
            }
        };
        let (tasks, group) = (&self.queue.tasks, &self.queue.name);
        warn_limited!(tasks, %group, gateway = %peer.short(), reason = %end, "client lost its gateway");
        self.link = None;
        self.machine.detach(now);
        self.search.selection.failed(peer);
        self.record_failure(peer, end);
    }

    fn record_failure(&self, peer: PeerId, end: FollowEnd) {
        let members = self.search.target.members();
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
        let drained_at = self.change_gateway(now);
        // New commands wait for the move. The output of a command that is resent to another gateway
        // may have been evicted.
        if drained_at.is_none() {
            for message in self.machine.poll_messages(now) {
                // If the stream has ended, the reason is in the queue of incoming messages.
                let _ = self.link.as_ref().map(|link| link.outgoing.send(message));
            }
        }
        self.publish();
        while let Some((call, outcome)) = self.machine.poll_ended() {
            self.calls.ended(call, outcome);
        }
        while let Some((id, answer)) = self.machine.poll_answer() {
            let answer = answer.map_err(|failure| match failure {
                ReadFailure::Busy => QueryError::Busy,
                ReadFailure::TimedOut => QueryError::Unreachable(self.state.borrow().explain()),
                ReadFailure::Invalid(reason) => QueryError::Invalid(reason),
            });
            // The caller may have dropped its future.
            let _ = self.reads.remove(&id).map(|reply| reply.send(answer));
        }
        let deadlines = [
            drained_at.or(self.machine.poll_timeout()),
            self.calls.poll_timeout(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Connects to a better gateway while the current one continues to serve. The leader saves a
    /// hop for each command. Returns the time until which the move waits for the commands in
    /// flight.
    fn change_gateway(&mut self, now: Instant) -> Option<Instant> {
        let (moving, current) = (&mut self.moving, self.link.as_ref().map(|link| link.peer));
        if let Some((link, until)) = moving.ready.take() {
            if current.is_some() && self.machine.has_sent() && now < until {
                moving.ready = Some((link, until));
                return Some(until);
            }
            self.attach(now, link);
            return None;
        }
        let is_new =
            |peer: &PeerId| (moving.tried).is_none_or(|(it, until)| it != *peer || now >= until);
        let target = match current.is_some() && self.machine.poll_return(now) {
            true => self.search.target.members().first().copied(),
            false => self.machine.preferred_gateway().filter(is_new),
        };
        if let Some(peer) = target.filter(|it| Some(*it) != current && moving.request.is_none()) {
            moving.tried = Some((peer, now + MOVE_INTERVAL));
            let service = Service::Gateway {
                allows_stale: false,
            };
            let request = (self.search.target.clone()).connect(peer, service, Duration::ZERO);
            moving.request = Some(Box::pin(request));
        }
        None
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
        let gateway = self.link.as_ref().map(|link| link.peer).zip(status);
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

/// Sends and receives on the stream to a gateway, until the stream fails or the worker leaves it.
async fn run_link(
    (target, timeout): (ClientTarget, Duration),
    mut link: MemberLink,
    mut outgoing: mpsc::UnboundedReceiver<ClientMessage>,
    incoming: mpsc::Sender<Result<GatewayMessage, FollowEnd>>,
) {
    let (sender, receiver) = (&mut link.sender, &mut link.receiver);
    let send = async {
        let mut messages = Vec::new();
        while outgoing.recv_many(&mut messages, INPUTS_PER_TURN_MAX).await > 0 {
            let queued = messages
                .drain(..)
                .try_for_each(|message| queue(sender, &message));
            if queued.is_err() || sender.flush().await.is_err() {
                // The gateway may have sent a refusal, which the other half reports.
                incoming.closed().await;
            }
        }
    };
    let receive = async {
        let mut batch = 0;
        loop {
            // A message that has already arrived needs neither a timer nor the failure detector.
            let arrived = (batch > 0)
                .then(|| receive(receiver).now_or_never())
                .flatten();
            batch = arrived.as_ref().map_or(RECEIVED_MAX, |_| batch - 1);
            let message = match arrived {
                Some(message) => message.map_err(|_| FollowEnd::Lost),
                None => target.receive(timeout, receiver).await,
            };
            let has_ended = message.is_err();
            if incoming.send(message).await.is_err() || has_ended {
                return;
            }
        }
    };
    crate::select! {
        () = send => {},
        () = receive => {},
    }
}
