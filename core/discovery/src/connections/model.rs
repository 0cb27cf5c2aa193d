//! The exhaustive test of the connections for calls between two nodes.
//!
//! The model takes the place of the drivers and the transport, and checks these rules:
//!
//! 1. No connection closes while a call waits for its response, unless a node was paused during the
//!    call or the caller has exited.
//! 2. Every call ends, every retired connection closes, and a node that drains exits, without a
//!    timeout.
//! 3. Both nodes end up with the same connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use smalti_base::id::{Incarnation, PeerId};
use smalti_base::tie_break::Candidate;
use smalti_base::time::Instant;
use smalti_base::wire::Side;
use smalti_base::{Mutant, MutantTest, assert_noticed};

use super::{
    Acquisition, CloseRule, ConnectionNumber, ConnectionUse, PoolSlot, SlotInput, SlotOutput,
};

/// The index of a node, which is 0 or 1.
type End = usize;

/// The number of connections after which dials fail. Without a limit, the search would not end,
/// because a node that has yet to read a `GOAWAY` can retire each new connection.
const WIRES_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
enum ModelEvent {
    /// A call makes its next step.
    Call(usize),
    /// A handshake makes its next step.
    Handshake(ConnectionNumber),
    /// A node accepts the next stream of its peer.
    Accept(ConnectionNumber, End),
    /// A node notices that its peer has closed a connection.
    Notice(ConnectionNumber, End),
    /// The shutdown of a node continues, because its slot has drained.
    Proceed(End),
    Exit(End),
    Idle(End),
    Drain(End),
    /// A node resumes after its peer has closed all connections.
    Thaw(End),
}

