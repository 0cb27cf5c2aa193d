//! The period in which the task of `while_leader` runs.

use smalti_base::mutant;
use smalti_consensus::ids::{Generation, Term};

use crate::groups::error::Stopped;
use crate::groups::member::local::LocalMember;
use crate::groups::status::GroupStatus;
use crate::task::condition::Condition;

/// A term that this node leads. Its number can recur in another generation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LedTerm {
    generation: Generation,
    pub(super) term: Term,
}

impl LedTerm {
    /// A sealed generation retains its leader, but the leader of the active one runs the task.
    fn of(status: &GroupStatus) -> Option<Self> {
        let leads = status.is_leader() && !status.is_sealed();
        Some(Self {
            generation: status.generation.filter(|_| leads)?,
            term: status.term,
        })
    }

    /// Waits until `member` leads, and has applied the writes of its predecessors.
    pub(super) async fn next(member: &LocalMember) -> Result<Self, Stopped> {
        let mut status = member.status.subscribe();
        let started = |status: &GroupStatus| Self::of(status).filter(|_| status.is_online);
        let status = status.wait_for(|it| started(it).is_some()).await?;
        Ok(started(&status).expect("the wait ends with a term"))
    }

    /// Returns a condition that is met once `member` no longer leads this term.
    ///
    /// Safety: one condition compares the role, the generation and the term. A condition on the
    /// role would miss a quick re-election, and an isolated leader never learns of its successor.
    pub(super) fn ended(self, member: &LocalMember) -> Condition {
        if mutant!(member.settings.config, LeaderTaskOutlivesTerm) {
            return Condition::when(&member.status, |it| it.leader.is_some() && !it.is_leader());
        }
        Condition::when(&member.status, move |it| Self::of(it) != Some(self))
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;
    use smalti_consensus::driver::Role;
    use smalti_consensus::entries::Conflict;

    use super::*;

    #[test]
    fn a_leadership_ends_with_its_role_its_term_its_generation_or_a_seal() {
        let generation = |byte| Generation(Digest::from_bytes([byte; 32]));
        let leader = GroupStatus {
            generation: Some(generation(1)),
            role: Role::Leader,
            term: Term(4),
            ..GroupStatus::new()
        };
        let led = LedTerm::of(&leader);
        assert!(led.is_some_and(|it| it.term == Term(4)));
        for (role, term, byte) in [
            (Role::Follower, 4, 1),
            (Role::Leader, 5, 1),
            (Role::Leader, 4, 2),
        ] {
            let later = GroupStatus {
                generation: Some(generation(byte)),
                role,
                term: Term(term),
                ..leader.clone()
            };
            assert!(LedTerm::of(&later) != led, "{later:?}");
        }
        for (sealed, active, expected) in [(1, 2, None), (2, 1, led)] {
            let conflict = Some(Conflict {
                sealed: generation(sealed),
                active: generation(active),
            });
            let later = GroupStatus {
                conflict,
                ..leader.clone()
            };
            assert!(LedTerm::of(&later) == expected, "{later:?}");
        }
    }
}
