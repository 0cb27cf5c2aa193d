//! The members of a group, their disks, their bonds and what is on its way between them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::Machine as _;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_consensus::group::GroupMachine;
use smalti_consensus::testing::{
    Command, CommandId, Expected, Floor, Image, Ledger, Operation, Registers, Rules, Seen,
    is_in_order,
};
use smalti_consensus::{
    CallId, CommandsBuilder, Config, CreationRule, Envelope, Event, Generation, Identity, Input,
    LeadershipPreference, Output, ReadId, Relay, Run, StopReason, StorageClass, StorageError,
    Write, WriteId,
};

/// Messages on their way; above, the oldest are lost.
const MESSAGES_MAX: usize = 512;
/// Outputs that may follow from one input: appends to few members, what waited for the disk, and the calls
/// and reads that end with the machine.
const OUTPUTS_MAX: usize = 4_096;
/// Calls of `handle_timeout` without time moving on.
const TIMEOUTS_MAX: usize = 8;

/// How a group is run.
pub(super) struct Setup {
    pub(super) config: Config,
    pub(super) preferences: Vec<LeadershipPreference>,
    pub(super) rules: Rules,
}

/// A message on its way.
#[derive(Clone)]
pub(super) struct Parcel {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) envelope: Envelope,
}

/// One node.
#[derive(Default)]
pub(super) struct Node {
    /// `None` while it is down.
    pub(super) machine: Option<GroupMachine<Registers>>,
    image: Image,
    /// Writes that are not durable yet.
    writes: VecDeque<(WriteId, Write)>,
    last_write: WriteId,
    bonds: BTreeSet<usize>,
    /// How often it has started.
    runs: u32,
    /// Commands of its present run.
    commands: u32,
    has_left: bool,
    seen: Seen,
    calls: BTreeMap<CallId, Bytes>,
    /// Each with what was known when it was asked for.
    reads: BTreeMap<ReadId, Floor>,
    /// What it last said of itself.
    pub(super) header: Option<(Incarnation, Run, Option<Generation>)>,
}

/// The group.
pub(super) struct Group {
    pub(super) setup: Setup,
    pub(super) now: Instant,
    pub(super) nodes: Vec<Node>,
    pub(super) wire: VecDeque<Parcel>,
    ledger: Ledger,
    last_call: u64,
    last_read: u64,
}

/// The id of a node.
pub(super) const fn peer(node: usize) -> PeerId {
    PeerId::from_bytes([node as u8 + 1; 32])
}

fn node_of(peer: &PeerId) -> usize {
    usize::from(peer.as_bytes()[0]) - 1
}

impl Node {
    fn is_bonded(&self, other: usize) -> bool {
        self.machine.is_some() && self.bonds.contains(&other)
    }

    /// Makes the first `count` writes durable. Gives the last of them.
    fn carry_out(&mut self, count: usize) -> Option<WriteId> {
        let count = count.min(self.writes.len());
        let mut last = None;
        for (id, write) in self.writes.drain(..count) {
            self.image.carry_out(write);
            last = Some(id);
        }
        last
    }
}

impl Group {
    /// Nodes that are up and have bonds with each other.
    pub(super) fn new(setup: Setup) -> Self {
        let count = setup.preferences.len();
        let expects_majority = match setup.config.creation {
            CreationRule::Decider | CreationRule::MayLoseWrites => false,
            CreationRule::Expect(expected) => 2 * expected as usize > count,
        };
        let expected = Expected {
            is_one: expects_majority && setup.config.storage == StorageClass::Durable,
            is_canonical: setup.rules.is_canonical,
        };
        let mut group = Self {
            setup,
            now: Instant::ZERO,
            nodes: (0..count).map(|_| Node::default()).collect(),
            wire: VecDeque::new(),
            ledger: Ledger::new(expected),
            last_call: 0,
            last_read: 0,
        };
        for node in 0..count {
            group.start(node);
        }
        for node in 0..count {
            for other in (0..count).filter(|other| *other != node) {
                group.bond(node, other);
            }
        }
        group
    }

    // ---- Nodes ----

