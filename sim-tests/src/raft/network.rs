//! Simulates the bonds between nodes, and the delivery of messages over them.

use std::collections::VecDeque;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::{Envelope, Input};
use smalti_sim::NodeIndex;
use smalti_sim::rng::chance;
use smalti_sim::time::SimTime;

use super::cluster::{Ctx, Scheduled};
use super::digests::len_of;
use super::peers::peer;

/// The delivery guarantees of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Carriage {
    /// Messages are independent, and may be lost, duplicated or reordered.
    Datagrams,
    /// Messages arrive in order and without loss until the bond breaks, which loses the messages in
    /// flight. A partition holds messages back until it ends or the bond breaks.
    Streams,
}

/// The behaviour of bonds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BondRules {
    pub(super) carriage: Carriage,
    /// The time after which a node drops its bond with an unreachable peer.
    pub(super) idle_timeout: Duration,
    /// The time after which a group is notified that a bonded peer is unreachable. With `None`, the
    /// group receives no reachability notifications.
    pub(super) missed_after: Option<Duration>,
    /// The probability that a new bond replaces the previous one without an `Unbonded` input, in
    /// parts per million.
    pub(super) replaced_ppm: u32,
}

/// One node's view of a bond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Side {
    /// The number of the bond that the node believes it has.
    bond: Option<u32>,
    /// Whether the node was notified that the peer is unreachable.
    misses: bool,
}

/// The state of the bond between two nodes.
#[derive(Debug, Default)]
struct Pair {
    /// The number of the current bond.
    bond: u32,
    /// The views of both nodes, lower node first.
    sides: [Side; 2],
    /// The deadline of the handshake in progress.
    made_by: Option<SimTime>,
    unreached_since: Option<SimTime>,
}

/// The messages in one direction between two nodes.
#[derive(Debug, Default)]
struct Way {
    /// The bond and the arrival time of the last message. The next message on that bond cannot
    /// arrive earlier.
    last_arrival: (u32, SimTime),
    /// The messages that a partition holds back.
    held: VecDeque<(u32, Envelope)>,
}

/// A message in flight.
#[derive(Debug)]
pub(super) struct Parcel {
    pub(super) from: NodeIndex,
    pub(super) to: NodeIndex,
    bond: u32,
    pub(super) envelope: Envelope,
}

/// The completion of a handshake at one end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bonding {
    pub(super) node: NodeIndex,
    peer: NodeIndex,
    bond: u32,
}

/// The bonds and links between all nodes.
pub(super) struct Network {
    nodes: u32,
    rules: BondRules,
    pairs: Vec<Pair>,
    ways: Vec<Way>,
    rng: ChaCha8Rng,
}

/// The time after which an incomplete handshake is retried.
const BONDING_LIMIT: Duration = Duration::from_secs(2);

impl Network {
    pub(super) fn new(nodes: u32, rules: BondRules, rng: ChaCha8Rng) -> Self {
        let squared = (nodes * nodes) as usize;
        Self {
            nodes,
            rules,
            pairs: (0..squared).map(|_| Pair::default()).collect(),
            ways: (0..squared).map(|_| Way::default()).collect(),
            rng,
        }
    }

    /// Returns the index of a pair of nodes, and the side of `node` in that pair.
    fn place(&self, node: NodeIndex, other: NodeIndex) -> (usize, usize) {
        let (low, high) = (node.min(other), node.max(other));
        let place = low.0 * self.nodes + high.0;
        (place as usize, usize::from(node > other))
    }

    /// Returns whether `node` believes that it has a bond with `other`.
    pub(super) fn is_bonded(&self, node: NodeIndex, other: NodeIndex) -> bool {
        let (place, side) = self.place(node, other);
        self.pairs[place].sides[side].bond.is_some()
    }

    /// Drops the bonds of a crashed node.
    pub(super) fn forget(&mut self, node: NodeIndex) {
        for other in (0..self.nodes)
            .map(NodeIndex)
            .filter(|other| *other != node)
        {
            let (place, side) = self.place(node, other);
            let pair = &mut self.pairs[place];
            pair.sides[side].bond = None;
            pair.bond += 1;
            pair.made_by = None;
            let way = &mut self.ways[(node.0 * self.nodes + other.0) as usize];
            way.held.clear();
        }
    }

    /// Restarts the handshakes in progress after the network has changed.
    pub(super) fn hurry(&mut self) {
        for pair in &mut self.pairs {
            pair.made_by = None;
        }
    }

    /// Establishes and drops bonds according to which nodes can reach each other. Nodes that do not
    /// `want` a bond close it without waiting for a timeout.
    pub(super) fn look(&mut self, want: impl Fn(NodeIndex, NodeIndex) -> bool, ctx: &mut Ctx) {
        for first in (0..self.nodes).map(NodeIndex) {
            for second in (first.0 + 1..self.nodes).map(NodeIndex) {
                let is_over = !want(first, second);
                self.look_at(first, second, is_over, ctx);
                self.release(first, second, ctx);
                self.release(second, first, ctx);
            }
        }
    }

