//! Runs the nodes of a group and reports everything that they do to the ledger.

use std::collections::BTreeMap;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use super::jobs::EventLedger;
use super::record::recorded;
use super::{Boot, Image, LastStatus, Ledger, LedgerOptions, Node, Recorded, check_index_order};
use crate::config::{LeadershipPreference, Storage};
use crate::driver::{
    CallId, Event, Input, Job, Outcome, Output, ReadError, ReadId, Rejection, StopReason,
};
use crate::entries::RETAINING_SEAL_RELEASE;
use crate::group::GroupMachine;
use crate::ids::{Member, Version};
use crate::storage::RestoreError;

/// The behaviour that a test expects of its members. It determines which checks apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberBehavior {
    /// All members follow the protocol and have compatible options.
    Compatible,
    /// All members follow the protocol, but a member may stop because its options differ.
    Misconfigured,
    /// Members may send arbitrary messages, so only checks that concern a single node apply.
    Byzantine,
}

/// The nodes of a group, and the safety checks across them.
///
/// The harness does not own the state machines, because the simulator's event loop must own them.
/// Tests outside the simulator use a [`Cluster`](super::Cluster), which makes the calls below.
///
/// For each step of a node, call [`input`](Self::input) for every input,
/// [`output`](Self::output) for every output, [`start_job`](Self::start_job) for every job, and
/// then [`begin_check`](Self::begin_check) and [`finish_check`](Self::finish_check).
///
/// # Panics
/// Every method panics if it detects a safety violation, or if a peer was never added or started.
#[derive(Debug)]
pub struct Harness {
    /// The history of the group.
    pub ledger: Ledger,
    pub(super) events: EventLedger,
    members: MemberBehavior,
    nodes: BTreeMap<PeerId, Node>,
}

impl Harness {
    /// Creates a harness without nodes.
    #[must_use]
    pub fn new(expected: LedgerOptions, members: MemberBehavior) -> Self {
        Self {
            ledger: Ledger::new(expected),
            events: EventLedger::default(),
            members,
            nodes: BTreeMap::new(),
        }
    }

    /// Changes the behaviour that is expected of the members.
    pub const fn expect(&mut self, members: MemberBehavior) {
        self.members = members;
    }

    /// Adds a node that is down and has an empty disk, unless the node exists.
    pub fn add(&mut self, peer: PeerId) -> &mut Node {
        self.nodes.entry(peer).or_default()
    }

    /// Returns a node.
    #[must_use]
    pub fn node(&self, peer: &PeerId) -> &Node {
        &self.nodes[peer]
    }

    /// Returns a node for modification.
    pub fn node_mut(&mut self, peer: &PeerId) -> &mut Node {
        self.parts(peer).0
    }

    /// Returns all nodes, including those that are down.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// Returns whether a node can create the group and is not bonded with another candidate that
    /// has a lower id.
    ///
    /// This rule stands in for the bootstrap quorum. Nodes without a bond create separate
    /// generations, which lets tests cover conflicts.
    #[must_use]
    pub fn is_first_candidate(&self, peer: &PeerId) -> bool {
        let is_candidate = |peer: &PeerId| self.nodes.get(peer).is_some_and(Node::is_candidate);
        is_candidate(peer) && !self.node(peer).bonds.range(..*peer).any(is_candidate)
    }

    /// Starts a node from the contents of its disk, and returns its state machine.
    ///
    /// # Errors
    /// Fails if the contents of the disk are incompatible with `boot`. The node stays down.
    pub fn start<S: Recorded>(
        &mut self,
        now: Instant,
        boot: Boot<S>,
    ) -> Result<GroupMachine, RestoreError> {
        self.ledger.may_discard_writes |= boot.config.recover_after.is_some()
            || boot.options.discards_on_conflict
            || boot.options.supported_release < RETAINING_SEAL_RELEASE;
        let node = self.add(boot.identity.peer);
        node.starts += 1;
        node.is_durable = boot.config.storage == Storage::Durable;
        node.may_discard_copy = boot.identity.preference == LeadershipPreference::Observer;
        node.seen = LastStatus::new(node.starts);
        let machine = boot.build(now, node.disk.image.recovered())?;
        node.disk.image.check_restored(&machine);
        Ok(machine)
    }

    /// Crashes a node. The oldest `surviving_writes` unsynced writes survive.
    ///
    /// If the crash interrupts a step, returns the calls that completed in that step. The ledger
    /// has not checked them, because it has not seen the step.
    pub fn crash(&mut self, peer: &PeerId, surviving_writes: usize) -> Vec<(Bytes, Outcome)> {
        let node = self.node_mut(peer);
        let mut crashed = std::mem::take(node);
        crashed.disk.crash(surviving_writes);
        node.disk = crashed.disk;
        if crashed.is_durable {
            crashed.events.crash(surviving_writes > 0);
            node.events = crashed.events;
        }
        node.starts = crashed.starts;
        node.is_durable = crashed.is_durable;
        crashed.ended
    }

