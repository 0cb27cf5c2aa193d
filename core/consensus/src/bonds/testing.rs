//! Runs bonds state machines on the test network, over links with latency, partitions and stalls.
//! Each of a link's streams is reliable and ordered, and either one can be delayed. The adapter
//! panics if a frame or an event violates a guarantee.
//!
//! Unit tests and the `bonds` fuzz target share this adapter. Methods identify nodes and groups by
//! number, and panic if they require a node that is not running. This module requires the `testing`
//! feature. Applications do not need it.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod node;
mod order;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::testing::{Adapter, Network, Packet};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{Side, WireVersion};

pub use self::node::{BondsNode, instant_transport};
use self::order::OrderChecker;
use super::*;
use crate::keys::{GroupKey, WriteAccess};
use crate::messages::Priority;

/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
/// The group that requires tickets.
pub const BY_TICKET: u8 = 4;

/// A simulated link. In each array, index 0 is the dialer and index 1 is the acceptor.
struct Wire {
    ends: [usize; 2],
    /// Whether each end still considers the link open.
    open: [bool; 2],
    /// The arrival time of the last frame that each end has sent, by stream.
    arrives: [[Instant; 2]; 2],
}

/// The contents of a packet in a [`BondNetwork`].
pub enum BondPayload {
    /// An input for the receiver.
    Input(Input),
    /// An input that the receiver gets only if it still has the link open.
    OnLink(LinkId, Input),
    /// The receiver's dial of this node completes.
    Dial(usize),
    /// The receiver has validated this node's tickets for the group.
    Validated(GroupId, usize),
}

/// The [`Adapter`] for [`Bonds`]. A stall is a pair of held links.
pub struct BondNetwork {
    network: Network<BondsNode, BondPayload>,
    /// The id of each node.
    pub ids: Vec<PeerId>,
    incarnations: BTreeMap<usize, Incarnation>,
    /// The configuration of the nodes that are started from now on.
    pub config: Config,
    rng: ChaCha8Rng,
    /// All links that have ever been opened, indexed by their ids.
    wires: Vec<Wire>,
    /// The pairs of nodes that cannot dial each other.
    partitioned: BTreeSet<(usize, usize)>,
    /// The pairs `(a, b)` in which node `a` rejects the tickets of node `b`.
    rejected: BTreeSet<(usize, usize)>,
    /// The number of frames that the nodes have sent.
    pub frames: u64,
    /// The number of dials that the nodes have requested.
    pub dials: u64,
    /// The one-way latency of all links, to which each frame adds up to 5 ms of jitter.
    pub latency: Duration,
    next_payload: u64,
    /// The messages, by receiver, sender and group.
    orders: BTreeMap<(usize, usize, GroupId), OrderChecker>,
    /// Whether a frame was forged. Its items may be delivered later, and it shifts the offsets of
    /// its stream, so the payloads and their order are then arbitrary.
    has_forged: bool,
    /// The keys with which each node has ever been in each group.
    keys: BTreeMap<(usize, GroupId), BTreeSet<u8>>,
}

smalti_base::deref_to!(BondNetwork, network: Network<BondsNode, BondPayload>);

/// Returns the id of the group with this number.
pub fn group(number: u8) -> GroupId {
    GroupId::from_bytes([number; 32])
}