    /// Starts a node that is down, unless it has left the group for good.
    pub(super) fn start(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if node.machine.is_some() || node.has_left {
            return;
        }
        node.runs += 1;
        node.commands = 0;
        let identity = Identity {
            group: GroupId::from("fuzz"),
            peer: peer(number),
            preference: self.setup.preferences[number],
        };
        let seed = Digest::of("raft", &[&[number as u8, node.runs as u8]]);
        let machine = GroupMachine::new(
            self.now,
            identity,
            self.setup.config.clone(),
            node.image.recovered(),
            Registers::new(self.setup.rules),
            ChaCha8Rng::from_seed(*seed.as_bytes()),
        );
        let machine = machine.expect("what a disk gives back is what was written");
        node.image.is_found(&machine);
        node.machine = Some(machine);
        node.seen = Seen::new(node.runs);
        self.drain(number);
    }

    /// The node goes down; the first `kept` of the writes that are not durable survive.
    pub(super) fn crash(&mut self, number: usize, kept: usize) {
        let node = &mut self.nodes[number];
        if node.machine.take().is_none() {
            return;
        }
        node.carry_out(kept);
        node.writes.clear();
        node.image.forget_staged();
        node.last_write = WriteId(0);
        node.bonds.clear();
        node.calls.clear();
        node.reads.clear();
    }

    pub(super) fn bond(&mut self, number: usize, other: usize) {
        let is_up = self.nodes[number].machine.is_some() && self.nodes[other].machine.is_some();
        if number != other && is_up {
            self.nodes[number].bonds.insert(other);
            self.handle(number, Input::Bonded(peer(other)));
        }
    }

    pub(super) fn unbond(&mut self, number: usize, other: usize) {
        if self.nodes[number].bonds.remove(&other) {
            self.handle(number, Input::Unbonded(peer(other)));
        }
    }

    // ---- Disks ----

    /// The first `count` writes of a node become durable, and it is told.
    pub(super) fn complete(&mut self, number: usize, count: usize) {
        if let Some(last) = self.nodes[number].carry_out(count) {
            self.handle(number, Input::Persisted(last));
        }
    }

    /// A write of a node fails; the first `kept` of them are there all the same.
    pub(super) fn fail(&mut self, number: usize, kept: usize) {
        let node = &mut self.nodes[number];
        if !node.writes.is_empty() {
            node.carry_out(kept);
            node.writes.clear();
            let doing = "writing";
            let error = StorageError::Full { doing };
            self.handle(number, Input::PersistFailed(error));
        }
    }

    // ---- Time ----

    /// Does what is due at a node.
    pub(super) fn fire(&mut self, number: usize) {
        for _ in 0..TIMEOUTS_MAX {
            let Some(machine) = &mut self.nodes[number].machine else {
                return;
            };
            if machine.poll_timeout().is_none_or(|(at, _)| at > self.now) {
                return;
            }
            machine.handle_timeout(self.now);
            self.drain(number);
        }
        let due = self.nodes[number].machine.as_ref();
        let due = due.and_then(smalti_base::Machine::poll_timeout);
        assert!(
            due.is_none_or(|(at, _)| at > self.now),
            "at {:?} {due:?} is due again and again",
            self.now
        );
    }

    /// The node that is due first.
    pub(super) fn due(&self) -> Option<(Instant, usize)> {
        let due = self.nodes.iter().enumerate().filter_map(|(number, node)| {
            let (at, _) = node.machine.as_ref()?.poll_timeout()?;
            Some((at, number))
        });
        due.min()
    }

    /// Goes on without faults: a message, else what the disks have to do, else what is due next. Gives
    /// whether there was something.
    pub(super) fn go_on(&mut self) -> bool {
        if let Some(parcel) = self.wire.pop_front() {
            self.deliver(parcel);
        } else if let Some(number) = self.nodes.iter().position(|it| !it.writes.is_empty()) {
            self.complete(number, usize::MAX);
        } else if let Some((at, number)) = self.due() {
            self.now = self.now.max(at);
            self.fire(number);
        } else {
            return false;
        }
        true
    }

    pub(super) fn wait(&mut self, time: Duration) {
        self.now += time;
    }

    // ---- Applications ----

    /// The next command of a node, and its call.
    fn call(&mut self, number: usize) -> (CallId, Bytes) {
        self.last_call += 1;
        let call = CallId(self.last_call);
        let node = &mut self.nodes[number];
        node.commands += 1;
        let command = Command {
            id: CommandId {
                client: node.runs << 8 | number as u32,
                number: node.commands,
            },
            key: 0,
            operation: Operation::Append(self.last_call),
        };
        let command = command.encode();
        node.calls.insert(call, command.clone());
        (call, command)
    }

