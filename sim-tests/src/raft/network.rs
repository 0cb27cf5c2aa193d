//! Simulates the bonds between nodes, and the delivery of messages over them.

use std::collections::VecDeque;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::wire::WireVersion;
use smalti_consensus::driver::Input;
use smalti_consensus::entries::Entry;
use smalti_consensus::messages::{Envelope, Message, Priority};
use smalti_sim::NodeIndex;
use smalti_sim::rng::chance;
use smalti_sim::time::SimTime;

use super::cluster::{RaftContext, RaftEvent};
use super::peers::peer;

/// The delivery guarantees of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryMode {
    /// Messages are independent, and may be lost, duplicated or reordered.
    Datagrams,
    /// Messages arrive without loss until the bond breaks, which loses the messages in flight. They
    /// arrive in [order](StreamOrder), except that control messages overtake a backlog. A partition
    /// holds messages back until it ends or the bond breaks.
    Streams,
}

/// The behaviour of bonds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BondRules {
    pub(super) delivery: DeliveryMode,
    /// The time after which a node drops its bond with an unreachable peer.
    pub(super) idle_timeout: Duration,
    /// The time after which a group is notified that a bonded peer is unreachable. With `None`, the
    /// group receives no reachability notifications.
    pub(super) unreachable_after: Option<Duration>,
    /// Whether a partition also affects the messages that were sent before it began.
    pub(super) partitions_stop_in_flight: bool,
    /// The probability that a new bond replaces the previous one without an `Unbonded` input, in
    /// parts per million.
    pub(super) replaced_ppm: u32,
}

/// One node's view of a bond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct BondSide {
    /// The number of the bond that the node believes it has.
    bond: Option<u32>,
    /// Whether the node was notified that the peer is unreachable.
    is_unreachable: bool,
}

/// The state of the bond between two nodes.
#[derive(Debug, Default)]
struct NodePair {
    /// The number of the current bond.
    bond: u32,
    /// The views of both nodes, lower node first.
    sides: [BondSide; 2],
    /// The deadline of the handshake in progress.
    handshake_deadline: Option<SimTime>,
    unreached_since: Option<SimTime>,
}

/// The order of the messages in one direction of a bond.
///
/// As on the two streams of a real bond, a [control message](Priority::Control) follows only the
/// earlier control messages, and any other message follows all earlier messages. A real bond uses
/// its second stream only during a backlog, but other groups can cause one at any time.
#[derive(Debug, Default)]
struct StreamOrder {
    bond: u32,
    /// The latest arrival of a control message.
    last_control: SimTime,
    /// The latest arrival of any message.
    last: SimTime,
    /// The number of control messages that have overtaken another message, on any bond.
    overtakes: u64,
}

impl StreamOrder {
    /// Returns when a message is delivered whose packets arrive at `arrives`.
    fn deliver_at(&mut self, bond: u32, priority: Priority, arrives: SimTime) -> SimTime {
        if bond != self.bond {
            *self = Self {
                bond,
                overtakes: self.overtakes,
                ..Self::default()
            };
        }
        if priority == Priority::Control {
            self.last_control = self.last_control.max(arrives);
            self.overtakes += u64::from(self.last_control < self.last);
            self.last = self.last.max(arrives);
            self.last_control
        } else {
            self.last = self.last.max(arrives);
            self.last
        }
    }
}

/// The messages in one direction between two nodes.
#[derive(Debug, Default)]
struct MemberPath {
    order: StreamOrder,
    /// The messages that a partition holds back.
    held: VecDeque<(u32, Envelope)>,
    /// The messages that were in flight when the partition began. They precede `held`.
    stopped: Vec<InFlightMessage>,
}

/// A message in flight.
#[derive(Debug)]
pub(super) struct InFlightMessage {
    pub(super) from: NodeIndex,
    pub(super) to: NodeIndex,
    bond: u32,
    pub(super) envelope: Envelope,
}

/// The completion of a handshake at one end.
#[derive(Clone, Copy, Debug)]
pub(super) struct BondHandshake {
    pub(super) node: NodeIndex,
    peer: NodeIndex,
    bond: u32,
}

