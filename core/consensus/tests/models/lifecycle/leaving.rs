//! `leave()` on the voters of a durable group, which deletes the local copy.
//!
//! The log is reduced to the set of nodes that store the latest acknowledged write. A change of
//! voters is joint: it commits when majorities of the old and of the new voters store the log.

use super::{Set, Steps, bit, breaks, holds, is_majority};
use crate::models::search::{Model, Step};

const LOST: &str = "no node stores the latest acknowledged write";
const QUORUM_LOST: &str = "leave() stops a group that had a quorum";

#[derive(Clone, Copy, Debug, Hash)]
struct LeavingState {
    voters: Set,
    running: Set,
    /// The nodes that store the latest acknowledged write.
    copies: Set,
    /// The node whose removal has been appended but not committed, if any.
    leaving: Set,
    /// The nodes that have deleted their copy.
    left: Set,
    has_lost_quorum: bool,
}

impl LeavingState {
    const fn is_quorum(&self, nodes: Set) -> bool {
        is_majority(nodes, self.voters) && is_majority(nodes, self.voters & !self.leaving)
    }

    const fn delete_copy(&mut self, node: Set) {
        self.left |= node;
        self.copies &= !node;
        self.running &= !node;
    }
}

/// The name of a step and the set of nodes concerned.
type LeavingAction = (&'static str, Set);

#[derive(Clone, Copy)]
struct Leaving {
    nodes: usize,
    /// `leave()` fails unless a majority of the remaining voters is running.
    checks_majority: bool,
    /// `leave()` deletes the copy after a timeout, whether or not the removal has committed.
    deletes_after_timeout: bool,
}

const DESIGN: Leaving = Leaving {
    nodes: 3,
    checks_majority: true,
    deletes_after_timeout: false,
};

impl Model for Leaving {
    type State = LeavingState;
    type Action = LeavingAction;

    fn starts(&self) -> Vec<LeavingState> {
        let all = bit(self.nodes) - 1;
        vec![LeavingState {
            voters: all,
            running: all,
            copies: all,
            leaving: 0,
            left: 0,
            has_lost_quorum: false,
        }]
    }

    fn steps(&self, from: &LeavingState, found: &mut Vec<Step<LeavingState, LeavingAction>>) {
        let steps = &mut Steps { from, found };
        let has_leader = from.is_quorum(from.running) && from.running & from.copies != 0;
        for node in (0..self.nodes).map(bit).filter(|it| from.left & it == 0) {
            if from.running & node == 0 {
                steps.fair(("return", node), |next| next.running |= node);
                continue;
            }
            steps.fault(("crash", node), |next| next.running &= !node);
            // This also stops a sole voter from deleting the last copy, because no majority would
            // remain.
            let retains_majority = is_majority(from.running, from.voters & !node);
            if has_leader && from.leaving == 0 && (retains_majority || !self.checks_majority) {
                steps.fault(("leave", node), |next| {
                    next.leaving = node;
                    next.has_lost_quorum = !next.is_quorum(next.running);
                });
            }
            if self.deletes_after_timeout {
                steps.fault(("time out", node), |next| next.delete_copy(node));
            }
        }
        let subsets = (0..bit(self.nodes)).filter(|nodes| nodes & !from.running == 0);
        for quorum in subsets.filter(|nodes| has_leader && from.is_quorum(*nodes)) {
            steps.fair(("commit", quorum), |next| {
                next.copies = quorum;
                next.voters &= !from.leaving;
                next.delete_copy(from.leaving);
                next.leaving = 0;
            });
        }
    }

    fn broken_by(&self, state: &LeavingState) -> Option<&'static str> {
        let lost = (state.copies == 0).then_some(LOST);
        lost.or(state.has_lost_quorum.then_some(QUORUM_LOST))
    }

    fn is_goal(&self, state: &LeavingState) -> bool {
        state.leaving == 0 && is_majority(state.running & state.copies, state.voters)
    }
}

#[test]
fn leave_neither_loses_a_write_nor_stops_the_group() {
    (1..=5).for_each(|nodes| holds(Leaving { nodes, ..DESIGN }));
}

#[test]
fn leave_must_fail_if_no_live_majority_would_remain() {
    breaks(
        QUORUM_LOST,
        Leaving {
            checks_majority: false,
            ..DESIGN
        },
    );
}

#[test]
fn leave_must_not_delete_the_copy_before_the_removal_commits() {
    breaks(
        LOST,
        Leaving {
            deletes_after_timeout: true,
            ..DESIGN
        },
    );
}
