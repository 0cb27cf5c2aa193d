//! A cluster with a lossy network, in which the script also decides when writes become durable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{Digest, GroupId, Incarnation};
use smalti_consensus::testing::{
    Boot, Cluster, Command, CommandId, Harness, Hooks, LedgerOptions, MemberBehavior, Operation,
    Packet, RegisterOptions, Registers, peer,
};
use smalti_consensus::{
    CallId, CommandsBuilder, Config, Generation, Input, LeadershipPreference, ReadId, Relay, Run,
};

/// The maximum number of messages in flight. If it is exceeded, the oldest message is lost.
const MESSAGES_MAX: usize = 512;
/// The maximum number of consecutive timeouts of a node at the same instant.
const TIMEOUTS_MAX: usize = 8;

/// The configuration of a fuzzed group.
pub(super) struct Setup {
    pub(super) config: Config,
    /// A bit for each node that performs the readiness check.
    pub(super) probed: u8,
    pub(super) preferences: Vec<LeadershipPreference>,
    pub(super) rules: RegisterOptions,
}

/// The hooks of the fuzzer.
#[derive(Default)]
pub(super) struct Network {
    /// The pairs of a running node and a peer that the node considers bonded.
    bonds: BTreeSet<(usize, usize)>,
    /// The envelope fields that each node sent last, which hostile messages imitate.
    pub(super) headers: BTreeMap<usize, (Incarnation, Run, Option<Generation>)>,
}

impl Hooks for Network {
    fn send(&mut self, packet: Packet, wire: &mut VecDeque<Packet>) {
        let envelope = &packet.envelope;
        if !matches!(envelope.relay, Some(Relay::From(_))) {
            let header = (envelope.from, envelope.run, envelope.generation);
            self.headers.insert(packet.from, header);
        }
        if self.bonds.contains(&(packet.from, packet.to)) {
            post(packet, wire);
        }
    }

    fn syncs_immediately(&self, _: usize) -> bool {
        false
    }
}

/// Puts a message in flight.
pub(super) fn post(packet: Packet, wire: &mut VecDeque<Packet>) {
    if wire.len() == MESSAGES_MAX {
        wire.pop_front();
    }
    wire.push_back(packet);
}

/// The cluster and its clients.
pub(super) struct Group {
    pub(super) setup: Setup,
    pub(super) cluster: Cluster<Network>,
    /// Crashed nodes that had left the group, and never start again.
    departed: BTreeSet<usize>,
    /// The number of commands of each node in its current run.
    commands: Vec<u32>,
    last_call: u64,
    last_read: u64,
}

impl Group {
    /// Starts all nodes and bonds them with each other.
    pub(super) fn new(setup: Setup) -> Self {
        let count = setup.preferences.len();
        let expected = LedgerOptions {
            is_canonical: setup.rules.is_canonical,
        };
        let members = match setup.rules.is_honest {
            true => MemberBehavior::Compatible,
            false => MemberBehavior::Byzantine,
        };
        let mut group = Self {
            setup,
            cluster: Cluster::new(Harness::new(expected, members), Network::default()),
            departed: BTreeSet::new(),
            commands: vec![0; count],
            last_call: 0,
            last_read: 0,
        };
        group.start_all();
        group
    }

    /// Returns the number of nodes.
    pub(super) fn size(&self) -> usize {
        self.setup.preferences.len()
    }

    fn start_all(&mut self) {
        (0..self.size()).for_each(|node| self.start(node));
        for node in 0..self.size() {
            (0..self.size()).for_each(|other| self.bond(node, other));
        }
    }

    /// Starts a node that is down, unless it has left the group.
    pub(super) fn start(&mut self, node: usize) {
        if self.cluster.is_up(node) || self.departed.contains(&node) {
            return;
        }
        self.commands[node] = 0;
        let run = self.cluster.node_mut(node).starts() + 1;
        let seed = Digest::of("raft", &[&[node as u8, run as u8]]);
        let rng = ChaCha8Rng::from_seed(*seed.as_bytes());
        let (config, state) = (self.setup.config.clone(), Registers::new(self.setup.rules));
        let mut boot = Boot::new(GroupId::from("fuzz"), peer(node), config, state, rng);
        boot.identity.preference = self.setup.preferences[node];
        boot.checks_readiness = self.setup.probed >> node & 1 == 1;
        let started = self.cluster.start(boot);
        started.expect("a node can start from its own disk");
    }

    /// Crashes a node. The oldest `surviving_writes` unsynced writes survive.
    pub(super) fn crash(&mut self, node: usize, surviving_writes: usize) {
        if self.cluster.node(node).has_left() {
            self.departed.insert(node);
        }
        self.cluster.crash(node, surviving_writes);
        self.cluster.hooks.bonds.retain(|(at, _)| *at != node);
    }

    pub(super) fn bond(&mut self, node: usize, other: usize) {
        if node != other && self.cluster.is_up(node) && self.cluster.is_up(other) {
            self.cluster.hooks.bonds.insert((node, other));
            self.cluster.bond(node, other);
        }
    }

    pub(super) fn unbond(&mut self, node: usize, other: usize) {
        if self.cluster.hooks.bonds.remove(&(node, other)) {
            self.cluster.unbond(node, other);
        }
    }

    /// Delivers a message if the receiver has a bond with the sender.
    pub(super) fn deliver(&mut self, packet: Packet) {
        if self.cluster.hooks.bonds.contains(&(packet.to, packet.from)) {
            self.cluster.deliver(packet);
        }
    }

