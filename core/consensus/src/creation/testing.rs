//! Runs creation state machines on the test network, with a stand-in for one group.
//!
//! Unit tests and the `registrations` fuzz target share this adapter. Methods identify nodes by
//! index, and panic if a state machine violates an invariant or does not become idle. This module
//! requires the `testing` feature. Applications do not need it.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::Mutant;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId, SecretKey};
use smalti_base::testing::{Adapter, Network, Packet};
use smalti_base::time::Duration;
use smalti_base::wire::{decode, encode};

use crate::config::Storage;
use crate::creation::messages::ToRegistrar;
use crate::creation::*;
use crate::driver::{Claim, Registration, Unconfirmed};
use crate::ids::Generation;
use crate::keys::{GroupKey, WriteAccess, WriteKey};

const KEY: GroupKey = GroupKey::from_bytes([1; 32]);
const WRITE_KEY: WriteKey = WriteKey::from_bytes([2; 32]);

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, node as u8], 4433).into()
}

/// Returns a list with one entry without an id for each of `nodes`.
pub fn list(nodes: &[usize]) -> Vec<ListEntry> {
    let entry = |node: &usize| ListEntry::Addresses(vec![address(*node)]);
    nodes.iter().map(entry).collect()
}

/// Returns a list with one name, which resolves to each node's [`dns`](CreationNode::dns).
pub fn dns_name() -> Vec<ListEntry> {
    vec![ListEntry::Names(vec!["all:4433".parse().unwrap()])]
}

/// A node's settings, its disk, and the state of its group.
pub struct CreationNode {
    /// The configuration for the next start.
    pub config: Config,
    /// The settings for the next join.
    pub settings: GroupSettings,
    /// The nodes to which the DNS name resolves on this node.
    pub dns: Vec<usize>,
    /// Whether saves are delayed.
    pub is_disk_stalled: bool,
    /// Whether the verification of tombstones fails, as it does if their author lacks a ticket.
    pub distrusts_tombstones: bool,
    /// All outputs for the group.
    pub outputs: Vec<GroupOutput>,
    /// The last reported reason for waiting.
    pub waiting: Option<Waiting>,
    /// The registration that the group claims.
    pub registration: Option<Registration>,
    /// The durable table, with which the node restarts.
    pub stored: StoredTable,
    /// The start time in the node's catalog entry.
    pub started: u64,
    saving: Option<StoredTable>,
    is_ranked: bool,
    /// The nodes in the catalog of this one.
    known: BTreeSet<usize>,
}

/// The [`Adapter`] for [`Bootstrap`]. Its packets are the inputs of their receivers.
pub struct CreationCluster {
    /// The nodes.
    pub nodes: Vec<CreationNode>,
    /// The link on which an attempt and all later requests are delayed.
    pub holds_attempt: Option<(usize, usize)>,
    /// The creator of each generation, and whether another generation had a member at the time.
    pub created: Vec<(usize, bool)>,
    group: GroupId,
    network: Network<Bootstrap, Input>,
    starts: u64,
    /// The open links, as pairs of client and registrar.
    links: BTreeSet<(usize, usize)>,
}

smalti_base::deref_to!(CreationCluster, network: Network<Bootstrap, Input>);

impl CreationCluster {
    /// Creates `count` stopped nodes with the same bootstrap list.
    pub fn new(count: usize, list: &[ListEntry], mutant: Option<Mutant>) -> Self {
        let node = |_| CreationNode {
            config: Config {
                list: list.to_vec(),
                mutant,
                ..Config::new(
                    PeerId::from_bytes([0; 32]),
                    Incarnation::from_bytes([0; 16]),
                )
            },
            settings: GroupSettings {
                name: "group".into(),
                prover: Prover::new(&KEY, &WriteAccess::Writer(WRITE_KEY), author()),
                storage: Storage::InMemory,
                join_only: false,
                needs_ticket: false,
                recover_after: None,
            },
            dns: Vec::new(),
            is_disk_stalled: false,
            distrusts_tombstones: false,
            outputs: Vec::new(),
            waiting: None,
            registration: None,
            stored: StoredTable::default(),
            started: 0,
            saving: None,
            is_ranked: false,
            known: BTreeSet::new(),
        };
        Self {
            nodes: (0..count).map(node).collect(),
            holds_attempt: None,
            created: Vec::new(),
            group: KEY.group_id(Some(&WRITE_KEY.verifier())),
            network: Network::default(),
            starts: 0,
            links: BTreeSet::new(),
        }
    }

    /// Selects durable storage for the group on all nodes.
    pub fn make_durable(&mut self) {
        for node in &mut self.nodes {
            node.settings.storage = Storage::Durable;
        }
    }

