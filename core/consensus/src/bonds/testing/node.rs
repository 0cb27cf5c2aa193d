//! A bonds state machine that checks its own events and frames.

use std::collections::BTreeSet;
use std::ops::Deref;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Instant;

use crate::bonds::{Bonds, Config, Event, Input, Item, LinkId, Output, decode};

/// Wraps [`Bonds`], and checks the rules that hold for a node regardless of its peers' behaviour.
///
/// # Panics
/// [`poll_output`](Machine::poll_output) panics if an output violates a rule.
pub struct BondsNode {
    machine: Bonds,
    /// The groups in which the node is a member or answers as a departed member.
    pub groups: BTreeSet<GroupId>,
    /// All events of the node.
    pub events: Vec<Event>,
    /// The number of messages that the node has received.
    pub received: usize,
    /// The bonds that the node has reported.
    bonds: BTreeSet<(GroupId, PeerId)>,
    /// The groups in which the node has sent a proof on a link and has not withdrawn it.
    proofs_sent: BTreeSet<(LinkId, GroupId)>,
    /// The groups in which the node has ever received a proof on a link.
    proofs_received: BTreeSet<(LinkId, GroupId)>,
}

impl BondsNode {
    /// Creates a node that is in no group.
    #[must_use]
    pub fn new(local: PeerId, config: Config, rng: ChaCha8Rng) -> Self {
        Self {
            machine: Bonds::new(local, config, rng),
            groups: BTreeSet::new(),
            events: Vec::new(),
            received: 0,
            bonds: BTreeSet::new(),
            proofs_sent: BTreeSet::new(),
            proofs_received: BTreeSet::new(),
        }
    }

    /// Returns whether the node has reported a bond with `peer` that has not ended.
    #[must_use]
    pub fn has_bond(&self, group: GroupId, peer: PeerId) -> bool {
        self.bonds.contains(&(group, peer))
    }

    fn check_frame(&mut self, link: LinkId, frame: &Bytes) {
        for item in decode(frame).expect("the node sends valid frames") {
            match item {
                Item::Offer { group, .. } => {
                    self.proofs_sent.insert((link, group));
                }
                Item::Depart(group) => assert!(
                    self.proofs_sent.remove(&(link, group)),
                    "a departure without an offer"
                ),
                Item::Message { group, .. } | Item::Fragment(group, _) => assert!(
                    self.proofs_sent.contains(&(link, group))
                        && self.proofs_received.contains(&(link, group)),
                    "a message before both proofs"
                ),
                Item::Ping(_)
                | Item::Pong(_)
                | Item::Ack(_)
                | Item::After(_)
                | Item::Refuse { .. } => {}
            }
        }
    }

    fn check_event(&mut self, event: &Event) {
        match *event {
            Event::Bonded { group, peer, .. } => {
                assert!(self.groups.contains(&group), "a bond in a foreign group");
                assert!(self.bonds.insert((group, peer)), "bonded twice");
            }
            Event::Unbonded { group, peer, .. } => {
                assert!(self.bonds.remove(&(group, peer)), "unbonded without a bond");
            }
            Event::Refused { .. } => {}
        }
        self.events.push(event.clone());
    }
}

impl Deref for BondsNode {
    type Target = Bonds;

    fn deref(&self) -> &Bonds {
        &self.machine
    }
}

impl Machine for BondsNode {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match &input {
            Input::Joined { group, .. } | Input::Departed { group, .. } => {
                self.groups.insert(*group);
            }
            Input::Left(group) => {
                self.groups.remove(group);
            }
            // A hostile peer may send a frame that cannot be decoded.
            Input::Frame { link, frame, .. } => {
                for item in decode(frame).into_iter().flatten() {
                    if let Item::Offer { group, .. } = item {
                        self.proofs_received.insert((*link, group));
                    }
                }
            }
            _ => {}
        }
        self.machine.handle(now, input);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.machine.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.machine.poll_timeout()
    }

    fn poll_output(&mut self) -> Option<Output> {
        let output = self.machine.poll_output()?;
        match &output {
            Output::Send { link, frame, .. } => self.check_frame(*link, &frame.body()),
            Output::Message { group, peer, .. } | Output::Receiving(group, peer) => {
                assert!(self.has_bond(*group, *peer), "a message without a bond");
                self.received += usize::from(matches!(output, Output::Message { .. }));
            }
            Output::Event(event) => self.check_event(event),
            Output::Dial(_) | Output::ValidateTickets { .. } | Output::Close { .. } => {}
        }
        Some(output)
    }

    fn check_invariants(&self) {
        self.machine.check_invariants();
    }
}

/// A responder for a [`Driver`](smalti_base::testing::Driver) whose transport accepts every frame
/// immediately and fails every dial. The test opens all links itself.
#[must_use]
pub const fn instant_transport(output: &Output) -> Option<Input> {
    match output {
        Output::Send { link, stream, .. } => Some(Input::Sent(*link, *stream)),
        Output::Dial(peer) => Some(Input::DialFailed(*peer)),
        _ => None,
    }
}
