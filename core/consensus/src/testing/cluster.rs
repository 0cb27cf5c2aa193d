//! A group in which the test controls every delivery, disk sync, job and timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::id::PeerId;
use smalti_base::testing::{Adapter, Network};
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::WireVersion;

use super::{Boot, Harness, Ledger, Node, Recorded};
use crate::driver::{Creation, Input, Job, JobId, Output};
use crate::group::{DepartedReply, GroupMachine};
use crate::messages::Envelope;
use crate::storage::{RestoreError, StorageError};

/// How long a node is a candidate before the cluster lets it create the group.
const CREATION_DELAY: Duration = Duration::from_secs(3);

/// Returns the peer id of a node in a [`Cluster`]. Nodes are numbered from 0.
#[must_use]
pub const fn peer(node: usize) -> PeerId {
    PeerId::from_bytes([node as u8 + 1; 32])
}

/// Returns the node that has this [`peer`] id.
#[must_use]
pub fn node_of(peer: &PeerId) -> usize {
    usize::from(peer.as_bytes()[0]) - 1
}

/// A message in flight.
pub type Packet = smalti_base::testing::Packet<Envelope>;

/// Callbacks with which a test observes and influences a [`Cluster`].
pub trait Hooks {
    /// Called in every step, before the first output.
    fn step(&mut self, _machine: &GroupMachine) {}

    /// Called for every output, before the cluster checks and performs it.
    fn output(&mut self, _machine: &GroupMachine, _output: &Output, _ledger: &mut Ledger) {}

    /// Puts a message in flight. An implementation may also modify or drop the message.
    fn send(&mut self, packet: Packet, wire: &mut VecDeque<Packet>) {
        wire.push_back(packet);
    }

    /// Returns whether a message stays in flight when the cluster runs.
    fn holds(&self, _packet: &Packet) -> bool {
        false
    }

    /// Called when the cluster is about to deliver a message, and returns `false` to lose it.
    /// `is_up` is whether the receiver is running.
    fn arrives(&mut self, _packet: &Packet, _is_up: bool) -> bool {
        true
    }

    /// Returns whether the writes of a node become durable at the end of each step. If not, the
    /// test must call [`Cluster::sync`].
    fn syncs_immediately(&self, _node: usize) -> bool {
        true
    }

    /// Returns whether a job runs at the end of the step that has started it. If not, the test must
    /// call [`Cluster::run_job`].
    fn runs_immediately(&self, _node: usize, _job: &Job) -> bool {
        true
    }
}

/// The [`Adapter`] that runs the members of a group in their [`Harness`].
///
/// The cluster stands in for the bootstrap quorum. It lets the [first
/// candidate](Harness::is_first_candidate) create the group after 3 s, and confirms every
/// generation immediately.
///
/// # Panics
/// Every method that runs a state machine panics if it detects a safety violation.
pub struct Cluster<H> {
    /// The clock, the state machines and the messages in flight.
    pub network: Network<GroupMachine, Envelope>,
    /// The disks and the safety checks.
    pub harness: Harness,
    /// The callbacks of the test.
    pub hooks: H,
    /// The nodes for which the test itself decides when to create and confirm a generation.
    pub manual: BTreeSet<usize>,
    /// The time at which each candidate may create the group.
    candidates: BTreeMap<usize, Instant>,
}

smalti_base::deref_to!(Cluster<H>, network: Network<GroupMachine, Envelope>);

impl<H: Hooks> Cluster<H> {
    /// Creates a cluster without nodes.
    #[must_use]
    pub fn new(harness: Harness, hooks: H) -> Self {
        Self {
            network: Network::default(),
            harness,
            hooks,
            manual: BTreeSet::new(),
            candidates: BTreeMap::new(),
        }
    }

    /// Returns a node that has been started at least once.
    #[must_use]
    pub fn node(&self, node: usize) -> &Node {
        self.harness.node(&peer(node))
    }

    /// Returns a node for modification. Adds the node if it has never been started.
    pub fn node_mut(&mut self, node: usize) -> &mut Node {
        self.harness.add(peer(node))
    }

    /// Starts the node with the [`peer`] id in `boot`. The node has no bonds.
    ///
    /// # Errors
    /// Fails if the contents of the disk are incompatible with `boot`. The node stays down.
    pub fn start(&mut self, boot: Boot<impl Recorded>) -> Result<(), RestoreError> {
        let node = node_of(&boot.identity.peer);
        assert!(!self.is_up(node), "node {node} is already running");
        let machine = self.harness.start(self.network.now, boot)?;
        self.machines.insert(node, machine);
        self.drain(node);
        Ok(())
    }

    /// Crashes a node without notifying its peers. The oldest `surviving_writes` unsynced writes
    /// survive.
    pub fn crash(&mut self, node: usize, surviving_writes: usize) {
        if self.stop(node) {
            self.harness.crash(&peer(node), surviving_writes);
            self.candidates.remove(&node);
        }
    }

    /// Notifies `node` of a new bond with `other`.
    pub fn bond(&mut self, node: usize, other: usize) {
        self.input(node, Input::Bonded(peer(other), WireVersion::LATEST));
    }

    /// Notifies `node` that its bond with `other` has ended.
    pub fn unbond(&mut self, node: usize, other: usize) {
        self.input(node, Input::Unbonded(peer(other)));
    }

