//! Drives the gateway's side of the link of one client.

use std::collections::{BTreeMap, VecDeque};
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
    ClientId, ClientMessage, ClientOpening, ClientStream, ClientTraffic, GatewayHealth,
    GatewayMessage, GatewayRefusal, LinkNumber, RESULT_STREAMS, ResultParts, StreamBacklog,
};
use smalti_consensus::entries::{Batch, SessionId};
use smalti_consensus::ids::Sequence;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::results::{ResultInbox, ResultPaths, ResultWriter, ShortResult, end_of};
use crate::connections::link::{Link, LinkReceiver, LinkSender};
use crate::connections::{ConnectionGuard, LinkError};
use crate::groups::member::inbox::{ClientEvent, Event, MemberInbox};
use crate::groups::member::service::ReadOutput;
use crate::groups::node::client_links::{ClientProtocol, queue, receive};
use crate::groups::{
    ClientService, ClientWatches, CommandRefusal, Groups, QueryError, ReadAnswer, ReadContext,
    ServiceError, WatchEvent,
};
use crate::runtime::coop::cooperate;
use crate::task::optional;
use crate::task::timer::Timer;

/// The budget for the messages of one client in the queue of the member, in KiB.
const QUEUED_KIB_MAX: usize = 1_024;

/// The maximum number of messages from each source in one turn.
const MESSAGES_PER_TURN_MAX: usize = 1_024;

/// The maximum number of invalid commands that are reported for one batch.
const INVALID_REPORTS_MAX: usize = 4_096;

/// The delay after which a linearizable read is repeated if the member has too many.
const BUSY_DELAY: Duration = Duration::from_millis(20);

/// Checks that this node can be a gateway of `group`.
pub(super) fn check_health(
    groups: &Groups,
    group: GroupId,
    allows_stale: bool,
) -> Result<(), GatewayRefusal> {
    let member = groups
        .table()
        .find(group)
        .ok_or(GatewayRefusal::Unavailable)?;
    if member.is_passive {
        return Err(GatewayRefusal::Passive);
    }
    let status = member.live_status().ok_or(GatewayRefusal::Unavailable)?;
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

/// The streams that a gateway opens for a client.
pub(super) struct GatewayStreams {
    pub(super) reads: Link<ClientProtocol>,
    pub(super) results: VecDeque<LinkSender<ClientProtocol>>,
}

impl GatewayStreams {
    /// Opens the streams of the link `number`, on the connection of its request.
    pub(super) async fn open(
        guard: &ConnectionGuard,
        number: LinkNumber,
    ) -> Result<Self, LinkError> {
        let mut reads = guard.open::<ClientProtocol>().await?;
        reads.send(&ClientOpening::Reads(number)).await?;
        let mut results = VecDeque::new();
        for _ in 0..RESULT_STREAMS {
            let (mut sender, _) = guard.open::<ClientProtocol>().await?.split();
            sender.send(&ClientOpening::Results(number)).await?;
            results.push_back(sender);
        }
        Ok(Self { reads, results })
    }
}

/// Both halves of a stream on which the client sends.
pub(super) struct StreamHalves<'a> {
    pub(super) sender: &'a mut LinkSender<ClientProtocol>,
    pub(super) receiver: &'a mut LinkReceiver<ClientProtocol>,
}

/// The link of one client, which is registered with the member until it is dropped.
pub(super) struct GatewayStream {
    groups: Groups,
    group: GroupId,
    allows_stale: bool,
    inbox: MemberInbox,
    service: Arc<dyn ClientService>,
    id: ClientId,
    may_write: bool,
    reports: mpsc::UnboundedReceiver<GatewayMessage>,
    budget: Arc<Semaphore>,
    machine: ClientStream,
    /// The reads that wait or have long results. Each of them has a task.
    running: BTreeMap<u64, CancellationToken>,
    /// Cancels all tasks, including those that only have to send the end of a long result.
    closed: CancellationToken,
    paths: Arc<ResultPaths>,
    results: ResultInbox,
    watches: Option<Box<dyn ClientWatches>>,
    /// The highest command that has been reported as invalid.
    last_invalid: Option<CommandNumber>,
    /// Whether reports of invalid commands are unsent. No command is read meanwhile, because the
    /// reports can be much larger than their commands.
    is_reporting_invalid: bool,
}

/// Identifies a command of a client.
#[derive(Clone, Copy)]
struct CommandNumber {
    session: SessionId,
    sequence: Sequence,
}

