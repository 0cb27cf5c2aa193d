//! Durable registrations, the record of a deletion, and the tombstones for absent members.
//!
//! Creation is one step here, because the `creation` and `confirmation` models cover its races. So
//! is the commit of a deletion, because the Raft scripts cover it. Generations are numbered in the
//! order of their creation, which is also the order of their epochs.

use super::{Set, Steps, bit, breaks, gets_stuck, holds, is_large};
use crate::models::search::{Model, Step};

const DISCARDED: &str = "a member discards a generation that was not deleted";
const RECREATED: &str = "a group is created although it has not been deleted";

const MEMBERS: usize = 2;
const REGISTRARS: usize = 3;
const QUORUMS: [[usize; 2]; 3] = [[0, 1], [0, 2], [1, 2]];

/// A member or a registrar.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct DeletionNode {
    /// The generation that a member holds, or that a registrar has registered.
    generation: Option<usize>,
    /// The deletions that a member has recorded, or those in a registrar's valid tombstones.
    deleted: Set,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct DeletionState {
    members: [DeletionNode; MEMBERS],
    registrars: [DeletionNode; REGISTRARS],
    /// The generations in the tombstones of a writer without a ticket. All registrars store them.
    forged: Set,
    created: usize,
    deleted: Set,
    broken: Option<&'static str>,
}

impl DeletionState {
    /// Returns the generation that `member` holds, unless its deletion is committed.
    fn live(&self, member: usize) -> Option<usize> {
        let held = self.members[member].generation;
        held.filter(|generation| self.deleted & bit(*generation) == 0)
    }

    /// Records `deleted` on `member`, which then erases its generation if that is among them.
    fn learn(&mut self, member: usize, deleted: Set) {
        let was_live = self.live(member).is_some();
        let node = &mut self.members[member];
        node.deleted |= deleted;
        if node
            .generation
            .take_if(|it| deleted & bit(*it) != 0)
            .is_some()
            && was_live
        {
            self.broken = Some(DISCARDED);
        }
    }
}

/// The name of a step, the node that acts, and the node that it contacts.
type DeletionAction = (&'static str, usize, usize);

#[derive(Clone, Copy)]
struct Deletion {
    deletions: u32,
    records_deletion: bool,
    members_verify: bool,
    /// Whether a registration stops blocking creations once any tombstone names it.
    registrars_trust: bool,
    registrations_expire: bool,
}

const DESIGN: Deletion = Deletion {
    deletions: 2,
    records_deletion: true,
    members_verify: true,
    registrars_trust: false,
    registrations_expire: false,
};

impl Deletion {
    fn create(
        &self,
        member: usize,
        quorum: [usize; 2],
        steps: &mut Steps<'_, DeletionState, DeletionAction>,
    ) {
        let from = steps.from;
        let blocks = |registrar: &usize| {
            let DeletionNode {
                generation,
                deleted,
            } = from.registrars[*registrar];
            let trusted = if self.registrars_trust {
                deleted | from.forged
            } else {
                0
            };
            generation.is_some_and(|it| (from.members[member].deleted | trusted) & bit(it) == 0)
        };
        if from.members[member].generation.is_some() || quorum.iter().any(blocks) {
            return;
        }
        steps.fair(("create", member, quorum[0]), |next| {
            if from.created > from.deleted.count_ones() as usize {
                next.broken = Some(RECREATED);
            }
            next.members[member].generation = Some(from.created);
            for registrar in quorum {
                next.registrars[registrar].generation = Some(from.created);
            }
            next.created += 1;
        });
    }

    fn delete(&self, member: usize, generation: usize, next: &mut DeletionState) {
        next.deleted |= bit(generation);
        next.members[member].generation = None;
        if self.records_deletion {
            next.learn(member, bit(generation));
        }
    }
}

impl Model for Deletion {
    type State = DeletionState;
    type Action = DeletionAction;

    fn starts(&self) -> Vec<DeletionState> {
        vec![DeletionState::default()]
    }

    fn steps(&self, from: &DeletionState, found: &mut Vec<Step<DeletionState, DeletionAction>>) {
        let steps = &mut Steps { from, found };
        for (member, own) in from.members.iter().enumerate() {
            for quorum in QUORUMS {
                self.create(member, quorum, steps);
            }
            if let Some(generation) = from.live(member) {
                steps.fault(("forge", member, member), |next| {
                    next.forged |= bit(generation);
                });
                if from.deleted.count_ones() < self.deletions {
                    let delete = |next: &mut _| self.delete(member, generation, next);
                    steps.fault(("delete", member, member), delete);
                }
            }
            let other = 1 - member;
            steps.fair(("hello", member, other), |next| {
                let theirs = from.members[other];
                next.learn(member, theirs.deleted);
                let joined = theirs.generation.filter(|it| own.deleted & bit(*it) == 0);
                next.members[member].generation = next.members[member].generation.or(joined);
            });
            for (registrar, stored) in from.registrars.iter().enumerate() {
                steps.fair(("statement", member, registrar), |next| {
                    next.registrars[registrar].deleted |= own.deleted;
                    next.registrars[registrar].generation = stored.generation.max(own.generation);
                });
                let forged = if self.members_verify { 0 } else { from.forged };
                let learn = |next: &mut DeletionState| next.learn(member, stored.deleted | forged);
                steps.fair(("view", member, registrar), learn);
            }
        }
        for registrar in (0..REGISTRARS).filter(|_| self.registrations_expire) {
            let expire = |next: &mut DeletionState| next.registrars[registrar].generation = None;
            steps.fault(("expire", registrar, registrar), expire);
        }
    }

    fn broken_by(&self, state: &DeletionState) -> Option<&'static str> {
        state.broken
    }

    fn is_goal(&self, state: &DeletionState) -> bool {
        state.live(0).is_some() && state.live(0) == state.live(1)
    }
}

#[test]
fn absent_members_discard_exactly_the_deleted_generations() {
    holds(DESIGN);
    if is_large() {
        holds(Deletion {
            deletions: 3,
            ..DESIGN
        });
    }
}

#[test]
fn without_a_record_an_absent_member_brings_the_group_back() {
    gets_stuck(Deletion {
        records_deletion: false,
        deletions: 1,
        ..DESIGN
    });
}

#[test]
fn an_unverified_tombstone_must_erase_nothing_and_end_no_registration() {
    let model = Deletion {
        members_verify: false,
        ..DESIGN
    };
    breaks(DISCARDED, model);
    let model = Deletion {
        registrars_trust: true,
        ..DESIGN
    };
    breaks(RECREATED, model);
}

#[test]
fn a_durable_registration_must_not_expire() {
    breaks(
        RECREATED,
        Deletion {
            registrations_expire: true,
            ..DESIGN
        },
    );
}
