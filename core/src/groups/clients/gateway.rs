//! Drives the gateway's side of the stream of one client.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::Either;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_consensus::clients::{
    ClientId, ClientMessage, ClientStream, GatewayHealth, GatewayMessage, GatewayRefusal,
};
use smalti_consensus::{Batch, Sequence};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::server::{ClientProtocol, queue, receive};
use crate::connections::LinkError;
use crate::connections::link::{LinkReceiver, LinkSender};
use crate::groups::api::service::{QueuedResult, ReadOutput, ResultSender};
use crate::groups::worker::inbox::{ClientEvent, Event};
use crate::groups::{
    ClientService, ClientWatches, CommandQueue, CommandRefusal, Groups, QueryError, ReadAnswer,
    ReadContext, ServiceError, ServiceResult, WatchEvent,
};
use crate::task::optional;
use crate::task::timer::Timer;

/// The budget for the messages of one client in the queue of the member, in KiB.
const QUEUED_KIB_MAX: usize = 1_024;

/// The maximum number of messages from each source in one turn.
const MESSAGES_PER_TURN_MAX: usize = 1_024;

/// The delay after which a linearizable read is repeated if the member has too many.
const BUSY_DELAY: Duration = Duration::from_millis(20);

/// Checks that this node can be a gateway of `group`.
pub(super) fn check_health(
    groups: &Groups,
    group: GroupId,
    allows_stale: bool,
) -> Result<(), GatewayRefusal> {
    if groups.is_passive(group) {
        return Err(GatewayRefusal::Passive);
    }
    let status = groups.status_of(group).ok_or(GatewayRefusal::Unavailable)?;
    // A member that lacks some events, or cannot decode some values, still applies commands.
    let is_usable = status.generation.is_some() && status.stopped.is_none();
    (is_usable && (status.flags.is_current || allows_stale))
        .then_some(())
        .ok_or(GatewayRefusal::Unavailable)
}

/// A client whose request a member has accepted.
#[derive(Clone, Copy)]
pub(super) struct AcceptedClient {
    pub(super) id: ClientId,
    pub(super) peer: PeerId,
    pub(super) group: GroupId,
    pub(super) may_write: bool,
    /// Whether the client also accepts a member without a leader.
    pub(super) allows_stale: bool,
}

/// The stream of one client, which is registered with the member until it is dropped.
pub(super) struct GatewayStream {
    groups: Groups,
    group: GroupId,
    allows_stale: bool,
    member: Arc<CommandQueue>,
    service: Arc<dyn ClientService>,
    id: ClientId,
    may_write: bool,
    reports: mpsc::UnboundedReceiver<GatewayMessage>,
    budget: Arc<Semaphore>,
    machine: ClientStream,
    /// The reads that wait or have long results. Each of them has a task.
    running: BTreeMap<u64, DropGuard>,
    results: (ResultSender, mpsc::Receiver<QueuedResult>),
    watches: Option<Box<dyn ClientWatches>>,
}

impl GatewayStream {
    pub(super) fn new(
        groups: &Groups,
        member: &CommandQueue,
        service: Arc<dyn ClientService>,
        client: AcceptedClient,
    ) -> Self {
        let AcceptedClient {
            id,
            peer,
            group,
            may_write,
            allows_stale,
        } = client;
        let (messages, reports) = mpsc::unbounded_channel();
        let connected = ClientEvent::Connected {
            peer,
            may_write,
            messages,
        };
        // If the member has stopped, `reports` ends.
        member.send_event(Event::Client(id, connected));
        Self {
            groups: groups.clone(),
            group,
            allows_stale,
            machine: ClientStream::new(member.tasks.runtime().now(), service.window_growth()),
            // A lagging gateway must fail within the query timeout, so that its client fails over.
            member: member.with_timeout(Duration::ZERO),
            service,
            id,
            may_write,
            reports,
            budget: Arc::new(Semaphore::new(QUEUED_KIB_MAX)),
            running: BTreeMap::new(),
            results: ResultSender::channel(),
            watches: None,
        }
    }

