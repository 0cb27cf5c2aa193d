//! Runs creation state machines over a scripted network, with a stand-in for one group.
//!
//! Unit tests and the `registrations` fuzz target share this network. Methods identify nodes by
//! index, and panic if a state machine violates an invariant or does not become idle. This module
//! requires the `testing` feature. Applications do not need it.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId, SecretKey};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{decode, encode};
use smalti_base::{Machine, Mutant};

use crate::creation::messages::ToRegistrar;
use crate::creation::*;
use crate::keys::{GroupKey, WriteAccess, WriteKey};
use crate::{Claim, Generation, Registration, Storage, Unconfirmed};

const KEY: GroupKey = GroupKey::from_bytes([1; 32]);
const WRITE_KEY: WriteKey = WriteKey::from_bytes([2; 32]);
/// The maximum number of outputs per step, of steps per instant, and of timeouts per call.
const STEPS_MAX: usize = 10_000;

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
    machine: Option<Bootstrap>,
    saving: Option<StoredTable>,
}

/// The messages in flight on a link, in each direction.
#[derive(Default)]
struct Link {
    requests: VecDeque<RegistrarRequest>,
    replies: VecDeque<RegistrarReply>,
}

/// Nodes that run [`Bootstrap`], and the messages between them.
pub struct CreationCluster {
    /// The nodes.
    pub nodes: Vec<CreationNode>,
    /// The pairs of nodes whose messages are delayed.
    pub partitions: BTreeSet<(usize, usize)>,
    /// The link on which an attempt and all later requests are delayed.
    pub holds_attempt: Option<(usize, usize)>,
    /// The creator of each generation, and whether another generation had a member at the time.
    pub created: Vec<(usize, bool)>,
    group: GroupId,
    now: Instant,
    starts: u64,
    links: BTreeMap<(usize, usize), Link>,
    inputs: VecDeque<(usize, Input)>,
}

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
                prover: Prover::new(&KEY, &WriteAccess::Writer(WRITE_KEY), author()),
                storage: Storage::InMemory,
                join_only: false,
                needs_ticket: false,
            },
            dns: Vec::new(),
            is_disk_stalled: false,
            distrusts_tombstones: false,
            outputs: Vec::new(),
            waiting: None,
            registration: None,
            machine: None,
            stored: StoredTable::default(),
            saving: None,
        };
        Self {
            nodes: (0..count).map(node).collect(),
            partitions: BTreeSet::new(),
            holds_attempt: None,
            created: Vec::new(),
            group: KEY.group_id(Some(&WRITE_KEY.verifier())),
            now: Instant::ZERO,
            starts: 0,
            links: BTreeMap::new(),
            inputs: VecDeque::new(),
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

    /// Starts or restarts nodes. A node without a disk gets a new key.
    pub fn start(&mut self, nodes: &[usize]) {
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
            let (config, rng) = (node.config.clone(), ChaCha8Rng::seed_from_u64(self.starts));
            node.machine = Some(Bootstrap::new(self.now, config, node.stored.clone(), rng));
            self.rank(index, &[index]);
        }
    }

    /// Reports to `node` that its catalog contains the `known` nodes, oldest first.
    pub fn rank(&mut self, node: usize, known: &[usize]) {
        let with = |eligibility| {
            let configs = known.iter().map(|index| &self.nodes[*index].config);
            let configs = configs.filter(|config| config.eligibility() == Some(eligibility));
            configs.map(|config| config.local).collect()
        };
        let ranking = Ranking {
            unlisted: with(Eligibility::Unlisted),
            fallback: with(Eligibility::Fallback),
        };
        self.input(node, Input::Ranking(ranking));
    }

    /// Joins `nodes`, oldest first, into a network in which each node knows all others.
    pub fn join_network(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.input(node, Input::CatalogSynced);
            self.rank(node, nodes);
        }
    }

    /// Stops a node without closing its links.
    pub fn crash(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.machine = None;
        node.saving = None;
        node.registration = None;
        node.waiting = None;
        self.links
            .retain(|link, _| link.0 != index && link.1 != index);
        self.inputs.retain(|(to, _)| *to != index);
    }

    /// Joins the group with an initial claim.
    pub fn open(&mut self, node: usize, claim: Claim) {
        let settings = Box::new(self.nodes[node].settings.clone());
        self.input(node, Input::Join(self.group, settings));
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
        self.input(node, Input::Leave(self.group));
    }

    /// Queues an input from the group on `node`.
    pub fn group_input(&mut self, node: usize, input: GroupInput) {
        self.input(node, Input::Group(self.group, input));
    }

    /// Queues an input.
    pub fn input(&mut self, node: usize, input: Input) {
        self.inputs.push_back((node, input));
    }

    /// Delays all messages between two sets of nodes.
    pub fn partition(&mut self, one: &[usize], other: &[usize]) {
        let pairs = one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
        self.partitions
            .extend(pairs.flat_map(|(a, b)| [(a, b), (b, a)]));
    }

    /// Returns whether `node` is a member of a confirmed generation.
    pub fn is_serving(&self, node: usize) -> bool {
        let registration = self.nodes[node].registration.as_ref();
        registration.is_some_and(|known| known.unconfirmed.is_none())
    }

    /// Delivers messages and expires timers for `seconds`.
    pub fn run(&mut self, seconds: f64) {
        self.advance(seconds, |cluster| {
            let is_idle = (0..STEPS_MAX).any(|_| !cluster.step(0));
            assert!(is_idle, "the nodes exchange messages without end");
        });
    }

    /// Expires timers for `seconds`, while all inputs and messages are delayed.
    pub fn stall(&mut self, seconds: f64) {
        self.advance(seconds, |_| {});
    }

    fn advance(&mut self, seconds: f64, before_timeout: impl Fn(&mut Self)) {
        let until = self.now + Duration::from_secs_f64(seconds);
        for _ in 0..STEPS_MAX {
            before_timeout(self);
            let timers = self.nodes.iter().enumerate().filter_map(|(index, node)| {
                let (at, _) = node.machine.as_ref()?.poll_timeout()?;
                Some((at, index))
            });
            let Some((at, node)) = timers.min().filter(|(at, _)| *at <= until) else {
                self.now = until;
                return;
            };
            self.now = self.now.max(at);
            let machine = self.nodes[node].machine.as_mut().unwrap();
            machine.handle_timeout(self.now);
            self.drain(node);
        }
        panic!("too many timeouts");
    }

    /// Alters the encoding of the next request or reply on the link from `client` to `registrar`.
    /// The message is lost if it can no longer be decoded.
    pub fn alter_message(
        &mut self,
        client: usize,
        registrar: usize,
        alter: impl FnOnce(&mut Vec<u8>),
    ) {
        match self.links.get_mut(&(client, registrar)) {
            Some(link) if link.requests.is_empty() => alter_first(&mut link.replies, alter),
            Some(link) => alter_first(&mut link.requests, alter),
            None => {}
        }
    }

    /// Handles a pending input or save, or delivers one message on the link that `choice` selects.
    /// Returns `false` if nothing is pending.
    pub fn step(&mut self, choice: usize) -> bool {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if let Some(stored) = node.saving.take_if(|_| !node.is_disk_stalled) {
                node.stored = stored;
                self.inputs.push_back((index, Input::Saved));
            }
        }
        let Some((node, input)) = self
            .inputs
            .pop_front()
            .or_else(|| self.next_message(choice))
        else {
            return false;
        };
        if let Some(machine) = &mut self.nodes[node].machine {
            machine.handle(self.now, input);
            self.drain(node);
        }
        true
    }

    fn next_message(&mut self, choice: usize) -> Option<(usize, Input)> {
        let mut ready = Vec::new();
        for (ends, link) in self
            .links
            .iter()
            .filter(|(ends, _)| !self.partitions.contains(ends))
        {
            let is_held = |request: &RegistrarRequest| {
                let is_attempt =
                    matches!(&request.0, ToRegistrar::State(_, state) if state.attempt.is_some());
                is_attempt && self.holds_attempt == Some(*ends)
            };
            ready.extend(
                link.requests
                    .front()
                    .filter(|request| !is_held(request))
                    .map(|_| (*ends, true)),
            );
            ready.extend(link.replies.front().map(|_| (*ends, false)));
        }
        let ((client, registrar), is_request) = *ready.get(choice.checked_rem(ready.len())?)?;
        let (from_client, from_registrar) = (self.id(client), self.id(registrar));
        let link = self.links.get_mut(&(client, registrar))?;
        Some(match is_request {
            true => (
                registrar,
                Input::Request(from_client, link.requests.pop_front()?),
            ),
            false => (
                client,
                Input::Reply(from_registrar, link.replies.pop_front()?),
            ),
        })
    }

    fn drain(&mut self, node: usize) {
        for _ in 0..STEPS_MAX {
            let machine = self.nodes[node].machine.as_mut().unwrap();
            let Some(output) = machine.poll_output() else {
                return machine.check_invariants();
            };
            self.handle_output(node, output);
        }
        panic!("a step has too many outputs");
    }

    fn index_of(&self, peer: PeerId) -> usize {
        let mut nodes = self.nodes.iter();
        nodes
            .position(|node| node.config.local == peer)
            .unwrap_or(usize::MAX)
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let is_up = self
            .nodes
            .get(to)
            .is_some_and(|node| node.machine.is_some());
        is_up && !self.partitions.contains(&(from, to))
    }

    fn handle_output(&mut self, node: usize, output: Output) {
        match output {
            Output::Resolve(hosts) => {
                let found = self.nodes[node].dns.iter().copied().map(address).collect();
                self.input(node, Input::Resolved(hosts, found));
            }
            Output::Identify(at) => {
                let other =
                    (0..self.nodes.len()).find(|other| at.first() == Some(&address(*other)));
                if let Some(other) = other.filter(|other| self.reaches(node, *other)) {
                    self.input(node, Input::Identified(at, self.id(other)));
                }
            }
            Output::Connect(peer) if self.reaches(node, self.index_of(peer)) => {
                self.links
                    .insert((node, self.index_of(peer)), Link::default());
                self.input(node, Input::Connected(peer));
            }
            Output::Disconnect(peer) => {
                let ends = (node, self.index_of(peer));
                let link = self
                    .links
                    .remove(&ends)
                    .filter(|_| self.reaches(ends.0, ends.1));
                for request in link.unwrap_or_default().requests {
                    self.input(ends.1, Input::Request(self.id(node), request));
                }
            }
            Output::CloseSession(peer) => drop(self.links.remove(&(self.index_of(peer), node))),
            Output::Request(peer, request) => {
                assert_eq!(decode(&encode(&request).unwrap()).as_ref(), Ok(&request));
                if let Some(link) = self.links.get_mut(&(node, self.index_of(peer))) {
                    link.requests.push_back(request);
                }
            }
            Output::Reply(peer, reply) => {
                assert_eq!(decode(&encode(&reply).unwrap()).as_ref(), Ok(&reply));
                if let Some(link) = self.links.get_mut(&(self.index_of(peer), node)) {
                    link.replies.push_back(reply);
                }
            }
            Output::Save(stored) => assert!(self.nodes[node].saving.replace(stored).is_none()),
            Output::Group(_, output) => self.group_output(node, output),
            Output::Connect(_) => {}
        }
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
                    self.inputs.iter().any(|(to, _)| *to == node),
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
            GroupOutput::Tombstones(_)
            | GroupOutput::Deleted(_)
            | GroupOutput::DeleteCommitted
            | GroupOutput::DeleteAbandoned => {}
        }
        self.nodes[node].outputs.push(output);
    }
}

fn alter_first<T: Serialize + DeserializeOwned>(
    queue: &mut VecDeque<T>,
    alter: impl FnOnce(&mut Vec<u8>),
) {
    if let Some(message) = queue.pop_front() {
        let mut bytes = encode(&message).unwrap();
        alter(&mut bytes);
        if let Ok(altered) = decode(&bytes) {
            queue.push_front(altered);
        }
    }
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