/// Returns the key with this number, which is the correct key of the group with the same number.
pub fn key(number: u8) -> GroupKey {
    GroupKey::from_bytes([number; 32])
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl BondNetwork {
    /// Creates a network of `size` nodes that are not running.
    pub fn new(seed: u64, size: usize) -> Self {
        Self {
            network: Network::default(),
            ids: (0..size)
                .map(|i| PeerId::from_bytes([i as u8 + 1; 32]))
                .collect(),
            incarnations: BTreeMap::new(),
            config: Config::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            wires: Vec::new(),
            partitioned: BTreeSet::new(),
            rejected: BTreeSet::new(),
            frames: 0,
            dials: 0,
            latency: Duration::from_millis(10),
            next_payload: 0,
            orders: BTreeMap::new(),
            has_forged: false,
            keys: BTreeMap::new(),
        }
    }

    /// Creates a network whose nodes are all running and in `groups`, with equal keys.
    pub fn with_groups(seed: u64, size: usize, groups: &[u8]) -> Self {
        let mut net = Self::new(seed, size);
        for index in 0..size {
            net.start(index);
            for &number in groups {
                net.join(index, number, number);
            }
        }
        net
    }

    /// Starts a new incarnation of the node, which is in no group.
    pub fn start(&mut self, index: usize) {
        let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random_range(0..=u64::MAX));
        self.incarnations
            .insert(index, Incarnation::from_rng(&mut rng));
        for peer in self.running() {
            self.announce_to(index, peer);
        }
        let node = BondsNode::new(self.ids[index], self.config.clone(), rng);
        assert!(self.machines.insert(index, node).is_none());
    }

    /// Crashes the node. Its peers see their links break, unless the links are stalled.
    pub fn crash(&mut self, index: usize) {
        self.stop(index);
        self.lose(|packet| packet.to == index);
        for peer in 0..self.ids.len() {
            self.break_links(index, peer);
        }
        for wire in &mut self.wires {
            wire.open = [0, 1].map(|end| wire.open[end] && wire.ends[end] != index);
        }
    }

    /// Joins a group with the key `with_key`.
    pub fn join(&mut self, index: usize, number: u8, with_key: u8) {
        self.join_with(index, number, with_key, WriteAccess::Open);
    }

    /// Joins a group with the key `with_key` and the given write policy.
    pub fn join_with(&mut self, index: usize, number: u8, with_key: u8, access: WriteAccess) {
        self.record_key(index, number, with_key);
        let joined = Input::Joined {
            group: group(number),
            key: key(with_key),
            access,
            requires_ticket: number == BY_TICKET,
        };
        self.input(index, joined);
        self.announce(index);
    }

    /// Leaves a group.
    pub fn leave(&mut self, index: usize, number: u8) {
        self.input(index, Input::Left(group(number)));
        self.announce(index);
    }

    /// Lets a node answer as a departed member, without announcing the group to the catalogs.
    pub fn answer_as_departed(&mut self, index: usize, number: u8, with_key: u8) {
        self.record_key(index, number, with_key);
        let departed = Input::Departed {
            group: group(number),
            key: key(with_key),
            access: WriteAccess::Open,
        };
        self.input(index, departed);
    }

    fn record_key(&mut self, index: usize, number: u8, key: u8) {
        let keys = self.keys.entry((index, group(number))).or_default();
        keys.insert(key);
    }

    /// Announces the node's current groups to the catalogs of all other nodes.
    pub fn announce(&mut self, index: usize) {
        for at in self.running().into_iter().filter(|at| *at != index) {
            self.announce_to(at, index);
        }
    }

    fn announce_to(&mut self, at: usize, peer: usize) {
        let named = Input::Peer {
            peer: self.ids[peer],
            groups: self.node(peer).groups.clone(),
            leaf_in: BTreeSet::new(),
        };
        // All announcements have the same delay, so they stay in order.
        self.after_latencies(3, at, BondPayload::Input(named));
    }

    /// Partitions two nodes and breaks their links, or heals that partition.
    pub fn set_partitioned(&mut self, a: usize, b: usize, is_partitioned: bool) {
        if is_partitioned {
            self.partitioned.insert(pair(a, b));
            self.break_links(a, b);
        } else {
            self.partitioned.remove(&pair(a, b));
        }
    }

    /// Completes a dial, which node `from` need not have requested.
    pub fn dial(&mut self, from: usize, to: usize) {
        if self.is_paused(to) {
            return self.after_latencies(1, from, BondPayload::Dial(to));
        }
        let is_partitioned = self.partitioned.contains(&pair(from, to));
        if is_partitioned || self.is_stalled(from, to) || !self.is_up(to) {
            return self.input(from, Input::DialFailed(self.ids[to]));
        }
        let link = LinkId(self.wires.len() as u64);
        self.wires.push(Wire {
            ends: [from, to],
            open: [true; 2],
            arrives: [[self.network.now + self.latency; 2]; 2],
        });
        let mut exporter = [0; 32];
        exporter[..8].copy_from_slice(&link.0.to_le_bytes());
        let sides = [(to, Side::Dialer), (from, Side::Acceptor)];
        let [dialed, accepted] = sides.map(|(peer, side)| Input::LinkOpened {
            link,
            peer: self.ids[peer],
            incarnation: self.incarnations[&peer],
            side,
            exporter,
            version: WireVersion::LATEST,
        });
        // The dialer learns of the link after the acceptor, so that the two ends see simultaneous
        // dials in different orders.
        self.after_latencies(1, from, BondPayload::OnLink(link, dialed));
        self.input(to, accepted);
    }

    /// Delivers a frame that no node has sent on the node's newest link, if the node has a link.
    pub fn forge(&mut self, index: usize, stream: LinkStream, frame: Bytes) {
        let is_open = |wire: &Wire| (0..2).any(|end| wire.ends[end] == index && wire.open[end]);
        if let Some(newest) = self.wires.iter().rposition(is_open) {
            let link = LinkId(newest as u64);
            self.has_forged = true;
            self.input(
                index,
                Input::Frame {
                    link,
                    stream,
                    frame,
                },
            );
        }
    }

    /// Breaks all links of the pair. The nodes do not notice if the links are stalled.
    pub fn break_links(&mut self, a: usize, b: usize) {
        for number in 0..self.wires.len() {
            let [dialer, acceptor] = self.wires[number].ends;
            if pair(dialer, acceptor) == pair(a, b) && !self.is_stalled(a, b) {
                let link = LinkId(number as u64);
                for node in [dialer, acceptor] {
                    let closed = Input::LinkClosed { link, code: None };
                    self.after_latencies(1, node, BondPayload::OnLink(link, closed));
                }
            }
        }
    }

    /// Stalls or resumes the links between two nodes. They stay open, but deliver nothing.
    pub fn set_stalled(&mut self, a: usize, b: usize, is_stalled: bool) {
        for link in [(a, b), (b, a)] {
            if is_stalled {
                self.held_links.insert(link);
            } else {
                self.held_links.remove(&link);
            }
        }
    }

    /// Delays the next frames that node `from` sends on `stream` by up to `delay`, as a lost packet
    /// does.
    pub fn delay(&mut self, from: usize, stream: LinkStream, delay: Duration) {
        let until = self.now + self.latency + delay;
        for wire in &mut self.wires {
            if let Some(end) = wire.ends.iter().position(|end| *end == from) {
                let arrives = &mut wire.arrives[end][stream as usize];
                *arrives = until.max(*arrives);
            }
        }
    }

    fn is_stalled(&self, a: usize, b: usize) -> bool {
        self.held_links.contains(&(a, b))
    }

    /// Sets whether node `index` accepts the tickets of node `other`.
    pub fn admit(&mut self, index: usize, other: usize, is_admitted: bool) {
        if is_admitted {
            self.rejected.remove(&(index, other));
        } else {
            self.rejected.insert((index, other));
        }
        self.report_tickets(index, group(BY_TICKET), other, Some(is_admitted));
    }

    /// Makes node `index` validate the tickets of node `other` again.
    pub fn revalidate(&mut self, index: usize, other: usize) {
        self.report_tickets(index, group(BY_TICKET), other, None);
    }

    fn report_tickets(&mut self, at: usize, group: GroupId, of: usize, is_admitted: Option<bool>) {
        let peer = self.ids[of];
        self.input(
            at,
            Input::Admitted {
                group,
                peer,
                is_admitted,
            },
        );
    }

    /// Returns whether node `index` accepts the tickets of node `other`.
    pub fn admits(&self, index: usize, other: usize) -> bool {
        !self.rejected.contains(&(index, other))
    }

    /// Sends a unique, short message. Returns `false` if there was no bond.
    pub fn send(&mut self, from: usize, number: u8, to: usize, priority: Priority) -> bool {
        let len = self.rng.random_range(8..4_000);
        let is_bonded = self.is_bonded(from, number, to);
        self.send_sized(from, number, to, priority, len);
        is_bonded
    }

    /// Sends a unique message of `len` bytes, which must be at least eight.
    pub fn send_sized(
        &mut self,
        from: usize,
        number: u8,
        to: usize,
        priority: Priority,
        len: usize,
    ) {
        self.next_payload += 1;
        let mut payload = vec![self.next_payload as u8; len];
        payload[..8].copy_from_slice(&self.next_payload.to_le_bytes());
        let group = group(number);
        let order = self.orders.entry((to, from, group)).or_default();
        order.sent(self.next_payload, priority);
        let input = Input::Send {
            group,
            peer: self.ids[to],
            payload: payload.into(),
            priority,
        };
        self.input(from, input);
    }

    /// Returns a running node.
    pub fn node(&self, index: usize) -> &BondsNode {
        &self.machines[&index]
    }

    /// Returns whether node `at` has a bond with node `with`.
    pub fn is_bonded(&self, at: usize, number: u8, with: usize) -> bool {
        let node = self.machine(at);
        node.is_some_and(|node| node.has_bond(group(number), self.ids[with]))
    }

    /// Returns whether both nodes have a bond with each other.
    pub fn are_bonded(&self, number: u8, a: usize, b: usize) -> bool {
        self.is_bonded(a, number, b) && self.is_bonded(b, number, a)
    }

    /// Schedules a local event of a node, after `count` times the latency.
    fn after_latencies(&mut self, count: u32, node: usize, payload: BondPayload) {
        let at = self.now + self.latency * count;
        self.post_at(at, node, node, payload);
    }

    /// Sends an input to the other end of a link, and returns that end's node. A frame follows the
    /// earlier frames of its stream, and any other input follows all earlier frames.
    fn transmit(&mut self, from: usize, link: LinkId, jitter: Duration, input: Input) -> usize {
        let at = self.now + self.latency + jitter;
        let (wire, end) = self.end(link, from);
        let streams = match &input {
            Input::Frame { stream, .. } => &mut wire.arrives[end][*stream as usize..][..1],
            _ => &mut wire.arrives[end][..],
        };
        let at = streams.iter().copied().fold(at, Instant::max);
        streams.fill(at);
        let to = wire.ends[1 - end];
        self.post_at(at, from, to, BondPayload::OnLink(link, input));
        to
    }

    fn index(&self, peer: PeerId) -> usize {
        self.ids.iter().position(|id| *id == peer).unwrap()
    }

    /// Returns a link, and the end of it that belongs to the node.
    fn end(&mut self, link: LinkId, index: usize) -> (&mut Wire, usize) {
        let wire = &mut self.wires[link.0 as usize];
        let end = usize::from(wire.ends[0] != index);
        (wire, end)
    }
}