    /// Replaces the contents of a disk with an earlier copy.
    pub fn roll_back(&mut self, peer: PeerId, image: Image) {
        if let Some(state) = image.hard_state() {
            let incarnation = state.incarnation;
            self.ledger.record_rollback(Member { peer, incarnation });
        }
        self.node_mut(&peer).disk.image = image;
    }

    /// Records an input before the state machine receives it. Only bonds, and requests from
    /// applications and operators, are relevant.
    pub fn input(&mut self, peer: &PeerId, input: &Input) {
        let (node, ledger) = self.parts(peer);
        match input {
            Input::Execute(call, command) => {
                node.calls.insert(*call, command.clone());
            }
            Input::ExecuteMany(first, commands) | Input::ExecuteInTerm(_, first, commands) => {
                let commands = commands.iter().flatten().map(Bytes::copy_from_slice);
                node.calls.extend((first.0..).map(CallId).zip(commands));
            }
            Input::Read(read, _) => {
                node.reads.insert(*read, ledger.floor());
            }
            Input::Leave | Input::LeaveBy(_) | Input::Depart => ledger.record_leaving(*peer),
            Input::ShutDownBy(_) if !node.is_durable => ledger.record_leaving(*peer),
            Input::Bonded(other, _) => {
                node.bonds.insert(*other);
            }
            Input::Unbonded(other) => {
                node.bonds.remove(other);
            }
            Input::Remove(voter) => ledger.record_removal(*voter),
            Input::Resolve(_) | Input::SetPreference(LeadershipPreference::Observer) => {
                node.may_discard_copy = true;
            }
            Input::Recover => ledger.is_recovery_requested = true,
            _ => {}
        }
    }

    /// Checks an output, and queues it on the node's disk if it is a write.
    pub fn output(&mut self, peer: &PeerId, output: &Output) {
        let members = self.members;
        let is_honest = members != MemberBehavior::Byzantine;
        let node = self.nodes.get_mut(peer).expect("the node was added");
        let ledger = &mut self.ledger;
        assert!(
            !node.is_stopped() || is_allowed_after_stop(output),
            "{peer} has stopped, but emits {output:?}"
        );
        match output {
            Output::Send(to, envelope) if is_honest => {
                ledger.check_message(*peer, node.starts, *to, envelope, node.durable());
            }
            Output::Persist(id, write) => {
                assert!(node.is_durable, "{peer} is volatile, but writes {write:?}");
                if is_honest {
                    node.disk.check_promises(*id, write);
                    self.events.check_snapshot(peer, node, write);
                    if let Some(manifest) = &write.snapshot {
                        ledger.snapshot(manifest);
                    }
                }
                node.disk.write(*id, (**write).clone());
            }
            // Such a member leaves without a seal, as it would in a restart.
            Output::Event(Event::Discarded(it)) if node.seen.created_again == Some(it.into) => {
                let is_allowed = node.may_discard_copy
                    || ledger.may_discard_writes
                    || ledger.is_overruled(&it.version.generation)
                    || !is_honest;
                assert!(
                    is_allowed && !node.is_durable,
                    "{peer} discards its stale copy without an operator"
                );
            }
            Output::Event(Event::Discarded(discarded)) if is_honest => {
                ledger.discarded(discarded);
                let generation = Some(discarded.version.generation);
                assert!(
                    !node.is_durable || discarded.commands == 0 || node.backed_up == generation,
                    "{peer} discards durable writes without a backup"
                );
                if node.is_durable || !ledger.may_discard_writes {
                    node.seen.discarded = generation;
                }
            }
            Output::Event(Event::Recovered(recovery)) if is_honest => {
                assert!(
                    !node.is_durable || (ledger.is_recovery_requested && !recovery.is_proved),
                    "{peer} recovers a durable generation without an operator"
                );
                ledger.recovered(recovery);
            }
            Output::Ended(..) => {
                for (call, outcome) in output.completions() {
                    let Some(command) = node.calls.remove(&call) else {
                        panic!("{peer} completes {call:?}, which is not pending: {outcome:?}");
                    };
                    node.ended.push((command, outcome));
                }
            }
            Output::ReadReady(read, _) | Output::ReadFailed(read, _) => {
                let Some(floor) = node.reads.remove(read) else {
                    panic!("{peer} completes {read:?}, which is not pending");
                };
                if let Output::ReadReady(_, version) = output {
                    node.ready.push((*read, *version, floor));
                }
            }
            Output::Stopped(reason) => {
                stop(node, ledger, members, reason);
                node.stopped = Some(reason.clone());
            }
            Output::Job(_, Job::WriteEvents(write)) if is_honest => {
                self.events.check_write(peer, write);
            }
            Output::Claim(claim) => node.claim = claim.clone(),
            Output::Events(status, _) => self.events.record_retention(status.first),
            Output::Send(..) | Output::Event(_) | Output::Job(..) | Output::Deleted(_) => {}
        }
    }

