//! What each member was last seen to be, and what only whole clusters can show of a step.

use std::ops::Deref;

use smalti_base::id::PeerId;
use smalti_consensus::testing::{Ledger, Seen};
use smalti_consensus::{CallId, Outcome, Phase, Position, ReadId, Role, Status, Term, Version};
use smalti_sim::NodeIndex;
use smalti_sim::time::SimTime;

use super::clients::Clients;
use super::disk::Disk;
use super::driven::Driven;
use super::evidence::Evidence;
use super::recoveries::Successors;
use super::{peers, rare};
use crate::Coverage;

/// A member as it was after its last step.
#[derive(Clone, Debug)]
pub(super) struct Watch {
    seen: Seen,
    /// It has begun another life in the present step.
    pub(super) is_reborn: bool,
    pub(super) evidence: Evidence,
    /// Whether its machine has said that it stops, and whether because it has left.
    pub(super) stopped: bool,
    pub(super) left: bool,
    /// The term in which it was asked to stand for election at once.
    pub(super) handed_over: Option<Term>,
    /// From whom it last asked for a part of a snapshot.
    pub(super) fetches_from: Option<NodeIndex>,
    /// Answers of this step that are to be checked once it is over.
    pub(super) ended: Vec<(CallId, Outcome)>,
    pub(super) reads: Vec<(ReadId, Version)>,
}

impl Watch {
    /// Nothing was seen yet of a node that runs for the `run`-th time.
    pub(super) fn new(run: u32) -> Self {
        Self {
            seen: Seen::new(run),
            is_reborn: false,
            evidence: Evidence::default(),
            stopped: false,
            left: false,
            handed_over: None,
            fetches_from: None,
            ended: Vec::new(),
            reads: Vec::new(),
        }
    }

    /// What there is to know of its node once that runs anew: that it was asked to stand for election may be still on
    /// its way, and finds the same member where that has a disk.
    pub(super) fn of_next_run(&self, run: u32) -> Self {
        Self {
            handed_over: self.handed_over,
            ..Self::new(run)
        }
    }
}

impl Deref for Watch {
    type Target = Seen;

    fn deref(&self) -> &Seen {
        &self.seen
    }
}

/// What a step is compared with.
pub(super) struct Watched<'a> {
    pub(super) node: NodeIndex,
    pub(super) now: SimTime,
    pub(super) watches: &'a mut [Watch],
    pub(super) disks: &'a [Disk],
    pub(super) ledger: &'a mut Ledger,
    pub(super) successors: &'a mut Successors,
    pub(super) clients: &'a mut Clients,
    pub(super) coverage: &'a mut Coverage,
}

impl Watched<'_> {
    /// The machine of the node has made a step.
    pub(super) fn step(&mut self, machine: &Driven) {
        let number = self.node.0 as usize;
        let status = machine.status();
        let watch = &mut self.watches[number];
        if let Some(disk) = self.disks[number].durable()
            && watch.me.is_none()
        {
            disk.is_found(machine);
        }
        watch.is_reborn = watch.me.is_some_and(|me| me != status.me);
        self.ledger.meets(&status, &mut watch.seen);
        if let Some(generation) = &status.generation {
            let (state, seen) = (machine.state(), watch.effects);
            self.successors.begins(generation, self.node, state, seen);
        }
        self.evidence(machine);
        if status.generation.is_some() {
            self.notes_what_is_rare(machine, &status);
        }
        let disk = |peer: &PeerId| self.disks[peers::node(peer).0 as usize].durable();
        let watch = &mut self.watches[number];
        self.ledger.step(machine, &mut watch.seen, disk);
        watch.is_reborn = false;
        self.answers(machine);
    }

    /// Takes note of what a campaign has to come across, before the step is taken note of.
    fn notes_what_is_rare(&mut self, machine: &Driven, status: &Status<'_>) {
        let watch = &self.watches[self.node.0 as usize];
        let there = machine.entry(watch.last.index).map(|entry| entry.term);
        if status.last != watch.last
            && watch.last != Position::ZERO
            && watch.last.index >= status.kept_from
            && there != Some(watch.last.term)
        {
            self.coverage.reach(rare::TRUNCATED);
        }
        match (watch.phase, status.phase) {
            (Phase::Sealed(_), Phase::Open) => self.coverage.reach(rare::REOPENED),
            (before, now @ Phase::Sealed(_)) if before != now => {
                self.coverage.reach(rare::SEALED);
            }
            _ => {}
        }
        let is_same_term = watch.leads() && status.term == watch.term;
        if status.role == Role::Leader && !is_same_term {
            self.is_elected_in(status);
        } else if is_same_term && !matches!(status.role, Role::Leader | Role::Stopped) {
            self.coverage.reach(rare::STEPPED_DOWN);
        }
    }

    /// The member leads a term that it did not lead before.
    fn is_elected_in(&mut self, status: &Status<'_>) {
        if status.term > Term(1) && status.last.index.0 > status.commit.0 + 1 {
            self.coverage.reach(rare::TAIL_AT_ELECTION);
        }
        let handed_over = self.watches[self.node.0 as usize].handed_over;
        if handed_over.is_some_and(|term| term.next() == status.term) {
            self.coverage.reach(rare::TRANSFERRED);
        }
        let mut others = self.watches.iter();
        if others.any(|other| {
            other.leads() && other.generation == status.generation && other.term < status.term
        }) {
            self.coverage.reach(rare::TWO_LEADERS);
        }
    }

    /// Checks what the step has answered.
    fn answers(&mut self, machine: &Driven) {
        let watch = &mut self.watches[self.node.0 as usize];
        for (call, outcome) in std::mem::take(&mut watch.ended) {
            let command = self.clients.command_of(call);
            self.ledger.ended(&watch.seen, &command, &outcome);
        }
        for (read, version) in std::mem::take(&mut watch.reads) {
            let floor = self.clients.floor_of(self.node, read);
            self.ledger.read(machine, &mut watch.seen, &version, floor);
            let value = |key| machine.state().value(key);
            let (asked, leads) = ((self.node, read), watch.leads());
            self.clients
                .read_ready(asked, version, value, leads, self.now, self.coverage);
        }
    }
}
