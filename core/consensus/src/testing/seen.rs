//! What a member was after its last step.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Configuration, Generation, GroupMachine, Index, Member, Phase, Position, Role, Seal,
    StateMachine, Status, Term,
};

/// A member as it was after its last step. One is made whenever a node starts.
#[derive(Clone, Debug)]
pub struct Seen {
    /// The member that it was; `None` before its first step.
    pub me: Option<Member>,
    /// The generation that it belonged to.
    pub generation: Option<Generation>,
    /// What it did.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// The leader that it followed, or itself.
    pub leader: Option<Member>,
    /// Where its log ended.
    pub last: Position,
    /// How far it knew the log to be committed.
    pub commit: Index,
    /// How far its state machine had come.
    pub applied: Index,
    /// Whether its generation went on.
    pub phase: Phase,
    /// The voters in force.
    pub configuration: Configuration,
    /// How many effects its state machine had.
    pub effects: usize,
    /// In which run of its node it was.
    pub(super) run: u32,
    /// It may not write, and goes wherever those are that may.
    pub(super) reads_only: bool,
    /// In its last step it has become another member, or has gone over to another generation.
    pub(super) is_new: bool,
    /// The seal that it was under before its last step and after it.
    pub(super) stays_sealed: Option<Seal>,
    /// The durable generation that it has discarded in this step.
    pub(super) discarded: Option<Generation>,
    /// How many of the acknowledgements of its generation it was compared with.
    pub(super) acks: usize,
    /// Commands that were acknowledged, and that it has yet to apply.
    pub(super) owed: BTreeSet<(Index, Bytes)>,
}

impl Default for Seen {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Seen {
    /// Nothing was seen yet of a node that runs for the `run`-th time.
    #[must_use]
    pub fn new(run: u32) -> Self {
        Self {
            me: None,
            generation: None,
            role: Role::Forming,
            term: Term::ZERO,
            leader: None,
            last: Position::ZERO,
            commit: Index::ZERO,
            applied: Index::ZERO,
            phase: Phase::Open,
            configuration: Configuration::default(),
            effects: 0,
            run,
            reads_only: false,
            is_new: false,
            stays_sealed: None,
            discarded: None,
            acks: 0,
            owed: BTreeSet::new(),
        }
    }

    /// Whether it led.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.role == Role::Leader
    }

    /// Whether it led the term that it leads now.
    pub(super) fn led(&self, status: &Status<'_>) -> bool {
        self.leads() && status.role == Role::Leader && self.term == status.term
    }

    /// What was committed and applied stays so.
    pub(super) fn goes_on(&self, status: &Status<'_>) {
        assert!(
            status.commit >= self.commit && status.applied >= self.applied,
            "{} goes back from commit {} and applied {} to {} and {}",
            status.me,
            self.commit,
            self.applied,
            status.commit,
            status.applied
        );
    }

    /// Up to where its log is the one that was seen.
    pub(super) fn kept_up_to<S: StateMachine>(&self, machine: &GroupMachine<S>) -> Index {
        let there = machine.entry(self.last.index).map(|entry| entry.term);
        if self.last == Position::ZERO || there == Some(self.last.term) {
            self.last.index
        } else {
            // What was committed here before was not cut.
            self.commit
        }
    }

    /// It is another member now, or one of another generation.
    pub(super) fn begins_anew(&mut self, status: &Status<'_>) {
        if self.me != Some(status.me) {
            // It has left its generation, and promised nothing in its new incarnation.
            self.term = Term::ZERO;
        }
        self.me = Some(status.me);
        self.generation = status.generation;
        self.last = Position::ZERO;
        self.commit = Index::ZERO;
        self.applied = Index::ZERO;
        self.phase = Phase::Open;
        self.acks = 0;
        self.owed.clear();
    }

    /// Its step is over.
    pub(super) fn takes_note(&mut self, status: &Status<'_>) {
        self.role = status.role;
        self.term = status.term;
        self.leader = status.leader;
        self.last = status.last;
        self.commit = status.commit;
        self.applied = status.applied;
        self.stays_sealed = status.phase.seal().and(self.phase.seal());
        self.phase = status.phase;
        if self.configuration != *status.configuration {
            self.configuration = status.configuration.clone();
        }
    }
}

/// Nothing is applied that is not committed, and nothing committed that is not in the log: so for every member, whatever
/// others tell it.
///
/// # Panics
/// Where it is not so.
pub(super) fn is_in_order(status: &Status<'_>) {
    assert!(
        status.applied <= status.commit && status.commit <= status.last.index,
        "{} has applied {}, committed {}, and its log ends at {}",
        status.me,
        status.applied,
        status.commit,
        status.last
    );
}
