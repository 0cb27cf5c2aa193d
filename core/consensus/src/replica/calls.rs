//! The client side of sessions, which tracks this node's commands until they complete.
//!
//! All commands of one run of the node form one session. They get sequence numbers when they are
//! batched, are sent in order, and are retried until the log determines their outcome. The client
//! learns each outcome from the local [`Replica`](super::apply::Replica), and never from the
//! leader.
//!
//! A timeout does not show that commands were lost, because the link or `apply` may just be slow.
//! After a timeout, the client therefore sends a *probe*, which reaches the leader after the
//! commands. The leader answers with its last log index. If a command from before the probe is
//! still incomplete once that index has been applied, the command was lost.

use std::collections::VecDeque;
use std::time::Duration;

use smalti_base::time::Instant;

use super::apply::Applied;
use super::sessions::Sessions;
use crate::application::Outputs;
use crate::driver::{CallId, Outcome, Rejection};
use crate::entries::{
    BATCH_COUNT_MAX, Batch, COMMAND_LEN_MAX, Commands, CommandsBuilder, SessionId, SessionOwner,
};
use crate::ids::{Generation, Index, Member, Sequence, Term, Version};

/// The maximum number of pending calls.
pub(crate) const WAITING_MAX: usize = 65_536;

/// The maximum total size of the pending commands in bytes.
pub(crate) const WAITING_BYTES_MAX: usize = 64 << 20;

/// The size in bytes at which a batch is full.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// If this many batches are in flight, new commands accumulate for up to [`LINGER`] before they are
/// sent. Larger batches are more efficient, because most of the cost of a batch is independent of
/// its size.
const FLIGHTS_MAX: usize = 4;

/// The maximum time for which a batch waits for more commands. Without this limit, commands would
/// wait for up to a round trip on a long link.
const LINGER: Duration = Duration::from_millis(10);

/// The number of in-flight bytes at which no new batch is sent.
const WINDOW_BYTES: usize = 8 << 20;

/// The pending calls of one run of this node.
#[derive(Debug)]
pub(crate) struct SessionClient {
    owner: SessionOwner,
    forward_timeout: Duration,
    session: Option<SessionId>,
    /// The calls that have no sequence number yet, in order.
    queue: VecDeque<QueuedCalls>,
    /// The calls that have a sequence number, in order, starting at the first incomplete one.
    sent: VecDeque<SentCall>,
    /// The sequence number of the first call in `sent`, or of the next command if it is empty.
    front: Sequence,
    /// The batches that hold the commands of `sent`.
    flights: VecDeque<InFlightBatch>,
    /// The number of `flights` that must be resent.
    due: usize,
    /// The number of elements of `queue` that were cancelled.
    holes: usize,
    /// The number of incomplete calls.
    waiting: usize,
    queue_count: usize,
    queue_bytes: usize,
    flight_bytes: usize,
    /// The size in bytes at which no further command is sent.
    window: usize,
    /// The leader and term to which commands are sent.
    target: Option<(Member, Term)>,
    /// Whether the target has rejected commands. They are retried at the deadline.
    refused: bool,
    /// The time at which unanswered requests are resent or probed.
    deadline: Option<Instant>,
    /// The time at which the accumulated commands are sent even if their batch is not full.
    linger_until: Option<Instant>,
    probe: Option<Probe>,
    /// The number of probes so far.
    probes: u64,
    /// The first incomplete command at the time of the last resend. Further gap reports for that
    /// command are redundant.
    resent_from: Option<Sequence>,
    /// The outcomes to report. An outcome may cover several consecutive calls, and is stored with
    /// the id of the first one.
    ended: VecDeque<(CallId, Outcome)>,
    /// Whether the next outputs are those of commands that a restore has rejected.
    is_restoring: bool,
    stopped: bool,
}

/// A check of whether commands have reached the leader.
#[derive(Clone, Copy, Debug)]
struct Probe {
    id: u64,
    /// The last command that was sent before the probe.
    through: Sequence,
    /// The leader's last index when the probe arrived, or `None` until the leader has replied.
    last: Option<Index>,
}

/// Calls that were submitted together and have no sequence numbers yet.
#[derive(Debug)]
struct QueuedCalls {
    /// The id of the first call.
    first: CallId,
    /// The commands. Empty if all were cancelled, in which case they use no sequence numbers.
    commands: Commands,
}

impl QueuedCalls {
    /// Returns the id of the last call, or the id before `first` if there are none.
    const fn last(&self) -> u64 {
        self.first
            .0
            .wrapping_add(self.commands.count() as u64)
            .wrapping_sub(1)
    }
}

/// A call that has a sequence number.
#[derive(Clone, Copy, Debug)]
struct SentCall {
    call: CallId,
    state: SentState,
    /// Whether the call was submitted together with the previous one.
    is_joined: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SentState {
    Waiting,
    /// The call was cancelled. The log determines whether the command or its cancellation wins.
    Cancelled,
    /// Like `Cancelled`, but because the group has too few voters.
    Withdrawn,
    Ended,
}

/// An in-flight batch.
#[derive(Debug)]
struct InFlightBatch {
    batch: Batch,
    /// Whether the batch must be resent.
    due: bool,
    /// Whether a command was cancelled after the batch was built.
    outdated: bool,
}

/// The requests to send to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outgoing {
    /// Whether to request a session.
    pub(crate) open: bool,
    /// The batches, in order.
    pub(crate) batches: Vec<Batch>,
    /// The id of the probe to send after the batches.
    pub(crate) probe: Option<u64>,
}

impl SessionClient {
    /// Creates the client of this run. Requests that make no progress within `forward_timeout` are
    /// resent or probed.
    pub(crate) const fn new(owner: SessionOwner, forward_timeout: Duration) -> Self {
        Self {
            owner,
            forward_timeout,
            session: None,
            queue: VecDeque::new(),
            sent: VecDeque::new(),
            front: Sequence(1),
            flights: VecDeque::new(),
            due: 0,
            holes: 0,
            waiting: 0,
            queue_count: 0,
            queue_bytes: 0,
            flight_bytes: 0,
            window: WINDOW_BYTES,
            target: None,
            refused: false,
            deadline: None,
            linger_until: None,
            probe: None,
            probes: 0,
            resent_from: None,
            ended: VecDeque::new(),
            is_restoring: false,
            stopped: false,
        }
    }

    /// Returns the run that owns the session.
    pub(crate) const fn owner(&self) -> SessionOwner {
        self.owner
    }

    pub(crate) const fn session(&self) -> Option<SessionId> {
        self.session
    }

    /// Returns whether all calls are complete.
    pub(crate) const fn is_idle(&self) -> bool {
        self.waiting == 0
    }

    /// Returns whether a call has been sent and is not complete.
    pub(crate) fn has_sent(&self) -> bool {
        !self.sent.is_empty()
    }

    /// Returns the incomplete call that has this sequence number.
    pub(crate) fn call_of(&self, sequence: Sequence) -> Option<CallId> {
        let at = usize::try_from(sequence.0.checked_sub(self.front.0)?).ok()?;
        let sent = self
            .sent
            .get(at)
            .filter(|sent| sent.state != SentState::Ended);
        sent.map(|sent| sent.call)
    }

    /// Sets the owner for which a session is opened. The owner is still this run. Only its boot
    /// number is raised, so that the leader grants it a session after a rollback of the store.
    pub(crate) const fn set_owner(&mut self, owner: SessionOwner) {
        self.owner = owner;
    }

    /// Continues as `owner` in a new generation, in which the old session is invalid. Sent commands
    /// end as unknown, and queued commands are sent to the new generation.
    pub(crate) fn continue_as(&mut self, owner: SessionOwner) {
        self.lose_session();
        self.owner = owner;
    }