    /// Selects a group without a write key, in which claims need no signature.
    pub fn remove_write_key(&mut self) {
        self.group = KEY.group_id(None);
        for node in &mut self.nodes {
            node.settings.prover = Prover::new(&KEY, &WriteAccess::Open, author());
        }
    }

    /// Makes `node` sign with another write key than the group's.
    pub fn make_impostor(&mut self, node: usize) {
        let access = WriteAccess::Writer(WriteKey::from_bytes([3; 32]));
        self.nodes[node].settings.prover = Prover::new(&KEY, &access, author());
    }

    /// Returns the id of the node's last start.
    pub fn id(&self, node: usize) -> PeerId {
        self.nodes[node].config.local
    }

    /// Starts or restarts nodes, which find no other node. A node without a disk gets a new key.
    pub fn start(&mut self, nodes: &[usize]) {
        self.start_searching(nodes);
        for &node in nodes {
            self.queue(node, Input::Searched);
        }
    }

    /// Starts or restarts nodes that search for others until they receive [`Input::Searched`].
    pub fn start_searching(&mut self, nodes: &[usize]) {
        for &index in nodes {
            self.crash(index);
            self.starts += 1;
            let node = &mut self.nodes[index];
            let mut key = [index as u8 + 1; 32];
            if !node.config.has_disk {
                key[1..9].copy_from_slice(&self.starts.to_le_bytes());
            }
            node.config.local = PeerId::from_bytes(key);
            node.config.incarnation =
                Incarnation::from_bytes(u128::from(self.starts).to_le_bytes());
            node.started = self.starts;
            node.is_ranked = node.config.list.is_empty() && !node.config.is_short_lived;
            node.known.clear();
            let config = node.config.clone();
            let rng = ChaCha8Rng::seed_from_u64(self.starts);
            let machine = Bootstrap::new(self.network.now, config, node.stored.clone(), rng);
            self.machines.insert(index, machine);
            self.learn(index, &[index]);
        }
    }

    /// Adds the current entries of the `known` nodes to the catalog of `node`.
    pub fn learn(&mut self, node: usize, known: &[usize]) {
        self.nodes[node].known.extend(known);
        let changes = known.iter().map(|index| {
            let other = &self.nodes[*index];
            let entry = CatalogNode {
                started: other.started,
                name: other.config.name.clone(),
                is_ranked: other.is_ranked,
                has_fresh_key: !other.config.has_disk,
            };
            (other.config.local, Some(entry))
        });
        self.queue(node, Input::Catalog(changes.collect()));
    }