    /// Returns whether a node has unsynced writes.
    pub(super) fn is_writing(&self, node: usize) -> bool {
        self.cluster.node(node).disk.unsynced() > 0
    }

    /// Runs the expired timers of a node.
    pub(super) fn fire(&mut self, node: usize) {
        let now = self.cluster.now;
        let mut timeouts = 0;
        while self
            .cluster
            .deadlines()
            .any(|(at, of)| of == node && at <= now)
        {
            timeouts += 1;
            assert!(timeouts <= TIMEOUTS_MAX, "a timer stays expired at {now:?}");
            self.cluster.fire(now, node);
        }
    }

    /// Runs one step without faults: a delivery, else a disk sync, else the next timeout. Returns
    /// whether there was anything to do.
    pub(super) fn make_progress(&mut self) -> bool {
        if let Some(packet) = self.cluster.wire.pop_front() {
            self.deliver(packet);
        } else if let Some(node) = (0..self.size()).find(|node| self.is_writing(*node)) {
            self.cluster.sync(node, usize::MAX);
        } else if let Some((at, node)) = self.cluster.deadlines().min() {
            self.cluster.now = self.cluster.now.max(at);
            self.fire(node);
        } else {
            return false;
        }
        true
    }

    /// Returns the next command of a node. The id of its call becomes `last_call`.
    fn command(&mut self, node: usize) -> Bytes {
        self.last_call += 1;
        self.commands[node] += 1;
        let command = Command {
            id: CommandId {
                client: self.cluster.node(node).starts() << 8 | node as u32,
                number: self.commands[node],
            },
            key: 0,
            operation: Operation::Append(self.last_call),
        };
        command.encode()
    }

    pub(super) fn execute(&mut self, node: usize) {
        if self.cluster.is_up(node) {
            let command = self.command(node);
            let input = Input::Execute(CallId(self.last_call), command);
            self.cluster.input(node, input);
        }
    }

    /// Submits `count` commands in one input.
    pub(super) fn execute_many(&mut self, node: usize, count: usize) {
        if self.cluster.is_up(node) {
            let first = CallId(self.last_call + 1);
            let mut commands = CommandsBuilder::default();
            for _ in 0..count {
                commands.push(&self.command(node));
            }
            let input = Input::ExecuteMany(first, commands.take());
            self.cluster.input(node, input);
        }
    }

    /// Cancels one of the pending calls of a node.
    pub(super) fn cancel(&mut self, node: usize, which: usize) {
        let calls: Vec<_> = self.cluster.node(node).pending_calls().collect();
        if let Some(index) = which.checked_rem(calls.len()) {
            self.cluster.input(node, Input::Cancel(calls[index]));
        }
    }

    pub(super) fn read(&mut self, node: usize) {
        if self.cluster.is_up(node) {
            self.last_read += 1;
            let input = Input::Read(ReadId(self.last_read));
            self.cluster.input(node, input);
        }
    }

    /// Runs the checks that require the complete run.
    pub(super) fn close(&mut self) {
        self.cluster.check_acknowledged();
        self.cluster.harness.ledger.close();
    }
}

#[cfg(test)]
mod tests {
    use smalti_consensus::Index;
    use smalti_consensus::testing::Image;

    use super::*;
    use crate::raft::setup;
    use crate::script::Script;

    const STEPS: usize = 300;

    /// Returns a group of three durable members, each of which has executed one command.
    fn group() -> Group {
        let mut group = Group::new(setup(&mut Script::new(&[0, 2, 1, 0, 4, 15, 7, 0])));
        make_progress(&mut group);
        (0..3).for_each(|node| group.execute(node));
        make_progress(&mut group);
        group
    }

    /// Returns the highest acknowledged index.
    fn acked(group: &Group) -> Option<Index> {
        group
            .cluster
            .harness
            .ledger
            .generations()
            .map(|it| it.acked)
            .max()
    }

    fn is_idle(group: &Group) -> bool {
        let mut nodes = group.cluster.harness.nodes();
        nodes.all(|node| node.pending_calls().next().is_none())
    }

    fn make_progress(group: &mut Group) {
        for _ in 0..STEPS {
            assert!(group.make_progress());
        }
    }

    /// Restarts all nodes after applying `change` to each disk.
    fn restart(group: &mut Group, change: impl Fn(Image) -> Image) {
        for node in 0..3 {
            group.crash(node, usize::MAX);
            let image = &mut group.cluster.node_mut(node).disk.image;
            *image = change(std::mem::take(image));
        }
        group.start_all();
        make_progress(group);
    }

    #[test]
    fn fault_free_group_acknowledges_commands_before_and_after_restart() {
        let mut group = group();
        let before = acked(&group);
        assert!(before > Some(Index(1)), "{before:?}");
        assert!(is_idle(&group));
        restart(&mut group, |image| image);
        group.execute(1);
        make_progress(&mut group);
        assert!(before < acked(&group));
        assert!(is_idle(&group));
        group.close();
    }

    #[test]
    #[should_panic(expected = "leader completeness")]
    fn detects_disks_that_lose_committed_entries() {
        restart(&mut group(), |image| {
            let mut found = image.recovered().expect("the disk has a hard state");
            found.entries.truncate(1);
            found.into()
        });
    }
}
