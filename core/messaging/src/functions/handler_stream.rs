//! The state machine of the handler's end of a shared stream.
//!
//! ```text
//!  Start --> Validating --> Running --> Moved
//! ```
//!
//! A call leaves any state with its answer or its cancellation, and `Moved` also with its fetch.

use std::collections::VecDeque;

use bytes::Bytes;
use smalti_base::time::Instant;
use smalti_base::{Machine, mutant};

use super::{CALL_LEN_MAX, Call, CallId, IdMap, Message, Response, SHARED_LEN_MAX};

/// The size in bytes of the unsent responses at which no further call is read.
pub const UNSENT_MAX: usize = 1 << 20;
/// The maximum number of calls that wait for the validation of their caller's tickets.
const VALIDATING_MAX: usize = 256;

/// The progress of a call at its handler.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CallEvent {
    /// The caller is authorized, and the call now counts towards the limits of its handler.
    Validated,
    /// The call has ended with its only response, which has this payload.
    Answered(Response, Bytes),
    /// The responses require a stream, which the caller must open with this token.
    Moved(u64),
    /// The caller has opened that stream.
    Fetched,
}

/// An input of a [`HandlerStream`].
#[derive(Clone, Debug)]
pub enum HandlerInput {
    /// The caller has sent a message.
    Received(Message),
    /// A call has made progress.
    Call(CallId, CallEvent),
}

/// A call that the driver must start or refuse.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReceivedCall {
    /// The id of the call on its stream.
    pub id: CallId,
    /// The header.
    pub call: Box<Call>,
    /// The encoded request.
    pub request: Bytes,
    /// Whether the call may wait for the validation of tickets. If it would have to wait but may
    /// not, the driver refuses it as busy.
    pub may_validate: bool,
}

/// An output of a [`HandlerStream`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HandlerOutput {
    /// Start a call, and report its [events](CallEvent).
    Start(ReceivedCall),
    /// Forget a call, and cancel it if it still depends on the stream.
    Release(CallId),
    /// Send a message to the caller.
    Send(Message),
    /// Report that the caller has violated the protocol, and drop the stream.
    Violation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum InboundCall {
    Validating,
    Running,
    Moved,
}

/// The calls that one peer sends to this node on one stream. It has no timeouts, because the
/// [admission](super::admission) of each handler ends its calls.
#[derive(Clone, Debug, Default, Hash)]
pub struct HandlerStream {
    calls: IdMap<InboundCall>,
    /// The lowest id that the next call may have.
    unread: CallId,
    validating: usize,
    is_closed: bool,
    outputs: VecDeque<HandlerOutput>,
}

impl HandlerStream {
    /// Returns whether the driver may read a message while `unsent` bytes wait for the transport.
    #[must_use]
    pub const fn may_read(&self, unsent: usize) -> bool {
        !self.is_closed && unsent < UNSENT_MAX
    }

    /// Returns the maximum size in bytes of the calls that count towards no handler's limits yet.
    #[must_use]
    pub const fn validating_len(&self) -> usize {
        self.validating * CALL_LEN_MAX
    }

    fn receive(&mut self, message: Message) {
        // Safety: ids increase, so no call starts twice.
        let first = if mutant!(CallIdReused) {
            0
        } else {
            self.unread
        };
        match message {
            // The size in the header determines the capacity that the call uses.
            Message::Start { id, call, request }
                if (first..CallId::MAX).contains(&id)
                    && request.len() == call.len as usize
                    && request.len() <= SHARED_LEN_MAX =>
            {
                self.outputs.push_back(HandlerOutput::Start(ReceivedCall {
                    id,
                    call,
                    request,
                    may_validate: self.validating < VALIDATING_MAX,
                }));
                self.unread = id + 1;
                self.validating += 1;
                self.calls.insert(id, InboundCall::Validating);
            }
            Message::Cancel(id) => self.release(id),
            _ => {
                self.is_closed = true;
                self.outputs.push_back(HandlerOutput::Violation);
            }
        }
    }

    fn advance(&mut self, id: CallId, event: CallEvent) {
        // The events of a cancelled call are dropped.
        let Some(state) = self.calls.get_mut(id) else {
            return;
        };
        if *state == InboundCall::Validating {
            *state = InboundCall::Running;
            self.validating -= 1;
        }
        match event {
            CallEvent::Validated => {}
            CallEvent::Answered(response, payload) => {
                self.release(id);
                self.send(Message::Answer {
                    id,
                    response,
                    payload,
                });
            }
            CallEvent::Moved(token) => {
                *state = InboundCall::Moved;
                self.send(Message::Moved { id, token });
            }
            CallEvent::Fetched => self.release(id),
        }
    }

    fn release(&mut self, id: CallId) {
        if let Some(state) = self.calls.remove(id) {
            self.validating -= usize::from(state == InboundCall::Validating);
            self.outputs.push_back(HandlerOutput::Release(id));
        }
    }

    fn send(&mut self, message: Message) {
        self.outputs.push_back(HandlerOutput::Send(message));
    }

    /// Returns whether no call remains.
    #[cfg(feature = "testing")]
    pub(super) fn is_empty(&self) -> bool {
        self.calls.iter().next().is_none()
    }
}

impl Machine for HandlerStream {
    type Input = HandlerInput;
    type Output = HandlerOutput;

    fn handle(&mut self, _: Instant, input: HandlerInput) {
        if self.is_closed {
            return;
        }
        match input {
            HandlerInput::Received(message) => self.receive(message),
            HandlerInput::Call(id, event) => self.advance(id, event),
        }
    }

    fn handle_timeout(&mut self, _: Instant) {}

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        None
    }

    fn poll_output(&mut self) -> Option<HandlerOutput> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        let states = self.calls.iter().map(|(_, state)| state);
        let validating = states.filter(|it| **it == InboundCall::Validating).count();
        assert_eq!(self.validating, validating, "the count of calls is wrong");
    }
}
