//! The state machine of a client, which tracks its commands and reads across gateways.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::text::DisplayText;
use smalti_base::time::{Duration, Instant};

use super::protocol::{
    ClientMessage, FRAGMENT_LEN, GatewayMessage, GatewayStatus, MESSAGE_LEN_MAX, READS_MAX,
};
use super::selection::SelectionInput;
use crate::config::Config;
use crate::driver::{CallId, Outcome, Rejection};
use crate::entries::{Commands, SEQUENCE_MAX, SessionOwner};
use crate::ids::{Generation, Index, Term, Version};
use crate::replica::{Applied, SessionClient};

/// The minimum interval at which a client reconsiders its gateway. Each client adds up to twice as
/// much, so that they do not all move at once.
const RETURN_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// The number of consecutive idle intervals for which a request may fail to reach the gateway.
const UNHEARD_INTERVALS_MAX: u32 = 2;

/// The interval at which the timeouts of reads are checked.
const READ_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The way in which a gateway answers a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// From its replica, which has everything that the client has seen.
    Weak,
    /// After a quorum has confirmed that its replica is current.
    Strong,
    /// Like `Weak`, once there is a result. The read has no timeout while a gateway is healthy.
    Wait,
}

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadAnswer {
    /// The version of the state, if the query reports one.
    pub version: Option<Version>,
    /// The parts of the result, which all come from one gateway.
    pub parts: Vec<Bytes>,
}

/// The reason why a read has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadFailure {
    /// The client has too many reads.
    Busy,
    /// No gateway has made progress within the timeout.
    TimedOut,
    /// The gateway has rejected the query for this reason.
    Invalid(DisplayText),
}

/// The received bytes of incomplete messages with results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncompleteResults {
    /// The bytes on the stream for short results.
    pub short: usize,
    /// The bytes on the streams for long results.
    pub long: usize,
}

#[derive(Debug)]
struct ClientRead {
    mode: ReadMode,
    query: Bytes,
    progress_at: Instant,
}

impl ClientRead {
    fn request(&self, id: u64) -> ClientMessage {
        let is_strong = self.mode == ReadMode::Strong;
        let query = self.query.clone();
        ClientMessage::Read {
            id,
            is_strong,
            query,
        }
    }
}

#[derive(Debug)]
struct PendingWatch {
    keys: Bytes,
    since: Option<Version>,
    target: Option<Version>,
    /// The position among the watches of the current link, while its progress applies to the watch.
    number: Option<u64>,
}

impl PendingWatch {
    /// Continues after the last `progress` of the link, and ignores its later progress.
    fn leave_link(&mut self, progress: Option<(u64, Version)>) {
        if let Some((number, (count, version))) = self.number.take().zip(progress)
            && number <= count
            && self.since.is_none_or(|since| {
                since.generation == version.generation && since.index < version.index
            })
        {
            self.since = Some(version);
        }
    }

    fn request(&mut self, id: u64, count: &mut u64) -> ClientMessage {
        *count += 1;
        self.number = Some(*count);
        let keys = self.keys.clone();
        let since = self.since;
        ClientMessage::Watch { id, keys, since }
    }
}

/// The received beginning of a result.
#[derive(Debug, Default)]
struct PartialResult {
    parts: Vec<Bytes>,
    /// The beginning of the next part.
    fragments: Vec<u8>,
    /// The total size of the parts in bytes.
    len: usize,
}

impl PartialResult {
    /// Adds the end of a part.
    fn push(&mut self, mut part: Bytes) {
        if !self.fragments.is_empty() {
            self.fragments.extend_from_slice(&part);
            part = std::mem::take(&mut self.fragments).into();
        }
        self.len += part.len();
        self.parts.push(part);
    }
}

