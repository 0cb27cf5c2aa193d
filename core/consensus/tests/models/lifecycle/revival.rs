//! Members that have missed a deletion, which the other nodes have since forgotten.
//!
//! Each node remembers only its latest deletion. A deletion commits in one step, because the Raft
//! scripts cover that. Origins are numbered in the order of their creation, like their epochs.

use super::{Set, Steps, bit, breaks, gets_stuck, holds, is_majority};
use crate::models::search::{Model, Step};

const ERASED: &str = "a member erases an origin whose deletion was not committed";
const REVIVED: &str = "a deleted origin serves again although no operator has recovered it";

const MEMBERS: usize = 3;
const ORIGINS: usize = 3;

#[derive(Clone, Copy, Debug, Default, Hash)]
struct RevivalNode {
    /// The origin of the node's copy.
    copy: Option<usize>,
    /// The latest deletion that the node knows of.
    record: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct RevivalState {
    nodes: [RevivalNode; MEMBERS],
    /// The voters of each origin. A voter that has erased its copy never votes again.
    voters: [Set; ORIGINS],
    created: usize,
    deleted: Set,
    recovered: Set,
    has_erased_live_copy: bool,
}

impl RevivalState {
    fn holders(&self, origin: usize) -> Set {
        let holders = (0..MEMBERS).filter(|node| self.nodes[*node].copy == Some(origin));
        holders.map(bit).sum()
    }

    fn has_quorum(&self, origin: usize) -> bool {
        is_majority(self.holders(origin), self.voters[origin])
    }

    /// Returns whether `origin` was deleted, and no operator has recovered it.
    fn is_dead(&self, origin: usize) -> bool {
        self.deleted & !self.recovered & bit(origin) != 0
    }
}

/// The name of a step, the node that acts, and the node or the nodes that it contacts.
type RevivalAction = (&'static str, usize, usize);

#[derive(Clone, Copy)]
struct Revival {
    deletion_needs_quorum: bool,
    /// Whether a node concludes from a deletion that all lower epochs were deleted too.
    compares_epochs: bool,
    can_forget: bool,
}

const DESIGN: Revival = Revival {
    deletion_needs_quorum: true,
    compares_epochs: false,
    can_forget: true,
};

impl Revival {
    fn learn(self, state: &mut RevivalState, node: usize, deleted: usize) {
        let own = &mut state.nodes[node];
        own.record = own.record.max(Some(deleted));
        let is_named = |it: &mut usize| *it == deleted || (self.compares_epochs && *it < deleted);
        if let Some(erased) = own.copy.take_if(is_named) {
            state.has_erased_live_copy |= state.deleted & bit(erased) == 0;
        }
    }

    /// Adds the steps of a node that has a copy of `origin`.
    fn use_copy(
        self,
        node: usize,
        origin: usize,
        steps: &mut Steps<'_, RevivalState, RevivalAction>,
    ) {
        let from = steps.from;
        for reached in 0..bit(MEMBERS) {
            let is_possible = reached & bit(node) != 0 && reached & !from.holders(origin) == 0;
            let commits = is_majority(reached, from.voters[origin]);
            if is_possible && (commits || !self.deletion_needs_quorum) {
                steps.fault(("delete", node, reached.into()), |next| {
                    next.deleted |= bit(origin);
                    next.recovered &= !bit(origin);
                    for member in (0..MEMBERS).filter(|it| reached & bit(*it) != 0) {
                        self.learn(next, member, origin);
                    }
                });
            }
        }
        if from.has_quorum(origin) {
            let joins = |it: &usize| {
                from.nodes[*it].copy.is_none() && from.nodes[*it].record != Some(origin)
            };
            for other in (0..MEMBERS).filter(joins) {
                steps.fair(("join", other, node), |next| {
                    next.nodes[other].copy = Some(origin);
                    next.voters[origin] |= bit(other);
                });
            }
            return;
        }
        steps.fault(("recover", node, node), |next| {
            next.voters[origin] = bit(node);
            next.recovered |= bit(origin);
        });
        if self.can_forget {
            steps.fair(("forget", node, node), |next| next.nodes[node].copy = None);
        }
    }
}

impl Model for Revival {
    type State = RevivalState;
    type Action = RevivalAction;

    fn starts(&self) -> Vec<RevivalState> {
        vec![RevivalState::default()]
    }

    fn steps(&self, from: &RevivalState, found: &mut Vec<Step<RevivalState, RevivalAction>>) {
        let steps = &mut Steps { from, found };
        for (node, own) in from.nodes.iter().enumerate() {
            match own.copy {
                Some(origin) => self.use_copy(node, origin, steps),
                // An operator can create the group even if an earlier origin still exists.
                None if from.created < ORIGINS => steps.fault(("create", node, node), |next| {
                    next.nodes[node].copy = Some(from.created);
                    next.voters[from.created] = bit(node);
                    next.created += 1;
                }),
                None => {}
            }
            for (other, theirs) in from.nodes.iter().enumerate() {
                if let Some(deleted) = theirs.record {
                    let learn = |next: &mut _| self.learn(next, node, deleted);
                    steps.fair(("hello", node, other), learn);
                }
            }
        }
    }

    fn broken_by(&self, state: &RevivalState) -> Option<&'static str> {
        let is_revived = (0..ORIGINS).any(|it| state.is_dead(it) && state.has_quorum(it));
        let erased = state.has_erased_live_copy.then_some(ERASED);
        erased.or_else(|| is_revived.then_some(REVIVED))
    }

    fn is_goal(&self, state: &RevivalState) -> bool {
        (0..ORIGINS).all(|it| !state.is_dead(it) || state.holders(it) == 0)
    }
}

#[test]
fn a_forgotten_deletion_neither_erases_nor_revives_an_origin() {
    holds(DESIGN);
}

#[test]
fn a_deletion_without_a_quorum_leaves_a_generation_that_serves() {
    let model = Revival {
        deletion_needs_quorum: false,
        ..DESIGN
    };
    breaks(REVIVED, model);
}

#[test]
fn an_epoch_does_not_prove_a_deletion() {
    let model = Revival {
        compares_epochs: true,
        ..DESIGN
    };
    breaks(ERASED, model);
}

#[test]
fn only_forget_removes_a_copy_whose_deletion_is_forgotten() {
    gets_stuck(Revival {
        can_forget: false,
        ..DESIGN
    });
}
