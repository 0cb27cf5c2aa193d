//! A small simulated network with reliable ordered links, latency, crashes and partitions.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::id::{Incarnation, NetworkId, PeerId, SecretKey};
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::PeerAddr;

use super::super::*;
use crate::testing::{self, EPOCH};

pub(super) struct HarnessNode {
    pub(super) machine: testing::Node,
    /// The node's boot number. Messages in flight to an earlier boot are dropped.
    run: u32,
    pub(super) events: Vec<Event>,
    pub(super) done: BTreeMap<u64, Result<(), RequestError>>,
    pub(super) has_left: bool,
    timer: Instant,
}

pub(super) struct TestNetwork {
    pub(super) now: Instant,
    pub(super) nodes: BTreeMap<PeerId, HarnessNode>,
    keys: Vec<SecretKey>,
    pub(super) ids: Vec<PeerId>,
    /// The pending events, ordered by time and then by the order of scheduling.
    queue: BTreeMap<(Instant, u64), ScheduledEvent>,
    next: u64,
    rng: ChaCha8Rng,
    /// The open links by their endpoints, each with a unique number.
    links: BTreeMap<(PeerId, PeerId), u64>,
    sessions: BTreeMap<(PeerId, SessionId), (PeerId, SessionId)>,
    /// The pairs of nodes that are partitioned from each other.
    partitioned: BTreeSet<(PeerId, PeerId)>,
    runs: u32,
    latency: Duration,
    /// The encoded bytes of gossip messages by sender, if counting is enabled.
    pub(super) gossip_bytes: Option<BTreeMap<PeerId, usize>>,
    /// The encoded bytes of sync messages, if counting is enabled.
    pub(super) sync_bytes: Option<usize>,
    pub(super) steps: u64,
    pub(super) check: bool,
}

enum ScheduledEvent {
    Timer(PeerId, u32),
    Input(PeerId, u32, Option<u64>, Box<Input>),
    Dial(PeerId, PeerId),
    Open(PeerId, SessionId, PeerId),
}

impl TestNetwork {
    pub(super) fn new(seed: u64, size: usize) -> Self {
        let keys: Vec<_> = (0..size)
            .map(|i| SecretKey::from(format!("node {i}").as_str()))
            .collect();
        Self {
            now: Instant::ZERO,
            nodes: BTreeMap::new(),
            ids: keys.iter().map(SecretKey::peer_id).collect(),
            keys,
            queue: BTreeMap::new(),
            next: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
            links: BTreeMap::new(),
            sessions: BTreeMap::new(),
            partitioned: BTreeSet::new(),
            runs: 0,
            latency: Duration::from_millis(20),
            gossip_bytes: None,
            sync_bytes: None,
            steps: 0,
            check: true,
        }
    }

    pub(super) fn address(&self, index: usize) -> PeerAddr {
        let port = 10_000 + index as u16;
        PeerAddr::new(self.ids[index], [([10, 0, 0, 1], port).into()])
    }

    pub(super) fn wall(&self) -> WallTime {
        WallTime::from_micros(EPOCH) + self.now.since(Instant::ZERO)
    }

    /// Starts node `index` with node `bootstrap` as its bootstrap peer.
    pub(super) fn start(&mut self, index: usize, bootstrap: Option<usize>) {
        let bootstrap = bootstrap.map(|bootstrap| self.address(bootstrap));
        let config = Config {
            bootstrap: bootstrap.into_iter().map(Into::into).collect(),
            ..Config::default()
        };
        self.start_with(index, config, self.wall());
    }