    /// Serves the client until this member cannot continue, and returns the reason. `charge`
    /// receives the number of buffered bytes.
    pub(super) async fn run(
        mut self,
        sender: &mut LinkSender<ClientProtocol>,
        receiver: &mut LinkReceiver<ClientProtocol>,
        charge: impl Fn(usize),
    ) -> Result<GatewayRefusal, LinkError> {
        let runtime = self.member.tasks.runtime().clone();
        let mut timer = Timer::new(runtime.clone());
        let mut reports = Vec::new();
        let mut confirmation = None;
        loop {
            if self.machine.start_confirmation() {
                let groups = self.groups.clone();
                let member = self.member.clone();
                confirmation = Some(Box::pin(catch_up(groups, member)));
            }
            if let Some(refusal) = self.send_available(sender)? {
                return Ok(refusal);
            }
            let unsent = sender.unsent();
            charge(unsent + receiver.buffered() + self.machine.cost());
            let has_room = self.machine.has_room(unsent);
            let accepts = self.machine.accepts_messages();
            let parts = &mut self.results.1;
            let watches = &mut self.watches;
            let produced = poll_fn(|cx| match (parts.poll_recv(cx), &mut *watches) {
                (Poll::Pending, Some(watches)) => watches.poll(cx).map(Either::Right),
                (result, _) => result.map(Either::Left),
            });
            crate::select! {
                flushed = optional((unsent > 0).then(|| sender.flush())) => {
                    flushed?;
                    self.machine.flushed();
                },
                _ = timer.until(Some((self.machine.poll_timeout(), "health of a gateway"))) => {
                    let health = self.health();
                    let now = runtime.now();
                    let unsent = sender.unsent();
                    let buffered = receiver.buffered();
                    if let Err(refusal) = self.machine.check(now, health, unsent, buffered) {
                        return Ok(refusal);
                    }
                    self.watches.iter_mut().for_each(|watches| watches.request_progress());
                },
                count = self.reports.recv_many(&mut reports, MESSAGES_PER_TURN_MAX) => {
                    if count == 0 {
                        return Ok(GatewayRefusal::Unavailable);
                    }
                    let now = runtime.now();
                    reports.drain(..).for_each(|report| self.machine.push_report(now, report));
                },
                is_confirmed = optional(confirmation.as_mut()) => {
                    // After a failure, the client repeats its reads at another member.
                    if !is_confirmed {
                        return Ok(GatewayRefusal::Unavailable);
                    }
                    confirmation = None;
                    self.machine.confirmed();
                },
                first = optional(accepts.then(|| receive(receiver))) => {
                    let mut next = Some(first);
                    let now = runtime.now();
                    for count in 1..=MESSAGES_PER_TURN_MAX {
                        let message = next.take().transpose()?;
                        let Some(message) = message else { break };
                        self.machine.receive(now, &message)
                            .map_err(|it| receiver.violation(LinkError::Violation(it.to_owned())))?;
                        if let Some(refusal) = self.handle(message).await {
                            return Ok(refusal);
                        }
                        if count < MESSAGES_PER_TURN_MAX {
                            next = receive(receiver).now_or_never();
                        }
                    }
                },
                next = optional(has_room.then_some(produced)) => match next {
                    Either::Left(result) => result.into_iter().for_each(|(it, _permit)| self.push_result(it)),
                    Either::Right(event) => self.push_watch_event(event),
                },
            }
        }
    }

    fn health(&self) -> GatewayHealth {
        let status = self.member.status.get();
        GatewayHealth {
            refusal: check_health(&self.groups, self.group, self.allows_stale).err(),
            // The published index does not advance while a value is undecodable.
            applied: match status.undecodable_values {
                0 => status.applied,
                _ => status.committed,
            },
            committed: status.committed,
        }
    }

    /// Queues all messages for which the stream has room, so that they share packets. Returns the
    /// reason if the stream must end.
    fn send_available(
        &mut self,
        sender: &mut LinkSender<ClientProtocol>,
    ) -> Result<Option<GatewayRefusal>, LinkError> {
        // The sources take turns, and each of them is tried once more after the last result.
        let mut empty = 0;
        let now = self.member.tasks.runtime().now();
        for source in (0..3).cycle() {
            while let Some(message) = self.machine.poll_message(now, sender.unsent()) {
                match message {
                    GatewayMessage::Refused(refusal) => return Ok(Some(refusal)),
                    message => queue(sender, &message)?,
                }
            }
            if empty == 3 || !self.machine.has_room(sender.unsent()) {
                break;
            }
            let produced = match source {
                0 => self
                    .machine
                    .next_read()
                    .map(|(id, query)| self.read(id, query)),
                1 => self
                    .results
                    .1
                    .try_recv()
                    .ok()
                    .map(|(it, _permit)| self.push_result(it)),
                _ => {
                    let cx = &mut Context::from_waker(Waker::noop());
                    match self.watches.as_mut().map(|watches| watches.poll(cx)) {
                        Some(Poll::Ready(event)) => Some(event),
                        _ => None,
                    }
                    .map(|event| self.push_watch_event(event))
                }
            };
            empty = produced.map_or(empty + 1, |()| 0);
        }
        Ok(None)
    }

    fn push_result(&mut self, message: GatewayMessage) {
        if let GatewayMessage::Answered(id, _) = message {
            self.running.remove(&id);
        }
        self.machine.push_result(message);
    }

    fn push_answer(&mut self, id: u64, answer: Result<ReadAnswer, ServiceError>) {
        let result = answer.map(|ReadAnswer { version, parts }| {
            for part in parts {
                self.machine.push_result(GatewayMessage::Part(id, part));
            }
            version
        });
        self.machine.push_result(end_of(id, result));
    }

