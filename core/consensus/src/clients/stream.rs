//! A gateway's side of the link of one client: its reads, its queues and its health.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use smalti_base::time::{Duration, Instant};

use super::protocol::{
    ClientMessage, ClientTraffic, FRAGMENT_LEN, GatewayMessage, GatewayRefusal, IDLE_INTERVAL,
    MESSAGE_LEN_MAX, READS_MAX, RESULT_STREAMS, WATCHES_MAX,
};
use crate::ids::{Index, Version};
use crate::replica::Applied;

/// The number of consecutive idle intervals for which a client may accept no data. It limits how
/// long a read retains an old version of the state.
const STALLED_INTERVALS_MAX: u32 = 30;

/// The estimated memory of a read and of a watch in bytes, in addition to the query.
const READ_OVERHEAD: usize = 2 << 10;
const WATCH_OVERHEAD: usize = 384;

/// The estimated memory of a queued message in bytes, in addition to its outputs or its part.
const MESSAGE_OVERHEAD: usize = 256;

/// The size in bytes of the unsent outputs at which the gateway accepts no further message.
const OUTPUTS_BYTES_MAX: usize = 4 << 20;

/// The time after which a member without a leader ends the streams of its clients.
pub const OFFLINE_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of the member, as far as it concerns its clients.
#[derive(Clone, Copy, Debug)]
pub struct GatewayHealth {
    /// The reason why the member cannot be a gateway, if there is one.
    pub refusal: Option<GatewayRefusal>,
    /// The index of the last applied entry.
    pub applied: Index,
    /// The commit index.
    pub committed: Index,
}

/// The state of the streams of a link.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamBacklog {
    /// The bytes of reports and short results that the transport has not accepted.
    pub unsent: usize,
    /// The received bytes of incomplete messages.
    pub incomplete: usize,
    /// Whether a long result occupies a stream.
    pub is_sending_long: bool,
    /// The number of messages of long results that were sent so far.
    pub long_messages: u64,
}

/// The unsent parts of one result. They are held back until the result is complete or long, because
/// all of its messages must use the same stream.
#[derive(Debug, Default)]
pub struct ResultParts {
    parts: VecDeque<Bytes>,
    /// The total size of all parts so far in bytes.
    len: usize,
}

impl ResultParts {
    /// Adds the next part.
    pub fn push(&mut self, part: Bytes) {
        self.len += part.len();
        self.parts.push_back(part);
    }

    /// Returns whether the result requires a stream for long results.
    #[must_use]
    pub const fn is_long(&self) -> bool {
        self.len > FRAGMENT_LEN
    }

    /// Returns the next message, if the result belongs to the read `id`.
    pub fn pop(&mut self, id: u64) -> Option<GatewayMessage> {
        let rest = self.parts.front_mut()?;
        if rest.len() > FRAGMENT_LEN {
            return Some(GatewayMessage::Fragment(id, rest.split_to(FRAGMENT_LEN)));
        }
        Some(GatewayMessage::Part(id, self.parts.pop_front()?))
    }
}

impl From<Vec<Bytes>> for ResultParts {
    fn from(parts: Vec<Bytes>) -> Self {
        Self {
            len: parts.iter().map(Bytes::len).sum(),
            parts: parts.into(),
        }
    }
}

/// The gateway's state of one link. Reads and watches share one range of ids.
#[derive(Debug, Default)]
pub struct ClientStream {
    /// The cost in bytes of each read and of each watch that has not been answered.
    reads: BTreeMap<u64, usize>,
    watches: BTreeMap<u64, usize>,
    query_bytes: usize,
    /// The number of watches that the client has requested.
    watch_count: u64,
    /// The linearizable reads that wait for the next confirmation, and those of the running one.
    unconfirmed: Vec<(u64, Bytes)>,
    confirming: Option<Vec<(u64, Bytes)>>,
    runnable: VecDeque<(u64, Bytes)>,
    /// The member's reports, and the size of their outputs.
    reports: VecDeque<GatewayMessage>,
    outputs_bytes: usize,
    /// The messages for the stream of reads.
    results: VecDeque<GatewayMessage>,
    /// The watches whose long answers are being sent, or wait for a stream.
    moved: BTreeSet<u64>,
    check_at: Instant,
    /// The state of the member and of the streams at the last check.
    checked: Option<GatewayHealth>,
    backlog: StreamBacklog,
    /// The number of consecutive idle intervals in which the client has accepted no data.
    stalls: u32,
    /// The size of the incomplete messages at the last check, unless a message has followed.
    incomplete: Option<usize>,
}

