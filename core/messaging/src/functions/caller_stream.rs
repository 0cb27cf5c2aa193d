//! The state machine of the caller's end of a shared stream.
//!
//! At-most-once execution depends on its decision whether a call may have started.
//!
//! | State | Withdrawal | The stream is lost | The stream is rejected |
//! | --- | --- | --- | --- |
//! | Queued | Not started | Not started | Not started |
//! | Written | Unknown; cancel | Unknown | Not started |
//! | Moved | Unknown; cancel | Unknown | Unknown |
//! | Ended | Its outcome | Unchanged | Unchanged |
//!
//! After `GOAWAY`, the stream accepts no further call, and ends once its calls have ended.
//!
//! An outcome remains until its caller takes it, so a withdrawal that races with the end of the
//! stream finds the outcome.

use std::collections::VecDeque;

use bytes::Bytes;
use smalti_base::time::{Duration, Instant};
use smalti_base::{Machine, mutant};

use super::call::Failure;
use super::{Call, CallId, IdMap, Message, Response};

/// A stream ends if no call has used it for between one and two of these intervals.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The size in bytes at which a batch takes no further call. Later calls can still be withdrawn.
const BATCH_LEN: usize = 64 << 10;
/// The size in bytes of the queued calls at which a further call is [delayed](StartedCall).
const BACKLOG_LEN: usize = 1 << 20;
/// The estimated size of a call in addition to its request, in bytes.
const HEADER_LEN: usize = 128;

/// The end of a call's use of its shared stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SharedOutcome {
    /// The handler has sent its only response, with this payload.
    Answered(Response, Bytes),
    /// The responses follow on the stream that the driver has fetched.
    Fetched,
    /// The handler has not started the call, and never will.
    NotStarted,
    /// The handler may have started the call.
    Lost(Failure),
}

const UNKNOWN: SharedOutcome = SharedOutcome::Lost(Failure::Unknown);

/// An input of a [`CallerStream`].
#[derive(Clone, Debug)]
pub enum CallerInput {
    /// The stream has been opened.
    Opened,
    /// The stream could not be opened, or has failed.
    Lost,
    /// The handler has reset the stream without reading its first message.
    Rejected,
    /// One of the nodes has retired the connection.
    GoAway,
    /// The handler has sent a message.
    Received(Message),
    /// The fetch of a call has ended.
    FetchEnded(CallId, Result<(), Failure>),
}

/// An output of a [`CallerStream`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CallerOutput {
    /// Wake a call, because it has an outcome or is no longer delayed.
    Wake(CallId),
    /// Call [`next_batch`](CallerStream::next_batch) as soon as the transport has room.
    Write,
    /// Open the stream of a call that has moved, even if the application does not poll the call.
    Fetch {
        /// The call.
        id: CallId,
        /// The handler's id of the call.
        token: u64,
    },
    /// Drop the fetch of a call, or the stream that it has opened.
    EndFetch(CallId),
    /// Report that the handler has violated the protocol. The stream then ends.
    Violation,
    /// Drop the stream. All calls have an outcome.
    End,
}

/// A call that waits to be written.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueuedCall {
    /// The header, whose remaining time is set when it is written.
    pub call: Box<Call>,
    /// The encoded request.
    pub request: Bytes,
    /// The time from which the call must not be written.
    pub deadline: Instant,
}

impl QueuedCall {
    fn len(&self) -> usize {
        HEADER_LEN + self.request.len()
    }
}

/// The result of [`CallerStream::start`].
#[derive(Clone, Copy, Debug)]
pub struct StartedCall {
    /// The id of the call on its stream.
    pub id: CallId,
    /// Whether the call waits for the stream to open, or behind a backlog. Only such a call is
    /// woken when it is written, because most calls are written immediately.
    pub is_delayed: bool,
}