    fn push_watch_event(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Answer(id, answer) => self.push_answer(id, Ok(answer)),
            WatchEvent::Reached(id, version) => {
                let message = GatewayMessage::Reached(id, version);
                self.machine.push_result(message);
            }
            WatchEvent::Progress(version) => self.machine.push_progress(version),
        }
    }

    /// Passes on a message of the client. Returns the reason if the stream must end.
    async fn handle(&mut self, message: ClientMessage) -> Option<GatewayRefusal> {
        let mut kib = 1;
        match &message {
            ClientMessage::Read { .. } | ClientMessage::Received(_) => return None,
            ClientMessage::Watch { id, keys, since } => {
                self.watches = self.watches.take().or_else(|| self.service.watches());
                let watches = self.watches.as_mut().ok_or(ServiceError::Unavailable);
                if let Err(error) = watches.and_then(|it| it.add(*id, keys, *since)) {
                    self.push_answer(*id, Err(error));
                }
                return None;
            }
            ClientMessage::Target(id, version) => {
                if let Some(watches) = &mut self.watches {
                    watches.set_target(*id, *version);
                }
                return None;
            }
            ClientMessage::Cancel(id) => {
                self.running.remove(id);
                self.watches
                    .iter_mut()
                    .for_each(|watches| watches.remove(*id));
                return None;
            }
            ClientMessage::Submit(batch) => match self.find_refused(batch) {
                Some((_, CommandRefusal::Lossy)) => return Some(GatewayRefusal::Lossy),
                Some((sequence, CommandRefusal::Invalid(reason))) => {
                    let invalid = GatewayMessage::Invalid(batch.session, sequence, reason.into());
                    self.machine
                        .push_report(self.member.tasks.runtime().now(), invalid);
                    return None;
                }
                None => {
                    kib = batch
                        .commands
                        .len_bytes()
                        .div_ceil(1_024)
                        .clamp(1, QUEUED_KIB_MAX);
                }
            },
            ClientMessage::Attach { .. }
            | ClientMessage::Open(_)
            | ClientMessage::Probe(_)
            | ClientMessage::Close => {}
        }
        let end = (message == ClientMessage::Close).then_some(GatewayRefusal::Unavailable);
        if let Ok(budget) = self.budget.clone().acquire_many_owned(kib as u32).await {
            let event = ClientEvent::Message(message, budget);
            self.member.send_event(Event::Client(self.id, event));
        }
        end
    }

    /// Safety: a member stops at a key or a command that it cannot decode. A member with the wrong
    /// types stops before it writes, because it cannot read the log, but a client never reads it.
    fn find_refused(&self, batch: &Batch) -> Option<(Sequence, CommandRefusal)> {
        if !self.may_write || mutant!(self.groups.default_config(), InvalidCommandForwarded) {
            return None;
        }
        let versions = *self.member.version_limit.lock().ignore_poison();
        let mut commands = batch.commands.iter().zip(0..);
        commands.find_map(|(command, offset)| {
            let refusal = self.service.check(command?, versions).err()?;
            if matches!(refusal, CommandRefusal::Lossy)
                && mutant!(self.groups.default_config(), LossyCommandForwarded)
            {
                return None;
            }
            Some((Sequence(batch.first.0.saturating_add(offset)), refusal))
        })
    }

    /// Answers a read immediately if possible, and otherwise starts a task for it.
    fn read(&mut self, id: u64, query: Bytes) {
        if let Some(answer) = self.service.read_now(&query).transpose() {
            return self.push_answer(id, answer);
        }
        let cancelled = CancellationToken::new();
        self.running.insert(id, cancelled.clone().drop_guard());
        let groups = self.groups.clone();
        let member = self.member.clone();
        let service = self.service.clone();
        let results = self.results.0.clone();
        let may_write = self.may_write;
        let read = async move {
            let output = ReadOutput::Remote(id, results.clone());
            let mut context = ReadContext {
                groups: &groups,
                queue: &member,
                may_write,
                output,
            };
            let result = service.read(&query, &mut context).await;
            // The stream may have ended.
            let _ = results.messages.send((end_of(id, result), None)).await;
        };
        self.member.tasks.spawn("read for a client", async move {
            cancelled.run_until_cancelled(read).await;
        });
    }
}

impl Drop for GatewayStream {
    fn drop(&mut self) {
        self.member
            .send_event(Event::Client(self.id, ClientEvent::Disconnected));
    }
}

/// Returns the message that ends the read `id`.
fn end_of(id: u64, result: ServiceResult) -> GatewayMessage {
    match result {
        Ok(version) => GatewayMessage::Answered(id, Ok(version)),
        Err(ServiceError::Invalid(reason)) => GatewayMessage::Answered(id, Err(reason.into())),
        // The client repeats its reads at another member.
        Err(ServiceError::Unavailable) => GatewayMessage::Refused(GatewayRefusal::Unavailable),
    }
}

/// Performs a linearizable read, and returns whether it has succeeded.
async fn catch_up(groups: Groups, member: Arc<CommandQueue>) -> bool {
    loop {
        match member.catch_up().await {
            Err(QueryError::Busy) => groups.sleep(BUSY_DELAY, "read for a client").await,
            result => return result.is_ok(),
        }
    }
}