/// The commands and the reads of one client of one group.
#[derive(Debug)]
pub struct ClientMachine {
    config: Config,
    timeout: Duration,
    session: SessionClient,
    /// The number with which the next session is requested.
    ///
    /// Safety: each session has its own number. A request with an earlier number would return the
    /// earlier session, whose recorded outputs would be mistaken for those of new commands.
    opening: u64,
    may_write: bool,
    seen: Option<Version>,
    /// The last version of a result from another generation than that of `status`. Results have
    /// their own streams, so they can overtake the status of a new generation.
    early: Option<Version>,
    /// The status of the current gateway, once it has served this client.
    status: Option<GatewayStatus>,
    /// The calls that were cancelled because a gateway cannot decode them, with the reason.
    invalid: BTreeMap<CallId, DisplayText>,
    reads: BTreeMap<u64, ClientRead>,
    watches: BTreeMap<u64, PendingWatch>,
    /// The number of watches that were sent to the current gateway, and its last progress report.
    watch_count: u64,
    progress: Option<(u64, Version)>,
    /// The number of consecutive idle intervals in which the gateway has neither received nor
    /// answered a pending request.
    unheard: u32,
    /// The number of users that require a fast failover even without a pending request.
    holds: usize,
    /// Whether a request has been pending since the gateway's last heartbeat.
    was_used: bool,
    return_interval: Duration,
    return_at: Instant,
    /// The term in which this client has last tried to move to the leader.
    followed: Option<Term>,
    partial: BTreeMap<u64, PartialResult>,
    /// The incomplete messages at the gateway's last heartbeat.
    incomplete: IncompleteResults,
    check_at: Instant,
    answers: VecDeque<(u64, Result<ReadAnswer, ReadFailure>)>,
    reached: VecDeque<(u64, Version)>,
    attaching: Option<ClientMessage>,
    /// The unsent messages about reads and watches.
    messages: Vec<ClientMessage>,
}

impl ClientMachine {
    /// Creates a client whose reads fail after `timeout` without progress. `random` must differ
    /// from that of every other client with the same peer id.
    #[must_use]
    pub fn new(config: Config, local: PeerId, timeout: Duration, random: u64) -> Self {
        Self {
            session: SessionClient::new(SessionOwner::client(local, 0), config.forward_timeout),
            config,
            timeout,
            opening: random,
            may_write: true,
            seen: None,
            early: None,
            status: None,
            invalid: BTreeMap::new(),
            reads: BTreeMap::new(),
            watches: BTreeMap::new(),
            watch_count: 0,
            progress: None,
            unheard: 0,
            holds: 0,
            was_used: false,
            return_interval: RETURN_INTERVAL_MIN * (1_000 + random as u32 % 2_000) / 1_000,
            return_at: Instant::ZERO,
            followed: None,
            partial: BTreeMap::new(),
            incomplete: IncompleteResults::default(),
            check_at: Instant::ZERO,
            answers: VecDeque::new(),
            reached: VecDeque::new(),
            attaching: None,
            messages: Vec::new(),
        }
    }

    /// Returns the status of the gateway, if one serves this client.
    #[must_use]
    pub const fn status(&self) -> Option<GatewayStatus> {
        self.status
    }

    /// Returns whether the client ends if its gateway reports the deletion of `generation`. After a
    /// split brain, a member that has not served the client yet may belong to another generation.
    #[must_use]
    pub fn is_deleted_with(&self, generation: Generation) -> bool {
        let has_origin = |seen: Version| seen.generation.origin() == generation.origin();
        self.status.is_some() || self.seen.is_some_and(has_origin)
    }

    /// Returns the highest version that this client has seen.
    #[must_use]
    pub const fn seen(&self) -> Option<Version> {
        self.seen
    }