#[derive(Clone, Debug, Hash)]
enum OutboundCall {
    Queued { call: QueuedCall, is_delayed: bool },
    Written,
    Moved,
    Ended(SharedOutcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum StreamPhase {
    Opening,
    Open,
    /// The connection is retired, and only the pending calls continue.
    Closing,
    Ended,
}

/// The calls that a node sends to one peer on one stream.
#[derive(Clone, Debug, Hash)]
pub struct CallerStream {
    phase: StreamPhase,
    calls: IdMap<OutboundCall>,
    next_id: CallId,
    /// The id after that of the last written call. All queued calls have at least this id.
    unwritten: CallId,
    /// The estimated size of the queued calls, in bytes.
    queued_len: usize,
    cancelled: Vec<CallId>,
    /// Whether a call has started in the current idle interval.
    is_used: bool,
    /// The end of the idle interval.
    timeout: Instant,
    outputs: VecDeque<CallerOutput>,
}

impl CallerStream {
    /// Creates the state of a stream that the driver begins to open.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            phase: StreamPhase::Opening,
            calls: IdMap::default(),
            next_id: 0,
            unwritten: 0,
            queued_len: 0,
            cancelled: Vec::new(),
            is_used: false,
            timeout: now + IDLE_INTERVAL,
            outputs: VecDeque::new(),
        }
    }

    /// Queues a call.
    ///
    /// # Errors
    /// Returns the call if the stream is closing or has ended. The call then needs a new stream.
    pub fn start(&mut self, call: QueuedCall) -> Result<StartedCall, QueuedCall> {
        if matches!(self.phase, StreamPhase::Closing | StreamPhase::Ended) {
            return Err(call);
        }
        let id = self.next_id;
        let is_delayed = self.phase == StreamPhase::Opening || self.queued_len >= BACKLOG_LEN;
        self.announce_write();
        self.next_id += 1;
        self.queued_len += call.len();
        self.is_used = true;
        self.calls
            .insert(id, OutboundCall::Queued { call, is_delayed });
        Ok(StartedCall { id, is_delayed })
    }

    /// Returns whether a call has neither been written nor ended.
    #[must_use]
    pub fn is_queued(&self, id: CallId) -> bool {
        matches!(self.calls.get(id), Some(OutboundCall::Queued { .. }))
    }

    /// Returns whether [`take_outcome`](Self::take_outcome) would return an outcome.
    #[must_use]
    pub fn has_outcome(&self, id: CallId) -> bool {
        matches!(self.calls.get(id), Some(OutboundCall::Ended(_)))
    }

    /// Removes a call if it is still queued, and returns whether it did so.
    pub fn take_back(&mut self, id: CallId) -> bool {
        let is_queued = self.is_queued(id);
        if is_queued {
            self.withdraw(id);
        }
        is_queued
    }

    /// Removes a call, cancels it at the handler, and returns what is known about it.
    pub fn withdraw(&mut self, id: CallId) -> SharedOutcome {
        let outcome = self.remove(id);
        self.end_if_finished();
        outcome
    }

    fn remove(&mut self, id: CallId) -> SharedOutcome {
        match self.calls.remove(id) {
            Some(OutboundCall::Queued { call, .. }) => {
                self.queued_len -= call.len();
                SharedOutcome::NotStarted
            }
            Some(OutboundCall::Written) => {
                self.cancel(id);
                // Safety: the handler may read the call before it reads the cancellation.
                if mutant!(WithdrawnCallNotStarted) {
                    SharedOutcome::NotStarted
                } else {
                    UNKNOWN
                }
            }
            Some(OutboundCall::Moved) => {
                self.cancel(id);
                self.outputs.push_back(CallerOutput::EndFetch(id));
                UNKNOWN
            }
            Some(OutboundCall::Ended(SharedOutcome::Fetched)) => {
                self.outputs.push_back(CallerOutput::EndFetch(id));
                UNKNOWN
            }
            Some(OutboundCall::Ended(outcome)) => outcome,
            None => UNKNOWN,
        }
    }