impl ModelEvent {
    const fn is_disturbance(self) -> bool {
        matches!(self, Self::Idle(_) | Self::Drain(_) | Self::Thaw(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum CallStage {
    Unsent,
    AwaitsDial,
    Acquired(ConnectionNumber),
    Sent(ConnectionNumber),
    Running(ConnectionNumber),
    Answered(ConnectionNumber),
    Ended,
}

#[derive(Clone, Copy, Debug, Hash)]
struct ModelCall {
    caller: End,
    stage: CallStage,
}

#[derive(Clone, Copy, Debug, Hash)]
enum ModelStream {
    Call(usize),
    GoAway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum HandshakeStage {
    DialerBegins,
    AcceptorBegins,
    AcceptorEnds,
    DialerEnds,
    Done,
}

#[derive(Clone, Debug, Hash)]
struct ModelWire {
    dialer: End,
    stage: HandshakeStage,
    /// Whether each node has the connection in its slot.
    is_installed: [bool; 2],
    is_closed: bool,
    /// The streams that each node has yet to accept.
    incoming: [VecDeque<ModelStream>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum NodeStage {
    Serving,
    Draining,
    Drained,
    Exited,
}

#[derive(Clone, Debug, Hash)]
struct ConnectionModel {
    slots: [PoolSlot; 2],
    nodes: [NodeStage; 2],
    wires: BTreeMap<ConnectionNumber, ModelWire>,
    calls: Vec<ModelCall>,
}

impl ConnectionModel {
    fn new(callers: &[End]) -> Self {
        let ids = [1, 2].map(|it| PeerId::from_bytes([it; 32]));
        let call = |&caller| ModelCall {
            caller,
            stage: CallStage::Unsent,
        };
        Self {
            slots: [0, 1].map(|end| PoolSlot::new(ids[end], ids[1 - end], CloseRule::GoAway)),
            nodes: [NodeStage::Serving; 2],
            wires: BTreeMap::new(),
            calls: callers.iter().map(call).collect(),
        }
    }

    fn events(&self) -> Vec<ModelEvent> {
        let mut events = Vec::new();
        let mut add = |event, is_possible: bool| events.extend(is_possible.then_some(event));
        for (index, call) in self.calls.iter().enumerate() {
            let waits = matches!(
                call.stage,
                CallStage::AwaitsDial | CallStage::Sent(_) | CallStage::Ended
            );
            add(ModelEvent::Call(index), !waits);
        }
        let is_connecting = |wire: &ModelWire| wire.stage != HandshakeStage::Done;
        for (&number, wire) in &self.wires {
            add(ModelEvent::Handshake(number), is_connecting(wire));
            for end in [0, 1].into_iter().filter(|end| wire.is_installed[*end]) {
                add(
                    ModelEvent::Accept(number, end),
                    !wire.incoming[end].is_empty(),
                );
                add(ModelEvent::Notice(number, end), wire.is_closed);
            }
        }
        for (end, slot) in self.slots.iter().enumerate() {
            let is_serving = self.nodes[end] == NodeStage::Serving;
            let is_unused = slot.current().is_some_and(|it| slot.timeout(it).is_some());
            let is_draining = self.nodes[end] == NodeStage::Draining;
            add(ModelEvent::Proceed(end), is_draining && slot.is_drained());
            add(ModelEvent::Exit(end), self.nodes[end] == NodeStage::Drained);
            add(ModelEvent::Idle(end), is_unused);
            add(ModelEvent::Drain(end), is_serving);
            let is_settled = !self.wires.values().any(is_connecting);
            add(ModelEvent::Thaw(end), is_serving && is_settled);
        }
        events
    }

    fn run(&mut self, event: ModelEvent) {
        match event {
            ModelEvent::Call(index) => self.advance_call(index),
            ModelEvent::Handshake(number) => self.advance_handshake(number),
            ModelEvent::Accept(number, end) => self.accept(number, end),
            ModelEvent::Notice(number, end) => self.handle(end, SlotInput::Lost(number)),
            ModelEvent::Proceed(end) => self.nodes[end] = NodeStage::Drained,
            ModelEvent::Exit(end) => {
                self.nodes[end] = NodeStage::Exited;
                for call in self.calls.iter_mut().filter(|it| it.caller == end) {
                    call.stage = CallStage::Ended;
                }
                self.lose_all(end);
            }
            ModelEvent::Idle(end) => {
                let slot = &mut self.slots[end];
                let number = slot.current().unwrap();
                slot.expire(slot.timeout(number).unwrap(), number);
                self.run_outputs(end);
            }
            ModelEvent::Drain(end) => {
                self.nodes[end] = NodeStage::Draining;
                self.handle(end, SlotInput::Drain);
            }
            ModelEvent::Thaw(end) => {
                self.lose_all(1 - end);
                self.handle(end, SlotInput::Paused);
                for call in &mut self.calls {
                    if matches!(call.stage, CallStage::Sent(_) | CallStage::Running(_)) {
                        call.stage = CallStage::Ended;
                    }
                }
            }
        }
        for call in &self.calls {
            if let CallStage::Sent(number) | CallStage::Running(number) = call.stage {
                let is_lost = self.wires[&number].is_closed;
                assert!(!is_lost, "a call has an unknown outcome");
            }
        }
    }

    fn advance_call(&mut self, index: usize) {
        let ModelCall { caller, stage } = self.calls[index];
        self.calls[index].stage = match stage {
            CallStage::Unsent => match self.slots[caller].acquire() {
                Acquisition::Ready(number) => CallStage::Acquired(number),
                Acquisition::Dial if self.wires.len() == WIRES_MAX => {
                    self.handle(caller, SlotInput::DialEnded);
                    CallStage::Ended
                }
                Acquisition::Dial => {
                    self.dial(caller);
                    CallStage::AwaitsDial
                }
                Acquisition::Wait => CallStage::AwaitsDial,
                Acquisition::Refused => CallStage::Ended,
            },
            // The stream cannot be opened, so the call tries another handler.
            CallStage::Acquired(number) if !self.wires[&number].is_installed[caller] => {
                CallStage::Ended
            }
            CallStage::Acquired(number) => {
                self.wire(number).incoming[1 - caller].push_back(ModelStream::Call(index));
                self.handle(caller, SlotInput::Opened(number));
                CallStage::Sent(number)
            }
            CallStage::Running(number) => {
                let released = SlotInput::Released(number, ConnectionUse::Accepted);
                self.handle(1 - caller, released);
                CallStage::Answered(number)
            }
            CallStage::Answered(number) => {
                self.handle(caller, SlotInput::Released(number, ConnectionUse::Opened));
                CallStage::Ended
            }
            CallStage::AwaitsDial | CallStage::Sent(_) | CallStage::Ended => unreachable!(),
        };
    }

    fn dial(&mut self, dialer: End) {
        let wire = ModelWire {
            dialer,
            stage: HandshakeStage::DialerBegins,
            is_installed: [false; 2],
            is_closed: false,
            incoming: Default::default(),
        };
        self.wires
            .insert(self.wires.len() as ConnectionNumber, wire);
    }

    fn advance_handshake(&mut self, number: ConnectionNumber) {
        let ModelWire { dialer, stage, .. } = *self.wire(number);
        let acceptor = 1 - dialer;
        self.wire(number).stage = match stage {
            HandshakeStage::DialerBegins if self.slots[dialer].begin_handshake() => {
                HandshakeStage::AcceptorBegins
            }
            HandshakeStage::AcceptorBegins if self.slots[acceptor].begin_handshake() => {
                HandshakeStage::AcceptorEnds
            }
            HandshakeStage::DialerBegins => self.end_dial(dialer, CallStage::Ended),
            HandshakeStage::AcceptorBegins => {
                self.handle(dialer, SlotInput::HandshakeEnded);
                self.end_dial(dialer, CallStage::Ended)
            }
            HandshakeStage::AcceptorEnds => {
                self.install(number, acceptor, Side::Acceptor);
                HandshakeStage::DialerEnds
            }
            // The close of a connection discards the acceptor's hello.
            HandshakeStage::DialerEnds if self.wire(number).is_closed => {
                self.handle(dialer, SlotInput::HandshakeEnded);
                self.end_dial(dialer, CallStage::Ended)
            }
            HandshakeStage::DialerEnds => {
                self.install(number, dialer, Side::Dialer);
                self.end_dial(dialer, CallStage::Unsent)
            }
            HandshakeStage::Done => unreachable!(),
        };
    }

    fn install(&mut self, number: ConnectionNumber, end: End, side: Side) {
        let incarnation = Incarnation::from_bytes([0; 16]);
        let candidate = Candidate { incarnation, side };
        self.wire(number).is_installed[end] = true;
        self.handle(end, SlotInput::Admitted(number, candidate));
        self.handle(end, SlotInput::HandshakeEnded);
    }

    /// Ends a dial, and moves the calls that have waited for it to `next`.
    fn end_dial(&mut self, dialer: End, next: CallStage) -> HandshakeStage {
        self.handle(dialer, SlotInput::DialEnded);
        for call in &mut self.calls {
            if call.caller == dialer && call.stage == CallStage::AwaitsDial {
                call.stage = next;
            }
        }
        HandshakeStage::Done
    }

    fn accept(&mut self, number: ConnectionNumber, end: End) {
        match self.wire(number).incoming[end].pop_front().unwrap() {
            ModelStream::Call(index) if self.calls[index].stage == CallStage::Ended => {}
            ModelStream::Call(index) => {
                self.calls[index].stage = CallStage::Running(number);
                self.handle(end, SlotInput::Accepted(number));
            }
            ModelStream::GoAway => self.handle(end, SlotInput::GoAway(number)),
        }
    }

    fn lose_all(&mut self, end: End) {
        for number in 0..self.wires.len() as ConnectionNumber {
            self.handle(end, SlotInput::Lost(number));
        }
    }

    fn wire(&mut self, number: ConnectionNumber) -> &mut ModelWire {
        self.wires.get_mut(&number).unwrap()
    }

    fn handle(&mut self, end: End, input: SlotInput) {
        self.slots[end].handle(Instant::ZERO, input);
        self.run_outputs(end);
    }

    fn run_outputs(&mut self, end: End) {
        while let Some(output) = self.slots[end].poll_output() {
            match output {
                SlotOutput::Retire(_) => {}
                SlotOutput::SendGoAway(number) => {
                    self.wire(number).incoming[1 - end].push_back(ModelStream::GoAway);
                }
                SlotOutput::Close(number, _) => {
                    let wire = self.wire(number);
                    wire.is_installed[end] = false;
                    wire.is_closed = true;
                    wire.incoming = Default::default();
                }
            }
        }
    }

    /// Checks a state in which only disturbances are possible.
    fn check_at_rest(&self) {
        let has_ended = |call: &ModelCall| call.stage == CallStage::Ended;
        assert!(self.calls.iter().all(has_ended), "a call hangs");
        assert!(!self.nodes.contains(&NodeStage::Draining), "a node hangs");
        let current = self.slots[0].current();
        assert_eq!(current, self.slots[1].current(), "the nodes disagree");
        for (&number, wire) in &self.wires {
            let is_needed = current == Some(number);
            assert_eq!(wire.is_installed, [is_needed; 2], "a connection remains");
        }
    }
}

/// Visits every order of the events of calls from `callers`, with at most `disturbances`.
fn explore(callers: &[End], disturbances: u32) {
    let mut visited = BTreeSet::new();
    let mut stack = vec![(ConnectionModel::new(callers), disturbances)];
    while let Some((model, left)) = stack.pop() {
        let events = model.events();
        if events.iter().all(|event| event.is_disturbance()) {
            model.check_at_rest();
        }
        for event in events {
            let Some(left) = left.checked_sub(event.is_disturbance().into()) else {
                continue;
            };
            let mut next = model.clone();
            next.run(event);
            let mut hasher = DefaultHasher::new();
            (&next, left).hash(&mut hasher);
            if visited.insert(hasher.finish()) {
                stack.push((next, left));
            }
        }
    }
    println!(
        "{callers:?}, {disturbances} disturbances: {}",
        visited.len()
    );
}

#[test]
fn no_order_of_opening_and_closing_loses_a_call() {
    explore(&[0, 1], 1);
    explore(&[0], 3);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn no_order_with_more_events_loses_a_call() {
    explore(&[0, 1], 2);
    explore(&[0, 0, 1], 1);
}

#[test]
fn the_search_detects_each_deliberate_bug() {
    const UNKNOWN: &str = "unknown outcome";
    let search: fn(()) = |()| explore(&[0], 1);
    let tests: [MutantTest<()>; 4] = [
        (Mutant::GoAwayNotAwaited, search, UNKNOWN),
        (Mutant::GoAwayOvertakesCall, search, UNKNOWN),
        (Mutant::ConnectedAfterDrain, search, UNKNOWN),
        (Mutant::PausedConnectionUsed, search, UNKNOWN),
    ];
    assert_noticed(&tests, |mutant| Mutant::enable_on_thread(Some(mutant)));
}