    /// Bonds a node with all other running nodes, in both directions.
    pub fn connect(&mut self, node: usize) {
        for other in self.running().into_iter().filter(|other| *other != node) {
            self.bond(node, other);
            self.bond(other, node);
        }
    }

    /// Notifies all running nodes that their bond with a crashed node has ended.
    pub fn disconnect(&mut self, crashed: usize) {
        for node in self.running() {
            self.unbond(node, crashed);
        }
    }

    /// Delivers a message, which the caller has removed from the wire or made up.
    pub fn deliver(&mut self, Packet { from, to, payload }: Packet) {
        let Some(departed) = &self.node_mut(to).departed else {
            return self.input(to, Input::Message(peer(from), payload));
        };
        if let DepartedReply::Send(reply) = departed.handle(&payload) {
            self.send(to, from, *reply);
        }
    }

    /// Makes up to `count` of a node's oldest writes durable, and notifies the node.
    pub fn sync(&mut self, node: usize, count: usize) {
        if let Some(input) = self.node_mut(node).disk.sync(count) {
            self.input(node, input);
        }
    }

    /// Fails the disk of a node, and notifies the node. The oldest `surviving_writes` unsynced
    /// writes survive.
    pub fn fail_disk(&mut self, node: usize, surviving_writes: usize) {
        let error = StorageError::Full {
            operation: "writing",
        };
        let input = self.node_mut(node).disk.fail(surviving_writes, error);
        self.input(node, input);
    }

    /// Lets a node create the group, if the node is a candidate.
    pub fn create(&mut self, node: usize) {
        // Of two generations that are created at the same time, the lower node's is older.
        let creation = Creation {
            time: WallTime::from_micros(self.now.as_nanos() / 1_000 + node as u64),
            ..Creation::default()
        };
        self.input(node, Input::Create(creation));
    }

    /// Confirms the generation of a node, if the node waits for a confirmation.
    pub fn confirm(&mut self, node: usize) {
        if let Some(generation) = self.node(node).unconfirmed() {
            self.input(node, Input::Confirm(generation));
        }
    }

    /// Runs a queued job of a node, and notifies the node.
    pub fn run_job(&mut self, node: usize, job: JobId) {
        if let Some(input) = self.harness.run_job(&peer(node), job) {
            self.input(node, input);
        }
    }

    /// Runs the queued jobs of a node that the [hooks](Hooks::runs_immediately) do not hold back.
    pub fn run_jobs(&mut self, node: usize) {
        loop {
            let mut jobs = self.harness.node(&peer(node)).jobs();
            let next = jobs.find(|(_, job)| self.hooks.runs_immediately(node, job));
            let Some(job) = next.map(|(id, _)| id) else {
                return;
            };
            drop(jobs);
            self.run_job(node, job);
        }
    }

    /// Checks that every running node has the acknowledged commands up to its applied index.
    pub fn check_acknowledged(&mut self) {
        for machine in self.network.machines.values() {
            self.harness.check_acknowledged(machine);
        }
    }

    fn send(&mut self, from: usize, to: usize, payload: Envelope) {
        let packet = Packet { from, to, payload };
        self.hooks.send(packet, &mut self.network.wire);
    }
}

impl<H: Hooks> Adapter<GroupMachine, Envelope> for Cluster<H> {
    fn output(&mut self, node: usize, output: Output) {
        let machine = &self.network.machines[&node];
        self.hooks
            .output(machine, &output, &mut self.harness.ledger);
        self.harness.output(&peer(node), &output);
        match output {
            Output::Send(to, envelope) => self.send(node, node_of(&to), envelope),
            Output::Job(id, job) => self.harness.start_job(&peer(node), id, job),
            _ => {}
        }
    }

    fn arrive(&mut self, packet: Packet) {
        if self.hooks.arrives(&packet, self.network.is_up(packet.to)) {
            self.deliver(packet);
        }
    }

    fn before_input(&mut self, node: usize, input: &Input) {
        self.harness.input(&peer(node), input);
    }

    fn before_outputs(&mut self, node: usize) {
        self.hooks.step(&self.network.machines[&node]);
    }

    /// Checks the step, and runs the steps that follow from it.
    fn after_outputs(&mut self, node: usize) {
        let machine = &self.network.machines[&node];
        self.harness.begin_check(machine);
        self.harness.finish_check(machine);
        if self.node(node).is_candidate() {
            let due = self.now + CREATION_DELAY;
            self.candidates.entry(node).or_insert(due);
        } else {
            self.candidates.remove(&node);
        }
        if self.hooks.syncs_immediately(node) {
            self.sync(node, usize::MAX);
        }
        self.run_jobs(node);
        if !self.manual.contains(&node) {
            self.confirm(node);
        }
    }

    fn next_packet(&self) -> Option<usize> {
        let is_free = |packet| !self.is_held(packet) && !self.hooks.holds(packet);
        self.wire.iter().position(is_free)
    }

    fn alarm(&self, node: usize) -> Option<Instant> {
        let is_chosen =
            !self.manual.contains(&node) && self.harness.is_first_candidate(&peer(node));
        self.candidates.get(&node).copied().filter(|_| is_chosen)
    }

    fn ring(&mut self, node: usize) {
        self.candidates.remove(&node);
        self.create(node);
    }
}