    /// Removes a call that has ended, and returns its outcome.
    pub fn take_outcome(&mut self, id: CallId) -> Option<SharedOutcome> {
        let OutboundCall::Ended(outcome) = self.calls.get_mut(id)? else {
            return None;
        };
        let outcome = std::mem::replace(outcome, UNKNOWN);
        self.calls.remove(id);
        Some(outcome)
    }

    /// Returns whether the stream carries messages.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self.phase, StreamPhase::Open | StreamPhase::Closing)
    }

    /// Returns whether [`next_batch`](Self::next_batch) has work to do.
    #[must_use]
    pub fn has_batch(&self) -> bool {
        self.is_open() && (self.queued_len > 0 || !self.cancelled.is_empty())
    }

    /// Appends the next messages to `batch`. Their calls then count as written. `has_ticket`
    /// returns whether the handler still has the ticket that a call requires.
    pub fn next_batch(
        &mut self,
        now: Instant,
        has_ticket: impl Fn(CallId) -> bool,
        batch: &mut Vec<Message>,
    ) {
        if !self.has_batch() {
            return;
        }
        batch.extend(self.cancelled.drain(..).map(Message::Cancel));
        let rest = self.queued_len.saturating_sub(BATCH_LEN);
        for (id, state) in self.calls.range_mut(self.unwritten..self.next_id) {
            if self.queued_len <= rest {
                break;
            }
            let (mut queued, is_delayed) = match std::mem::replace(state, OutboundCall::Written) {
                OutboundCall::Queued { call, is_delayed } => (call, is_delayed),
                other => {
                    *state = other;
                    continue;
                }
            };
            self.queued_len -= queued.len();
            // Safety: the application may not have polled the call since it has become invalid.
            let is_valid = (now < queued.deadline || mutant!(ExpiredCallWritten))
                && (has_ticket(id) || mutant!(CallWrittenWithoutTicket));
            if is_delayed || !is_valid {
                self.outputs.push_back(CallerOutput::Wake(id));
            }
            if !is_valid {
                *state = OutboundCall::Ended(SharedOutcome::NotStarted);
                continue;
            }
            self.unwritten = id + 1;
            queued.call.left = queued.deadline.since(now);
            let QueuedCall { call, request, .. } = queued;
            batch.push(Message::Start { id, call, request });
        }
        self.end_if_finished();
    }

    /// Must precede the change that adds work to the next batch.
    fn announce_write(&mut self) {
        if self.is_open() && !self.has_batch() {
            self.outputs.push_back(CallerOutput::Write);
        }
    }

    fn cancel(&mut self, id: CallId) {
        if self.is_open() {
            self.announce_write();
            self.cancelled.push(id);
        }
    }

    fn receive(&mut self, message: Message) {
        match message {
            Message::Answer {
                id,
                response,
                payload,
            } if id < self.unwritten && response != Response::Item => {
                self.end_call(id, SharedOutcome::Answered(response, payload));
            }
            Message::Moved { id, token } if id < self.unwritten => {
                if let Some(state @ OutboundCall::Written) = self.calls.get_mut(id) {
                    *state = OutboundCall::Moved;
                    self.outputs.push_back(CallerOutput::Fetch { id, token });
                }
            }
            _ => {
                self.outputs.push_back(CallerOutput::Violation);
                self.end(&UNKNOWN);
            }
        }
    }

    /// Sets the outcome of a written call, unless the call has ended or was withdrawn.
    fn end_call(&mut self, id: CallId, outcome: SharedOutcome) {
        let Some(state @ (OutboundCall::Written | OutboundCall::Moved)) = self.calls.get_mut(id)
        else {
            return;
        };
        if matches!(state, OutboundCall::Moved) && outcome != SharedOutcome::Fetched {
            self.outputs.push_back(CallerOutput::EndFetch(id));
        }
        *state = OutboundCall::Ended(outcome);
        self.outputs.push_back(CallerOutput::Wake(id));
    }

    fn end_fetch(&mut self, id: CallId, result: Result<(), Failure>) {
        if !matches!(self.calls.get(id), Some(OutboundCall::Moved)) {
            return;
        }
        let Err(failure) = result else {
            return self.end_call(id, SharedOutcome::Fetched);
        };
        // Liveness: the handler may still wait for the fetch, and hold a slot until the deadline.
        if !mutant!(FailedFetchNotCancelled) {
            self.cancel(id);
        }
        self.end_call(id, SharedOutcome::Lost(failure));
    }

    /// Ends the stream. The calls that were written but not answered end with `unanswered`.
    fn end(&mut self, unanswered: &SharedOutcome) {
        self.phase = StreamPhase::Ended;
        self.queued_len = 0;
        self.cancelled.clear();
        for (id, state) in self.calls.range_mut(0..self.next_id) {
            *state = OutboundCall::Ended(match state {
                OutboundCall::Queued { .. } => SharedOutcome::NotStarted,
                // Safety: only the handler knows whether it has read a written call.
                OutboundCall::Written if mutant!(UnansweredCallNotStarted) => {
                    SharedOutcome::NotStarted
                }
                OutboundCall::Written => unanswered.clone(),
                OutboundCall::Moved => {
                    self.outputs.push_back(CallerOutput::EndFetch(id));
                    UNKNOWN
                }
                OutboundCall::Ended(_) => continue,
            });
            self.outputs.push_back(CallerOutput::Wake(id));
        }
        self.outputs.push_back(CallerOutput::End);
    }

    /// Ends a closing stream without pending calls, for which the handler's node may be waiting.
    fn end_if_finished(&mut self) {
        // Safety: ending the stream earlier would make the outcome of its written calls unknown.
        if self.phase == StreamPhase::Closing
            && (!self.has_pending_calls() || mutant!(GoAwayEndsCalls))
        {
            self.end(&UNKNOWN);
        }
    }

    fn has_pending_calls(&self) -> bool {
        let mut calls = self.calls.iter();
        calls.any(|(_, state)| !matches!(state, OutboundCall::Ended(_)))
    }

    /// Returns whether no call remains, with or without an outcome.
    #[cfg(feature = "testing")]
    pub(super) fn is_empty(&self) -> bool {
        self.calls.iter().next().is_none()
    }
}

