//! A simulated network of reliable, ordered links with latency, partitions, stalls and crashes. The
//! network checks every frame and event, and panics if a guarantee is violated.
//!
//! Unit tests and the `bonds` fuzz target share this network. Methods identify nodes and groups by
//! number, and panic if they require a node that is not running. This module requires the `testing`
//! feature. Applications do not need it.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{CloseCode, Side};

use super::*;
use crate::Priority;
use crate::keys::{GroupKey, WriteAccess};
use crate::testing::BondsNode;

/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
/// The group that requires tickets.
pub const BY_TICKET: u8 = 4;
/// The maximum number of outputs per step, and of events per millisecond. The limit turns a
/// livelock into a failure.
const STEPS_MAX: usize = 100_000;

/// A running node, and the outputs that it has produced.
pub struct BondNode {
    /// The state machine.
    pub machine: BondsNode,
    /// Distinguishes the runs of a node.
    run: u32,
    incarnation: Incarnation,
    /// The groups in which the node is a member or answers as a departed member.
    pub groups: BTreeSet<GroupId>,
    /// All events of this run.
    pub events: Vec<Event>,
    /// All messages of this run, each with its group and sender.
    pub received: Vec<(GroupId, usize, Bytes)>,
    /// The time until which the node is paused.
    paused_until: Instant,
    timer: Instant,
}

/// A simulated link. In each array, index 0 is the dialer and index 1 is the acceptor.
struct Wire {
    ends: [usize; 2],
    runs: [u32; 2],
    incarnations: [Incarnation; 2],
    /// Whether each end still considers the link open.
    open: [bool; 2],
    /// The arrival time of the last frame that each end has sent.
    arrives: [Instant; 2],
    /// The frames that each end's transport does not accept while the pair is stalled.
    held: [Vec<Bytes>; 2],
}

/// Nodes that run [`Bonds`], and the links between them.
pub struct BondNetwork {
    now: Instant,
    /// The id of each node.
    pub ids: Vec<PeerId>,
    /// The nodes, or `None` for a node that is not running.
    nodes: Vec<Option<BondNode>>,
    /// The configuration of the nodes that are started from now on.
    pub config: Config,
    /// The pending events, ordered by time and then by the order of scheduling.
    queue: BTreeMap<(Instant, u64), NetworkEvent>,
    next: u64,
    rng: ChaCha8Rng,
    wires: BTreeMap<u64, Wire>,
    /// The pairs of nodes that cannot dial each other.
    partitioned: BTreeSet<(usize, usize)>,
    /// The pairs of nodes whose links stay open but deliver nothing.
    stalled: BTreeSet<(usize, usize)>,
    /// The pairs `(a, b)` in which node `a` rejects the tickets of node `b`.
    rejected: BTreeSet<(usize, usize)>,
    runs: u32,
    /// The number of frames that the nodes have sent.
    pub frames: u64,
    /// The number of dials that the nodes have requested.
    pub dials: u64,
    /// The one-way latency of all links, to which each frame adds up to 5 ms of jitter.
    pub latency: Duration,
    /// The exclusive limit of the random payload lengths.
    pub payload_len: usize,
    next_payload: u64,
    /// The last payload that arrived, by receiver, sender and group.
    arrived: BTreeMap<(usize, usize, GroupId), u64>,
    /// Whether a node is handling a forged frame, whose payloads are arbitrary.
    is_forging: bool,
    /// The keys with which each node has ever been in each group.
    keys: BTreeMap<(usize, GroupId), BTreeSet<u8>>,
}