    /// Submits a command to be applied exactly once. [`poll_ended`](Self::poll_ended) returns its
    /// outcome.
    ///
    /// # Errors
    ///
    /// Fails if the command is too large, too many commands are pending, or the client has stopped.
    /// The call has no further outcome in that case.
    pub(crate) fn execute(&mut self, call: CallId, command: &[u8]) -> Result<(), Rejection> {
        if self.stopped {
            return Err(Rejection::Stopped);
        }
        if command.len() > COMMAND_LEN_MAX {
            return Err(Rejection::TooLong {
                len: command.len(),
                limit: COMMAND_LEN_MAX,
            });
        }
        let mut commands = CommandsBuilder::default();
        commands.push(command);
        self.execute_many(call, commands.take())
    }

    /// Submits commands to be applied exactly once, with call ids starting at `first`. The caller
    /// must have checked their sizes. [`poll_ended`](Self::poll_ended) returns their outcomes.
    ///
    /// # Errors
    ///
    /// Fails if too many commands are pending or the client has stopped. The calls have no further
    /// outcome in that case.
    pub(crate) fn execute_many(
        &mut self,
        first: CallId,
        commands: Commands,
    ) -> Result<(), Rejection> {
        if self.stopped {
            return Err(Rejection::Stopped);
        }
        let waiting = self.waiting + commands.count() as usize;
        let bytes = self.pending_bytes() + commands.len_bytes();
        if waiting > WAITING_MAX || bytes > WAITING_BYTES_MAX {
            return Err(Rejection::Busy {
                waiting: self.waiting,
            });
        }
        self.waiting = waiting;
        self.queue_count += commands.count() as usize;
        self.queue_bytes += commands.len_bytes();
        self.queue.push_back(QueuedCalls { first, commands });
        Ok(())
    }

    /// Returns the total size of the pending commands in bytes.
    pub(crate) const fn pending_bytes(&self) -> usize {
        self.queue_bytes + self.flight_bytes
    }

    /// Cancels a call. An unsent command ends immediately. The log determines the outcome of a sent
    /// command.
    pub(crate) fn cancel(&mut self, call: CallId) {
        if let Some(at) = self.queued_at(call) {
            self.cancel_queued(at, call);
            return;
        }
        let Some(at) = index_of(&self.sent, call) else {
            return;
        };
        let sent = &mut self.sent[at];
        if sent.state != SentState::Waiting {
            return;
        }
        sent.state = SentState::Cancelled;
        let sequence = Sequence(self.front.0 + at as u64);
        let after = self
            .flights
            .partition_point(|flight| flight.batch.last() < sequence);
        if let Some(flight) = self.flights.get_mut(after) {
            flight.outdated = true;
            self.due += usize::from(!flight.due);
            flight.due = true;
        }
    }

    /// Returns the requests to send to `leader`, which leads `term`. Must be called at the end of
    /// each turn with the known reachable leader.
    pub(crate) fn outgoing(
        &mut self,
        now: Instant,
        leader: Option<Member>,
        term: Term,
    ) -> Outgoing {
        let target = leader.map(|leader| (leader, term));
        let is_due = self.deadline.is_some_and(|deadline| deadline <= now);
        let linger_until = self.linger_until.take();
        let mut outgoing = Outgoing::default();
        if target != self.target || (is_due && self.refused) {
            // Resend everything. Either the leader is new and has not received the requests, or it
            // has refused and discarded them.
            self.target = target;
            self.refused = false;
            self.deadline = None;
            self.resend();
        } else if is_due {
            self.deadline = None;
            outgoing.probe = self.next_probe();
        }
        if self.target.is_none() || self.refused || self.stopped {
            return outgoing;
        }
        let Some(session) = self.session else {
            outgoing.open = self.deadline.is_none();
            self.deadline.get_or_insert(now + self.forward_timeout);
            return outgoing;
        };
        self.send_due(&mut outgoing.batches);
        let has_lingered = linger_until.is_some_and(|until| until <= now);
        let flights = self.flights.len();
        self.pack(session, has_lingered, &mut outgoing.batches);
        if self.may_pack(true) {
            let running = linger_until.filter(|_| self.flights.len() == flights && !has_lingered);
            self.linger_until = Some(running.unwrap_or(now + LINGER));
        }
        if !self.flights.is_empty() {
            self.deadline.get_or_insert(now + self.forward_timeout);
        }
        outgoing
    }

    /// Returns the id of the probe to send after a timeout, if one is needed.
    fn next_probe(&mut self) -> Option<u64> {
        let through = self.flights.back()?.batch.last();
        // An unanswered probe is repeated with the same id, because its reply may take longer than
        // the timeout.
        let probe = self.probe.get_or_insert_with(|| {
            self.probes += 1;
            Probe {
                id: self.probes,
                through,
                last: None,
            }
        });
        probe.last.is_none().then_some(probe.id)
    }

    /// Handles the reply to a probe, in which `member` reports its last log index.
    pub(crate) fn probed(&mut self, member: Member, id: u64, last: Index) {
        if let Some(probe) = &mut self.probe
            && probe.id == id
            && self.target.is_some_and(|(leader, _)| leader == member)
        {
            probe.last.get_or_insert(last);
        }
    }

    /// Marks the commands for resending if a probe shows that some were lost. The reports of all
    /// entries up to `applied` must have been passed to [`applied`](Self::applied).
    pub(crate) fn detect_loss(&mut self, applied: Index) {
        let is_decided = |probe: &mut Probe| probe.last.is_some_and(|last| last <= applied);
        if self.probe.take_if(is_decided).is_some() {
            self.resend();
        }
    }

    /// Limits the commands in flight to `bytes`, apart from the last one.
    pub(crate) fn limit_window(&mut self, bytes: u64) {
        self.window = bytes.min(WINDOW_BYTES as u64) as usize;
    }

