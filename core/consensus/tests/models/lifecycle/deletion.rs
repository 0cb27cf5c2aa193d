//! Durable registrations, and the tombstones that `delete` leaves for absent members.
//!
//! Every member and bootstrap peer stores one record. A record replaces one with a lower epoch, and
//! a tombstone replaces the registration of the same epoch. Creation is one step here, because the
//! `creation` and `confirmation` models cover its races.

use super::{Set, Steps, bit, breaks, gets_stuck, holds, is_large};
use crate::models::search::{Model, Step};

const DISCARDED: &str = "a member discards a generation that no operator has deleted";
const RECREATED: &str = "a group is created although it has not been deleted";

const MEMBERS: usize = 2;
/// The quorums of the three bootstrap peers, as indexes into [`DeletionState::records`]. The
/// members come first in that array.
const QUORUMS: [[usize; 2]; 3] = [[2, 3], [2, 4], [3, 4]];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Record {
    epoch: u8,
    is_tombstone: bool,
    generation: u8,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct DeletionState {
    /// A member whose record is a registration holds the data of that generation.
    records: [Option<Record>; MEMBERS + 3],
    created: u8,
    deleted: Set,
    broken: Option<&'static str>,
}

impl DeletionState {
    /// Returns the generation that `node` holds or knows, unless an operator has deleted it.
    fn live(&self, node: usize) -> Option<u8> {
        let record = self.records[node].filter(|record| !record.is_tombstone)?;
        (self.deleted & bit(record.generation.into()) == 0).then_some(record.generation)
    }
}

/// The name of a step, the node that acts, and the node that it contacts.
type DeletionAction = (&'static str, usize, usize);

#[derive(Clone, Copy)]
struct Deletion {
    deletions: u32,
    leaves_tombstone: bool,
    raises_epoch: bool,
    registrations_expire: bool,
}

const DESIGN: Deletion = Deletion {
    deletions: 2,
    leaves_tombstone: true,
    raises_epoch: true,
    registrations_expire: false,
};

impl Deletion {
    fn create(
        &self,
        member: usize,
        [p, q]: [usize; 2],
        steps: &mut Steps<'_, DeletionState, DeletionAction>,
    ) {
        let from = steps.from;
        let known = [member, p, q].map(|node| from.records[node]);
        let latest = known.into_iter().max().flatten();
        if latest.is_some_and(|record| !record.is_tombstone) {
            return;
        }
        let record = Record {
            epoch: latest.map_or(0, |it| it.epoch + u8::from(self.raises_epoch)),
            is_tombstone: false,
            generation: from.created,
        };
        steps.fair(("create", member, p), |next| {
            if u32::from(from.created) > from.deleted.count_ones() {
                next.broken = Some(RECREATED);
            }
            next.created += 1;
            for node in [member, p, q] {
                next.records[node] = Some(record);
            }
        });
    }

    fn delete(&self, member: usize, next: &mut DeletionState) {
        let Some(record) = &mut next.records[member] else {
            return;
        };
        next.deleted |= bit(record.generation.into());
        record.is_tombstone = true;
        if !self.leaves_tombstone {
            next.records[member] = None;
            next.records[MEMBERS..].fill(None);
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
        for member in 0..MEMBERS {
            QUORUMS
                .iter()
                .for_each(|quorum| self.create(member, *quorum, steps));
            if from.live(member).is_some() && from.deleted.count_ones() < self.deletions {
                steps.fault(("delete", member, member), |next| self.delete(member, next));
            }
        }
        for (node, own) in from.records.iter().enumerate() {
            let records = from.records.iter().enumerate();
            for (source, record) in records.filter(|(_, record)| *record > own) {
                steps.fair(("learn", node, source), |next| {
                    if node < MEMBERS && from.live(node).is_some() {
                        next.broken = Some(DISCARDED);
                    }
                    next.records[node] = *record;
                });
            }
            if node >= MEMBERS && self.registrations_expire {
                steps.fault(("expire", node, node), |next| next.records[node] = None);
            }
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
            deletions: 6,
            ..DESIGN
        });
    }
}

#[test]
fn without_a_tombstone_an_absent_member_brings_the_group_back() {
    gets_stuck(Deletion {
        leaves_tombstone: false,
        deletions: 1,
        ..DESIGN
    });
}

#[test]
fn an_old_tombstone_hides_a_later_group_unless_its_epoch_is_higher() {
    breaks(
        RECREATED,
        Deletion {
            raises_epoch: false,
            ..DESIGN
        },
    );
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
