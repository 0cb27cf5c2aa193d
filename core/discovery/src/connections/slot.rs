//! The state machine of a node's connections to one peer for one protocol.
//!
//! ```text
//!  dial --> handshake --> current --> retired --> closed
//! ```
//!
//! New work uses the current connection. A connection is retired if it is replaced, and a
//! connection for calls also if it is idle, if its node has drained, or if the peer has retired it.
//!
//! Each end of a retired connection for calls sends `GOAWAY` on a new stream, after the streams of
//! all its calls. Streams are accepted in order, so an end that has received `GOAWAY` has accepted
//! every call. It closes the connection once these calls and its own have ended. A call in transit
//! therefore receives an ordinary response, and its outcome is known.

use std::collections::{BTreeMap, VecDeque};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::tie_break::{self, Candidate, Resolution};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;

/// How long an unused connection stays open for reuse, or waits for the peer's `GOAWAY`.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a replaced connection without `GOAWAY` stays open after its last use. The peer may have
/// opened a stream on it before learning of the replacement.
const RETIRED_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a connection among those of a node.
pub type ConnectionNumber = u64;

/// The way in which a protocol closes a connection that is no longer needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CloseRule {
    /// The connection closes without notice, because the protocol can repeat a lost request.
    Unannounced,
    /// Both ends send `GOAWAY` first.
    GoAway,
}

/// A reason to keep a connection open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionUse {
    /// This node has acquired the connection, and has not opened a stream yet.
    Acquired,
    /// This node has acquired the connection, and has opened a stream.
    Opened,
    /// This node serves a stream of the peer.
    Accepted,
}

/// The result of [`PoolSlot::acquire`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acquisition {
    /// Use this connection, and [release](SlotInput::Released) it afterwards.
    Ready(ConnectionNumber),
    /// Start a dial, and try again when it has [ended](SlotInput::DialEnded).
    Dial,
    /// Try again when the running dial has ended.
    Wait,
    /// The node has drained.
    Refused,
}

/// An input of a [`PoolSlot`].
#[derive(Clone, Copy, Debug)]
pub enum SlotInput {
    /// The dial has failed, or its handshake has ended.
    DialEnded,
    /// A handshake has admitted the peer. It must still [end](Self::HandshakeEnded).
    Admitted(ConnectionNumber, Candidate),
    /// A handshake has succeeded or failed.
    HandshakeEnded,
    /// A use has opened its first stream.
    Opened(ConnectionNumber),
    /// The peer has opened a stream.
    Accepted(ConnectionNumber),
    /// A use has ended.
    Released(ConnectionNumber, ConnectionUse),
    /// The peer has sent `GOAWAY`.
    GoAway(ConnectionNumber),
    /// The transport has closed the connection.
    Lost(ConnectionNumber),
    /// This node was paused for longer than the transport's idle timeout.
    Paused,
    /// This node is shutting down, and its running calls have ended.
    Drain,
}

/// An output of a [`PoolSlot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SlotOutput {
    /// Notify the uses of the connection that they must start no further call.
    Retire(ConnectionNumber),
    /// Open a stream, and send `GOAWAY` on it.
    SendGoAway(ConnectionNumber),
    /// Close the connection, unless it is already closed, and forget it.
    Close(ConnectionNumber, CloseCode),
}

#[derive(Clone, Debug, Hash)]
struct PooledConnection {
    candidate: Candidate,
    acquired: usize,
    opened: usize,
    accepted: usize,
    /// The time at which a use has last ended.
    used_at: Instant,
    /// The reason why the connection is retired, if it is.
    retired: Option<CloseCode>,
    has_sent_goaway: bool,
    has_received_goaway: bool,
}

impl PooledConnection {
    const fn is_used(&self) -> bool {
        self.acquired + self.opened + self.accepted > 0
    }

    /// Safety: without the peer's `GOAWAY`, a call can be in transit. Its caller could not tell
    /// whether the function has run.
    fn expects_calls(&self) -> bool {
        !self.has_received_goaway && !mutant!(GoAwayNotAwaited)
    }

    const fn uses(&mut self, kind: ConnectionUse) -> &mut usize {
        match kind {
            ConnectionUse::Acquired => &mut self.acquired,
            ConnectionUse::Opened => &mut self.opened,
            ConnectionUse::Accepted => &mut self.accepted,
        }
    }
}

/// The connections to one peer for one protocol. The driver must execute the
/// [outputs](Self::poll_output) after each call of a method.
#[derive(Clone, Debug, Hash)]
pub struct PoolSlot {
    local: PeerId,
    peer: PeerId,
    rule: CloseRule,
    /// At most one of the connections is not retired.
    connections: BTreeMap<ConnectionNumber, PooledConnection>,
    is_dialling: bool,
    handshakes: usize,
    is_draining: bool,
    outputs: VecDeque<SlotOutput>,
}