    /// Joins `nodes` into a network in which each node knows all others.
    pub fn join_network(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.learn(node, nodes);
        }
    }

    /// Stops a node, and announces its departure to all others.
    pub fn depart(&mut self, index: usize) {
        self.crash(index);
        let Config {
            local, incarnation, ..
        } = self.nodes[index].config;
        for node in self.running() {
            self.queue(node, Input::Catalog(vec![(local, None)]));
            self.queue(node, Input::Departed(local, incarnation));
        }
    }

    /// Stops a node without closing its links.
    pub fn crash(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.saving = None;
        node.registration = None;
        node.waiting = None;
        self.links.retain(|link| link.0 != index && link.1 != index);
        self.lose(|it| it.from == index || it.to == index);
        self.stop(index);
    }

    /// Joins the group with an initial claim.
    pub fn open(&mut self, node: usize, claim: Claim) {
        let settings = Box::new(self.nodes[node].settings.clone());
        self.queue(node, Input::Join(self.group, settings));
        self.claim(node, claim);
    }

    /// Changes the claim of the group on `node`.
    pub fn claim(&mut self, node: usize, claim: Claim) {
        self.nodes[node].registration = match &claim {
            Claim::Member(registration) => Some(registration.clone()),
            _ => None,
        };
        self.group_input(node, GroupInput::Claim(claim));
    }

    /// Leaves the group.
    pub fn leave(&mut self, node: usize) {
        self.nodes[node].registration = None;
        self.queue(node, Input::Leave(self.group));
    }

    /// Queues an input from the group on `node`.
    pub fn group_input(&mut self, node: usize, input: GroupInput) {
        self.queue(node, Input::Group(self.group, input));
    }

    /// Queues an input.
    pub fn queue(&mut self, node: usize, input: Input) {
        self.post(node, node, input);
    }

    /// Delays all messages between two sets of nodes.
    pub fn partition(&mut self, one: &[usize], other: &[usize]) {
        let pairs = one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
        self.held_links
            .extend(pairs.flat_map(|(a, b)| [(a, b), (b, a)]));
    }

    /// Returns whether `node` is a member of a confirmed generation.
    pub fn is_serving(&self, node: usize) -> bool {
        let registration = self.nodes[node].registration.as_ref();
        registration.is_some_and(|known| known.unconfirmed.is_none())
    }

    /// Delivers messages and expires timers for `seconds`.
    pub fn run(&mut self, seconds: f64) {
        Adapter::run(self, Duration::from_secs_f64(seconds));
    }

    /// Expires timers for `seconds`, while all inputs and messages are delayed.
    pub fn stall(&mut self, seconds: f64) {
        self.run_timers(Duration::from_secs_f64(seconds), &self.running());
    }

    /// Alters the encoding of the next request or reply on the link from `client` to `registrar`.
    /// The message is lost if it can no longer be decoded.
    pub fn alter_message(
        &mut self,
        client: usize,
        registrar: usize,
        alter: impl FnOnce(&mut Vec<u8>),
    ) {
        let heads = self.heads();
        let link = (client, registrar);
        let Some(&index) = heads.get(&(link, false)).or(heads.get(&(link, true))) else {
            return;
        };
        let is_decoded = match &mut self.wire[index].payload {
            Input::Request(_, request) => alter_encoding(request, alter),
            Input::Reply(_, reply) => alter_encoding(reply, alter),
            _ => unreachable!("a link carries only requests and replies"),
        };
        if !is_decoded {
            self.wire.remove(index);
        }
    }

    /// Handles a pending input or save, or delivers one message on the link that `choice` selects.
    /// Returns `false` if nothing is pending.
    pub fn step(&mut self, choice: usize) -> bool {
        let index = self.choose(choice);
        index.map(|index| self.transfer(index)).is_some()
    }

    /// Returns the index on the wire of the packet that [`step`](Self::step) delivers.
    fn choose(&self, choice: usize) -> Option<usize> {
        let is_free = |index: &usize| !self.holds(&self.wire[*index]);
        let mut local = (0..self.wire.len()).filter(|it| link_of(&self.wire[*it]).is_none());
        local.find(is_free).or_else(|| {
            let ready: Vec<usize> = self.heads().into_values().filter(is_free).collect();
            Some(ready[choice.checked_rem(ready.len())?])
        })
    }

    /// Returns the index of the oldest message on each link. The flag is `true` for the replies.
    fn heads(&self) -> BTreeMap<((usize, usize), bool), usize> {
        let mut heads = BTreeMap::new();
        for (index, packet) in self.wire.iter().enumerate() {
            if let Some(link) = link_of(packet) {
                heads.entry((link, link.0 == packet.to)).or_insert(index);
            }
        }
        heads
    }

    fn holds(&self, packet: &Packet<Input>) -> bool {
        self.is_held(packet)
            || match &packet.payload {
                Input::Saved => self.nodes[packet.to].is_disk_stalled,
                Input::Request(_, RegistrarRequest(ToRegistrar::State(_, state))) => {
                    state.attempt.is_some() && self.holds_attempt == Some((packet.from, packet.to))
                }
                _ => false,
            }
    }

    fn close(&mut self, link: (usize, usize)) {
        self.links.remove(&link);
        self.lose(|packet| link_of(packet) == Some(link));
    }

    fn index_of(&self, peer: PeerId) -> usize {
        let mut nodes = self.nodes.iter();
        nodes
            .position(|node| node.config.local == peer)
            .unwrap_or(usize::MAX)
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_up(to) && !self.held_links.contains(&(from, to))
    }

    fn group_output(&mut self, node: usize, output: GroupOutput) {
        match &output {
            GroupOutput::Create { epoch, .. } => {
                let has_rival = self.nodes.iter().any(|node| node.registration.is_some());
                self.created.push((node, has_rival));
                let registration = Registration {
                    epoch: *epoch,
                    unconfirmed: Some(Unconfirmed::Created),
                    ..registration(self.created.len() as u8)
                };
                self.claim(node, Claim::Member(registration));
            }
            GroupOutput::Confirm(_) => match self.nodes[node].registration.clone() {
                Some(mut registration) => {
                    registration.unconfirmed = None;
                    self.claim(node, Claim::Member(registration));
                }
                // The group may have withdrawn its claim with an input that is still queued.
                None => assert!(
                    self.wire.iter().any(|it| it.to == node
                        && it.from == node
                        && !matches!(it.payload, Input::Saved)),
                    "a confirmation without a registration"
                ),
            },
            GroupOutput::Waiting(waiting) => {
                // The reason is logged, and can contain text from other nodes.
                let text = waiting.as_ref().map(Waiting::to_string).unwrap_or_default();
                assert!(!text.contains(char::is_control), "{text:?}");
                self.nodes[node].waiting.clone_from(waiting);
            }
            GroupOutput::Tombstones(claims) if !self.nodes[node].distrusts_tombstones => {
                for (_, deletions) in claims {
                    self.group_input(node, GroupInput::Verified(Box::new(*deletions)));
                }
            }
            GroupOutput::Tombstones(_) | GroupOutput::Deleted(_) => {}
        }
        self.nodes[node].outputs.push(output);
    }

    /// Commits the deletion of the generation of `node`, if it has one.
    pub fn delete(&mut self, node: usize) {
        if let Some(own) = &self.nodes[node].registration {
            let deletions = crate::entries::Deletions::NONE.with(own.epoch, own.generation);
            self.group_input(node, GroupInput::Deleted(Box::new(deletions)));
        }
    }
}