impl GatewayStream {
    pub(super) fn new(
        groups: &Groups,
        inbox: MemberInbox,
        service: Arc<dyn ClientService>,
        client: AcceptedClient,
        result_streams: VecDeque<LinkSender<ClientProtocol>>,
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
        inbox.send(Event::Client(id, connected));
        let (paths, results) = ResultPaths::new(result_streams);
        Self {
            groups: groups.clone(),
            group,
            allows_stale,
            machine: ClientStream::new(inbox.queue.tasks.runtime().now()),
            inbox,
            service,
            id,
            may_write,
            reports,
            budget: Arc::new(Semaphore::new(QUEUED_KIB_MAX)),
            running: BTreeMap::new(),
            closed: CancellationToken::new(),
            paths,
            results,
            watches: None,
            last_invalid: None,
            is_reporting_invalid: false,
        }
    }

    /// Serves the client until this member cannot continue, and returns the reason. `charge`
    /// receives the number of buffered bytes.
    pub(super) async fn run(
        mut self,
        commands: StreamHalves<'_>,
        mut reads: Link<ClientProtocol>,
        charge: impl Fn(usize),
    ) -> Result<GatewayRefusal, LinkError> {
        let (sender, receiver) = reads.halves();
        let reads = StreamHalves { sender, receiver };
        let runtime = self.inbox.queue.tasks.runtime().clone();
        let mut timer = Timer::new(runtime.clone());
        let mut reports = Vec::new();
        let mut confirmation = None;
        loop {
            if self.machine.start_confirmation() {
                confirmation = Some(Box::pin(catch_up(self.inbox.clone())));
            }
            if let Some(refusal) = self.send_queued(ClientTraffic::Commands, commands.sender)? {
                return Ok(refusal);
            }
            if let Some(refusal) = self.send_results(reads.sender).await? {
                return Ok(refusal);
            }
            let unsent_reports = commands.sender.unsent();
            let unsent_results = reads.sender.unsent();
            let unsent = unsent_reports + unsent_results;
            if unsent == 0 {
                self.machine.flushed();
            }
            let incomplete = commands.receiver.buffered() + reads.receiver.buffered();
            charge(unsent + incomplete + self.machine.cost());
            let has_room = self.machine.has_room(unsent_results);
            self.is_reporting_invalid &= unsent_reports > 0;
            let accepts = self.machine.accepts_commands() && !self.is_reporting_invalid;
            let short = &mut self.results.short;
            let mut watches = self.watches.as_mut();
            let len_max = self.machine.answer_len_max();
            let produced = poll_fn(|cx| match (short.poll_recv(cx), &mut watches) {
                (Poll::Pending, Some(watches)) => watches.poll(cx, len_max).map(Either::Right),
                (result, _) => result.map(Either::Left),
            });
            let flushed = async {
                crate::select! {
                    it = optional((unsent_reports > 0).then(|| commands.sender.flush())) => it,
                    it = optional((unsent_results > 0).then(|| reads.sender.flush())) => it,
                }
            };
            let mut ended = None;
            let mut command = None;
            let mut read = None;
            let received = async {
                crate::select! {
                    id = self.results.ended.recv() => ended = id,
                    first = optional(accepts.then(|| receive(commands.receiver))) => {
                        command = Some(first?);
                    },
                    first = receive(reads.receiver) => read = Some(first?),
                }
                Ok::<_, LinkError>(())
            };
            crate::select! {
                flushed = flushed => flushed?,
                _ = timer.until(Some((self.machine.poll_timeout(), "health of a gateway"))) => {
                    let backlog = StreamBacklog {
                        unsent: commands.sender.unsent() + reads.sender.unsent(),
                        incomplete: commands.receiver.buffered() + reads.receiver.buffered(),
                        is_sending_long: self.paths.is_sending_long(),
                        long_messages: self.paths.long_messages(),
                    };
                    let health = self.health();
                    if let Err(refusal) = self.machine.check(runtime.now(), health, backlog) {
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
                received = received => received?,
                next = optional(has_room.then_some(produced)) => match next {
                    Either::Left(result) => result.into_iter().for_each(|it| self.push_result(it)),
                    Either::Right(event) => self.push_watch_event(event),
                },
            }
            ended.into_iter().for_each(|id| self.end(id));
            // A steady flow of commands must not starve the reads.
            let has_received = command.is_some() || read.is_some();
            if command.is_some()
                && let Some(end) = self
                    .receive(ClientTraffic::Commands, commands.receiver, command)
                    .await?
            {
                return Ok(end);
            }
            if has_received
                && let Some(end) = self
                    .receive(ClientTraffic::Reads, reads.receiver, read)
                    .await?
            {
                return Ok(end);
            }
        }
    }

    /// Handles `first` and the messages that have arrived after it. Returns the reason if the link
    /// must end.
    async fn receive(
        &mut self,
        traffic: ClientTraffic,
        receiver: &mut LinkReceiver<ClientProtocol>,
        mut first: Option<ClientMessage>,
    ) -> Result<Option<GatewayRefusal>, LinkError> {
        for _ in 0..MESSAGES_PER_TURN_MAX {
            let next = first
                .take()
                .map(Ok)
                .or_else(|| receive(receiver).now_or_never());
            let Some(message) = next.transpose()? else {
                break;
            };
            while let Ok(id) = self.results.ended.try_recv() {
                self.end(id);
            }
            let received = self.machine.receive(traffic, &message);
            received.map_err(|it| receiver.violation(LinkError::Violation(it.to_owned())))?;
            if let Some(refusal) = self.handle(message).await {
                return Ok(Some(refusal));
            }
            if self.is_reporting_invalid && traffic == ClientTraffic::Commands {
                break;
            }
        }
        Ok(None)
    }

    fn health(&self) -> GatewayHealth {
        let status = self.inbox.queue.status.get();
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

    /// Queues the messages for which a stream has room. Returns the reason if the link must end.
    fn send_queued(
        &mut self,
        traffic: ClientTraffic,
        sender: &mut LinkSender<ClientProtocol>,
    ) -> Result<Option<GatewayRefusal>, LinkError> {
        while let Some(message) = self.machine.poll_message(traffic, sender.unsent()) {
            match message {
                GatewayMessage::Refused(refusal) => return Ok(Some(refusal)),
                message => queue(sender, &message)?,
            }
        }
        Ok(None)
    }

    /// Produces all short results for which their stream has room, so that they share packets.
    /// Returns the reason if the link must end.
    async fn send_results(
        &mut self,
        sender: &mut LinkSender<ClientProtocol>,
    ) -> Result<Option<GatewayRefusal>, LinkError> {
        // The sources take turns, and each of them is tried once more after the last result.
        let mut empty = 0;
        for source in (0..3).cycle() {
            if let Some(refusal) = self.send_queued(ClientTraffic::Reads, sender)? {
                return Ok(Some(refusal));
            }
            if empty == 3 || !self.machine.has_room(sender.unsent()) {
                break;
            }
            let produced = match source {
                0 => match self.machine.next_read() {
                    Some((id, query)) => {
                        self.read(id, query).await;
                        Some(())
                    }
                    None => None,
                },
                1 => self
                    .results
                    .short
                    .try_recv()
                    .ok()
                    .map(|it| self.push_result(it)),
                _ => {
                    let cx = &mut Context::from_waker(Waker::noop());
                    let len_max = self.machine.answer_len_max();
                    match self.watches.as_mut().map(|it| it.poll(cx, len_max)) {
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

    fn end(&mut self, id: u64) {
        self.running.remove(&id);
        self.machine.end(id);
    }

    fn push_result(
        &mut self,
        ShortResult {
            id,
            mut parts,
            result,
        }: ShortResult,
    ) {
        self.running.remove(&id);
        while let Some(part) = parts.pop(id) {
            self.machine.push_result(part);
        }
        self.machine.push_result(end_of(id, result));
    }

    fn push_answer(&mut self, id: u64, answer: Result<ReadAnswer, ServiceError>) {
        let (parts, result) = match answer {
            Ok(ReadAnswer { version, parts }) => (parts.into(), Ok(version)),
            Err(error) => (ResultParts::default(), Err(error)),
        };
        if parts.is_long() {
            self.machine.move_watch(id);
            let writer = ResultWriter::new(id, self.paths.clone(), parts);
            self.spawn(id, writer.finish(result));
        } else {
            self.push_result(ShortResult { id, parts, result });
        }
    }

    fn spawn(&mut self, id: u64, read: impl Future<Output = ()> + Send + 'static) {
        let cancelled = self.closed.child_token();
        self.running.insert(id, cancelled.clone());
        self.inbox
            .queue
            .tasks
            .spawn("read for a client", async move {
                cancelled.run_until_cancelled(read).await;
            });
    }

    fn push_watch_event(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Answer(id, answer) => self.push_answer(id, Ok(answer)),
            WatchEvent::Reached(id, version) => {
                let message = GatewayMessage::Reached(id, version);
                self.machine.push_result(message);
            }
            // Safety: the client would otherwise apply later progress to the watch.
            WatchEvent::Postponed(_) if mutant!(PostponedWatchProgresses) => {}
            WatchEvent::Postponed(id) => self.machine.push_result(GatewayMessage::Moved(id)),
            WatchEvent::Progress(version) => self.machine.push_progress(version),
        }
    }

    /// Passes on a message of the client. Returns the reason if the link must end.
    async fn handle(&mut self, message: ClientMessage) -> Option<GatewayRefusal> {
        let mut kib = 1;
        match &message {
            ClientMessage::Read { .. } => return None,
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
                self.running.remove(id).inspect(CancellationToken::cancel);
                self.watches
                    .iter_mut()
                    .for_each(|watches| watches.remove(*id));
                return None;
            }
            ClientMessage::Submit(batch) => match self.first_refused(batch) {
                Some((_, CommandRefusal::Lossy)) => return Some(GatewayRefusal::Lossy),
                Some((sequence, CommandRefusal::Invalid(reason))) => {
                    self.report_invalid(batch, sequence, reason);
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
            self.inbox.send(Event::Client(self.id, event));
        }
        end
    }

    /// Returns the commands of `batch` that must not be forwarded, starting at `from`.
    ///
    /// Safety: a member stops at a key or a command that it cannot decode. A member with the wrong
    /// types stops before it writes, because it cannot read the log, but a client never reads it.
    fn refused(
        &self,
        batch: &Batch,
        from: Sequence,
    ) -> impl Iterator<Item = (Sequence, CommandRefusal)> {
        let config = self.groups.default_config();
        let is_checked = self.may_write && !mutant!(config, InvalidCommandForwarded);
        let versions = *self.inbox.queue.version_limit.lock().ignore_poison();
        let commands = batch
            .commands
            .iter()
            .zip(0..)
            .take_while(move |_| is_checked);
        commands.filter_map(move |(command, offset)| {
            let sequence = Sequence(batch.first.0.saturating_add(offset));
            let command = command.filter(|_| sequence >= from)?;
            let refusal = self.service.check(command, versions).err()?;
            if matches!(refusal, CommandRefusal::Lossy) && mutant!(config, LossyCommandForwarded) {
                return None;
            }
            Some((sequence, refusal))
        })
    }

    fn first_refused(&self, batch: &Batch) -> Option<(Sequence, CommandRefusal)> {
        self.refused(batch, batch.first).next()
    }

    /// Reports the `first` invalid command of a batch, and the later ones that the client does not
    /// know yet.
    ///
    /// The client resends the batch without the reported commands. If each of them took a round
    /// trip, the valid commands behind them could time out.
    fn report_invalid(&mut self, batch: &Batch, first: Sequence, reason: String) {
        let session = batch.session;
        let known = self.last_invalid.filter(|it| it.session == session);
        let mut last = known.map_or(first, |it| it.sequence.max(first));
        let later = self.refused(batch, Sequence(last.0.saturating_add(1)));
        let later = later.filter_map(|(sequence, refusal)| match refusal {
            CommandRefusal::Invalid(reason) => Some((sequence, reason)),
            CommandRefusal::Lossy => None,
        });
        let invalid = std::iter::once((first, reason)).chain(later);
        let now = self.inbox.queue.tasks.runtime().now();
        for (sequence, reason) in Vec::from_iter(invalid.take(INVALID_REPORTS_MAX)) {
            last = last.max(sequence);
            let report = GatewayMessage::Invalid(session, sequence, reason.into());
            self.machine.push_report(now, report);
        }
        self.last_invalid = Some(CommandNumber {
            session,
            sequence: last,
        });
        self.is_reporting_invalid = true;
    }

    /// Answers a read immediately if possible, and otherwise starts a task for it.
    async fn read(&mut self, id: u64, query: Bytes) {
        if let Some(answer) = self.service.read_now(&query).transpose() {
            return self.push_answer(id, answer);
        }

        let inbox = self.inbox.clone();
        let service = self.service.clone();
        let mut writer = ResultWriter::new(id, self.paths.clone(), ResultParts::default());
        let may_write = self.may_write;
        self.spawn(id, async move {
            loop {
                let mut context = ReadContext {
                    inbox: &inbox,
                    may_write,
                    output: ReadOutput::Remote(&mut writer),
                };
                let result = service.read(&query, &mut context).await;
                if !writer.discard_trial() {
                    return writer.finish(result).await;
                }
            }
        });
        // Flow control does not limit this work, which can include a discarded long result.
        cooperate().await;
    }
}

impl Drop for GatewayStream {
    fn drop(&mut self) {
        self.closed.cancel();
        self.inbox
            .send(Event::Client(self.id, ClientEvent::Disconnected));
    }
}

/// Performs a linearizable read, and returns whether it has succeeded.
async fn catch_up(inbox: MemberInbox) -> bool {
    let tasks = &inbox.queue.tasks;
    loop {
        // A lagging gateway must fail within the query timeout, so that its client fails over.
        match inbox.catch_up(Duration::ZERO).await {
            Err(QueryError::Busy) => tasks.sleep(BUSY_DELAY, "read for a client").await,
            result => return result.is_ok(),
        }
    }
}