    /// Postpones an expired retry by another timeout, because the leader is not accepting commands.
    pub(crate) fn postpone(&mut self, now: Instant) {
        self.linger_until = None;
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.deadline = Some(now + self.forward_timeout);
        }
    }

    /// Returns when [`outgoing`](Self::outgoing) must be called if there is no other input.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadline.into_iter().chain(self.linger_until).min()
    }

    /// Returns the next outcome and the id of the first call that it covers. An `Applied` outcome
    /// can cover several consecutive calls.
    pub(crate) fn poll_ended(&mut self) -> Option<(CallId, Outcome)> {
        self.ended.pop_front()
    }

    /// Handles a rejection by `member`. The commands are retried after a leader change or a
    /// timeout.
    pub(crate) fn not_leader(&mut self, now: Instant, member: Member) {
        if self.target.is_some_and(|(leader, _)| leader == member) {
            self.refused = true;
            self.deadline = Some(now + self.forward_timeout);
        }
    }

    /// Handles a report from the replica. Reports must be passed in order.
    pub(crate) fn applied(&mut self, now: Instant, generation: Generation, applied: Applied) {
        match applied {
            Applied::Opened(session) => self.opened(session, Sequence::ZERO),
            Applied::Ended {
                session,
                first,
                outputs,
            } => {
                if self.session == Some(session) {
                    self.ended_in(session, generation, first, outputs);
                    self.advance(now);
                }
            }
            Applied::Restoring(session) => self.is_restoring |= self.session == Some(session),
            Applied::Gap { session, expected } => {
                if self.session == Some(session)
                    && expected == self.front
                    && self.resent_from != Some(expected)
                {
                    self.resend();
                }
            }
            Applied::UnknownSession(session) => {
                if self.session == Some(session) {
                    self.lose_session();
                }
            }
        }
    }

    /// Handles the installation of a snapshot. This node never applies the commands that the
    /// snapshot covers, so their outcomes are read from the snapshot's session table.
    pub(crate) fn restored(&mut self, now: Instant, generation: Generation, sessions: &Sessions) {
        if let Some(id) = self.session {
            match sessions.get(id) {
                Some(session) => {
                    let end = self.front.0 + self.sent.len() as u64;
                    let last = session.last().0.min(end);
                    for sequence in (self.front.0..=last).map(Sequence) {
                        let outputs = session.outputs_of(sequence);
                        self.ended_in(id, generation, sequence, outputs);
                    }
                    self.advance(now);
                }
                None => self.lose_session(),
            }
        }
        if let Some((id, session)) = sessions.of(self.owner) {
            self.opened(id, session.last());
        }
    }

    /// Ends all calls and stops sending.
    pub(crate) fn stop(&mut self) {
        self.lose_session();
        self.stopped = true;
        self.end_queued(&Outcome::Rejected(Rejection::Stopped));
    }

    /// Rejects all calls that were never sent. The log decides the outcome of the others.
    pub(crate) fn reject_queued(&mut self, reason: Rejection) {
        self.end_queued(&Outcome::Rejected(reason));
    }

    /// Withdraws the commands that require [`min_voters`](crate::config::Config::min_voters).
    /// Unsent ones are rejected immediately. Sent ones may be in the log already, so they are
    /// resent as placeholders, and are rejected only if the placeholder is applied.
    pub(crate) fn withdraw(&mut self) {
        for queued in std::mem::take(&mut self.queue) {
            if !queued.commands.need_min_voters() {
                self.queue.push_back(queued);
                continue;
            }
            self.queue_count -= queued.commands.count() as usize;
            self.queue_bytes -= queued.commands.len_bytes();
            for call in (queued.first.0..=queued.last()).map(CallId) {
                self.end(call, Outcome::Rejected(Rejection::NotEnoughVoters));
            }
        }
        let flights = self.flights.iter_mut();
        for flight in flights.filter(|flight| flight.batch.commands.need_min_voters()) {
            let start = flight.batch.first.0.saturating_sub(self.front.0) as usize;
            let last = (flight.batch.last().0 - self.front.0) as usize;
            for sent in self.sent.range_mut(start..=last) {
                if sent.state == SentState::Waiting {
                    sent.state = SentState::Withdrawn;
                }
            }
            self.due += usize::from(!flight.due);
            flight.due = true;
            flight.outdated = true;
        }
    }

    /// Ends all calls that were never sent.
    fn end_queued(&mut self, outcome: &Outcome) {
        for queued in std::mem::take(&mut self.queue) {
            for call in (queued.first.0..).take(queued.commands.count() as usize) {
                self.end(CallId(call), outcome.clone());
            }
        }
        self.queue_count = 0;
        self.queue_bytes = 0;
        self.holes = 0;
    }

    /// Continues as `owner` after the generation was discarded in favor of `into`. All pending
    /// calls end, including unsent ones, because they were submitted against the discarded state.
    pub(crate) fn discard(
        &mut self,
        owner: SessionOwner,
        generation: Generation,
        into: Generation,
    ) {
        let outcome = Outcome::Discarded { generation, into };
        for sent in std::mem::take(&mut self.sent) {
            if sent.state != SentState::Ended {
                self.end(sent.call, outcome.clone());
            }
        }
        self.end_queued(&outcome);
        self.lose_session();
        self.owner = owner;
    }

    /// Adopts a session in which the commands up to `last` have completed.
    fn opened(&mut self, session: SessionId, last: Sequence) {
        if self.session == Some(session) {
            return;
        }
        self.lose_session();
        self.session = Some(session);
        self.front = last.next();
    }

    /// Handles the end of the session. Its pending commands may or may not have been applied, so
    /// they are never retried in another session.
    fn lose_session(&mut self) {
        for sent in std::mem::take(&mut self.sent) {
            if sent.state != SentState::Ended {
                self.end(sent.call, Outcome::Unknown);
            }
        }
        self.flights.clear();
        self.flight_bytes = 0;
        self.due = 0;
        self.session = None;
        self.resent_from = None;
        self.probe = None;
        if !self.refused {
            self.deadline = None;
        }
    }

    fn end(&mut self, call: CallId, outcome: Outcome) {
        self.waiting -= 1;
        self.ended.push_back((call, outcome));
    }

    /// Completes the commands starting at `first`. Applied commands that were submitted together
    /// share one outcome.
    fn ended_in(
        &mut self,
        session: SessionId,
        generation: Generation,
        first: Sequence,
        outputs: Option<Outputs>,
    ) {
        let is_restoring = std::mem::take(&mut self.is_restoring);
        let Some(outputs) = outputs else {
            self.end_sent(first, |state| match state {
                SentState::Waiting => Outcome::OutputLost {
                    session,
                    sequence: first,
                },
                // The evicted output would have shown whether the command or its cancellation took
                // effect.
                SentState::Cancelled | SentState::Withdrawn | SentState::Ended => Outcome::Unknown,
            });
            return;
        };
        let index = outputs.index();
        let version = Version { generation, index };
        let mut offset = 0;
        while offset < outputs.len() {
            let sequence = Sequence(first.0 + offset as u64);
            let together = self.applied_together(sequence, &outputs, offset);
            if together == 0 {
                let reason = if is_restoring {
                    Rejection::Busy {
                        waiting: self.waiting,
                    }
                } else {
                    Rejection::DiskFull
                };
                // A placeholder for a command that was not cancelled is a rejection.
                self.end_sent(sequence, |state| match state {
                    SentState::Waiting => Outcome::Rejected(reason),
                    SentState::Withdrawn => Outcome::Rejected(Rejection::NotEnoughVoters),
                    SentState::Cancelled | SentState::Ended => Outcome::Cancelled,
                });
                offset += 1;
                continue;
            }
            let at = (sequence.0 - self.front.0) as usize;
            let call = self.sent[at].call;
            for sent in self.sent.range_mut(at..at + together) {
                sent.state = SentState::Ended;
            }
            self.waiting -= together;
            let outputs = outputs.slice(offset..offset + together);
            self.ended
                .push_back((call, Outcome::Applied(version, outputs)));
            offset += together;
        }
    }

    /// Completes the call with this sequence number, unless it is already complete.
    fn end_sent(&mut self, sequence: Sequence, outcome: impl FnOnce(SentState) -> Outcome) {
        let sent = sequence
            .0
            .checked_sub(self.front.0)
            .and_then(|at| self.sent.get_mut(usize::try_from(at).ok()?));
        if let Some(sent) = sent.filter(|sent| sent.state != SentState::Ended) {
            let SentCall { call, state, .. } = *sent;
            sent.state = SentState::Ended;
            self.end(call, outcome(state));
        }
    }

    /// Counts the consecutive pending calls that were submitted together and applied. Counting
    /// starts at the call `sequence`, whose output is at `offset` in `outputs`.
    fn applied_together(&self, sequence: Sequence, outputs: &Outputs, offset: usize) -> usize {
        let Some(at) = sequence.0.checked_sub(self.front.0) else {
            return 0;
        };
        let at = (at as usize).min(self.sent.len());
        let sent = self.sent.range(at..).enumerate();
        let applied = sent
            .zip(outputs.iter_from(offset))
            .take_while(|((nth, sent), output)| {
                let is_open = sent.state != SentState::Ended;
                is_open && (*nth == 0 || sent.is_joined) && output.is_some()
            });
        applied.count()
    }

    /// Removes the completed calls and batches from the front.
    fn advance(&mut self, now: Instant) {
        let before = self.front;
        while let Some(sent) = self.sent.front()
            && sent.state == SentState::Ended
        {
            self.sent.pop_front();
            self.front = self.front.next();
        }
        if self.front == before {
            return;
        }
        self.probe.take_if(|probe| probe.through < self.front);
        while let Some(flight) = self.flights.front()
            && flight.batch.last() < self.front
        {
            self.due -= usize::from(flight.due);
            self.flight_bytes -= flight.batch.commands.len_bytes();
            self.flights.pop_front();
        }
        if !self.refused {
            // The session is making progress, so the timeout restarts for the remaining batches.
            let rest = !self.flights.is_empty();
            self.deadline = rest.then_some(now + self.forward_timeout);
        }
    }

    /// Marks all in-flight batches for resending.
    pub(crate) fn resend(&mut self) {
        for flight in &mut self.flights {
            flight.due = true;
        }
        self.due = self.flights.len();
        self.probe = None;
        self.resent_from = (!self.flights.is_empty()).then_some(self.front);
    }

    fn send_due(&mut self, batches: &mut Vec<Batch>) {
        if self.due == 0 {
            return;
        }
        for flight in self.flights.iter_mut().filter(|flight| flight.due) {
            if flight.outdated {
                let before = flight.batch.commands.len_bytes();
                flight.remove_cancelled(self.front, &self.sent);
                self.flight_bytes -= before - flight.batch.commands.len_bytes();
            }
            flight.due = false;
            flight.batch.acked_through = self.front.previous();
            batches.push(flight.batch.clone());
        }
        self.due = 0;
    }

    /// Builds batches from the queued commands, as long as the window allows.
    fn pack(&mut self, session: SessionId, has_lingered: bool, batches: &mut Vec<Batch>) {
        let mut parts = Vec::new();
        let bytes_max = BATCH_BYTES_MAX.min(self.window);
        while self.may_pack(has_lingered) {
            let first = Sequence(self.front.0 + self.sent.len() as u64);
            let mut count = 0;
            let mut bytes = 0;
            let mut kind = None;
            while count < BATCH_COUNT_MAX
                && bytes < bytes_max
                && let Some(queued) = self.queue.pop_front()
            {
                if queued.commands.is_empty() {
                    self.holes -= 1;
                    continue;
                }
                if *kind.get_or_insert(queued.commands.kind()) != queued.commands.kind() {
                    self.queue.push_front(queued);
                    break;
                }
                let room = BATCH_COUNT_MAX - count;
                let room_bytes = bytes_max - bytes;
                let (packed, left) = queued.commands.split(room, room_bytes);
                let calls = queued.first.0..queued.first.0 + u64::from(packed.count());
                if !left.is_empty() {
                    self.queue.push_front(QueuedCalls {
                        first: CallId(calls.end),
                        commands: left,
                    });
                }
                self.sent.extend(calls.map(|call| SentCall {
                    call: CallId(call),
                    state: SentState::Waiting,
                    is_joined: call != queued.first.0,
                }));
                self.queue_count -= packed.count() as usize;
                self.queue_bytes -= packed.len_bytes();
                count += packed.count();
                bytes += packed.len_bytes();
                parts.push(packed);
            }
            if count == 0 {
                return;
            }
            let batch = Batch {
                session,
                first,
                acked_through: self.front.previous(),
                time: crate::ids::LogTime::default(),
                commands: Commands::concat(&mut parts),
            };
            self.flight_bytes += batch.commands.len_bytes();
            batches.push(batch.clone());
            self.flights.push_back(InFlightBatch {
                batch,
                due: false,
                outdated: false,
            });
        }
    }

    /// Returns whether a new batch may be sent.
    fn may_pack(&self, has_lingered: bool) -> bool {
        let is_full =
            self.queue_count >= BATCH_COUNT_MAX as usize || self.queue_bytes >= BATCH_BYTES_MAX;
        let may_send = self.flights.len() < FLIGHTS_MAX || is_full || has_lingered;
        !self.queue.is_empty() && self.flight_bytes < self.window && may_send
    }

    /// Returns the index of the queue element that contains `call`. Uses binary search first,
    /// because call ids are usually ascending.
    fn queued_at(&self, call: CallId) -> Option<usize> {
        let holds = |queued: &QueuedCalls| {
            !queued.commands.is_empty() && (queued.first.0..=queued.last()).contains(&call.0)
        };
        let after = self.queue.partition_point(|queued| queued.first <= call);
        let guess = after.checked_sub(1);
        guess
            .filter(|at| holds(&self.queue[*at]))
            .or_else(|| self.queue.iter().position(holds))
    }

    /// Cancels `call`, splitting the queue element at `at` around it.
    fn cancel_queued(&mut self, at: usize, call: CallId) {
        let queued = &mut self.queue[at];
        let offset = (call.0 - queued.first.0) as u32;
        let (before, rest) = std::mem::take(&mut queued.commands).split(offset, usize::MAX);
        let (command, after) = rest.split(1, usize::MAX);
        let is_last = after.is_empty();
        let after = QueuedCalls {
            first: CallId(call.0 + 1),
            commands: after,
        };
        self.queue_count -= 1;
        self.queue_bytes -= command.len_bytes();
        if before.is_empty() {
            self.holes += usize::from(is_last);
            *queued = after;
        } else {
            queued.commands = before;
            if !is_last {
                self.queue.insert(at + 1, after);
            }
        }
        self.end(call, Outcome::Cancelled);
        self.drop_holes();
    }

    /// Compacts the queue if more than half of its elements are cancelled.
    fn drop_holes(&mut self) {
        if 2 * self.holes > self.queue.len() {
            self.queue.retain(|queued| !queued.commands.is_empty());
            self.holes = 0;
        }
    }
}