impl PoolSlot {
    /// Creates a slot without connections.
    #[must_use]
    pub const fn new(local: PeerId, peer: PeerId, rule: CloseRule) -> Self {
        Self {
            local,
            peer,
            rule,
            connections: BTreeMap::new(),
            is_dialling: false,
            handshakes: 0,
            is_draining: false,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the connection that new work uses.
    #[must_use]
    pub fn current(&self) -> Option<ConnectionNumber> {
        let mut connections = self.connections.iter();
        let (number, _) = connections.find(|(_, it)| it.retired.is_none())?;
        Some(*number)
    }

    /// Returns whether the slot has no connection, dial or handshake.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty() && !self.is_dialling && self.handshakes == 0
    }

    /// Returns whether the node can exit without leaving a call of the peer unanswered.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let is_served = |it: &PooledConnection| !it.expects_calls() && it.accepted == 0;
        self.is_draining && self.handshakes == 0 && self.connections.values().all(is_served)
    }

    /// Requests a connection. All requests share one dial.
    pub fn acquire(&mut self) -> Acquisition {
        let mut connections = self.connections.iter_mut();
        if let Some((number, current)) = connections.find(|(_, it)| it.retired.is_none()) {
            current.acquired += 1;
            Acquisition::Ready(*number)
        } else if self.is_draining {
            Acquisition::Refused
        } else if std::mem::replace(&mut self.is_dialling, true) {
            Acquisition::Wait
        } else {
            Acquisition::Dial
        }
    }

    /// Returns whether this node may exchange hellos on a new connection. If so, the handshake must
    /// [end](SlotInput::HandshakeEnded).
    pub fn begin_handshake(&mut self) -> bool {
        // Safety: the peer sends calls once it has this node's hello, and a node that has drained
        // may exit at any moment.
        let may_begin = !self.is_draining || mutant!(ConnectedAfterDrain);
        self.handshakes += usize::from(may_begin);
        may_begin
    }

    /// Processes an input. Inputs for a closed connection are ignored.
    pub fn handle(&mut self, now: Instant, input: SlotInput) {
        match input {
            SlotInput::DialEnded => self.is_dialling = false,
            SlotInput::Admitted(number, candidate) => self.install(now, number, candidate),
            SlotInput::HandshakeEnded => self.handshakes -= 1,
            SlotInput::Opened(number) => self.update(number, |it| {
                it.acquired -= 1;
                it.opened += 1;
            }),
            SlotInput::Accepted(number) => self.update(number, |it| it.accepted += 1),
            SlotInput::Released(number, kind) => self.update(number, |it| {
                *it.uses(kind) -= 1;
                it.used_at = now;
            }),
            SlotInput::GoAway(number) => {
                self.retire(now, number, CloseCode::IDLE);
                self.update(number, |it| it.has_received_goaway = true);
            }
            SlotInput::Lost(number) => self.close(number, CloseCode::NONE),
            SlotInput::Paused if mutant!(PausedConnectionUsed) => {}
            // Safety: the peer has closed these connections, although the transport may not have
            // noticed that yet. A call that is written to one would have an unknown outcome.
            SlotInput::Paused => {
                while let Some(&number) = self.connections.keys().next() {
                    self.close(number, CloseCode::IDLE);
                }
            }
            SlotInput::Drain => {
                self.is_draining = true;
                if let Some(current) = self.current() {
                    self.retire(now, current, CloseCode::GRACEFUL_SHUTDOWN);
                }
            }
        }
    }

    /// Returns the time at which [`expire`](Self::expire) must be called for a connection. Only the
    /// end of a use and a retirement can make that time earlier.
    #[must_use]
    pub fn timeout(&self, number: ConnectionNumber) -> Option<Instant> {
        let connection = self.connections.get(&number).filter(|it| !it.is_used())?;
        let limit = match (self.rule, connection.retired) {
            (CloseRule::Unannounced, Some(_)) => RETIRED_TIMEOUT,
            _ => UNUSED_TIMEOUT,
        };
        Some(connection.used_at + limit)
    }

    /// Retires or closes a connection if it has been unused until its timeout.
    pub fn expire(&mut self, now: Instant, number: ConnectionNumber) {
        if self.timeout(number).is_none_or(|timeout| now < timeout) {
            return;
        }
        match (self.rule, self.connections[&number].retired) {
            (CloseRule::GoAway, None) => self.retire(now, number, CloseCode::IDLE),
            (_, code) => self.close(number, code.unwrap_or(CloseCode::IDLE)),
        }
    }

    /// Returns the next action.
    pub fn poll_output(&mut self) -> Option<SlotOutput> {
        self.outputs.pop_front()
    }