    /// Begins to check a step after all its outputs. Resets [`Node::seen`] if the member has
    /// changed its incarnation or generation.
    ///
    /// Until [`finish_check`](Self::finish_check), the caller can compare the state machine with
    /// `seen` to find the changes of this step.
    pub fn begin_check(&mut self, machine: &GroupMachine) {
        let status = machine.status();
        if self.members == MemberBehavior::Byzantine {
            check_index_order(&status);
        } else {
            let (node, ledger) = self.parts(&status.me.peer);
            // Before a follower switches generation, it applies the rest of its old log in order to
            // back up the resulting state. The effects of those entries belong to no generation.
            // The creator of a generation is its only voter, but may have stopped in this step.
            let has_switched = node
                .seen
                .generation
                .is_some_and(|it| Some(it) != status.generation);
            if has_switched
                && !status.configuration.is_voter(&status.me)
                && let Some(state) = node.state(machine)
            {
                node.seen.effects = recorded(state).effects().len();
            }
            ledger.begin_step(&status, &mut node.seen);
        }
    }

    /// Checks a step and updates [`Node::seen`]. Returns the reads that became ready in the step.
    pub fn finish_check(&mut self, machine: &GroupMachine) -> Vec<(ReadId, Version)> {
        let peer = machine.status().me.peer;
        let node = self.node_mut(&peer);
        let ended = std::mem::take(&mut node.ended);
        let ready = std::mem::take(&mut node.ready);
        if self.members != MemberBehavior::Byzantine {
            let mut seen = std::mem::take(&mut self.node_mut(&peer).seen);
            let disk = |peer: &PeerId| self.nodes.get(peer)?.durable();
            let state = self.nodes[&peer].state(machine).map(recorded);
            self.ledger.step(machine, state, &mut seen, disk);
            for (command, outcome) in &ended {
                self.ledger.record_outcome(&seen, command, outcome);
            }
            for (_, version, floor) in &ready {
                let state = state.expect("a read needs the state");
                self.ledger.read(machine, state, &mut seen, version, floor);
            }
            self.node_mut(&peer).seen = seen;
        }
        ready.into_iter().map(|(id, at, _)| (id, at)).collect()
    }

    /// Checks a member against the commands that were acknowledged since its last step.
    pub(super) fn check_acknowledged(&mut self, machine: &GroupMachine) {
        let peer = machine.status().me.peer;
        let mut seen = std::mem::take(&mut self.node_mut(&peer).seen);
        if let Some(state) = self.nodes[&peer].state(machine) {
            self.ledger
                .check_acknowledged(machine, recorded(state), &mut seen);
        }
        self.node_mut(&peer).seen = seen;
    }

    fn parts(&mut self, peer: &PeerId) -> (&mut Node, &mut Ledger) {
        let node = self.nodes.get_mut(peer).expect("the node was added");
        (node, &mut self.ledger)
    }
}

/// Checks that a node has a valid reason to stop, and erases its disk if it has left the group.
fn stop(node: &mut Node, ledger: &mut Ledger, members: MemberBehavior, reason: &StopReason) {
    match reason {
        StopReason::Left => {
            node.disk.erase();
            node.events = super::EventDisk::default();
            if let Some(me) = node.seen.me {
                ledger.record_left(me);
            }
        }
        // The member's last write replaces its log with the record of the deletion.
        StopReason::Deleted => node.events = super::EventDisk::default(),
        StopReason::ShutDown => {}
        StopReason::Storage(error) => assert!(
            node.disk.has_failed() || node.chunk_error.as_ref() == Some(error),
            "a node stops although its disk has not failed: {error}"
        ),
        StopReason::Snapshot(_)
        | StopReason::Differs(_)
        | StopReason::Diverged(_)
        | StopReason::HistoryConflict(_)
        | StopReason::EventsDiffer { .. } => assert!(
            members != MemberBehavior::Compatible,
            "a node stops although all members are compatible: {reason:?}"
        ),
    }
}

/// Returns whether a stopped state machine may emit `output`. It may only fail requests, and
/// store its remaining events.
fn is_allowed_after_stop(output: &Output) -> bool {
    match output {
        Output::Ended(_, outcome) => matches!(
            outcome,
            Outcome::Rejected(Rejection::Stopped) | Outcome::Unknown | Outcome::Cancelled
        ),
        Output::ReadFailed(_, error) => *error == ReadError::Stopped,
        Output::Job(_, job) => matches!(job, Job::WriteEvents(_)),
        _ => false,
    }
}
