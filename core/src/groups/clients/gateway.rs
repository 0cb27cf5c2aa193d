//! A gateway's side of the stream of one client.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_consensus::clients::{
    Applied, ClientId, ClientMessage, FRAGMENT_LEN, GatewayMessage, GatewayRefusal, IDLE_INTERVAL,
    MESSAGE_LEN_MAX, READ_WINDOW, READS_MAX,
};
use smalti_consensus::{Batch, Index, Sequence};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::event_server::OFFLINE_TIMEOUT;
use super::server::{ClientProtocol, queue, receive};
use crate::connections::LinkError;
use crate::connections::link::{LinkReceiver, LinkSender};
use crate::groups::api::service::{ReadOutput, ResultSender};
use crate::groups::worker::inbox::{ClientEvent, Event};
use crate::groups::{ClientService, CommandQueue, Groups, QueryError, ReadContext, ServiceError};
use crate::task::optional;
use crate::task::timer::Timer;

/// The number of consecutive idle intervals for which a client may accept no data. It limits how
/// long a read retains an old version of the state.
const STALLED_INTERVALS_MAX: u32 = 30;

/// The budget for the messages of one client in the queue of the member, in KiB.
const QUEUED_KIB_MAX: usize = 1_024;

/// The estimated memory of a running read in bytes, in addition to its query.
const READ_OVERHEAD: usize = 2 << 10;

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
    // A log that lacks some of its events still accepts commands.
    let is_current = status.is_online || !status.missing_events.is_empty();
    let is_usable = status.generation.is_some() && status.stopped.is_none();
    (is_usable && (is_current || allows_stale))
        .then_some(())
        .ok_or(GatewayRefusal::Unavailable)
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
    /// The running reads, each with its cost in bytes.
    reads: BTreeMap<u64, (DropGuard, usize)>,
    read_bytes: usize,
    /// The id of a read, and the unsent rest of its current part.
    part: Option<(u64, Bytes)>,
    /// The number of sent bytes of results that the client has not reported yet.
    in_flight: usize,
    /// The number of consecutive idle intervals in which the client has accepted no data.
    stalls: u32,
}