impl Adapter<BondsNode, BondPayload> for BondNetwork {
    fn output(&mut self, index: usize, output: Output) {
        match output {
            Output::Dial(peer) => {
                self.dials += 1;
                self.after_latencies(2, index, BondPayload::Dial(self.index(peer)));
            }
            Output::ValidateTickets { group, peer } => {
                self.after_latencies(2, index, BondPayload::Validated(group, self.index(peer)));
            }
            Output::Send {
                link,
                stream,
                frame,
            } => {
                self.frames += 1;
                let jitter = Duration::from_micros(self.rng.random_range(0..5_000));
                let frame = frame.body();
                let input = Input::Frame {
                    link,
                    stream,
                    frame,
                };
                let peer = self.transmit(index, link, jitter, input);
                // The confirmation comes from the peer, so that a stall holds it too.
                let at = self.now + jitter;
                self.post_at(
                    at,
                    peer,
                    index,
                    BondPayload::OnLink(link, Input::Sent(link, stream)),
                );
            }
            Output::Close { link, code, .. } => {
                let (wire, end) = self.end(link, index);
                wire.open[end] = false;
                let [a, b] = wire.ends;
                if !self.is_stalled(a, b) {
                    let code = Some(code);
                    self.transmit(
                        index,
                        link,
                        Duration::ZERO,
                        Input::LinkClosed { link, code },
                    );
                }
            }
            Output::Message {
                group,
                peer,
                payload,
                ..
            } if !self.has_forged => {
                let number = u64::from_le_bytes(payload[..8].try_into().unwrap());
                let is_intact = payload[8..] == vec![number as u8; payload.len() - 8];
                assert!(is_intact, "corrupt payload");
                let route = (index, self.index(peer), group);
                self.orders.entry(route).or_default().arrived(number);
            }
            // The peer may have left the group or changed its key since it sent its proof.
            Output::Event(Event::Bonded { group, peer, .. }) => {
                let theirs = &self.keys[&(self.index(peer), group)];
                let is_shared = !self.keys[&(index, group)].is_disjoint(theirs);
                assert!(is_shared, "nodes with different keys have bonded");
                let route = (self.index(peer), index, group);
                self.orders.entry(route).or_default().bonded();
            }
            Output::Message { .. } | Output::Receiving(..) | Output::Event(_) => {}
        }
    }

    fn arrive(&mut self, Packet { to, payload, .. }: Packet<BondPayload>) {
        match payload {
            BondPayload::Input(input) => self.input(to, input),
            BondPayload::OnLink(link, input) => {
                let (wire, end) = self.end(link, to);
                if wire.open[end] {
                    wire.open[end] = !matches!(input, Input::LinkClosed { .. });
                    self.input(to, input);
                }
            }
            BondPayload::Dial(acceptor) => self.dial(to, acceptor),
            BondPayload::Validated(group, peer) => {
                self.report_tickets(to, group, peer, Some(self.admits(to, peer)));
            }
        }
    }
}