    /// Returns the gateway that the client prefers, if it should reconsider its current one now.
    ///
    /// A client that has written prefers the leader, and also reconsiders once in each term. Any
    /// other client returns to its first choice, because such clients would otherwise all end up at
    /// the member that has restarted least recently.
    pub fn poll_preference(&mut self, now: Instant) -> Option<SelectionInput> {
        let status = self.status?;
        let leader = match self.session.session() {
            Some(_) => Some(status.leader?),
            None => None,
        };
        let (leader, term) = leader.unzip();
        let is_due = now >= self.return_at || (term.is_some() && term != self.followed);
        // A result that has arrived in part would start again at the next gateway.
        if !is_due || !self.partial.is_empty() {
            return None;
        }
        self.return_at = now + self.return_interval;
        self.followed = term;
        Some(leader.map_or(SelectionInput::PreferFirstChoice, |leader| {
            SelectionInput::Prefer(leader.peer)
        }))
    }

    /// Returns whether the gateway still sends, but does not receive or answer requests.
    #[must_use]
    pub const fn is_unheard(&self) -> bool {
        self.unheard >= UNHEARD_INTERVALS_MAX
    }

    /// Returns whether the failure detector must probe the gateway. An idle client saves those
    /// packets, and its next request starts the probes again.
    #[must_use]
    pub fn requires_probes(&self) -> bool {
        self.was_used || self.is_in_use()
    }

    fn is_in_use(&self) -> bool {
        let has_reads = !self.reads.is_empty() || !self.watches.is_empty();
        has_reads || self.holds > 0 || !self.session.is_idle()
    }

    /// Requires a fast failover until the matching [`release`](Self::release).
    pub const fn hold(&mut self) {
        self.holds += 1;
    }

    /// Ends one [`hold`](Self::hold).
    pub const fn release(&mut self) {
        self.holds -= 1;
    }

    /// Returns whether the client has a session, which it should close when it ends.
    #[must_use]
    pub const fn has_session(&self) -> bool {
        self.session.session().is_some()
    }

    /// Returns whether a command has been sent and is not complete.
    #[must_use]
    pub fn has_sent(&self) -> bool {
        self.session.has_sent()
    }

    /// Forgets the gateway. Commands and reads continue at the next one.
    pub fn detach(&mut self, now: Instant) {
        self.status = None;
        self.messages.clear();
        self.attaching = None;
        self.partial.clear();
        self.incomplete = IncompleteResults::default();
        self.watch_count = 0;
        self.unheard = 0;
        let progress = self
            .progress
            .take()
            .filter(|_| !mutant!(self.config, WatchProgressIgnored));
        for watch in self.watches.values_mut() {
            watch.leave_link(progress);
        }
        // Without a leader, the session marks all commands for resending.
        self.session.outgoing(now, None, Term::default());
    }

    /// Starts to use a gateway, which has reported whether this client may write.
    pub fn attach(&mut self, now: Instant, may_write: bool) {
        self.detach(now);
        self.may_write = may_write;
        self.return_at = now + self.return_interval;
        let seen = self.seen;
        let session = self.session.session();
        self.attaching = Some(ClientMessage::Attach { seen, session });
    }

    /// Submits commands, with call ids starting at `first`.
    ///
    /// # Errors
    /// Fails if the client is read-only or has too many commands. The calls then have no outcome.
    pub fn execute(&mut self, first: CallId, commands: Commands) -> Result<(), Rejection> {
        if self.may_write {
            self.session.execute_many(first, commands)
        } else {
            Err(Rejection::ReadOnly)
        }
    }

    /// Cancels a command, unless it has already been applied.
    pub fn cancel(&mut self, call: CallId) {
        self.session.cancel(call);
    }

    /// Ends all commands.
    pub fn stop(&mut self) {
        self.session.stop();
    }

    /// Starts a read. The caller never uses `id` again.
    pub fn read(&mut self, now: Instant, id: u64, mode: ReadMode, query: Bytes) {
        if self.reads.len() >= READS_MAX {
            return self.answers.push_back((id, Err(ReadFailure::Busy)));
        }
        let read = ClientRead {
            mode,
            query,
            progress_at: now,
        };
        self.messages.extend(self.status.map(|_| read.request(id)));
        self.reads.insert(id, read);
    }