/// The bonds and links between all nodes.
pub(super) struct BondedNetwork {
    nodes: u32,
    rules: BondRules,
    pairs: Vec<NodePair>,
    paths: Vec<MemberPath>,
    rng: ChaCha8Rng,
    /// The latest arrival of a message that a stream has had to retransmit.
    pub(super) retransmitted_until: SimTime,
}

/// The time after which an incomplete handshake is retried.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

impl BondedNetwork {
    pub(super) fn new(nodes: u32, rules: BondRules, rng: ChaCha8Rng) -> Self {
        let squared = (nodes * nodes) as usize;
        Self {
            nodes,
            rules,
            pairs: (0..squared).map(|_| NodePair::default()).collect(),
            paths: (0..squared).map(|_| MemberPath::default()).collect(),
            rng,
            retransmitted_until: SimTime::default(),
        }
    }

    /// Returns the index of a pair of nodes, and the side of `node` in that pair.
    fn slot(&self, node: NodeIndex, other: NodeIndex) -> (usize, usize) {
        let low = node.min(other);
        let high = node.max(other);
        let slot = low.0 * self.nodes + high.0;
        (slot as usize, usize::from(node > other))
    }

    /// Returns whether `node` believes that it has a bond with `other`.
    pub(super) fn is_bonded(&self, node: NodeIndex, other: NodeIndex) -> bool {
        let (slot, side) = self.slot(node, other);
        self.pairs[slot].sides[side].bond.is_some()
    }

    /// Returns the number of control messages that have overtaken another message on a stream.
    pub(super) fn overtakes(&self) -> u64 {
        self.paths.iter().map(|path| path.order.overtakes).sum()
    }

    /// Drops the bonds of a node that has crashed or left. Its peers notice that later.
    pub(super) fn forget(&mut self, node: NodeIndex) {
        for other in (0..self.nodes)
            .map(NodeIndex)
            .filter(|other| *other != node)
        {
            let (slot, side) = self.slot(node, other);
            let pair = &mut self.pairs[slot];
            pair.sides[side].bond = None;
            pair.bond += 1;
            pair.handshake_deadline = None;
            let path = &mut self.paths[(node.0 * self.nodes + other.0) as usize];
            path.held.clear();
            path.stopped.clear();
        }
    }

    /// Restarts the handshakes in progress after the network has changed.
    pub(super) fn restart_handshakes(&mut self) {
        for pair in &mut self.pairs {
            pair.handshake_deadline = None;
        }
    }

    /// Establishes and drops bonds according to which nodes can reach each other. If `want` returns
    /// `false` for two nodes, their bond is closed without waiting for a timeout.
    pub(super) fn update(
        &mut self,
        want: impl Fn(NodeIndex, NodeIndex) -> bool,
        ctx: &mut RaftContext,
    ) {
        for first in (0..self.nodes).map(NodeIndex) {
            for second in (first.0 + 1..self.nodes).map(NodeIndex) {
                let is_unwanted = !want(first, second);
                self.update_pair(first, second, is_unwanted, ctx);
                self.release(first, second, ctx);
                self.release(second, first, ctx);
            }
        }
    }

    fn update_pair(
        &mut self,
        first: NodeIndex,
        second: NodeIndex,
        is_unwanted: bool,
        ctx: &mut RaftContext,
    ) {
        let now = ctx.now();
        let slot = self.slot(first, second).0;
        let is_partitioned = ctx.faults().is_partitioned(first, second)
            || ctx.faults().is_partitioned(second, first);
        let reached = ctx.is_up(first) && ctx.is_up(second) && !is_partitioned && !is_unwanted;
        let pair = &mut self.pairs[slot];
        if reached {
            pair.unreached_since = None;
            self.notify_reachability(first, second, false, ctx);
            let pair = &mut self.pairs[slot];
            let is_established = pair.sides.iter().all(|side| side.bond == Some(pair.bond));
            if is_established || pair.handshake_deadline.is_some_and(|by| now < by) {
                return;
            }
            pair.bond += 1;
            pair.handshake_deadline = Some(now + HANDSHAKE_TIMEOUT);
            let bond = pair.bond;
            for (node, peer) in [(first, second), (second, first)] {
                // A handshake takes one round trip, plus one more message.
                let delay =
                    ctx.faults().latency(first, second) * 2 + ctx.faults().latency(peer, node);
                let handshake = BondHandshake { node, peer, bond };
                ctx.schedule(now + delay, RaftEvent::Bonded(handshake));
            }
            return;
        }
        let since = *pair.unreached_since.get_or_insert(now);
        let is_closed_cleanly = is_unwanted && !is_partitioned;
        if now.since(since) < self.rules.idle_timeout && !is_closed_cleanly {
            let unreachable_after = self.rules.unreachable_after;
            if unreachable_after.is_some_and(|after| now.since(since) >= after) {
                self.notify_reachability(first, second, true, ctx);
            }
            return;
        }
        for (node, other) in [(first, second), (second, first)] {
            let (slot, side) = self.slot(node, other);
            let pair = &mut self.pairs[slot];
            if pair.sides[side].bond.take().is_some() {
                pair.bond += 1;
                ctx.deliver(node, Input::Unbonded(peer(other)));
            }
            self.paths[(node.0 * self.nodes + other.0) as usize]
                .held
                .clear();
        }
    }