fn outputs_len(message: &GatewayMessage) -> usize {
    match message {
        GatewayMessage::Applied(Applied::Ended {
            outputs: Some(outputs),
            ..
        }) => MESSAGE_OVERHEAD + outputs.len_bytes(),
        _ => MESSAGE_OVERHEAD,
    }
}

impl ClientStream {
    /// Creates the state of a link that was accepted at `now`.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            check_at: now + IDLE_INTERVAL,
            ..Self::default()
        }
    }

    /// Returns whether the driver may read the next command. A client whose commands have large
    /// outputs must receive those before it submits more.
    #[must_use]
    pub const fn accepts_commands(&self) -> bool {
        self.outputs_bytes < OUTPUTS_BYTES_MAX
    }

    /// Records a message of the client. The driver then passes it on, unless it is a read.
    ///
    /// # Errors
    /// Fails if the client exceeds a limit, uses an id twice, or uses the wrong stream.
    pub fn receive(
        &mut self,
        traffic: ClientTraffic,
        message: &ClientMessage,
    ) -> Result<(), &'static str> {
        self.incomplete = None;
        match message {
            _ if message.traffic() != traffic => return Err("a message on the wrong stream"),
            ClientMessage::Read { id, .. } | ClientMessage::Watch { id, .. }
                if self.is_pending(*id) =>
            {
                return Err("a repeated read");
            }
            ClientMessage::Read { .. } if self.reads.len() >= READS_MAX => {
                return Err("too many reads");
            }
            ClientMessage::Watch { .. } if self.watches.len() >= WATCHES_MAX => {
                return Err("too many watches");
            }
            ClientMessage::Read {
                id,
                is_strong,
                query,
            } => {
                self.reads.insert(*id, READ_OVERHEAD + query.len());
                self.query_bytes += READ_OVERHEAD + query.len();
                if *is_strong {
                    self.unconfirmed.push((*id, query.clone()));
                } else {
                    self.runnable.push_back((*id, query.clone()));
                }
            }
            ClientMessage::Watch { id, keys, .. } => {
                self.watches.insert(*id, WATCH_OVERHEAD + 2 * keys.len());
                self.query_bytes += WATCH_OVERHEAD + 2 * keys.len();
                self.watch_count += 1;
            }
            ClientMessage::Cancel(id) => {
                // The queues of a stream that is not read must not grow without a limit.
                if self.reads.contains_key(id) {
                    self.unconfirmed.retain(|(other, _)| other != id);
                    self.runnable.retain(|(other, _)| other != id);
                }
                self.end(*id);
            }
            _ => {}
        }
        Ok(())
    }

    fn is_pending(&self, id: u64) -> bool {
        self.reads.contains_key(&id) || self.watches.contains_key(&id)
    }

    /// Forgets a read or a watch. The driver calls this before it sends the end of a long result.
    pub fn end(&mut self, id: u64) {
        self.moved.remove(&id);
        let cost = self.reads.remove(&id).or_else(|| self.watches.remove(&id));
        self.query_bytes -= cost.unwrap_or(0);
    }

    /// Returns whether the driver must start a linearizable read, and report its success to
    /// [`confirmed`](Self::confirmed). It confirms all reads that have arrived before.
    pub fn start_confirmation(&mut self) -> bool {
        let is_due = self.confirming.is_none() && !self.unconfirmed.is_empty();
        if is_due {
            self.confirming = Some(std::mem::take(&mut self.unconfirmed));
        }
        is_due
    }

    /// Records that the replica has all writes that preceded the running confirmation.
    pub fn confirmed(&mut self) {
        let reads = self.confirming.take().into_iter().flatten();
        self.runnable
            .extend(reads.filter(|(id, _)| self.reads.contains_key(id)));
    }

    /// Returns whether a further short result can be sent now. The driver produces none otherwise,
    /// so that a slow client retains neither results nor views.
    #[must_use]
    pub fn has_room(&self, unsent: usize) -> bool {
        self.results.is_empty() && unsent < FRAGMENT_LEN
    }

    /// Returns the maximum size in bytes of the next answer of a watch, if it must be short. A slow
    /// client would otherwise retain a long answer for each of its watches.
    #[must_use]
    pub fn answer_len_max(&self) -> Option<usize> {
        (self.moved.len() >= RESULT_STREAMS).then_some(FRAGMENT_LEN)
    }

    /// Records that the driver sends the answer of a watch on a stream for long results.
    pub fn move_watch(&mut self, id: u64) {
        self.moved.insert(id);
        self.results.push_back(GatewayMessage::Moved(id));
    }

    /// Returns the id and the query of the next read to run.
    pub fn next_read(&mut self) -> Option<(u64, Bytes)> {
        self.runnable.pop_front()
    }

    /// Queues a part or the end of a short result.
    pub fn push_result(&mut self, message: GatewayMessage) {
        if let GatewayMessage::Answered(id, _) = message {
            self.end(id);
        }
        self.results.push_back(message);
    }

    /// Reports that only the answered, moved and postponed watches have a change up to `version`.
    pub fn push_progress(&mut self, version: Version) {
        if !self.watches.is_empty() {
            self.results
                .push_back(GatewayMessage::Progress(self.watch_count, version));
        }
    }

    /// Queues a message of the member.
    pub fn push_report(&mut self, now: Instant, mut message: GatewayMessage) {
        let is_too_large = outputs_len(&message) > MESSAGE_LEN_MAX - (64 << 10);
        match &mut message {
            // A partitioned member would otherwise keep its clients waiting.
            GatewayMessage::Status(status) if status.leader.is_none() => {
                self.check_at = self.check_at.min(now + OFFLINE_TIMEOUT);
            }
            // Only a single output can be too large, and the client reports it as lost.
            GatewayMessage::Applied(Applied::Ended { outputs, .. }) if is_too_large => {
                *outputs = None;
            }
            _ => {}
        }
        self.outputs_bytes += outputs_len(&message);
        self.reports.push_back(message);
    }

    /// Returns the next message for a stream, unless that stream has enough `unsent` bytes.
    pub fn poll_message(
        &mut self,
        traffic: ClientTraffic,
        unsent: usize,
    ) -> Option<GatewayMessage> {
        // The client must not conclude that its messages are lost.
        if !self.accepts_commands() {
            self.incomplete = None;
        }
        if unsent >= FRAGMENT_LEN {
            return None;
        }
        let message = match traffic {
            ClientTraffic::Commands => {
                let report = self.reports.pop_front()?;
                self.outputs_bytes -= outputs_len(&report);
                report
            }
            ClientTraffic::Reads => self.results.pop_front()?,
        };
        if matches!(
            message,
            GatewayMessage::Applied(_) | GatewayMessage::Part(..)
        ) {
            self.stalls = 0;
        }
        Some(message)
    }

    /// Records that the transport has accepted all reports and short results.
    pub const fn flushed(&mut self) {
        self.backlog.unsent = 0;
    }

    /// Returns when [`check`](Self::check) must be called.
    #[must_use]
    pub const fn poll_timeout(&self) -> Instant {
        self.check_at
    }

    /// Checks the member and the client, and queues a heartbeat.
    ///
    /// # Errors
    /// Returns the reason why the link must end.
    pub fn check(
        &mut self,
        now: Instant,
        health: GatewayHealth,
        backlog: StreamBacklog,
    ) -> Result<(), GatewayRefusal> {
        // A member that cannot apply still answers the failure detector.
        let is_stuck = self.checked.replace(health).is_some_and(|before| {
            health.applied == before.applied && before.applied < before.committed
        });
        let before = std::mem::replace(&mut self.backlog, backlog);
        let is_blocked = before.unsent > 0 && backlog.unsent >= before.unsent;
        let is_stalled = (is_blocked || backlog.is_sending_long)
            && backlog.long_messages == before.long_messages;
        self.stalls = if is_stalled { self.stalls + 1 } else { 0 };
        health.refusal.map_or(Ok(()), Err)?;
        if is_stuck || self.stalls > STALLED_INTERVALS_MAX {
            return Err(GatewayRefusal::Unavailable);
        }
        let has_received = self.incomplete.replace(backlog.incomplete) != Some(backlog.incomplete);
        self.push_report(now, GatewayMessage::Idle { has_received });
        self.check_at = now + IDLE_INTERVAL;
        Ok(())
    }

    /// Returns the number of bytes that count towards the client's budget.
    ///
    /// Outputs count only while the client does not read them. Their commands have been applied, so
    /// ending the link would lose them.
    #[must_use]
    pub fn cost(&self) -> usize {
        let is_unread = self.stalls > STALLED_INTERVALS_MAX / 6;
        self.query_bytes
            + self.results.len() * MESSAGE_OVERHEAD
            + if is_unread { self.outputs_bytes } else { 0 }
    }
}