    pub(super) fn execute(&mut self, number: usize) {
        if self.nodes[number].machine.is_some() {
            let (call, command) = self.call(number);
            self.handle(number, Input::Execute(call, command));
        }
    }

    /// Hands over so many commands at once.
    pub(super) fn execute_many(&mut self, number: usize, count: usize) {
        if self.nodes[number].machine.is_some() {
            let first = CallId(self.last_call + 1);
            let mut commands = CommandsBuilder::default();
            for _ in 0..count {
                commands.push(&self.call(number).1);
            }
            self.handle(number, Input::ExecuteMany(first, commands.take()));
        }
    }

    /// Gives up one of the calls of a node.
    pub(super) fn give_up(&mut self, number: usize, which: usize) {
        let calls = &self.nodes[number].calls;
        if let Some(call) = calls.keys().nth(which % calls.len().max(1)).copied() {
            self.handle(number, Input::GiveUp(call));
        }
    }

    pub(super) fn read(&mut self, number: usize) {
        if self.nodes[number].machine.is_some() {
            self.last_read += 1;
            let read = ReadId(self.last_read);
            let floor = self.ledger.floor();
            self.nodes[number].reads.insert(read, floor);
            self.handle(number, Input::Read(read));
        }
    }

    pub(super) fn leave(&mut self, number: usize) {
        self.ledger.leaves(peer(number));
        self.handle(number, Input::Leave);
    }

    // ---- Steps ----

    /// Hands a message over, if there is a bond at both ends.
    pub(super) fn deliver(&mut self, parcel: Parcel) {
        let Parcel { from, to, envelope } = parcel;
        if self.nodes[to].is_bonded(from) {
            self.handle(to, Input::Message(peer(from), envelope));
        }
    }

    pub(super) fn handle(&mut self, number: usize, input: Input) {
        if let Some(machine) = &mut self.nodes[number].machine {
            machine.handle(self.now, input);
            self.drain(number);
        }
    }