impl Adapter<Bootstrap, Input> for CreationCluster {
    const EVENTS_MAX: usize = 10_000;

    fn output(&mut self, node: usize, output: Output) {
        match output {
            Output::Rank => {
                self.nodes[node].is_ranked = true;
                for other in self.running() {
                    if self.nodes[other].known.contains(&node) {
                        self.learn(other, &[node]);
                    }
                }
            }
            Output::Resolve(hosts) => {
                let found = self.nodes[node].dns.iter().copied().map(address).collect();
                self.queue(node, Input::Resolved(hosts, found));
            }
            Output::Identify(at) => {
                let other =
                    (0..self.nodes.len()).find(|other| at.first() == Some(&address(*other)));
                if let Some(other) = other.filter(|other| self.reaches(node, *other)) {
                    self.queue(node, Input::Identified(at, self.id(other)));
                }
            }
            Output::Connect(peer) if self.reaches(node, self.index_of(peer)) => {
                let link = (node, self.index_of(peer));
                assert_ne!(link.0, link.1, "a node connects to itself");
                self.close(link);
                self.links.insert(link);
                self.queue(node, Input::Connected(peer));
            }
            Output::Disconnect(peer) => {
                let to = self.index_of(peer);
                // The requests in flight survive the link, as local inputs of the registrar.
                if self.reaches(node, to) {
                    let is_flushed =
                        |it: &Packet<Input>| it.to == to && link_of(it) == Some((node, to));
                    let flushed = self.wire.iter_mut().filter(|it| is_flushed(it));
                    flushed.for_each(|request| request.from = to);
                }
                self.close((node, to));
            }
            Output::CloseSession(peer) => self.close((self.index_of(peer), node)),
            Output::Request(peer, request) => {
                assert_eq!(decode(&encode(&request).unwrap()).as_ref(), Ok(&request));
                let id = self.id(node);
                let to = self.index_of(peer);
                if self.links.contains(&(node, to)) {
                    self.post(node, to, Input::Request(id, request));
                }
            }
            Output::Reply(peer, reply) => {
                assert_eq!(decode(&encode(&reply).unwrap()).as_ref(), Ok(&reply));
                let id = self.id(node);
                let to = self.index_of(peer);
                if self.links.contains(&(to, node)) {
                    self.post(node, to, Input::Reply(id, reply));
                }
            }
            Output::Save(stored) => {
                assert!(self.nodes[node].saving.replace(stored).is_none());
                self.queue(node, Input::Saved);
            }
            Output::Group(_, output) => self.group_output(node, output),
            Output::Connect(_) => {}
        }
    }

    fn arrive(&mut self, Packet { to, payload, .. }: Packet<Input>) {
        if matches!(payload, Input::Saved) {
            self.nodes[to].stored = self.nodes[to].saving.take().unwrap();
        }
        self.input(to, payload);
    }

    fn next_packet(&self) -> Option<usize> {
        self.choose(0)
    }
}

/// Returns the client and the registrar whose link carries a packet, or `None` for a local input.
const fn link_of(packet: &Packet<Input>) -> Option<(usize, usize)> {
    match packet.payload {
        _ if packet.from == packet.to => None,
        Input::Reply(..) => Some((packet.to, packet.from)),
        _ => Some((packet.from, packet.to)),
    }
}

/// Alters the encoding of a message. Returns `false` if the result cannot be decoded.
fn alter_encoding<T: Serialize + DeserializeOwned>(
    message: &mut T,
    alter: impl FnOnce(&mut Vec<u8>),
) -> bool {
    let mut bytes = encode(message).unwrap();
    alter(&mut bytes);
    decode(&bytes).map(|altered| *message = altered).is_ok()
}

/// Returns the confirmed registration of the generation with this number.
pub const fn registration(number: u8) -> Registration {
    Registration {
        generation: Generation(Digest::from_bytes([number; 32])),
        epoch: 0,
        replaces: Vec::new(),
        unconfirmed: None,
    }
}

/// Returns the node key that signs all tombstones of a test.
fn author() -> SecretKey {
    SecretKey::from_bytes([3; 32])
}