/// Returns the index of `call` in `sent`. Uses binary search first, because call ids are usually
/// ascending.
fn index_of(sent: &VecDeque<SentCall>, call: CallId) -> Option<usize> {
    let guess = sent.partition_point(|other| other.call < call);
    if sent.get(guess).is_some_and(|other| other.call == call) {
        return Some(guess);
    }
    sent.iter().position(|other| other.call == call)
}

impl InFlightBatch {
    /// Replaces the commands that are cancelled, withdrawn or complete with placeholders. `front`
    /// is the sequence number of the first call in `sent`.
    fn remove_cancelled(&mut self, front: Sequence, sent: &VecDeque<SentCall>) {
        let mut commands = CommandsBuilder::with_kind(self.batch.commands.kind());
        let numbers = self.batch.first.0..;
        for (number, command) in numbers.zip(self.batch.commands.iter()) {
            let at = number.checked_sub(front.0).map(|at| at as usize);
            let sent = at.and_then(|at| sent.get(at));
            let is_waiting = sent.is_some_and(|sent| sent.state == SentState::Waiting);
            match command {
                Some(command) if is_waiting => commands.push(command),
                Some(_) | None => commands.push_cancelled(),
            }
        }
        self.batch.commands = commands.take();
        self.outdated = false;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::super::Replica;
    use super::super::testing::{TestList, creation, entry, genesis_with, owner};
    use super::*;
    use crate::application::OutputsBuilder;
    use crate::config::Config;
    use crate::driver::Output;
    use crate::entries::{Entry, Payload};

    const TIMEOUT: Duration = Duration::from_secs(2);
    const SESSION: SessionId = SessionId(Index(2));

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    fn generation() -> Generation {
        let creation = creation();
        let Payload::Genesis(genesis) = &creation.payload else {
            unreachable!("the entry is a genesis entry")
        };
        genesis.generation()
    }

    fn client() -> SessionClient {
        SessionClient::new(owner(1), TIMEOUT)
    }

    fn leader() -> Option<Member> {
        Some(owner(8).member)
    }

    /// Returns a client that has a leader and an open session.
    fn with_session() -> SessionClient {
        let mut client = client();
        assert!(client.outgoing(at(0), leader(), Term(1)).open);
        client.applied(at(0), generation(), Applied::Opened(SESSION));
        client
    }

    fn execute(client: &mut SessionClient, calls: std::ops::Range<u64>) {
        for call in calls {
            client.execute(CallId(call), &call.to_le_bytes()).unwrap();
        }
    }

    fn execute_many(client: &mut SessionClient, calls: std::ops::Range<u64>) {
        let mut commands = CommandsBuilder::default();
        calls
            .clone()
            .for_each(|call| commands.push(&call.to_le_bytes()));
        let first = CallId(calls.start);
        client.execute_many(first, commands.take()).unwrap();
    }

    fn turn(client: &mut SessionClient, now: u64) -> Vec<Batch> {
        let outgoing = client.outgoing(at(now), leader(), Term(1));
        assert!(!outgoing.open);
        outgoing.batches
    }

    /// Answers the probe that is due at `now` with an index that has been applied, and returns the
    /// batches that are then sent.
    fn probe_after_loss(client: &mut SessionClient, now: u64) -> Vec<Batch> {
        let outgoing = client.outgoing(at(now), leader(), Term(1));
        assert_eq!(outgoing.batches, []);
        client.probed(owner(8).member, outgoing.probe.unwrap(), Index(9));
        client.detect_loss(Index(9));
        turn(client, now)
    }

    /// Returns the first and last sequence number of each batch.
    fn numbers(batches: &[Batch]) -> Vec<(u64, u64)> {
        let number = |batch: &Batch| (batch.first.0, batch.last().0);
        batches.iter().map(number).collect()
    }

    fn applied(client: &mut SessionClient, now: u64, numbers: std::ops::RangeInclusive<u64>) {
        for sequence in numbers {
            let applied = Applied::Ended {
                session: SESSION,
                first: Sequence(sequence),
                outputs: Some(Outputs::of(Index(9), [Some(&[][..])])),
            };
            client.applied(at(now), generation(), applied);
        }
    }

    fn ended(client: &mut SessionClient) -> Vec<(u64, Outcome)> {
        let ended = std::iter::from_fn(|| client.poll_ended());
        let ended = ended.map(|(first, outcome)| Output::Ended(first, outcome));
        let each = ended.flat_map(|ended| ended.completions().collect::<Vec<_>>());
        each.map(|(call, outcome)| (call.0, outcome)).collect()
    }

    fn ok() -> Outcome {
        let version = Version {
            generation: generation(),
            index: Index(9),
        };
        Outcome::Applied(version, Outputs::of(Index(9), [Some(&[][..])]))
    }

    #[test]
    fn session_is_requested_before_the_first_call() {
        let mut client = client();
        assert_eq!(client.outgoing(at(0), None, Term(1)), Outgoing::default());
        assert_eq!(client.poll_timeout(), None);
        assert!(client.outgoing(at(10), leader(), Term(1)).open);
        assert!(
            !client.outgoing(at(20), leader(), Term(1)).open,
            "already requested"
        );
        assert_eq!(client.poll_timeout(), Some(at(2_010)));
        assert!(
            client.outgoing(at(2_010), leader(), Term(1)).open,
            "retried after the timeout"
        );
        assert!(
            client.outgoing(at(2_020), leader(), Term(2)).open,
            "retried in a new term"
        );
        client.applied(at(2_030), generation(), Applied::Opened(SESSION));
        assert!(!client.outgoing(at(9_000), leader(), Term(3)).open);
        assert_eq!(client.poll_timeout(), None, "no request is pending");
    }

    #[test]
    fn commands_of_one_turn_form_one_batch() {
        let mut client = with_session();
        execute(&mut client, 0..3);
        let batches = turn(&mut client, 0);
        assert_eq!(numbers(&batches), [(1, 3)]);
        assert_eq!(batches[0].session, SESSION);
        assert_eq!(turn(&mut client, 10), []);
        execute(&mut client, 3..5);
        assert_eq!(numbers(&turn(&mut client, 20)), [(4, 5)]);
        applied(&mut client, 30, 1..=4);
        let done: Vec<_> = (0..4).map(|call| (call, ok())).collect();
        assert_eq!(ended(&mut client), done);
        execute(&mut client, 5..6);
        let batches = turn(&mut client, 40);
        assert_eq!(numbers(&batches), [(6, 6)]);
        assert_eq!(batches[0].acked_through, Sequence(4));
    }

    #[test]
    fn commands_accumulate_while_batches_are_in_flight() {
        let mut client = with_session();
        for call in 0..FLIGHTS_MAX as u64 {
            execute(&mut client, call..call + 1);
            assert_eq!(turn(&mut client, 0).len(), 1);
        }
        let next = FLIGHTS_MAX as u64;
        execute(&mut client, next..next + 3);
        assert_eq!(turn(&mut client, 0), []);
        applied(&mut client, 10, 1..=1);
        assert_eq!(numbers(&turn(&mut client, 10)), [(next + 1, next + 3)]);
        let many = u64::from(BATCH_COUNT_MAX) + 1;
        execute_many(&mut client, 100..100 + many);
        let full = numbers(&turn(&mut client, 10));
        assert_eq!(
            full,
            [(next + 4, next + 2 + many)],
            "a full batch is sent immediately"
        );
        assert_eq!(client.queue_count, 1);
        applied(&mut client, 20, 2..=next + 3);
        assert_eq!(turn(&mut client, 20).len(), 1);
        assert_eq!((client.queue_count, client.queue_bytes), (0, 0));
    }

    #[test]
    fn lost_batches_are_resent() {
        let mut client = with_session();
        execute(&mut client, 0..1);
        turn(&mut client, 0);
        execute(&mut client, 1..2);
        turn(&mut client, 1_000);
        assert_eq!(client.poll_timeout(), Some(at(2_000)));
        assert_eq!(turn(&mut client, 1_999), []);
        assert_eq!(
            numbers(&probe_after_loss(&mut client, 2_000)),
            [(1, 1), (2, 2)]
        );
        assert_eq!(client.poll_timeout(), Some(at(4_000)));
        applied(&mut client, 3_000, 1..=1);
        assert_eq!(
            client.poll_timeout(),
            Some(at(5_000)),
            "progress restarts the timeout"
        );
        assert_eq!(numbers(&probe_after_loss(&mut client, 5_000)), [(2, 2)]);
        applied(&mut client, 5_001, 2..=2);
        assert_eq!(client.poll_timeout(), None);
    }

    #[test]
    fn batches_are_not_resent_while_the_link_or_apply_is_slow() {
        let mut client = with_session();
        execute(&mut client, 0..1);
        turn(&mut client, 0);
        let wait = |client: &mut SessionClient, now, applied| {
            client.detect_loss(Index(applied));
            let outgoing = client.outgoing(at(now), leader(), Term(1));
            assert_eq!(outgoing.batches, []);
            outgoing.probe
        };
        assert_eq!(wait(&mut client, 2_000, 8), Some(1));
        client.probed(owner(9).member, 1, Index(8));
        client.probed(owner(8).member, 0, Index(8));
        assert_eq!(wait(&mut client, 4_000, 8), Some(1), "no valid reply yet");
        client.probed(owner(8).member, 1, Index(9));
        assert_eq!(wait(&mut client, 6_000, 8), None);
        execute(&mut client, 1..2);
        turn(&mut client, 6_000);
        applied(&mut client, 7_000, 1..=1);
        assert_eq!(wait(&mut client, 7_000, 9), None, "sent after the probe");
        assert_eq!(wait(&mut client, 9_000, 9), Some(2));
    }

    #[test]
    fn accumulated_commands_do_not_wait_for_a_long_round_trip() {
        let mut client = with_session();
        for call in 0..FLIGHTS_MAX as u64 + 2 {
            execute(&mut client, call..call + 1);
            turn(&mut client, call);
        }
        assert_eq!(client.poll_timeout(), Some(at(14)));
        assert_eq!(numbers(&turn(&mut client, 14)), [(5, 6)]);
        assert_eq!(client.poll_timeout(), Some(at(2_000)));
    }

    #[test]
    fn leader_or_term_change_resends_pending_batches() {
        let mut client = with_session();
        execute(&mut client, 0..2);
        turn(&mut client, 0);
        let other = Some(owner(9).member);
        for (leader, term) in [(other, 1), (other, 2), (leader(), 2)] {
            let outgoing = client.outgoing(at(1), leader, Term(term));
            assert_eq!(numbers(&outgoing.batches), [(1, 2)]);
        }
        assert_eq!(client.outgoing(at(2), None, Term(2)), Outgoing::default());
        assert_eq!(client.poll_timeout(), None);
        execute(&mut client, 2..3);
        let outgoing = client.outgoing(at(9_000), leader(), Term(2));
        assert_eq!(numbers(&outgoing.batches), [(1, 2), (3, 3)]);
    }

    #[test]
    fn each_gap_triggers_one_resend() {
        let mut client = with_session();
        for call in 0..4 {
            execute(&mut client, call..call + 1);
            turn(&mut client, 0);
        }
        let gap = |client: &mut SessionClient, expected| {
            let gap = Applied::Gap {
                session: SESSION,
                expected: Sequence(expected),
            };
            client.applied(at(10), generation(), gap);
            numbers(&turn(client, 10))
        };
        applied(&mut client, 10, 1..=1);
        assert_eq!(gap(&mut client, 2), [(2, 2), (3, 3), (4, 4)]);
        assert_eq!(gap(&mut client, 2), [], "another report of the same gap");
        applied(&mut client, 10, 2..=2);
        assert_eq!(gap(&mut client, 3), [(3, 3), (4, 4)], "a new gap");
        assert_eq!(
            numbers(&probe_after_loss(&mut client, 2_010)),
            [(3, 3), (4, 4)]
        );
        assert_eq!(gap(&mut client, 3), [], "already resent");
    }

    #[test]
    fn rejection_by_the_leader_delays_the_retry() {
        let mut client = with_session();
        execute(&mut client, 0..1);
        turn(&mut client, 0);
        client.not_leader(at(10), owner(9).member);
        execute(&mut client, 1..2);
        assert_eq!(
            numbers(&turn(&mut client, 10)),
            [(2, 2)],
            "a rejection by another member is ignored"
        );
        client.not_leader(at(20), owner(8).member);
        execute(&mut client, 2..3);
        assert_eq!(turn(&mut client, 30), []);
        let all = [(1, 1), (2, 2), (3, 3)];
        assert_eq!(client.poll_timeout(), Some(at(2_020)));
        assert_eq!(numbers(&turn(&mut client, 2_020)), all);
        client.not_leader(at(2_030), owner(8).member);
        let other = client.outgoing(at(2_040), Some(owner(9).member), Term(1));
        assert_eq!(numbers(&other.batches), all);
    }

    /// Reports that the commands starting at `first` were applied together.
    fn applied_together(client: &mut SessionClient, first: u64, outputs: &[Option<&[u8]>]) {
        let run = Applied::Ended {
            session: SESSION,
            first: Sequence(first),
            outputs: Some(Outputs::of(Index(9), outputs.iter().copied())),
        };
        client.applied(at(30), generation(), run);
    }

    #[test]
    fn calls_submitted_together_complete_together() {
        let mut client = with_session();
        execute_many(&mut client, 0..3);
        execute(&mut client, 3..4);
        execute_many(&mut client, 4..8);
        assert_eq!(numbers(&turn(&mut client, 0)), [(1, 8)]);
        let outputs: Vec<[u8; 1]> = (0..8).map(|n| [n]).collect();
        let mut outputs: Vec<Option<&[u8]>> = outputs.iter().map(|it| Some(&it[..])).collect();
        outputs[5] = None;
        applied_together(&mut client, 1, &outputs[..2]);
        // The commands were sent twice, so they are reported twice.
        applied(&mut client, 30, 1..=2);
        applied_together(&mut client, 3, &outputs[2..]);
        let shapes = std::iter::from_fn(|| client.poll_ended()).map(|ended| match ended {
            (first, Outcome::Applied(_, outputs)) => {
                let of_calls = (first.0..).map(|call| vec![call as u8]);
                let all: Vec<_> = outputs.iter().flatten().collect();
                assert!(of_calls.take(all.len()).eq(all.iter().copied()));
                (first.0, false, all.len())
            }
            (call, outcome) => (call.0, matches!(outcome, Outcome::Rejected(_)), 1),
        });
        let shapes: Vec<_> = shapes.collect();
        let expected = [(0, false, 2), (2, false, 1), (3, false, 1), (4, false, 1)];
        assert_eq!(shapes[..4], expected);
        assert_eq!(shapes[4..], [(5, true, 1), (6, false, 2)]);
        assert_eq!((client.waiting, client.flights.len()), (0, 0));
    }

    #[test]
    fn calls_cancelled_before_sending_use_no_sequence_number() {
        let mut client = with_session();
        execute_many(&mut client, 0..7);
        for call in [0, 3, 6, 3, 4] {
            client.cancel(CallId(call));
        }
        let cancelled = [0, 3, 6, 4].map(|call| (call, Outcome::Cancelled));
        assert_eq!(ended(&mut client), cancelled);
        let batches = turn(&mut client, 0);
        let commands: Vec<_> = batches[0].commands.iter().flatten().collect();
        let expected = [1, 2, 5].map(|call: u64| call.to_le_bytes().to_vec());
        assert_eq!(commands, expected);
        assert_eq!((client.queue_bytes, client.holes), (0, 0));
        applied(&mut client, 30, 1..=3);
        assert_eq!(ended(&mut client), [(1, ok()), (2, ok()), (5, ok())]);
    }

    #[test]
    fn large_submission_is_split_into_batches() {
        let mut client = with_session();
        let all = u64::from(BATCH_COUNT_MAX) * 2 + 3;
        execute(&mut client, 0..1);
        execute_many(&mut client, 1..all);
        let batches = turn(&mut client, 0);
        let count = u64::from(BATCH_COUNT_MAX);
        let divided = [(1, count), (count + 1, 2 * count), (2 * count + 1, all)];
        assert_eq!(numbers(&batches), divided);
        let commands = batches
            .iter()
            .flat_map(|batch| batch.commands.iter().flatten());
        assert!(commands.eq((0..all).map(u64::to_le_bytes).collect::<Vec<_>>().iter()));
    }

    #[test]
    fn unsent_call_is_cancelled_immediately() {
        let mut client = with_session();
        execute(&mut client, 0..4);
        for call in [1, 1, 77] {
            client.cancel(CallId(call));
        }
        assert_eq!(ended(&mut client), [(1, Outcome::Cancelled)]);
        let batches = turn(&mut client, 0);
        assert_eq!(numbers(&batches), [(1, 3)]);
        let calls: Vec<_> = batches[0].commands.iter().flatten().collect();
        let expected = [0, 2, 3].map(|call: u64| call.to_le_bytes().to_vec());
        assert_eq!(calls, expected);
    }

    #[test]
    fn log_decides_the_outcome_of_a_call_cancelled_after_sending() {
        let mut client = with_session();
        execute(&mut client, 0..2);
        turn(&mut client, 0);
        execute(&mut client, 2..3);
        turn(&mut client, 0);
        client.cancel(CallId(0));
        client.cancel(CallId(1));
        client.cancel(CallId(1));
        assert_eq!(ended(&mut client), []);
        let batches = turn(&mut client, 10);
        assert_eq!(
            numbers(&batches),
            [(1, 2)],
            "only the affected batch is resent"
        );
        assert_eq!(batches[0].commands.iter().collect::<Vec<_>>(), [None, None]);
        assert_eq!(turn(&mut client, 20), []);
        applied(&mut client, 30, 1..=1);
        let cancelled = |sequence| Applied::Ended {
            session: SESSION,
            first: Sequence(sequence),
            outputs: Some(Outputs::of(Index(9), [None])),
        };
        client.applied(at(30), generation(), cancelled(2));
        client.applied(at(30), generation(), cancelled(2));
        assert_eq!(ended(&mut client), [(0, ok()), (1, Outcome::Cancelled)]);
    }

    #[test]
    fn losing_the_session_ends_only_sent_calls() {
        let mut client = with_session();
        execute(&mut client, 0..2);
        turn(&mut client, 0);
        execute(&mut client, 2..3);
        let other = SessionId(Index(1));
        client.applied(at(10), generation(), Applied::UnknownSession(other));
        assert_eq!(ended(&mut client), []);
        client.applied(at(10), generation(), Applied::UnknownSession(SESSION));
        assert_eq!(
            ended(&mut client),
            [(0, Outcome::Unknown), (1, Outcome::Unknown)]
        );
        let outgoing = client.outgoing(at(10), leader(), Term(1));
        assert_eq!((outgoing.open, outgoing.batches), (true, vec![]));
        let next = SessionId(Index(20));
        client.applied(at(20), generation(), Applied::Opened(next));
        let batches = turn(&mut client, 20);
        assert_eq!(numbers(&batches), [(1, 1)]);
        assert_eq!(batches[0].session, next);
        applied(&mut client, 30, 1..=1);
        assert_eq!(
            ended(&mut client),
            [],
            "reports of the old session are ignored"
        );
    }

    #[test]
    fn outcomes_are_read_from_the_sessions_of_a_snapshot() {
        let mut sessions = Sessions::default();
        let mut client = client();
        assert!(client.outgoing(at(0), leader(), Term(1)).open);
        client.restored(at(0), generation(), &sessions);
        execute(&mut client, 0..3);
        assert_eq!(turn(&mut client, 0), [], "no session is open yet");
        sessions.open(SESSION, owner(1), 9);
        client.restored(at(10), generation(), &sessions);
        assert_eq!(
            numbers(&turn(&mut client, 10)),
            [(1, 3)],
            "the snapshot contains the session"
        );
        client.cancel(CallId(1));
        let session = sessions.get_mut(SESSION).unwrap();
        let mut outputs = OutputsBuilder::default();
        outputs.push(&[]);
        outputs.push_cancelled();
        session.push(outputs.finish(Index(9)), 1_000);
        client.restored(at(20), generation(), &sessions);
        assert_eq!(ended(&mut client), [(0, ok()), (1, Outcome::Cancelled)]);
        client.restored(at(30), generation(), &Sessions::default());
        assert_eq!(ended(&mut client), [(2, Outcome::Unknown)]);
        assert!(client.outgoing(at(30), leader(), Term(1)).open);
    }

    #[test]
    fn discarding_the_generation_ends_all_calls() {
        let mut client = with_session();
        execute(&mut client, 0..2);
        turn(&mut client, 0);
        execute(&mut client, 2..4);
        client.cancel(CallId(1));
        client.cancel(CallId(3));
        let into = Generation(smalti_base::id::Digest::from_bytes([1; 32]));
        client.discard(owner(7), generation(), into);
        let discarded = Outcome::Discarded {
            generation: generation(),
            into,
        };
        assert_eq!(
            ended(&mut client),
            [
                (3, Outcome::Cancelled),
                (0, discarded.clone()),
                (1, discarded.clone()),
                (2, discarded),
            ]
        );
        assert_eq!((client.waiting, client.queue_bytes), (0, 0));
        execute(&mut client, 9..10);
        assert!(client.outgoing(at(20), leader(), Term(1)).open);
        client.applied(at(20), generation(), Applied::Opened(SessionId(Index(5))));
        assert_eq!(numbers(&turn(&mut client, 20)), [(1, 1)]);
    }

    #[test]
    fn stopping_ends_all_calls() {
        let mut client = with_session();
        execute(&mut client, 0..1);
        turn(&mut client, 0);
        execute(&mut client, 1..3);
        client.cancel(CallId(1));
        client.stop();
        let stopped = Rejection::Stopped;
        assert_eq!(
            ended(&mut client),
            [
                (1, Outcome::Cancelled),
                (0, Outcome::Unknown),
                (2, Outcome::Rejected(stopped.clone())),
            ]
        );
        assert_eq!(client.execute(CallId(9), &[]), Err(stopped));
        assert_eq!(
            client.outgoing(at(9_000), leader(), Term(2)),
            Outgoing::default()
        );
    }

    #[test]
    fn oversized_and_excess_calls_are_rejected() {
        let mut client = with_session();
        let long = vec![0; COMMAND_LEN_MAX + 1];
        let refused = client.execute(CallId(0), &long);
        assert!(
            matches!(refused, Err(Rejection::TooLong { .. })),
            "{refused:?}"
        );
        let longest = &long[1..];
        let taken = (0..100).take_while(|call| {
            turn(&mut client, 0);
            client.execute(CallId(*call), longest).is_ok()
        });
        let taken = taken.count();
        assert_eq!(
            taken,
            WAITING_BYTES_MAX / COMMAND_LEN_MAX - 1,
            "each command has a length prefix"
        );
        assert_eq!(client.flights.len(), 1, "one command fills the window");
        client.cancel(CallId(taken as u64 - 1));
        client.execute(CallId(200), longest).unwrap();

        let mut client = with_session();
        execute(&mut client, 0..WAITING_MAX as u64);
        let busy = Err(Rejection::Busy {
            waiting: WAITING_MAX,
        });
        assert_eq!(client.execute(CallId(u64::MAX), &[]), busy);
        let batches = turn(&mut client, 0);
        assert!(
            batches
                .iter()
                .all(|batch| batch.commands.count() == BATCH_COUNT_MAX)
        );
        assert_eq!(
            client.execute(CallId(u64::MAX), &[]),
            busy,
            "in-flight commands count as pending"
        );
        applied(&mut client, 10, 1..=1);
        client.execute(CallId(u64::MAX), &[]).unwrap();
    }

    #[test]
    fn cancelled_calls_do_not_leak() {
        let mut client = client();
        for call in 0..10_000 {
            execute(&mut client, call..call + 1);
            client.cancel(CallId(call));
            assert!(client.queue.len() <= 1);
        }
        // Call ids need not be ascending.
        for call in [5, 3, 9, 1] {
            execute(&mut client, call..call + 1);
        }
        for call in [3, 1, 5] {
            client.cancel(CallId(call));
        }
        assert_eq!(
            (client.waiting, client.queue.len(), client.queue_bytes),
            (1, 1, 12)
        );
        assert_eq!(ended(&mut client).len(), 10_003);
    }

    /// A request to the leader.
    #[derive(Clone, Debug)]
    enum Message {
        Open,
        Batch(Batch),
        Probe(u64),
    }

    /// A client, its local replica, a remote replica, and a leader behind a faulty link.
    struct ClientSim {
        now: Instant,
        client: SessionClient,
        config: Config,
        local: Replica,
        remote: Replica,
        leader: Option<Member>,
        term: Term,
        link: Vec<Message>,
        /// All entries. The uncommitted tail may still be truncated.
        log: Vec<Entry>,
        committed: usize,
        calls: u64,
        ended: BTreeMap<u64, Outcome>,
    }

    #[derive(Clone, Debug)]
    enum Step {
        Execute(usize),
        ExecuteMany(usize),
        Cancel(prop::sample::Index),
        Turn,
        Deliver(usize),
        DeliverAny(prop::sample::Index),
        Duplicate(prop::sample::Index),
        Lose(prop::sample::Index),
        /// A leader change, with the truncation point and whether the next leader is known.
        Depose(prop::sample::Index, bool),
        Refuse,
        Commit(usize),
        /// The lagging node installs a snapshot.
        Restore,
        OtherOpens(u8),
        WaitForTimeout,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let any_index = any::<prop::sample::Index>;
        let step = prop_oneof![
            4 => (1..4usize).prop_map(Step::Execute),
            4 => (1..6usize).prop_map(Step::ExecuteMany),
            2 => any_index().prop_map(Step::Cancel),
            8 => Just(Step::Turn),
            6 => (1..5usize).prop_map(Step::Deliver),
            2 => any_index().prop_map(Step::DeliverAny),
            2 => any_index().prop_map(Step::Duplicate),
            2 => any_index().prop_map(Step::Lose),
            1 => (any_index(), any::<bool>()).prop_map(|(cut, known)| Step::Depose(cut, known)),
            1 => Just(Step::Refuse),
            6 => (1..6usize).prop_map(Step::Commit),
            1 => Just(Step::Restore),
            1 => (2..5u8).prop_map(Step::OtherOpens),
            1 => Just(Step::WaitForTimeout),
        ];
        prop::collection::vec(step, 0..150)
    }

    impl ClientSim {
        fn new(sessions_max: u32, session_bytes_max: u32) -> Self {
            let config = Config {
                sessions_max,
                session_bytes_max,
                ..Config::default()
            };
            let creation = genesis_with(&config);
            let mut world = Self {
                now: Instant::ZERO,
                client: client(),
                local: Replica::new(config.clone(), owner(1), Box::new(TestList::default())),
                remote: Replica::new(config.clone(), owner(9), Box::new(TestList::default())),
                config,
                leader: leader(),
                term: Term(1),
                link: Vec::new(),
                log: vec![creation],
                committed: 0,
                calls: 0,
                ended: BTreeMap::new(),
            };
            world.commit(1);
            world
        }

        fn step(&mut self, step: &Step) {
            match step {
                Step::Execute(count) => {
                    let next = self.calls + *count as u64;
                    execute(&mut self.client, self.calls..next);
                    self.calls = next;
                }
                Step::ExecuteMany(count) => {
                    let next = self.calls + *count as u64;
                    execute_many(&mut self.client, self.calls..next);
                    self.calls = next;
                }
                Step::Cancel(call) if self.calls > 0 => {
                    let call = call.index(self.calls as usize) as u64;
                    self.client.cancel(CallId(call));
                }
                Step::Turn => self.turn(),
                Step::Deliver(count) => {
                    let count = self.link.len().min(*count);
                    let messages: Vec<_> = self.link.drain(..count).collect();
                    messages
                        .into_iter()
                        .for_each(|message| self.append(message));
                }
                Step::DeliverAny(at) if !self.link.is_empty() => {
                    let message = self.link.remove(at.index(self.link.len()));
                    self.append(message);
                }
                Step::Duplicate(at) if !self.link.is_empty() => {
                    self.link.push(self.link[at.index(self.link.len())].clone());
                }
                Step::Lose(at) if !self.link.is_empty() => {
                    self.link.remove(at.index(self.link.len()));
                }
                Step::Depose(cut, is_known) => {
                    let open = self.log.len() - self.committed;
                    self.log.truncate(self.committed + cut.index(open + 1));
                    self.term = self.term.next();
                    self.leader = is_known.then(|| owner(8 + self.term.0 as u8 % 2).member);
                }
                Step::Refuse => {
                    if let Some(leader) = self.leader {
                        self.client.not_leader(self.now, leader);
                    }
                }
                Step::Commit(count) => self.commit(*count),
                Step::Restore => {
                    let index = self.log.len() as u64 + 1;
                    self.log.push(entry(index, Payload::SnapshotPoint));
                    for entry in &self.log[self.committed..] {
                        self.remote.apply(entry, &mut |_| {});
                    }
                    self.committed = self.log.len();
                    self.local
                        .install(&self.remote.snapshot().unwrap())
                        .unwrap();
                    let sessions = self.local.sessions();
                    self.client.restored(self.now, generation(), sessions);
                }
                Step::OtherOpens(peer) => self.push(Payload::Open(owner(*peer))),
                Step::WaitForTimeout => {
                    self.now = self.client.poll_timeout().unwrap_or(self.now).max(self.now);
                }
                Step::Cancel(_) | Step::DeliverAny(_) | Step::Duplicate(_) | Step::Lose(_) => {}
            }
            for (call, outcome) in ended(&mut self.client) {
                let before = self.ended.insert(call, outcome);
                assert_eq!(before, None, "call {call} ended twice");
            }
        }

        fn turn(&mut self) {
            self.client.detect_loss(self.local.applied().index);
            let outgoing = self.client.outgoing(self.now, self.leader, self.term);
            if outgoing.open {
                self.link.push(Message::Open);
            }
            self.link
                .extend(outgoing.batches.into_iter().map(Message::Batch));
            self.link.extend(outgoing.probe.map(Message::Probe));
        }

        fn append(&mut self, message: Message) {
            match message {
                Message::Open => self.push(Payload::Open(self.client.owner())),
                Message::Batch(batch) => self.push(Payload::Commands(batch)),
                Message::Probe(id) => {
                    if let Some(leader) = self.leader {
                        self.client.probed(leader, id, Index(self.log.len() as u64));
                    }
                }
            }
        }

        fn push(&mut self, payload: Payload) {
            let index = self.log.len() as u64 + 1;
            self.log.push(entry(index, payload));
        }

        fn commit(&mut self, count: usize) {
            let through = self.log.len().min(self.committed.saturating_add(count));
            for entry in &self.log[self.committed..through] {
                self.local.apply(entry, &mut |applied| {
                    self.client.applied(self.now, generation(), applied);
                });
                self.remote.apply(entry, &mut |_| {});
            }
            self.committed = through;
        }

        /// Runs without faults until all calls have completed.
        fn settle(&mut self) {
            self.leader = self.leader.or(leader());
            for _ in 0..8 {
                self.step(&Step::Turn);
                self.step(&Step::Deliver(usize::MAX));
                self.step(&Step::Commit(usize::MAX));
                if self.ended.len() as u64 == self.calls {
                    return;
                }
                self.step(&Step::WaitForTimeout);
            }
            panic!("{} of {} calls ended", self.ended.len(), self.calls);
        }

        /// Checks that each outcome is accurate, and that commands were applied in order and at
        /// most once.
        fn check(&self) {
            assert_eq!(
                self.local.state().downcast::<TestList>(),
                self.remote.state().downcast::<TestList>()
            );
            assert_eq!(self.local.sessions(), self.remote.sessions());
            let call = |command: &Bytes| u64::from_le_bytes(command[..].try_into().unwrap());
            let list: Vec<(u64, u64)> = self
                .local
                .state()
                .downcast::<TestList>()
                .0
                .iter()
                .map(|(index, command)| (*index, call(command)))
                .collect();
            assert!(list.is_sorted_by(|(_, a), (_, b)| a < b), "{list:?}");
            let present: BTreeSet<u64> = list.iter().map(|(_, call)| *call).collect();
            for (call, outcome) in &self.ended {
                match outcome {
                    Outcome::Applied(version, outputs) => {
                        let output = outputs.get(0).unwrap();
                        let offset = u64::from_le_bytes(output[..].try_into().unwrap());
                        assert_eq!(list[offset as usize], (version.index.0, *call));
                    }
                    Outcome::Cancelled => assert!(!present.contains(call), "call {call}"),
                    Outcome::OutputLost { .. } => {
                        assert!(present.contains(call), "call {call}");
                        assert!(self.config.session_bytes_max < 1_000, "call {call}");
                    }
                    Outcome::Unknown => {
                        let is_bounded =
                            self.config.sessions_max < 10 || self.config.session_bytes_max < 1_000;
                        assert!(is_bounded, "call {call}");
                    }
                    Outcome::Rejected(_) | Outcome::Discarded { .. } => {
                        panic!("call {call}: {outcome:?}")
                    }
                }
            }
            assert_eq!((self.client.waiting, self.client.queue.len()), (0, 0));
            assert_eq!((self.client.sent.len(), self.client.flights.len()), (0, 0));
            assert_eq!((self.client.queue_bytes, self.client.flight_bytes), (0, 0));
            assert_eq!(self.client.queue_count, 0);
            assert_eq!((self.client.due, self.client.holes), (0, 0));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(100, 2_000)))]
        #[test]
        fn commands_are_applied_exactly_once_under_random_faults(
            steps in steps(),
            sessions_max in prop_oneof![3 => Just(100u32), 1 => Just(2)],
            bytes_max in prop_oneof![3 => Just(1_000_000u32), 1 => Just(100)],
        ) {
            let mut world = ClientSim::new(sessions_max, bytes_max);
            for step in &steps {
                world.step(step);
            }
            world.settle();
            world.check();
        }
    }
}
