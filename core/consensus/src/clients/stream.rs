//! A gateway's side of the stream of one client: its reads, its flow control and its health.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use smalti_base::time::{Duration, Instant};

use super::protocol::{
    ClientMessage, FRAGMENT_LEN, GatewayMessage, GatewayRefusal, IDLE_INTERVAL, MESSAGE_LEN_MAX,
    READS_MAX, WATCHES_MAX,
};
use super::window::{READ_WINDOW_MIN, ReadWindow, WindowGrowth};
use crate::replica::Applied;
use crate::{Index, Version};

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

/// The gateway's state of one stream. Reads and watches share one range of ids.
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
    /// The member's reports, which precede all results, and the size of their outputs.
    reports: VecDeque<GatewayMessage>,
    outputs_bytes: usize,
    results: VecDeque<GatewayMessage>,
    window: ReadWindow,
    check_at: Instant,
    /// The applied index, the commit index and the unsent bytes at the last check.
    checked: (Index, Index, usize),
    /// The number of consecutive idle intervals in which the client has accepted no data.
    stalls: u32,
    /// The size of the incomplete message at the last check, unless a message has followed.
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
    /// Creates the state of a stream that was accepted at `now`.
    #[must_use]
    pub fn new(now: Instant, growth: WindowGrowth) -> Self {
        Self {
            check_at: now + IDLE_INTERVAL,
            window: ReadWindow::new(growth),
            ..Self::default()
        }
    }

    /// Returns whether the driver may read the next message. A client whose commands have large
    /// outputs must receive those before it submits more.
    #[must_use]
    pub const fn accepts_messages(&self) -> bool {
        self.outputs_bytes < OUTPUTS_BYTES_MAX
    }

    /// Records a message of the client. The driver then passes it on, unless it is a read.
    ///
    /// # Errors
    /// Fails if the client exceeds a limit, or uses an id twice.
    pub fn receive(&mut self, now: Instant, message: &ClientMessage) -> Result<(), &'static str> {
        self.incomplete = None;
        match message {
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
            ClientMessage::Received(bytes) => {
                // A large window can take minutes to drain if the path has become slower.
                let has_progressed = self.window.record_report(now, *bytes);
                if has_progressed {
                    self.stalls = 0;
                }
            }
            ClientMessage::Attach {
                session: Some(_), ..
            }
            | ClientMessage::Submit(_) => self.window.record_command(),
            _ => {}
        }
        Ok(())
    }

    fn is_pending(&self, id: u64) -> bool {
        self.reads.contains_key(&id) || self.watches.contains_key(&id)
    }

    fn end(&mut self, id: u64) {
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

    /// Returns whether a further result can be sent now. The driver produces none otherwise, so
    /// that a slow client retains neither results nor views.
    #[must_use]
    pub fn has_room(&self, unsent: usize) -> bool {
        self.results.is_empty() && !self.window.is_full() && unsent < READ_WINDOW_MIN
    }

    /// Returns the id and the query of the next read to run.
    pub fn next_read(&mut self) -> Option<(u64, Bytes)> {
        self.runnable.pop_front()
    }

    /// Queues a part or the end of a result.
    pub fn push_result(&mut self, message: GatewayMessage) {
        if let GatewayMessage::Answered(id, _) = message {
            self.end(id);
        }
        self.results.push_back(message);
    }

    /// Reports that no watch without a queued answer has a change up to `version`.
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

    /// Returns the next message, unless the transport has enough `unsent` bytes.
    pub fn poll_message(&mut self, now: Instant, unsent: usize) -> Option<GatewayMessage> {
        // The client must not conclude that its messages are lost.
        if !self.accepts_messages() {
            self.incomplete = None;
        }
        if unsent >= READ_WINDOW_MIN {
            return None;
        }
        if let Some(report) = self.reports.pop_front() {
            self.outputs_bytes -= outputs_len(&report);
            if matches!(report, GatewayMessage::Applied(_)) {
                self.stalls = 0;
            }
            return Some(report);
        }
        if let GatewayMessage::Part(_, rest) = self.results.front_mut()? {
            if self.window.is_full() {
                return None;
            }
            self.stalls = 0;
            self.window.record_sent(now, rest.len().min(FRAGMENT_LEN));
            if rest.len() > FRAGMENT_LEN {
                return Some(GatewayMessage::Fragment(rest.split_to(FRAGMENT_LEN)));
            }
        }
        self.results.pop_front()
    }

    /// Records that the transport has accepted all messages.
    pub const fn flushed(&mut self) {
        self.checked.2 = 0;
    }

    /// Returns when [`check`](Self::check) must be called.
    #[must_use]
    pub const fn poll_timeout(&self) -> Instant {
        self.check_at
    }

    /// Checks the member and the client, and queues a heartbeat. `incomplete` is the number of
    /// received bytes of the next message.
    ///
    /// # Errors
    /// Returns the reason why the stream must end.
    pub fn check(
        &mut self,
        now: Instant,
        health: GatewayHealth,
        unsent: usize,
        incomplete: usize,
    ) -> Result<(), GatewayRefusal> {
        let checked = (health.applied, health.committed, unsent);
        let (applied, committed, before) = std::mem::replace(&mut self.checked, checked);
        // A member that cannot apply still answers the failure detector.
        let is_stuck = health.applied == applied && applied < committed;
        let is_stalled = (before > 0 && unsent >= before) || self.window.is_full();
        self.stalls = if is_stalled { self.stalls + 1 } else { 0 };
        health.refusal.map_or(Ok(()), Err)?;
        if is_stuck || self.stalls > STALLED_INTERVALS_MAX {
            return Err(GatewayRefusal::Unavailable);
        }
        let has_received = self.incomplete.replace(incomplete) != Some(incomplete);
        self.push_report(now, GatewayMessage::Idle { has_received });
        self.check_at = now + IDLE_INTERVAL;
        Ok(())
    }

    /// Returns the number of bytes that count towards the client's budget.
    ///
    /// Outputs count only while the client does not read them. Their commands have been applied, so
    /// ending the stream would lose them.
    #[must_use]
    pub fn cost(&self) -> usize {
        let is_unread = self.stalls > STALLED_INTERVALS_MAX / 6;
        self.query_bytes
            + self.results.len() * MESSAGE_OVERHEAD
            + if is_unread { self.outputs_bytes } else { 0 }
    }
}