    fn drain(&mut self, number: usize) {
        let (mut ended, mut ready) = (Vec::new(), Vec::new());
        let mut count = 0;
        while let Some(output) = self.nodes[number]
            .machine
            .as_mut()
            .and_then(smalti_base::Machine::poll_output)
        {
            count += 1;
            assert!(count <= OUTPUTS_MAX, "one input brings too many outputs");
            let node = &mut self.nodes[number];
            match output {
                Output::Send(to, envelope) => self.send(number, node_of(&to), envelope),
                Output::Persist(id, write) => {
                    assert_eq!(
                        id.0,
                        node.last_write.0 + 1,
                        "writes are numbered without gaps"
                    );
                    node.last_write = id;
                    if self.setup.rules.is_honest {
                        let wait = node.writes.iter().map(|(_, write)| write);
                        node.image.keeps_promises(wait, &write, id == WriteId(1));
                        if let Some(manifest) = &write.snapshot {
                            self.ledger.snapshot(manifest);
                        }
                    }
                    node.writes.push_back((id, *write));
                }
                Output::Event(Event::Discarded(given_up)) if self.setup.rules.is_honest => {
                    self.ledger.discarded(&given_up, false);
                }
                Output::Event(Event::Recovered(recovery)) if self.setup.rules.is_honest => {
                    self.ledger.recovered(&recovery);
                }
                Output::State(_) | Output::Event(_) => {}
                Output::Ended(..) => {
                    for (call, outcome) in output.completions() {
                        let Some(command) = node.calls.remove(&call) else {
                            panic!("{call:?} has ended before");
                        };
                        ended.push((command, outcome));
                    }
                }
                Output::ReadReady(read, version) => {
                    let floor = node.reads.remove(&read);
                    ready.push((version, floor.expect("a read ends once")));
                }
                Output::ReadFailed(read, _) => {
                    let floor = node.reads.remove(&read);
                    assert!(floor.is_some(), "{read:?} has ended before");
                }
                Output::Overstepped(_) => unreachable!("all prove that they may write"),
                Output::Stopped(reason) => self.stopped(number, &reason),
            }
        }
        self.look(number);
        let node = &mut self.nodes[number];
        if let Some(machine) = &node.machine
            && self.setup.rules.is_honest
        {
            for (command, outcome) in ended {
                self.ledger.ended(&node.seen, &command, &outcome);
            }
            for (version, floor) in ready {
                self.ledger.read(machine, &mut node.seen, &version, &floor);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, envelope: Envelope) {
        let node = &mut self.nodes[from];
        if self.setup.rules.is_honest {
            let is_durable = self.setup.config.storage == StorageClass::Durable;
            let disk = is_durable.then_some(&node.image);
            let sender = (peer(from), node.runs);
            self.ledger.says(sender, peer(to), &envelope, disk);
        }
        if !matches!(envelope.relay, Some(Relay::From(_))) {
            node.header = Some((envelope.from, envelope.run, envelope.generation));
        }
        if node.is_bonded(to) {
            self.post(Parcel { from, to, envelope });
        }
    }

    /// Puts a message on its way.
    pub(super) fn post(&mut self, parcel: Parcel) {
        if self.wire.len() == MESSAGES_MAX {
            self.wire.pop_front();
        }
        self.wire.push_back(parcel);
    }

    fn stopped(&mut self, number: usize, reason: &StopReason) {
        let node = &mut self.nodes[number];
        match reason {
            StopReason::Left => {
                node.has_left = true;
                node.writes.clear();
                node.image = Image::default();
                if let Some(machine) = &node.machine {
                    self.ledger.has_left(machine.status().me);
                }
            }
            StopReason::Storage(_) => {}
            StopReason::Snapshot(cause) => {
                assert!(
                    !self.setup.rules.is_honest,
                    "a snapshot cannot be read: {cause}"
                );
            }
            StopReason::Differs(difference) => {
                assert!(
                    !self.setup.rules.is_honest,
                    "all have the same options: {difference}"
                );
            }
        }
    }

    /// Looks at a member after a step.
    fn look(&mut self, number: usize) {
        let mut seen = std::mem::take(&mut self.nodes[number].seen);
        if let Some(machine) = &self.nodes[number].machine {
            let status = machine.status();
            if self.setup.rules.is_honest {
                let is_durable = self.setup.config.storage == StorageClass::Durable;
                let disk = |peer: &PeerId| is_durable.then_some(&self.nodes[node_of(peer)].image);
                self.ledger.meets(&status, &mut seen);
                self.ledger.step(machine, &mut seen, disk);
            } else {
                is_in_order(&status);
            }
        }
        self.nodes[number].seen = seen;
    }

    /// What can only be said once the run is over.
    pub(super) fn close(&mut self) {
        for node in &mut self.nodes {
            if let Some(machine) = &node.machine {
                self.ledger.keeps_acknowledged(machine, &mut node.seen);
            }
        }
        self.ledger.close();
    }
}

#[cfg(test)]
mod tests {
    use smalti_consensus::Index;

    use super::*;
    use crate::raft::setup;
    use crate::script::Script;

    const STEPS: usize = 300;

    /// Three durable members, after a command of each.
    fn group() -> Group {
        let mut group = Group::new(setup(&mut Script::new(&[0, 2, 1, 0, 4, 15, 7, 0])));
        go_on(&mut group);
        (0..3).for_each(|node| group.execute(node));
        go_on(&mut group);
        group
    }

    /// The highest index that was acknowledged.
    fn acked(group: &Group) -> Option<Index> {
        group.ledger.generations().map(|it| it.acked).max()
    }

    fn go_on(group: &mut Group) {
        for _ in 0..STEPS {
            assert!(group.go_on());
        }
    }

    /// All nodes start again, each with what `change` makes of its disk.
    fn restart(group: &mut Group, change: impl Fn(Image) -> Image) {
        for node in 0..3 {
            group.crash(node, usize::MAX);
            let image = std::mem::take(&mut group.nodes[node].image);
            group.nodes[node].image = change(image);
        }
        (0..3).for_each(|node| group.start(node));
        for (node, other) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            group.bond(node, other);
        }
        go_on(group);
    }

    #[test]
    fn a_group_without_faults_acknowledges_and_goes_on_after_a_restart() {
        let mut group = group();
        let before = acked(&group);
        assert!(before > Some(Index(1)), "{before:?}");
        assert!(group.nodes.iter().all(|node| node.calls.is_empty()));
        restart(&mut group, |image| image);
        group.execute(1);
        go_on(&mut group);
        assert!(before < acked(&group));
        assert!(group.nodes.iter().all(|node| node.calls.is_empty()));
        group.close();
    }

    #[test]
    #[should_panic(expected = "leader completeness")]
    fn disks_that_forget_what_was_committed_are_found() {
        restart(&mut group(), |image| {
            let mut found = image.recovered().expect("it has a hard state");
            found.entries.truncate(1);
            found.into()
        });
    }
}