    pub(super) fn start_with(&mut self, index: usize, config: Config, wall: WallTime) {
        let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random_range(0..=u64::MAX));
        let identity = Identity {
            network: NetworkId::from("test"),
            secret_key: self.keys[index].clone(),
            name: None,
            incarnation: Incarnation::from_rng(&mut rng),
            addresses: self.address(index).addresses,
            wall,
        };
        self.runs += 1;
        let id = self.ids[index];
        let node = HarnessNode {
            machine: testing::Node::new(self.now, identity, config, rng),
            run: self.runs,
            events: Vec::new(),
            done: BTreeMap::new(),
            has_left: false,
            timer: Instant::FAR_FUTURE,
        };
        self.nodes.insert(id, node);
        self.drain(id);
    }

    /// Stops node `index` without a leave message.
    pub(super) fn crash(&mut self, index: usize) {
        let id = self.ids[index];
        self.nodes.remove(&id);
        for other in self.ids.clone() {
            self.unlink(id, other, true);
        }
        self.break_sessions(|a, b| a == id || b == id);
    }

    /// Partitions `a` from `b`, or heals that partition.
    pub(super) fn set_pair_partitioned(&mut self, a: usize, b: usize, is_partitioned: bool) {
        let a = self.ids[a];
        let b = self.ids[b];
        if is_partitioned {
            self.partitioned.extend([(a, b), (b, a)]);
            self.unlink(a, b, true);
            self.break_sessions(|x, y| (x, y) == (a, b) || (x, y) == (b, a));
        } else {
            self.partitioned.remove(&(a, b));
            self.partitioned.remove(&(b, a));
        }
    }

    /// Partitions the nodes below `half` from the others, or heals that partition.
    pub(super) fn set_partition(&mut self, half: usize, is_partitioned: bool) {
        for a in 0..half {
            for b in half..self.ids.len() {
                self.set_pair_partitioned(a, b, is_partitioned);
            }
        }
    }

    pub(super) fn break_link(&mut self, a: PeerId, b: PeerId) {
        self.unlink(a, b, true);
    }

    /// Ends the sessions between the pairs of nodes that `is_broken` selects.
    fn break_sessions(&mut self, is_broken: impl Fn(PeerId, PeerId) -> bool) {
        let sessions = self.sessions.clone().into_iter();
        for (end, other) in sessions.filter(|(end, other)| is_broken(end.0, other.0)) {
            self.sessions.remove(&end);
            self.close_later(other.0, other.1);
        }
    }

    fn close_later(&mut self, node: PeerId, session: SessionId) {
        let cause = None;
        self.input_later(node, None, Input::SyncClosed { session, cause });
    }

    fn unlink(&mut self, a: PeerId, b: PeerId, notify_both: bool) {
        if self.links.remove(&(a, b)).is_some() {
            self.links.remove(&(b, a));
            self.input_later(b, None, Input::Disconnected(a));
            if notify_both {
                self.input_later(a, None, Input::Disconnected(b));
            }
        }
    }

    pub(super) fn request(&mut self, index: usize, request: u64, command: Command) {
        let id = self.ids[index];
        self.input(
            id,
            Input::Request {
                request: RequestId(request),
                command,
            },
        );
    }

    pub(super) fn input(&mut self, id: PeerId, input: Input) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.machine.handle(now, input);
        self.drain(id);
    }

    fn schedule(&mut self, at: Instant, scheduled: ScheduledEvent) {
        self.next += 1;
        self.queue.insert((at, self.next), scheduled);
    }

    fn input_later(&mut self, to: PeerId, link: Option<u64>, input: Input) {
        let Some(run) = self.nodes.get(&to).map(|node| node.run) else {
            return;
        };
        let at = self.now + self.latency;
        self.schedule(at, ScheduledEvent::Input(to, run, link, Box::new(input)));
    }

    fn drain(&mut self, id: PeerId) {
        self.steps += 1;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let mut outputs = Vec::new();
        while let Some(output) = node.machine.poll_output() {
            outputs.push(output);
        }
        if self.check && !node.has_left {
            node.machine.check_invariants();
        }
        if let Some((at, _)) = node.machine.poll_timeout()
            && at < node.timer
        {
            node.timer = at;
            let run = node.run;
            self.schedule(at, ScheduledEvent::Timer(id, run));
        }
        outputs
            .into_iter()
            .for_each(|output| self.execute(id, output));
    }

    fn execute(&mut self, id: PeerId, output: Output) {
        match output {
            Output::Connect(peer) => {
                let at = self.now + self.latency;
                self.schedule(at, ScheduledEvent::Dial(id, peer.id));
            }
            Output::Disconnect(peer) => self.unlink(id, peer, false),
            Output::Send(peer, message) => {
                if let Some(bytes) = &mut self.gossip_bytes {
                    *bytes.entry(id).or_default() += message.encode().len();
                }
                if let Some(link) = self.links.get(&(id, peer)) {
                    let link = Some(*link);
                    self.input_later(peer, link, Input::Message { from: id, message });
                }
            }
            Output::SyncOpen { session, peer } => {
                let at = self.now + self.latency;
                self.schedule(at, ScheduledEvent::Open(id, session, peer.id));
                // Register the session now, so that messages sent immediately arrive after it has
                // opened.
                self.sessions
                    .insert((id, session), (peer.id, SessionId::Incoming(self.next)));
            }
            Output::SyncSend { session, message } => {
                if let Some(bytes) = &mut self.sync_bytes {
                    *bytes += message.encode().len();
                }
                if let Some((peer, session)) = self.sessions.get(&(id, session)).copied() {
                    self.input_later(peer, None, Input::SyncMessage { session, message });
                }
            }
            Output::SyncClose { session } => {
                if let Some((peer, other)) = self.sessions.remove(&(id, session)) {
                    self.sessions.remove(&(peer, other));
                    self.close_later(peer, other);
                }
            }
            Output::Probe(peer) => {
                let sample = Some(self.latency * 2);
                self.input_later(
                    id,
                    None,
                    Input::Rtt {
                        peer: peer.id,
                        sample,
                    },
                );
            }
            Output::Event(event) => self.nodes.get_mut(&id).unwrap().events.push(event),
            Output::CatalogChanged { .. } => {}
            Output::Done { request, result } => {
                let node = self.nodes.get_mut(&id).unwrap();
                node.done.insert(request.0, result);
            }
            Output::Left => self.nodes.get_mut(&id).unwrap().has_left = true,
        }
    }

    fn can_reach(&self, a: &PeerId, b: &PeerId) -> bool {
        let is_up = self.nodes.get(b).is_some_and(|node| !node.has_left);
        is_up && !self.partitioned.contains(&(*a, *b))
    }

    /// Runs for `time`.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(end, |_| false);
    }

    /// Runs until `condition` holds or `end` is reached, and returns whether the condition holds.
    pub(super) fn run_until(&mut self, end: Instant, condition: impl Fn(&Self) -> bool) -> bool {
        let mut last_check = self.now;
        loop {
            if self.now.since(last_check) >= Duration::from_millis(100) {
                last_check = self.now;
                if condition(self) {
                    return true;
                }
            }
            let Some(next) = self.queue.first_entry().filter(|next| next.key().0 < end) else {
                self.now = end;
                return condition(self);
            };
            let ((at, _), scheduled) = next.remove_entry();
            self.now = at;
            self.step(scheduled);
        }
    }

    fn step(&mut self, scheduled: ScheduledEvent) {
        let now = self.now;
        match scheduled {
            ScheduledEvent::Timer(id, run) => {
                let Some(node) = self.nodes.get_mut(&id).filter(|node| node.run == run) else {
                    return;
                };
                if node.timer == now {
                    node.timer = Instant::FAR_FUTURE;
                }
                let due = node.machine.poll_timeout().is_some_and(|(at, _)| at <= now);
                if due {
                    node.machine.handle_timeout(now);
                }
                self.drain(id);
            }
            ScheduledEvent::Input(id, run, link, input) => {
                if self
                    .nodes
                    .get(&id)
                    .is_none_or(|node| node.run != run || node.has_left)
                {
                    return;
                }
                if let Input::Message { from, .. } = &*input
                    && link.is_some()
                    && self.links.get(&(id, *from)).copied() != link
                    // Messages sent before a graceful close are still delivered.
                    && self.partitioned.contains(&(id, *from))
                {
                    return;
                }
                self.input(id, *input);
            }
            ScheduledEvent::Dial(id, peer) => {
                if self.links.contains_key(&(id, peer)) || !self.nodes.contains_key(&id) {
                    return;
                }
                if !self.can_reach(&id, &peer) {
                    self.input_later(id, None, Input::ConnectFailed(peer));
                    return;
                }
                self.next += 1;
                self.links.insert((id, peer), self.next);
                self.links.insert((peer, id), self.next);
                self.input(id, Input::Connected(peer));
                self.input(peer, Input::Connected(id));
            }
            ScheduledEvent::Open(id, session, peer) => {
                let Some((_, other)) = self.sessions.get(&(id, session)).copied() else {
                    return;
                };
                if !self.can_reach(&id, &peer) {
                    self.sessions.remove(&(id, session));
                    self.close_later(id, session);
                    return;
                }
                self.sessions.insert((peer, other), (id, session));
                self.input(
                    peer,
                    Input::SyncOpened {
                        session: other,
                        peer: id,
                    },
                );
            }
        }
    }

    pub(super) fn machine(&self, index: usize) -> &Discovery {
        &self.nodes[&self.ids[index]].machine
    }

    pub(super) fn events(&self, index: usize) -> &[Event] {
        &self.nodes[&self.ids[index]].events
    }

    /// Returns whether every running node's catalog contains exactly the current entries of all
    /// running nodes.
    pub(super) fn has_converged(&self) -> bool {
        let running: BTreeMap<_, _> = self
            .nodes
            .iter()
            .filter(|(_, node)| !node.has_left)
            .collect();
        running.values().all(|node| {
            let catalog = node.machine.catalog();
            catalog.peers_count() == running.len() - 1
                && running.iter().all(|(id, other)| {
                    catalog
                        .get(id)
                        .is_some_and(|entry| entry.has_same_content(other.machine.local()))
                })
        })
    }

    /// Returns whether the overlay of running nodes is connected.
    pub(super) fn is_connected(&self) -> bool {
        let running = self.nodes.iter().filter(|(_, node)| !node.has_left);
        let running: BTreeMap<_, _> = running.collect();
        let Some((first, _)) = running.first_key_value() else {
            return true;
        };
        let mut reached = BTreeSet::from([**first]);
        let mut open = vec![**first];
        while let Some(id) = open.pop() {
            for neighbour in running[&id].machine.neighbours() {
                if running.contains_key(neighbour) && reached.insert(*neighbour) {
                    open.push(*neighbour);
                }
            }
        }
        reached.len() == running.len()
    }
}