    fn install(&mut self, now: Instant, new: ConnectionNumber, candidate: Candidate) {
        let old = self.current();
        let connection = PooledConnection {
            candidate,
            acquired: 0,
            opened: 0,
            accepted: 0,
            used_at: now,
            retired: None,
            has_sent_goaway: false,
            has_received_goaway: false,
        };
        self.connections.insert(new, connection);
        if self.is_draining {
            self.retire(now, new, CloseCode::GRACEFUL_SHUTDOWN);
        } else if let Some(old) = old {
            let old_candidate = self.connections[&old].candidate;
            match tie_break::decide(self.local, self.peer, old_candidate, candidate) {
                Resolution::RetireOld => self.retire(now, old, CloseCode::REPLACED),
                Resolution::RetireNew => self.retire(now, new, CloseCode::REPLACED),
                Resolution::CloseOld => self.close(old, CloseCode::REPLACED),
            }
        }
    }

    fn retire(&mut self, now: Instant, number: ConnectionNumber, code: CloseCode) {
        if (self.connections.get(&number)).is_some_and(|it| it.retired.is_none()) {
            self.outputs.push_back(SlotOutput::Retire(number));
            self.update(number, |it| {
                it.retired = Some(code);
                it.used_at = now;
            });
        }
    }

    /// Changes a connection, and continues its exchange of `GOAWAY`.
    fn update(&mut self, number: ConnectionNumber, change: impl FnOnce(&mut PooledConnection)) {
        let Some(connection) = self.connections.get_mut(&number) else {
            return;
        };
        change(connection);
        let (CloseRule::GoAway, Some(code)) = (self.rule, connection.retired) else {
            return;
        };
        // Safety: the peer may close the connection without accepting a stream that is opened after
        // that of `GOAWAY`.
        let has_opened_all = connection.acquired == 0 || mutant!(GoAwayOvertakesCall);
        if !connection.expects_calls() && !connection.is_used() {
            self.close(number, code);
        } else if has_opened_all && !connection.has_sent_goaway {
            connection.has_sent_goaway = true;
            self.outputs.push_back(SlotOutput::SendGoAway(number));
        }
    }

    fn close(&mut self, number: ConnectionNumber, code: CloseCode) {
        if self.connections.remove(&number).is_some() {
            self.outputs.push_back(SlotOutput::Close(number, code));
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Incarnation;
    use smalti_base::wire::Side;

    use super::*;

    const START: Instant = Instant::ZERO;

    fn admit(slot: &mut PoolSlot, number: ConnectionNumber, run: u8) {
        let candidate = Candidate {
            incarnation: Incarnation::from_bytes([run; 16]),
            side: Side::Acceptor,
        };
        slot.handle(START, SlotInput::Admitted(number, candidate));
    }

    fn connected(rule: CloseRule) -> PoolSlot {
        let [local, peer] = [1, 2].map(|it| PeerId::from_bytes([it; 32]));
        let mut slot = PoolSlot::new(local, peer, rule);
        admit(&mut slot, 0, 0);
        slot
    }

    fn outputs(slot: &mut PoolSlot) -> Vec<SlotOutput> {
        std::iter::from_fn(|| slot.poll_output()).collect()
    }

    #[test]
    fn a_peer_that_ignores_goaway_is_disconnected() {
        let mut slot = connected(CloseRule::GoAway);
        slot.expire(START + UNUSED_TIMEOUT, 0);
        slot.expire(START + UNUSED_TIMEOUT, 0);
        let announced = [SlotOutput::Retire(0), SlotOutput::SendGoAway(0)];
        assert_eq!(outputs(&mut slot), announced);
        slot.expire(START + 2 * UNUSED_TIMEOUT, 0);
        assert_eq!(outputs(&mut slot), [SlotOutput::Close(0, CloseCode::IDLE)]);
        assert!(slot.is_empty());
    }

    #[test]
    fn other_protocols_close_unused_connections_without_notice() {
        let mut slot = connected(CloseRule::Unannounced);
        assert_eq!(slot.acquire(), Acquisition::Ready(0));
        admit(&mut slot, 1, 0);
        assert_eq!(slot.timeout(0), None);
        slot.handle(START, SlotInput::Released(0, ConnectionUse::Acquired));
        slot.expire(START + RETIRED_TIMEOUT, 0);
        admit(&mut slot, 2, 1);
        slot.expire(START + UNUSED_TIMEOUT, 2);
        let expected = [
            SlotOutput::Retire(0),
            SlotOutput::Close(0, CloseCode::REPLACED),
            SlotOutput::Close(1, CloseCode::REPLACED),
            SlotOutput::Close(2, CloseCode::IDLE),
        ];
        assert_eq!(outputs(&mut slot), expected);
    }
}
