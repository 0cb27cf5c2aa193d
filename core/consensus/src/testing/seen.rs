//! The status of a member after its last step.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::driver::{Role, Status};
use crate::entries::{Configuration, GenerationPhase, Seal};
use crate::group::GroupMachine;
use crate::ids::{Generation, Index, Member, Position, Term};

/// The status of a member after its last step. Each start of a node creates a new one.
#[derive(Clone, Debug)]
pub struct LastStatus {
    /// The member's identity, or `None` before its first step.
    pub me: Option<Member>,
    /// The member's generation.
    pub generation: Option<Generation>,
    /// The member's role.
    pub role: Role,
    /// The member's term.
    pub term: Term,
    /// The leader that the member knew, which may be the member itself.
    pub leader: Option<Member>,
    /// The position of the last log entry.
    pub last: Position,
    /// The commit index.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The phase of the generation.
    pub phase: GenerationPhase,
    /// The generation that has replaced the member's stale copy.
    pub created_again: Option<Generation>,
    /// The configuration in effect.
    pub configuration: Configuration,
    /// The number of effects that the application state machine had recorded.
    pub effects: usize,
    /// The number of the node's run.
    pub(super) run: u32,
    /// Whether the member changed its incarnation or generation in its last step.
    pub(super) is_new: bool,
    /// The seal that was in effect both before and after the last step.
    pub(super) stays_sealed: Option<Seal>,
    /// The generation that the member discarded in this step, if it had to retain its writes.
    pub(super) discarded: Option<Generation>,
    /// How many of the generation's acknowledged commands have been checked against this member.
    pub(super) acks: usize,
    /// Acknowledged commands that the member has not applied yet.
    pub(super) unapplied: BTreeSet<(Index, Bytes)>,
}

impl Default for LastStatus {
    fn default() -> Self {
        Self::new(0)
    }
}

impl LastStatus {
    /// Creates the initial status for the given run of a node.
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
            phase: GenerationPhase::Open,
            configuration: Configuration::default(),
            effects: 0,
            run,
            created_again: None,
            is_new: false,
            stays_sealed: None,
            discarded: None,
            acks: 0,
            unapplied: BTreeSet::new(),
        }
    }

    /// Returns whether the member was the leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.role == Role::Leader
    }

    /// Returns whether the member was the leader before the step and still is, in the same term.
    pub(super) fn is_still_leader(&self, status: &Status<'_>) -> bool {
        self.leads() && status.role == Role::Leader && self.term == status.term
    }

    /// Checks that the commit index and the applied index never decrease.
    pub(super) fn check_monotonic(&self, status: &Status<'_>) {
        assert!(
            status.commit >= self.commit && status.applied >= self.applied,
            "{} regresses from commit {} and applied {} to {} and {}",
            status.me,
            self.commit,
            self.applied,
            status.commit,
            status.applied
        );
    }

    /// Returns the index up to which the log is unchanged since the last step.
    pub(super) fn unchanged_up_to(&self, machine: &GroupMachine) -> Index {
        let term_at_last = machine.entry(self.last.index).map(|entry| entry.term);
        if self.last == Position::ZERO || term_at_last == Some(self.last.term) {
            self.last.index
        } else {
            // Committed entries are never truncated.
            self.commit
        }
    }

    /// Resets the status after a change of incarnation or generation.
    pub(super) fn reset(&mut self, status: &Status<'_>) {
        if self.me != Some(status.me) {
            // The member has left its generation, and its new incarnation has made no promises.
            self.term = Term::ZERO;
        }
        // A member that rejoins its generation retains its state until a newer one replaces it.
        if self.generation != status.generation {
            self.applied = Index::ZERO;
        }
        self.me = Some(status.me);
        self.generation = status.generation;
        self.last = Position::ZERO;
        self.commit = Index::ZERO;
        self.phase = GenerationPhase::Open;
        self.acks = 0;
        self.unapplied.clear();
    }

    /// Stores the status at the end of a step.
    pub(super) fn update(&mut self, status: &Status<'_>) {
        self.role = status.role;
        self.term = status.term;
        self.leader = status.leader;
        self.last = status.last;
        self.commit = status.commit;
        self.applied = status.applied;
        // One step can lift a seal, apply commands and then apply another seal.
        self.stays_sealed = self
            .phase
            .seal()
            .filter(|seal| status.phase.seal() == Some(*seal));
        self.phase = status.phase;
        self.created_again = status.created_again.map(|it| it.generation);
        if self.configuration != *status.configuration {
            self.configuration = status.configuration.clone();
        }
    }
}

/// Checks that `applied <= commit <= last`, which holds even if peers are Byzantine.
///
/// # Panics
/// Panics if the indexes are out of order.
pub(super) fn check_index_order(status: &Status<'_>) {
    assert!(
        status.applied <= status.commit && status.commit <= status.last.index,
        "{} has applied {}, committed {}, and its log ends at {}",
        status.me,
        status.applied,
        status.commit,
        status.last
    );
}