    /// Starts a [watch](ClientMessage::Watch), which has no timeout. The caller never uses `id`
    /// again, and has at most [`WATCHES_MAX`](super::WATCHES_MAX) watches.
    pub fn watch(&mut self, id: u64, keys: Bytes, since: Option<Version>) {
        let mut watch = PendingWatch {
            keys,
            since,
            target: None,
            number: None,
        };
        let request = self
            .status
            .map(|_| watch.request(id, &mut self.watch_count));
        self.messages.extend(request);
        self.watches.insert(id, watch);
    }

    /// Sets the [target](ClientMessage::Target) of a watch, unless the watch has been answered.
    pub fn set_target(&mut self, id: u64, version: Version) {
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.target = Some(version);
            let request = ClientMessage::Target(id, version);
            self.messages.extend(self.status.map(|_| request));
        }
    }

    /// Removes a read or a watch, and returns the parts of its result.
    fn end_read(&mut self, id: u64) -> Option<Vec<Bytes>> {
        let is_pending = self.reads.remove(&id).is_some() || self.watches.remove(&id).is_some();
        is_pending.then(|| self.partial.remove(&id).unwrap_or_default().parts)
    }

    fn partial_result(&mut self, id: u64) -> Option<&mut PartialResult> {
        let is_pending = self.reads.contains_key(&id) || self.watches.contains_key(&id);
        is_pending.then(|| self.partial.entry(id).or_default())
    }

    /// Records the incomplete messages with results. The driver calls this before each heartbeat,
    /// which overtakes those messages on a slow path.
    ///
    /// Only long results extend the timeouts of reads. One lost packet leaves a short result
    /// incomplete, and the short changes of a busy watch never end.
    pub fn record_incomplete(&mut self, now: Instant, incomplete: IncompleteResults) {
        let before = std::mem::replace(&mut self.incomplete, incomplete);
        if before == incomplete {
            return;
        }
        self.unheard = 0;
        if before.long != incomplete.long || mutant!(self.config, ShortResultExtendsRead) {
            self.record_transfer(now);
        }
    }

    /// Reads may wait for the stream of a result that is arriving, so the gateway has not failed.
    fn record_transfer(&mut self, now: Instant) {
        self.unheard = 0;
        for read in self.reads.values_mut() {
            read.progress_at = now;
        }
    }

    /// Ends a read or a watch without an answer.
    pub fn cancel_read(&mut self, id: u64) {
        if self.end_read(id).is_some() && self.status.is_some() {
            self.messages.push(ClientMessage::Cancel(id));
        }
    }

    /// Handles a message of the current gateway.
    pub fn receive(&mut self, now: Instant, message: GatewayMessage) {
        let session = self.session.session();
        // The answer to a watch does not show that the gateway still receives.
        let is_answer = match &message {
            GatewayMessage::Part(id, _) | GatewayMessage::Answered(id, _) => {
                self.reads.contains_key(id)
            }
            GatewayMessage::Idle { has_received } => *has_received,
            GatewayMessage::Progress(..)
            | GatewayMessage::Reached(..)
            | GatewayMessage::Moved(_) => false,
            _ => true,
        };
        if is_answer {
            self.unheard = 0;
        }
        match (message, self.status) {
            (GatewayMessage::Status(status), _) => self.set_status(status),
            (GatewayMessage::Refused(_), _) | (_, None) => {}
            (GatewayMessage::Opened(number, opened), Some(status)) => {
                if number == self.opening && session.is_none() {
                    self.opening = number.wrapping_add(1);
                    self.see(opened.0);
                    self.session
                        .applied(now, status.generation, Applied::Opened(opened));
                }
            }
            (GatewayMessage::Applied(applied), Some(status)) => {
                match &applied {
                    Applied::Opened(_) => return,
                    Applied::Ended { first, .. } if *first > SEQUENCE_MAX => return,
                    Applied::Ended {
                        outputs: Some(outputs),
                        ..
                    } => self.see(outputs.index()),
                    _ => {}
                }
                self.session.applied(now, status.generation, applied);
            }
            (GatewayMessage::Invalid(of, sequence, reason), _) => {
                // Another gateway may have forwarded the command, so the log decides its outcome.
                if let Some(call) = self
                    .session
                    .call_of(sequence)
                    .filter(|_| session == Some(of))
                {
                    self.invalid.insert(call, reason);
                    self.session.cancel(call);
                }
            }
            (GatewayMessage::Probed(id), Some(status)) => {
                if let Some((leader, _)) = status.leader {
                    self.session.probed(leader, id, Index::ZERO);
                    self.session.detect_loss(Index::ZERO);
                }
            }
            (GatewayMessage::Fragment(id, bytes), _) => {
                if let Some(PartialResult { fragments, .. }) = self.partial_result(id)
                    && fragments.len() < MESSAGE_LEN_MAX
                {
                    fragments.extend_from_slice(&bytes);
                }
                self.record_transfer(now);
            }
            (GatewayMessage::Part(id, part), _) => {
                let Some(result) = self.partial_result(id) else {
                    return;
                };
                result.push(part);
                if result.len > FRAGMENT_LEN {
                    self.record_transfer(now);
                }
            }
            // Safety: later progress can overtake the changes. If the gateway then failed, the
            // watch would continue after changes that it has never received.
            (GatewayMessage::Moved(id), _) => {
                if let Some(watch) = self.watches.get_mut(&id)
                    && !mutant!(self.config, MovedWatchProgresses)
                {
                    let is_lost = mutant!(self.config, MovedWatchLosesProgress);
                    watch.leave_link(self.progress.filter(|_| !is_lost));
                }
            }
            (GatewayMessage::Answered(id, result), _) => {
                if let Ok(Some(version)) = result {
                    self.see_result(version);
                }
                if let Some(parts) = self.end_read(id) {
                    let answer = result.map(|version| ReadAnswer { version, parts });
                    self.answers
                        .push_back((id, answer.map_err(ReadFailure::Invalid)));
                }
            }
            (GatewayMessage::Progress(count, version), _) => self.progress = Some((count, version)),
            (GatewayMessage::Reached(id, version), _) => {
                self.see_result(version);
                self.reach(id, version);
            }
            (GatewayMessage::Idle { .. }, _) => {
                self.was_used = false;
                let mut is_waiting = !self.session.is_idle();
                for read in self.reads.values_mut() {
                    match read.mode {
                        ReadMode::Wait => read.progress_at = now,
                        ReadMode::Weak | ReadMode::Strong => is_waiting = true,
                    }
                }
                self.unheard = if is_waiting && !is_answer {
                    self.unheard + 1
                } else {
                    0
                };
            }
        }
    }

    fn reach(&mut self, id: u64, version: Version) {
        let Some(watch) = self.watches.get_mut(&id) else {
            return;
        };
        watch.since = Some(version);
        // The report may concern a target that has been replaced.
        let is_reached = |target: &mut Version| {
            target.generation == version.generation && target.index <= version.index
        };
        if watch.target.take_if(is_reached).is_some() {
            self.reached.push_back((id, version));
        }
    }

    fn see(&mut self, index: Index) {
        if let Some(seen) = &mut self.seen {
            seen.index = seen.index.max(index);
        }
    }

    fn see_result(&mut self, version: Version) {
        let is_same = |it: &Version| it.generation == version.generation;
        if self.seen.as_ref().is_some_and(is_same) {
            self.see(version.index);
        } else if self
            .early
            .filter(is_same)
            .is_none_or(|it| it.index < version.index)
        {
            self.early = Some(version);
        }
    }

    fn set_status(&mut self, status: GatewayStatus) {
        let generation = status.generation;
        if self.seen.is_none_or(|seen| seen.generation != generation) {
            let early = self.early.take().filter(|it| it.generation == generation);
            let index = early.map_or(Index::ZERO, |it| it.index);
            self.seen = Some(Version { generation, index });
            self.followed = None;
            // Safety: the new generation may include the sent commands, but has no record of them.
            // The id of the session may also belong to another one there.
            if !mutant!(self.config, SessionOutlivesGeneration) {
                self.session.continue_as(self.session.owner());
                self.opening = self.opening.wrapping_add(1);
            }
        }
        if self.status.replace(status).is_none() {
            for (id, read) in &self.reads {
                self.messages.push(read.request(*id));
            }
            for (id, watch) in &mut self.watches {
                self.messages
                    .push(watch.request(*id, &mut self.watch_count));
                let target = watch.target.map(|it| ClientMessage::Target(*id, it));
                self.messages.extend(target);
            }
        }
    }

    /// Returns the messages about reads and watches, and fails the reads that have timed out.
    pub fn poll_reads(&mut self, now: Instant) -> Vec<ClientMessage> {
        self.was_used |= self.is_in_use();
        if now >= self.check_at {
            self.check_at = now + READ_CHECK_INTERVAL;
            let late = self
                .reads
                .iter()
                .filter(|(_, it)| now >= it.progress_at + self.timeout);
            for id in Vec::from_iter(late.map(|(id, _)| *id)) {
                self.cancel_read(id);
                self.answers.push_back((id, Err(ReadFailure::TimedOut)));
            }
        }
        std::mem::take(&mut self.messages)
    }

    /// Returns the messages about the session and its commands.
    pub fn poll_commands(&mut self, now: Instant) -> Vec<ClientMessage> {
        if self.status.is_some_and(|status| status.lacks_voters) {
            self.session.withdraw();
        }
        // A client that only reads opens no session, and therefore writes nothing to the log.
        let writes = self.session.session().is_some() || !self.session.is_idle();
        let leader = self.status.and_then(|it| it.leader).filter(|_| writes);
        let (leader, term) = leader.unzip();
        let outgoing = self.session.outgoing(now, leader, term.unwrap_or_default());
        let mut messages = Vec::from_iter(self.attaching.take());
        if outgoing.open {
            messages.push(ClientMessage::Open(self.opening));
        }
        messages.extend(outgoing.batches.into_iter().map(ClientMessage::Submit));
        messages.extend(outgoing.probe.map(ClientMessage::Probe));
        messages
    }

    /// Returns when [`poll_reads`](Self::poll_reads) and [`poll_commands`](Self::poll_commands)
    /// must be called again.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let reads = self.read_timeout();
        self.session.poll_timeout().into_iter().chain(reads).min()
    }

    /// Returns when [`poll_reads`](Self::poll_reads) must be called again.
    #[must_use]
    pub fn read_timeout(&self) -> Option<Instant> {
        (!self.reads.is_empty()).then_some(self.check_at)
    }

    /// Returns the next outcome, and the first call that it covers.
    pub fn poll_ended(&mut self) -> Option<(CallId, Outcome)> {
        let (first, outcome) = self.session.poll_ended()?;
        let calls = first..CallId(first.0 + outcome.count() as u64);
        let invalid = Vec::from_iter(self.invalid.range(calls).map(|(call, _)| *call));
        let reason = invalid
            .iter()
            .filter_map(|call| self.invalid.remove(call))
            .max();
        Some(match (outcome, reason) {
            (Outcome::Cancelled, Some(reason)) => {
                (first, Outcome::Rejected(Rejection::Invalid(reason)))
            }
            (outcome, _) => (first, outcome),
        })
    }

    /// Returns the next watch that has reached its target without a change, and its new position.
    pub fn poll_reached(&mut self) -> Option<(u64, Version)> {
        self.reached.pop_front()
    }

    /// Returns the next read that has ended.
    pub fn poll_answer(&mut self) -> Option<(u64, Result<ReadAnswer, ReadFailure>)> {
        self.answers.pop_front()
    }
}