    fn look_at(&mut self, first: NodeIndex, second: NodeIndex, is_over: bool, ctx: &mut Ctx) {
        let now = ctx.now();
        let place = self.place(first, second).0;
        let is_partitioned = ctx.faults().is_partitioned(first, second)
            || ctx.faults().is_partitioned(second, first);
        let reached = ctx.is_up(first) && ctx.is_up(second) && !is_partitioned && !is_over;
        let pair = &mut self.pairs[place];
        if reached {
            pair.unreached_since = None;
            self.tell(first, second, false, ctx);
            let pair = &mut self.pairs[place];
            let is_made = pair.sides.iter().all(|side| side.bond == Some(pair.bond));
            if is_made || pair.made_by.is_some_and(|by| now < by) {
                return;
            }
            pair.bond += 1;
            pair.made_by = Some(now + BONDING_LIMIT);
            let bond = pair.bond;
            for (node, peer) in [(first, second), (second, first)] {
                // A handshake takes one round trip, plus one more message.
                let delay =
                    ctx.faults().latency(first, second) * 2 + ctx.faults().latency(peer, node);
                let bonding = Bonding { node, peer, bond };
                ctx.schedule(now + delay, Scheduled::Bonded(bonding));
            }
            return;
        }
        let since = *pair.unreached_since.get_or_insert(now);
        let is_told = is_over && !is_partitioned;
        if now.since(since) < self.rules.idle_timeout && !is_told {
            let missed_after = self.rules.missed_after;
            if missed_after.is_some_and(|after| now.since(since) >= after) {
                self.tell(first, second, true, ctx);
            }
            return;
        }
        for (node, other) in [(first, second), (second, first)] {
            let (place, side) = self.place(node, other);
            let pair = &mut self.pairs[place];
            if pair.sides[side].bond.take().is_some() {
                pair.bond += 1;
                ctx.deliver(node, Input::Unbonded(peer(other)));
            }
            self.ways[(node.0 * self.nodes + other.0) as usize]
                .held
                .clear();
        }
    }

    /// Notifies both bonded nodes that the peer has become unreachable or reachable, unless they
    /// already know.
    fn tell(&mut self, first: NodeIndex, second: NodeIndex, misses: bool, ctx: &mut Ctx) {
        for (node, other) in [(first, second), (second, first)] {
            let (place, side) = self.place(node, other);
            let side = &mut self.pairs[place].sides[side];
            if side.bond.is_some() && side.misses != misses && ctx.is_up(node) {
                side.misses = misses;
                let input = match misses {
                    true => Input::Silent(peer(other)),
                    false => Input::Heard(peer(other)),
                };
                ctx.deliver(node, input);
            }
        }
    }

    /// Completes a handshake at one end.
    pub(super) fn bonded(&mut self, bonding: Bonding, ctx: &mut Ctx) {
        let Bonding {
            node,
            peer: other,
            bond,
        } = bonding;
        let (place, side) = self.place(node, other);
        let pair = &mut self.pairs[place];
        if pair.bond != bond || !ctx.is_up(node) {
            return;
        }
        pair.sides[side].misses = false;
        let before = pair.sides[side].bond.replace(bond);
        if before.is_some() && !chance(&mut self.rng, self.rules.replaced_ppm) {
            ctx.deliver(node, Input::Unbonded(peer(other)));
        }
        ctx.deliver(node, Input::Bonded(peer(other)));
        if self.rules.missed_after.is_some() {
            ctx.deliver(node, Input::Heard(peer(other)));
        }
    }

    /// Sends a message to a bonded peer. Without a bond, the message is lost.
    pub(super) fn send(
        &mut self,
        from: NodeIndex,
        to: NodeIndex,
        envelope: Envelope,
        ctx: &mut Ctx,
    ) {
        let (place, side) = self.place(from, to);
        let Some(bond) = self.pairs[place].sides[side].bond else {
            return;
        };
        match self.rules.carriage {
            Carriage::Datagrams => {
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
            Carriage::Streams => {
                let is_partitioned = ctx.faults().is_partitioned(from, to);
                let way = &mut self.ways[(from.0 * self.nodes + to.0) as usize];
                if is_partitioned || !way.held.is_empty() {
                    way.held.push_back((bond, envelope));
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
        ctx: &mut Ctx,
    ) {
        let now = ctx.now();
        let sent = ctx.faults().reliable(now, from, to, len_of(&envelope));
        // A stream that stalls for longer would time out and be replaced by a new bond.
        let arrives = sent.arrives.min(now + self.rules.idle_timeout);
        let way = &mut self.ways[(from.0 * self.nodes + to.0) as usize];
        let (of, before) = way.last_arrival;
        let arrives = if of == bond {
            arrives.max(before)
        } else {
            arrives
        };
        way.last_arrival = (bond, arrives);
        Self::post(from, to, bond, envelope, arrives, ctx);
    }

    /// Sends the messages that a partition has held back, if the partition has ended.
    fn release(&mut self, from: NodeIndex, to: NodeIndex, ctx: &mut Ctx) {
        let place = (from.0 * self.nodes + to.0) as usize;
        if self.ways[place].held.is_empty() || ctx.faults().is_partitioned(from, to) {
            return;
        }
        for (bond, envelope) in std::mem::take(&mut self.ways[place].held) {
            self.stream(from, to, bond, envelope, ctx);
        }
    }

    fn post(
        from: NodeIndex,
        to: NodeIndex,
        bond: u32,
        envelope: Envelope,
        at: SimTime,
        ctx: &mut Ctx,
    ) {
        let parcel = Parcel {
            from,
            to,
            bond,
            envelope,
        };
        ctx.schedule(at, Scheduled::Arrived(parcel));
    }

    /// Returns whether the receiver accepts a message. The receiver must have a bond with the
    /// sender. With streams, it must be the bond on which the message was sent.
    pub(super) fn hears(&self, parcel: &Parcel) -> bool {
        let (place, side) = self.place(parcel.to, parcel.from);
        let bond = self.pairs[place].sides[side].bond;
        bond.is_some_and(|bond| self.rules.carriage == Carriage::Datagrams || bond == parcel.bond)
    }
}