impl Machine for CallerStream {
    type Input = CallerInput;
    type Output = CallerOutput;

    fn handle(&mut self, _: Instant, input: CallerInput) {
        match (self.phase, input) {
            (StreamPhase::Ended, _) => {}
            (_, CallerInput::Lost) => self.end(&UNKNOWN),
            (_, CallerInput::Rejected) => self.end(&SharedOutcome::NotStarted),
            (_, CallerInput::FetchEnded(id, result)) => self.end_fetch(id, result),
            (StreamPhase::Opening, CallerInput::Opened) => {
                self.phase = StreamPhase::Open;
                self.outputs.push_back(CallerOutput::Write);
            }
            (StreamPhase::Opening, _) | (_, CallerInput::Opened) => {}
            (_, CallerInput::Received(message)) => self.receive(message),
            (_, CallerInput::GoAway) => self.phase = StreamPhase::Closing,
        }
        self.end_if_finished();
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.phase == StreamPhase::Ended || now < self.timeout {
            return;
        }
        if std::mem::take(&mut self.is_used) || self.has_pending_calls() {
            self.timeout = now + IDLE_INTERVAL;
        } else {
            self.end(&UNKNOWN);
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        (self.phase != StreamPhase::Ended).then_some((self.timeout, "idle stream of calls"))
    }

    fn poll_output(&mut self) -> Option<CallerOutput> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        let mut queued_len = 0;
        for (id, state) in self.calls.iter() {
            match state {
                OutboundCall::Queued { call, .. } => {
                    assert!(id >= self.unwritten, "call {id} was skipped");
                    queued_len += call.len();
                }
                OutboundCall::Written | OutboundCall::Moved => assert!(self.is_open()),
                OutboundCall::Ended(_) => {}
            }
        }
        assert_eq!(self.queued_len, queued_len, "the queue has another size");
    }
}