enum NetworkEvent {
    Timer(usize, u32),
    Dial(usize, u32, usize),
    /// The dialer learns that its link is open.
    Opened {
        wire: u64,
    },
    Arrive {
        wire: u64,
        to: usize,
        frame: Bytes,
    },
    Sent {
        wire: u64,
        end: usize,
    },
    Closed {
        wire: u64,
        end: usize,
        code: Option<CloseCode>,
    },
    Named {
        at: usize,
        run: u32,
        peer: usize,
        groups: BTreeSet<GroupId>,
    },
    /// The node has validated the peer's tickets.
    Validated {
        at: usize,
        run: u32,
        group: GroupId,
        peer: usize,
    },
}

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
            now: Instant::ZERO,
            ids: (0..size)
                .map(|i| PeerId::from_bytes([i as u8 + 1; 32]))
                .collect(),
            nodes: (0..size).map(|_| None).collect(),
            config: Config::default(),
            queue: BTreeMap::new(),
            next: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
            wires: BTreeMap::new(),
            partitioned: BTreeSet::new(),
            stalled: BTreeSet::new(),
            rejected: BTreeSet::new(),
            runs: 0,
            frames: 0,
            dials: 0,
            latency: Duration::from_millis(10),
            payload_len: 4_000,
            next_payload: 0,
            arrived: BTreeMap::new(),
            is_forging: false,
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
        self.runs += 1;
        let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random_range(0..=u64::MAX));
        let incarnation = Incarnation::from_rng(&mut rng);
        self.nodes[index] = Some(BondNode {
            machine: BondsNode::new(self.ids[index], self.config.clone(), rng),
            run: self.runs,
            incarnation,
            groups: BTreeSet::new(),
            events: Vec::new(),
            received: Vec::new(),
            paused_until: self.now,
            timer: Instant::FAR_FUTURE,
        });
        for peer in 0..self.ids.len() {
            if let Some(node) = &self.nodes[peer]
                && peer != index
            {
                self.name_later(index, peer, node.groups.clone());
            }
        }
    }

    /// Crashes the node. Its peers see their links break, unless the links are stalled.
    pub fn crash(&mut self, index: usize) {
        self.nodes[index] = None;
        self.break_wires(|ends| ends.contains(&index));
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
        let node = self.nodes[index].as_mut().unwrap();
        node.groups.remove(&group(number));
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
        let node = self.nodes[index].as_mut().unwrap();
        node.groups.insert(group(number));
        let keys = self.keys.entry((index, group(number))).or_default();
        keys.insert(key);
    }

    /// Announces the node's current groups to the catalogs of all other nodes.
    pub fn announce(&mut self, index: usize) {
        for at in 0..self.ids.len() {
            if at != index && self.nodes[at].is_some() {
                self.name_later(at, index, self.node(index).groups.clone());
            }
        }
    }

    fn name_later(&mut self, at: usize, peer: usize, groups: BTreeSet<GroupId>) {
        let run = self.nodes[at].as_ref().unwrap().run;
        let named = NetworkEvent::Named {
            at,
            run,
            peer,
            groups,
        };
        // All announcements have the same delay, so they stay in order.
        self.schedule(self.now + self.latency * 3, named);
    }

    /// Partitions two nodes and breaks their links, or heals that partition.
    pub fn set_partitioned(&mut self, a: usize, b: usize, is_partitioned: bool) {
        if is_partitioned {
            self.partitioned.insert(pair(a, b));
            self.break_wires(|ends| ends.contains(&a) && ends.contains(&b));
        } else {
            self.partitioned.remove(&pair(a, b));
        }
    }

    /// Completes a dial that node `from` has not requested.
    pub fn dial(&mut self, from: usize, to: usize) {
        self.dialled(from, self.node(from).run, to);
    }

    /// Delivers a frame that no node has sent on the node's newest link, if the node has a link.
    pub fn forge(&mut self, index: usize, frame: Bytes) {
        let mut wires = self.wires.iter().rev();
        let newest = wires.find(|(number, wire)| {
            wire.ends.contains(&index) && self.is_live(**number, self.end(**number, index))
        });
        if let Some((&number, _)) = newest {
            let link = LinkId(number);
            self.is_forging = true;
            self.input(index, Input::Frame { link, frame });
            self.is_forging = false;
        }
    }

    /// Breaks all links of the pair.
    pub fn break_links(&mut self, a: usize, b: usize) {
        self.break_wires(|ends| ends.contains(&a) && ends.contains(&b));
    }

    /// Stalls or resumes the links between two nodes.
    pub fn set_stalled(&mut self, a: usize, b: usize, is_stalled: bool) {
        if is_stalled {
            self.stalled.insert(pair(a, b));
            return;
        }
        self.stalled.remove(&pair(a, b));
        let mut released = Vec::new();
        for (&number, wire) in &mut self.wires {
            if pair(wire.ends[0], wire.ends[1]) == pair(a, b) {
                for end in 0..2 {
                    let held = std::mem::take(&mut wire.held[end]);
                    released.extend(held.into_iter().map(|frame| (number, end, frame)));
                }
            }
        }
        for (number, end, frame) in released {
            self.transmit(number, end, frame);
        }
    }

    /// Defers all events of the node for `time`.
    pub fn pause(&mut self, index: usize, time: Duration) {
        let until = self.now + time;
        // A nested pause must not shorten the current one, or later events would overtake the
        // deferred ones.
        let node = self.nodes[index].as_mut().unwrap();
        node.paused_until = node.paused_until.max(until);
    }

    /// Sets whether node `index` accepts the tickets of node `other`.
    pub fn admit(&mut self, index: usize, other: usize, is_admitted: bool) {
        if is_admitted {
            self.rejected.remove(&(index, other));
        } else {
            self.rejected.insert((index, other));
        }
        let admitted = Input::Admitted {
            group: group(BY_TICKET),
            peer: self.ids[other],
            is_admitted: Some(is_admitted),
        };
        self.input(index, admitted);
    }

    /// Makes node `index` validate the tickets of node `other` again.
    pub fn revalidate(&mut self, index: usize, other: usize) {
        let admitted = Input::Admitted {
            group: group(BY_TICKET),
            peer: self.ids[other],
            is_admitted: None,
        };
        self.input(index, admitted);
    }

    /// Returns whether node `index` accepts the tickets of node `other`.
    pub fn admits(&self, index: usize, other: usize) -> bool {
        !self.rejected.contains(&(index, other))
    }

    fn break_wires(&mut self, which: impl Fn(&[usize; 2]) -> bool) {
        let broken: Vec<u64> = self
            .wires
            .iter()
            .filter(|(_, wire)| which(&wire.ends))
            .map(|(number, _)| *number)
            .collect();
        for number in broken {
            let is_stalled = {
                let [a, b] = self.wires[&number].ends;
                self.stalled.contains(&pair(a, b))
            };
            for end in 0..2 {
                if is_stalled {
                    continue;
                }
                let code = None;
                let wire = number;
                self.schedule(
                    self.now + self.latency,
                    NetworkEvent::Closed { wire, end, code },
                );
            }
        }
    }

    /// Sends a unique message. Returns `false` if there was no bond.
    pub fn send(&mut self, from: usize, number: u8, to: usize, can_wait: bool) -> bool {
        self.next_payload += 1;
        let mut payload = self.next_payload.to_le_bytes().to_vec();
        payload.resize(
            self.rng.random_range(8..self.payload_len),
            self.next_payload as u8,
        );
        let (group, peer) = (group(number), self.ids[to]);
        let is_bonded = self.is_bonded(from, number, to);
        self.input(
            from,
            Input::Send {
                group,
                peer,
                payload: payload.into(),
                priority: if can_wait {
                    Priority::Deferred
                } else {
                    Priority::Normal
                },
            },
        );
        is_bonded
    }

    /// Returns a running node.
    pub fn node(&self, index: usize) -> &BondNode {
        self.nodes[index].as_ref().unwrap()
    }

    /// Returns whether node `at` has a bond with node `with`.
    pub fn is_bonded(&self, at: usize, number: u8, with: usize) -> bool {
        let node = self.nodes[at].as_ref();
        node.is_some_and(|node| node.machine.has_bond(group(number), self.ids[with]))
    }

    /// Returns whether both nodes have a bond with each other.
    pub fn are_bonded(&self, number: u8, a: usize, b: usize) -> bool {
        self.is_bonded(a, number, b) && self.is_bonded(b, number, a)
    }

    /// Passes an input to the node, if the node is running.
    pub fn input(&mut self, index: usize, input: Input) {
        let now = self.now;
        if let Some(node) = &mut self.nodes[index] {
            node.machine.handle(now, input);
            self.drain(index);
        }
    }

    fn schedule(&mut self, at: Instant, scheduled: NetworkEvent) {
        self.next += 1;
        self.queue.insert((at, self.next), scheduled);
    }

    /// Advances the clock, and handles the events that are due.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        let mut counted_since = self.now;
        let mut steps = 0;
        while let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, order), scheduled) = next.remove_entry();
            self.now = self.now.max(at);
            if self.now.since(counted_since) > Duration::from_millis(1) {
                counted_since = self.now;
                steps = 0;
            }
            steps += 1;
            assert!(steps <= STEPS_MAX, "the network does not become idle");
            self.step(order, scheduled);
        }
        self.now = end;
    }

    fn step(&mut self, order: u64, scheduled: NetworkEvent) {
        let index = match &scheduled {
            NetworkEvent::Timer(index, _) => *index,
            NetworkEvent::Dial(_, _, to) => *to,
            NetworkEvent::Arrive { wire, to, .. } => self.wires[wire].ends[*to],
            NetworkEvent::Sent { wire, end } | NetworkEvent::Closed { wire, end, .. } => {
                self.wires[wire].ends[*end]
            }
            NetworkEvent::Opened { wire } => self.wires[wire].ends[0],
            NetworkEvent::Named { at, .. } | NetworkEvent::Validated { at, .. } => *at,
        };
        if let Some(node) = &self.nodes[index]
            && node.paused_until > self.now
        {
            // Retain the event's order, so that no later event overtakes it if the pause is
            // extended.
            self.queue.insert((node.paused_until, order), scheduled);
            return;
        }
        self.dispatch(scheduled);
    }

    fn dispatch(&mut self, scheduled: NetworkEvent) {
        let now = self.now;
        match scheduled {
            NetworkEvent::Timer(index, run) => {
                if let Some(node) = &mut self.nodes[index]
                    && node.run == run
                    && node.timer <= now
                {
                    node.timer = Instant::FAR_FUTURE;
                    node.machine.handle_timeout(now);
                    self.drain(index);
                }
            }
            NetworkEvent::Dial(from, run, to) => self.dialled(from, run, to),
            NetworkEvent::Opened { wire } => self.open(wire, 0),
            NetworkEvent::Arrive { wire, to, frame } => {
                if self.is_live(wire, to) {
                    let link = LinkId(wire);
                    self.input(self.wires[&wire].ends[to], Input::Frame { link, frame });
                }
            }
            NetworkEvent::Sent { wire, end } => {
                if self.is_live(wire, end) {
                    let index = self.wires[&wire].ends[end];
                    self.input(index, Input::Sent(LinkId(wire)));
                }
            }
            NetworkEvent::Closed { wire, end, code } => {
                if self.is_live(wire, end) {
                    self.wires.get_mut(&wire).unwrap().open[end] = false;
                    let index = self.wires[&wire].ends[end];
                    let link = LinkId(wire);
                    self.input(index, Input::LinkClosed { link, code });
                }
            }
            NetworkEvent::Named {
                at,
                run,
                peer,
                groups,
            } => {
                if self.nodes[at].as_ref().is_some_and(|node| node.run == run) {
                    let peer = self.ids[peer];
                    self.input(
                        at,
                        Input::Peer {
                            peer,
                            groups,
                            leaf_in: BTreeSet::new(),
                        },
                    );
                }
            }
            NetworkEvent::Validated {
                at,
                run,
                group,
                peer,
            } => {
                if self.nodes[at].as_ref().is_some_and(|node| node.run == run) {
                    let is_admitted = Some(self.admits(at, peer));
                    let peer = self.ids[peer];
                    let admitted = Input::Admitted {
                        group,
                        peer,
                        is_admitted,
                    };
                    self.input(at, admitted);
                }
            }
        }
    }

    /// Returns whether the end still has the link open, and has not restarted since opening it.
    fn is_live(&self, wire: u64, end: usize) -> bool {
        let wire = &self.wires[&wire];
        let node = self.nodes[wire.ends[end]].as_ref();
        wire.open[end] && node.is_some_and(|node| node.run == wire.runs[end])
    }

    fn dialled(&mut self, from: usize, run: u32, to: usize) {
        let is_same = |node: &BondNode| node.run == run;
        if !self.nodes[from].as_ref().is_some_and(is_same) {
            return;
        }
        let is_partitioned =
            self.partitioned.contains(&pair(from, to)) || self.stalled.contains(&pair(from, to));
        if is_partitioned || self.nodes[to].is_none() {
            self.input(from, Input::DialFailed(self.ids[to]));
            return;
        }
        self.next += 1;
        let number = self.next;
        let wire = Wire {
            ends: [from, to],
            runs: [from, to].map(|index| self.node(index).run),
            incarnations: [from, to].map(|index| self.node(index).incarnation),
            open: [true; 2],
            arrives: [self.now + self.latency; 2],
            held: Default::default(),
        };
        self.wires.insert(number, wire);
        // The dialer learns of the link after the acceptor, so that the two ends see simultaneous
        // dials in different orders.
        let opened = NetworkEvent::Opened { wire: number };
        self.schedule(self.now + self.latency, opened);
        self.open(number, 1);
    }

    fn open(&mut self, number: u64, end: usize) {
        if !self.is_live(number, end) {
            return;
        }
        let wire = &self.wires[&number];
        let mut exporter = [0; 32];
        exporter[..8].copy_from_slice(&number.to_le_bytes());
        let opened = Input::LinkOpened {
            link: LinkId(number),
            peer: self.ids[wire.ends[1 - end]],
            incarnation: wire.incarnations[1 - end],
            side: [Side::Dialer, Side::Acceptor][end],
            exporter,
        };
        let index = wire.ends[end];
        self.input(index, opened);
    }

    fn transmit(&mut self, number: u64, end: usize, frame: Bytes) {
        let [a, b] = self.wires[&number].ends;
        let wire = self.wires.get_mut(&number).unwrap();
        if self.stalled.contains(&pair(a, b)) {
            wire.held[end].push(frame);
            return;
        }
        let jitter = Duration::from_micros(self.rng.random_range(0..5_000));
        let at = (self.now + self.latency + jitter).max(wire.arrives[end]);
        wire.arrives[end] = at;
        let (wire, to) = (number, 1 - end);
        self.schedule(self.now + jitter, NetworkEvent::Sent { wire, end });
        self.schedule(at, NetworkEvent::Arrive { wire, to, frame });
    }

    fn drain(&mut self, index: usize) {
        let mut outputs = 0;
        while let Some(output) = {
            let node = self.nodes[index].as_mut();
            node.and_then(|node| node.machine.poll_output())
        } {
            outputs += 1;
            assert!(outputs <= STEPS_MAX, "a step has too many outputs");
            self.output(index, output);
        }
        let Some(node) = &mut self.nodes[index] else {
            return;
        };
        node.machine.check_invariants();
        let timer = node.machine.poll_timeout().map(|(at, _)| at);
        if let Some(at) = timer
            && at < node.timer
        {
            node.timer = at;
            let run = node.run;
            let at = at.max(self.now);
            self.schedule(at, NetworkEvent::Timer(index, run));
        }
    }

    fn output(&mut self, index: usize, output: Output) {
        match output {
            Output::Dial(peer) => {
                self.dials += 1;
                let to = self.index(peer);
                let run = self.node(index).run;
                self.schedule(
                    self.now + self.latency * 2,
                    NetworkEvent::Dial(index, run, to),
                );
            }
            Output::ValidateTickets { group, peer } => {
                let (at, peer) = (index, self.index(peer));
                let run = self.node(index).run;
                let validated = NetworkEvent::Validated {
                    at,
                    run,
                    group,
                    peer,
                };
                self.schedule(self.now + self.latency * 2, validated);
            }
            Output::Send { link, frame } => {
                self.frames += 1;
                self.transmit(link.0, self.end(link.0, index), frame.body());
            }
            Output::Close { link, code, .. } => {
                let end = self.end(link.0, index);
                let wire = self.wires.get_mut(&link.0).unwrap();
                wire.open[end] = false;
                let [a, b] = wire.ends;
                // The close does not overtake earlier frames, and is not delivered on a stalled
                // link.
                let at = (self.now + self.latency).max(wire.arrives[end]);
                if !self.stalled.contains(&pair(a, b)) {
                    let (wire, end, code) = (link.0, 1 - end, Some(code));
                    self.schedule(at, NetworkEvent::Closed { wire, end, code });
                }
            }
            Output::Receiving(..) => {}
            Output::Message { .. } if self.is_forging => {}
            Output::Message {
                group,
                peer,
                payload,
                ..
            } => {
                let from = self.index(peer);
                let node = self.nodes[index].as_mut().unwrap();
                let number = u64::from_le_bytes(payload[..8].try_into().unwrap());
                assert_eq!(
                    payload[8..],
                    vec![number as u8; payload.len() - 8],
                    "corrupt payload"
                );
                let last = self.arrived.insert((index, from, group), number);
                assert!(last < Some(number), "a message was duplicated or reordered");
                node.received.push((group, from, payload));
            }
            Output::Event(event) => self.event(index, event),
        }
    }

    fn event(&mut self, index: usize, event: Event) {
        // The peer may have left the group or changed its key since it sent its proof.
        if let Event::Bonded { group, peer, .. } = event {
            let ours = &self.keys[&(index, group)];
            let theirs = &self.keys[&(self.index(peer), group)];
            assert!(
                !ours.is_disjoint(theirs),
                "nodes with different keys have bonded"
            );
        }
        self.nodes[index].as_mut().unwrap().events.push(event);
    }

    fn index(&self, peer: PeerId) -> usize {
        self.ids.iter().position(|id| *id == peer).unwrap()
    }

    fn end(&self, wire: u64, index: usize) -> usize {
        usize::from(self.wires[&wire].ends[0] != index)
    }
}