impl GatewayStream {
    pub(super) fn new(
        groups: &Groups,
        (group, allows_stale): (GroupId, bool),
        (member, service): (Arc<CommandQueue>, Arc<dyn ClientService>),
        (id, peer, may_write): (ClientId, PeerId, bool),
    ) -> Self {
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
            member,
            service,
            id,
            may_write,
            reports,
            budget: Arc::new(Semaphore::new(QUEUED_KIB_MAX)),
            reads: BTreeMap::new(),
            read_bytes: 0,
            part: None,
            in_flight: 0,
            stalls: 0,
        }
    }

    /// Serves the client until this member cannot continue, and returns the reason. `charge`
    /// receives the number of buffered bytes.
    pub(super) async fn run(
        mut self,
        (sender, receiver): (
            &mut LinkSender<ClientProtocol>,
            &mut LinkReceiver<ClientProtocol>,
        ),
        charge: impl Fn(usize),
    ) -> Result<GatewayRefusal, LinkError> {
        let runtime = self.member.tasks.runtime().clone();
        let (results, mut parts) = ResultSender::channel();
        let (mut timer, mut check_at) =
            (Timer::new(runtime.clone()), runtime.now() + IDLE_INTERVAL);
        // The applied index, the commit index and the unsent bytes at the last check.
        let (mut progress, mut unsent_before) = ((Index::ZERO, Index::ZERO), 0);
        let mut messages = Vec::new();
        loop {
            while let Some(fragment) = self.next_fragment() {
                queue(sender, &fragment)?;
            }
            let unsent = sender.unsent();
            let has_room = self.in_flight < READ_WINDOW && unsent < READ_WINDOW;
            charge(unsent + receiver.buffered() + self.read_bytes);
            crate::select! {
                flushed = optional((unsent > 0).then(|| sender.flush())) => {
                    flushed?;
                    unsent_before = 0;
                },
                _ = timer.until(Some((check_at, "health of a gateway"))) => {
                    let status = self.member.status.get();
                    // A member that cannot apply still answers the failure detector.
                    let (applied, committed) = std::mem::replace(&mut progress, (status.applied, status.committed));
                    let is_stuck = status.applied == applied && applied < committed;
                    let before = std::mem::replace(&mut unsent_before, sender.unsent());
                    let is_unread = before > 0 && sender.unsent() >= before;
                    self.stalls = if is_unread || self.in_flight >= READ_WINDOW { self.stalls + 1 } else { 0 };
                    messages.push(match check_health(&self.groups, self.group, self.allows_stale) {
                        Err(refusal) => GatewayMessage::Refused(refusal),
                        Ok(()) if is_stuck || self.stalls > STALLED_INTERVALS_MAX => {
                            GatewayMessage::Refused(GatewayRefusal::Unavailable)
                        }
                        Ok(()) => GatewayMessage::Idle,
                    });
                    check_at = runtime.now() + IDLE_INTERVAL;
                },
                count = self.reports.recv_many(&mut messages, 1_024) => if count == 0 {
                    return Ok(GatewayRefusal::Unavailable);
                },
                mut result = optional(has_room.then(|| parts.recv())) => {
                    // Take all results that fit into the window, so that they share packets.
                    while let Some((message, _permit)) = result {
                        match message {
                            GatewayMessage::Part(id, part) => self.part = Some((id, part)),
                            end => messages.push(end),
                        }
                        messages.extend(std::iter::from_fn(|| self.next_fragment()));
                        result = (self.in_flight < READ_WINDOW).then(|| parts.try_recv().ok()).flatten();
                    }
                },
                message = receive(receiver) => {
                    messages.extend(self.handle(message?, &results).await.map_err(|it| receiver.violation(it))?);
                },
            }
            for mut message in messages.drain(..) {
                match &mut message {
                    GatewayMessage::Refused(refusal) => return Ok(*refusal),
                    // A partitioned member would otherwise keep its clients waiting.
                    GatewayMessage::Status(status) if status.leader.is_none() => {
                        check_at = check_at.min(runtime.now() + OFFLINE_TIMEOUT);
                    }
                    GatewayMessage::Answered(id, _) => self.end_read(*id),
                    GatewayMessage::Applied(Applied::Ended { outputs, .. }) => {
                        // Only a single output can be too large, and the client reports it as lost.
                        let len = outputs
                            .iter()
                            .flat_map(|it| it.iter().flatten())
                            .map(<[u8]>::len);
                        if len.sum::<usize>() > MESSAGE_LEN_MAX - (64 << 10) {
                            *outputs = None;
                        }
                    }
                    _ => {}
                }
                queue(sender, &message)?;
            }
        }
    }

    /// Returns the next bytes of the current part, if the window has room.
    fn next_fragment(&mut self) -> Option<GatewayMessage> {
        let (id, mut rest) = self.part.take_if(|_| self.in_flight < READ_WINDOW)?;
        let bytes = rest.split_to(rest.len().min(FRAGMENT_LEN));
        self.in_flight += bytes.len();
        if rest.is_empty() {
            return Some(GatewayMessage::Part(id, bytes));
        }
        self.part = Some((id, rest));
        Some(GatewayMessage::Fragment(bytes))
    }

    /// Handles a message of the client, and returns the immediate reply if there is one.
    async fn handle(
        &mut self,
        message: ClientMessage,
        results: &ResultSender,
    ) -> Result<Option<GatewayMessage>, LinkError> {
        let mut kib = 1;
        match &message {
            ClientMessage::Read { id, .. }
                if self.reads.len() >= READS_MAX || self.reads.contains_key(id) =>
            {
                return Err(LinkError::Violation(
                    "too many reads, or a repeated read".to_owned(),
                ));
            }
            ClientMessage::Read {
                id,
                is_strong,
                query,
            } => {
                self.start_read((*id, *is_strong), query.clone(), results.clone());
                return Ok(None);
            }
            ClientMessage::Cancel(id) => {
                self.end_read(*id);
                return Ok(None);
            }
            ClientMessage::Received(bytes) => {
                (self.in_flight, self.stalls) = (self.in_flight.saturating_sub(*bytes), 0);
                return Ok(None);
            }
            ClientMessage::Submit(batch) => {
                if let Some(invalid) = self.find_invalid(batch) {
                    return Ok(Some(invalid));
                }
                kib = batch
                    .commands
                    .len_bytes()
                    .div_ceil(1_024)
                    .clamp(1, QUEUED_KIB_MAX);
            }
            ClientMessage::Attach { .. } | ClientMessage::Open(_) | ClientMessage::Probe(_) => {}
        }
        if let Ok(budget) = self.budget.clone().acquire_many_owned(kib as u32).await {
            (self.member).send_event(Event::Client(
                self.id,
                ClientEvent::Message(message, budget),
            ));
        }
        Ok(None)
    }

    /// Safety: a member stops at a key or a command that it cannot decode. A member with the wrong
    /// types stops before it writes, because it cannot read the log, but a client never reads it.
    fn find_invalid(&self, batch: &Batch) -> Option<GatewayMessage> {
        if !self.may_write || mutant!(self.groups.default_config(), InvalidCommandForwarded) {
            return None;
        }
        batch
            .commands
            .iter()
            .zip(0..)
            .find_map(|(command, offset)| {
                let reason = self.service.check(command?).err()?;
                let sequence = Sequence(batch.first.0.saturating_add(offset));
                Some(GatewayMessage::Invalid(batch.session, sequence, reason))
            })
    }

    fn start_read(&mut self, (id, is_strong): (u64, bool), query: Bytes, results: ResultSender) {
        let (cancelled, cost) = (CancellationToken::new(), READ_OVERHEAD + query.len());
        self.reads
            .insert(id, (cancelled.clone().drop_guard(), cost));
        self.read_bytes += cost;
        let (groups, member, service) = (
            self.groups.clone(),
            self.member.clone(),
            self.service.clone(),
        );
        let may_write = self.may_write;
        let read = async move {
            let output = ReadOutput::Remote(id, results.clone());
            let mut context = ReadContext {
                groups: &groups,
                queue: &member,
                may_write,
                output,
            };
            let result = match !is_strong || catch_up(&groups, &member).await {
                true => service.read(&query, &mut context).await,
                false => Err(ServiceError::Unavailable),
            };
            let message = match result {
                Ok(version) => GatewayMessage::Answered(id, Ok(version)),
                Err(ServiceError::Invalid(reason)) => GatewayMessage::Answered(id, Err(reason)),
                // The client repeats its reads at another member.
                Err(ServiceError::Unavailable) => {
                    GatewayMessage::Refused(GatewayRefusal::Unavailable)
                }
            };
            // The stream may have ended.
            let _ = results.messages.send((message, None)).await;
        };
        self.member.tasks.spawn("read for a client", async move {
            cancelled.run_until_cancelled(read).await;
        });
    }

    fn end_read(&mut self, id: u64) {
        self.read_bytes -= self.reads.remove(&id).map_or(0, |(_, cost)| cost);
    }
}

impl Drop for GatewayStream {
    fn drop(&mut self) {
        (self.member).send_event(Event::Client(self.id, ClientEvent::Disconnected));
    }
}

/// Performs a linearizable read, and returns whether it has succeeded.
async fn catch_up(groups: &Groups, member: &CommandQueue) -> bool {
    loop {
        match member.catch_up().await {
            Err(QueryError::Busy) => groups.sleep(BUSY_DELAY, "read for a client").await,
            result => return result.is_ok(),
        }
    }
}