    /// Notifies both bonded nodes that the peer has become unreachable or reachable, unless they
    /// already know.
    fn notify_reachability(
        &mut self,
        first: NodeIndex,
        second: NodeIndex,
        is_unreachable: bool,
        ctx: &mut RaftContext,
    ) {
        for (node, other) in [(first, second), (second, first)] {
            let (slot, side) = self.slot(node, other);
            let side = &mut self.pairs[slot].sides[side];
            if side.bond.is_some() && side.is_unreachable != is_unreachable && ctx.is_up(node) {
                side.is_unreachable = is_unreachable;
                let input = if is_unreachable {
                    Input::Unreachable(peer(other))
                } else {
                    Input::Reachable(peer(other))
                };
                ctx.deliver(node, input);
            }
        }
    }

    /// Completes a handshake at one end.
    pub(super) fn bonded(&mut self, handshake: BondHandshake, ctx: &mut RaftContext) {
        let BondHandshake {
            node,
            peer: other,
            bond,
        } = handshake;
        let (slot, side) = self.slot(node, other);
        let pair = &mut self.pairs[slot];
        if pair.bond != bond || !ctx.is_up(node) {
            return;
        }
        pair.sides[side].is_unreachable = false;
        let before = pair.sides[side].bond.replace(bond);
        if before.is_some() && !chance(&mut self.rng, self.rules.replaced_ppm) {
            ctx.deliver(node, Input::Unbonded(peer(other)));
        }
        ctx.deliver(node, Input::Bonded(peer(other), WireVersion::LATEST));
        if self.rules.unreachable_after.is_some() {
            ctx.deliver(node, Input::Reachable(peer(other)));
        }
    }

    /// Sends a message to a bonded peer. Without a bond, the message is lost.
    pub(super) fn send(
        &mut self,
        from: NodeIndex,
        to: NodeIndex,
        envelope: Envelope,
        ctx: &mut RaftContext,
    ) {
        let (slot, side) = self.slot(from, to);
        let Some(bond) = self.pairs[slot].sides[side].bond else {
            return;
        };
        match self.rules.delivery {
            DeliveryMode::Datagrams => {
                let now = ctx.now();
                let copies = ctx.faults().packet(now, from, to, len_of(&envelope));
                // A corrupt datagram fails its checksum and is dropped.
                if copies.corrupt.is_some() {
                    return;
                }
                if let Some(at) = copies.second {
                    let envelope = envelope.clone();
                    Self::post(from, to, bond, envelope, at, ctx);
                }
                if let Some(at) = copies.first {
                    Self::post(from, to, bond, envelope, at, ctx);
                }
            }
            DeliveryMode::Streams => {
                let is_partitioned = ctx.faults().is_partitioned(from, to);
                let path = &mut self.paths[(from.0 * self.nodes + to.0) as usize];
                if is_partitioned || !path.held.is_empty() {
                    path.held.push_back((bond, envelope));
                } else {
                    self.stream(from, to, bond, envelope, ctx);
                }
            }
        }
    }

    fn stream(
        &mut self,
        from: NodeIndex,
        to: NodeIndex,
        bond: u32,
        envelope: Envelope,
        ctx: &mut RaftContext,
    ) {
        let now = ctx.now();
        let sent = ctx.faults().reliable(now, from, to, len_of(&envelope));
        // Cap the delay at the idle timeout. A real stream that stalled for longer would time out
        // and be replaced by a new bond.
        let arrives = sent.arrives.min(now + self.rules.idle_timeout);
        if sent.leaves > now && ctx.faults().links(from, to).loss_ppm > 0 {
            self.retransmitted_until = self.retransmitted_until.max(arrives);
        }
        let path = &mut self.paths[(from.0 * self.nodes + to.0) as usize];
        let arrives = path.order.deliver_at(bond, envelope.priority(), arrives);
        Self::post(from, to, bond, envelope, arrives, ctx);
    }

    /// Sends the messages that a partition has held back, if the partition has ended.
    fn release(&mut self, from: NodeIndex, to: NodeIndex, ctx: &mut RaftContext) {
        let slot = (from.0 * self.nodes + to.0) as usize;
        let path = &mut self.paths[slot];
        let is_empty = path.held.is_empty() && path.stopped.is_empty();
        if is_empty || ctx.faults().is_partitioned(from, to) {
            return;
        }
        for packet in path.stopped.drain(..) {
            ctx.schedule(ctx.now(), RaftEvent::Arrived(packet));
        }
        for (bond, envelope) in std::mem::take(&mut self.paths[slot].held) {
            self.stream(from, to, bond, envelope, ctx);
        }
    }

    fn post(
        from: NodeIndex,
        to: NodeIndex,
        bond: u32,
        envelope: Envelope,
        at: SimTime,
        ctx: &mut RaftContext,
    ) {
        let packet = InFlightMessage {
            from,
            to,
            bond,
            envelope,
        };
        ctx.schedule(at, RaftEvent::Arrived(packet));
    }

    /// Handles a message at the end of its path, and returns it if it is delivered now.
    pub(super) fn receive(
        &mut self,
        packet: InFlightMessage,
        ctx: &mut RaftContext,
    ) -> Option<InFlightMessage> {
        let InFlightMessage { from, to, .. } = packet;
        if self.rules.partitions_stop_in_flight && ctx.faults().is_partitioned(from, to) {
            if self.rules.delivery == DeliveryMode::Streams {
                let path = &mut self.paths[(from.0 * self.nodes + to.0) as usize];
                path.stopped.push(packet);
            }
            return None;
        }
        self.accepts(&packet).then_some(packet)
    }

    /// Returns whether the receiver accepts a message. The receiver must have a bond with the
    /// sender. In the delivery mode `Streams`, this must be the bond on which the message was sent.
    fn accepts(&self, packet: &InFlightMessage) -> bool {
        let (slot, side) = self.slot(packet.to, packet.from);
        let bond = self.pairs[slot].sides[side].bond;
        bond.is_some_and(|bond| {
            self.rules.delivery == DeliveryMode::Datagrams || bond == packet.bond
        })
    }
}

/// Returns the approximate size of a message on the wire, in bytes.
fn len_of(envelope: &Envelope) -> usize {
    const FIXED: usize = 80;
    let sum = |entries: &[Entry]| entries.iter().map(Entry::size).sum::<usize>();
    FIXED
        + match &envelope.message {
            Message::Append(append) => sum(&append.entries),
            Message::Fetched { entries, .. } => sum(entries),
            Message::Forward { batches } => {
                batches.iter().map(|batch| batch.commands.len_bytes()).sum()
            }
            Message::Chunk { bytes, .. } => bytes.as_ref().map_or(0, bytes::Bytes::len),
            _ => 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_messages_overtake_a_backlog() {
        let mut order = StreamOrder::default();
        let mut send = |bond, priority, arrives| {
            let at = order.deliver_at(bond, priority, SimTime::from_nanos(arrives));
            at.since(SimTime::ZERO).as_nanos()
        };
        assert_eq!(send(1, Priority::Normal, 100), 100);
        assert_eq!(send(1, Priority::Deferred, 10), 100);
        assert_eq!(send(1, Priority::Control, 20), 20, "it overtakes both");
        assert_eq!(send(1, Priority::Control, 15), 20, "it follows the other");
        assert_eq!(send(1, Priority::Control, 200), 200);
        assert_eq!(send(1, Priority::Normal, 30), 200, "it overtakes nothing");
        assert_eq!(send(2, Priority::Normal, 40), 40, "a new bond is empty");
        assert_eq!(order.overtakes, 2);
    }
}
