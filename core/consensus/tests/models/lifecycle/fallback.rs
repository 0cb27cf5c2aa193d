//! Creation of one group after the only bootstrap peer has failed.
//!
//! Each node falls back at an arbitrary time, and then uses the three oldest nodes that it believes
//! to be running as its bootstrap peers. Nodes are numbered by age. A node knows all older nodes by
//! the time it falls back, because it has been in the network for 60 s. It learns of younger nodes
//! and of crashes after an arbitrary delay, which covers nodes that join later.
//!
//! A request and its reply are one step, and refusals never arrive. The model omits the rule that
//! a peer's own list needs a quorum too, so safety does not depend on it. Versions, expiry and
//! restarts are covered by `creation` and `confirmation`.

use super::{Set, Steps, bit, breaks, gets_stuck, holds, is_large, is_majority};
use crate::models::search::{Model, Step};

const SPLIT: &str = "two generations have a member";

const NODES_MAX: usize = 5;
const SEATS: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
enum FallbackPhase {
    /// The node has not started, or is still waiting for its bootstrap peer.
    #[default]
    Waiting,
    FallenBack,
    Member,
    Crashed,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct FallbackNode {
    phase: FallbackPhase,
    /// The nodes that this node ranks and believes to be running.
    ranked: Set,
    /// The nodes that have stored this node's attempt or registration.
    accepted: Set,
}

impl FallbackNode {
    const fn has_fallen_back(self) -> bool {
        matches!(
            self.phase,
            FallbackPhase::FallenBack | FallbackPhase::Member
        )
    }

    /// Returns the node's bootstrap peers.
    fn list(self) -> Set {
        let ranked = (0..NODES_MAX)
            .map(bit)
            .filter(|node| self.ranked & node != 0);
        ranked.take(SEATS).sum()
    }
}

type FallbackState = [FallbackNode; NODES_MAX];

/// The name of a step, the node, and the other node.
type FallbackAction = (&'static str, usize, usize);

#[derive(Clone, Copy)]
struct Fallback {
    nodes: usize,
    /// The nodes that try to create the group.
    candidates: Set,
    crashes_max: usize,
    /// If `false`, a node advertises its eligibility only when it falls back.
    advertises_at_start: bool,
    /// If `false`, a majority of the bootstrap peers is a quorum.
    requires_all: bool,
    skips_crashed: bool,
    /// R4: a node skips a node that is running.
    r4_partition: bool,
}

const DESIGN: Fallback = Fallback {
    nodes: 4,
    candidates: 0b1001,
    crashes_max: 1,
    advertises_at_start: true,
    requires_all: true,
    skips_crashed: true,
    r4_partition: false,
};

impl Fallback {
    fn count(state: &FallbackState, phase: FallbackPhase) -> usize {
        state.iter().filter(|node| node.phase == phase).count()
    }

    /// Adds the steps in which node `i` changes its view of node `j`.
    fn rank(&self, i: usize, j: usize, steps: &mut Steps<'_, FallbackState, FallbackAction>) {
        let other = steps.from[j];
        let skip = |next: &mut FallbackState| next[i].ranked &= !bit(j);
        if other.phase == FallbackPhase::Crashed {
            if self.skips_crashed {
                steps.fair(("skip", i, j), skip);
            }
            return;
        }
        if self.advertises_at_start || other.has_fallen_back() {
            steps.fair(("learn", i, j), |next| next[i].ranked |= bit(j));
        }
        if self.r4_partition && i != j {
            steps.fault(("suspect", i, j), skip);
        }
    }

    fn create(&self, i: usize, steps: &mut Steps<'_, FallbackState, FallbackAction>) {
        let state = *steps.from;
        let node = state[i];
        let list = node.list();
        // A peer that is still waiting for its own bootstrap peer does not count.
        for p in (0..self.nodes).filter(|p| list & bit(*p) != 0 && state[*p].has_fallen_back()) {
            let is_free = (0..self.nodes).all(|j| j == i || state[j].accepted & bit(p) == 0);
            if is_free || node.phase == FallbackPhase::Member {
                steps.fair(("register", i, p), |next| next[i].accepted |= bit(p));
            }
        }
        if node.phase == FallbackPhase::FallenBack {
            steps.fair(("withdraw", i, i), |next| next[i].accepted = 0);
            let has_quorum = if self.requires_all {
                node.accepted & list == list
            } else {
                is_majority(node.accepted, list)
            };
            if has_quorum {
                steps.fair(("create", i, i), |next| {
                    next[i].phase = FallbackPhase::Member;
                });
            }
        }
    }
}

impl Model for Fallback {
    type State = FallbackState;
    type Action = FallbackAction;

    fn starts(&self) -> Vec<FallbackState> {
        vec![FallbackState::default()]
    }

    fn steps(&self, from: &FallbackState, found: &mut Vec<Step<FallbackState, FallbackAction>>) {
        let steps = &mut Steps { from, found };
        let may_crash = Self::count(from, FallbackPhase::Crashed) < self.crashes_max;
        for (i, node) in from.iter().enumerate().take(self.nodes) {
            let is_candidate = self.candidates & bit(i) != 0;
            if node.phase == FallbackPhase::Waiting {
                let older = if self.advertises_at_start {
                    bit(i) - 1
                } else {
                    0
                };
                steps.fair(("fall back", i, i), |next| {
                    next[i].phase = FallbackPhase::FallenBack;
                    next[i].ranked = older | bit(i);
                });
            }
            if is_candidate && node.has_fallen_back() {
                (0..self.nodes).for_each(|j| self.rank(i, j, steps));
                self.create(i, steps);
            }
            // The rows of a crashed node end immediately, because they would only delay creation.
            if may_crash {
                steps.fault(("crash", i, i), |next| {
                    next[i] = FallbackNode {
                        phase: FallbackPhase::Crashed,
                        ..FallbackNode::default()
                    };
                });
            }
        }
    }

    fn broken_by(&self, state: &FallbackState) -> Option<&'static str> {
        (Self::count(state, FallbackPhase::Member) > 1).then_some(SPLIT)
    }

    fn is_goal(&self, state: &FallbackState) -> bool {
        let mut candidates = (0..self.nodes).filter(|i| self.candidates & bit(*i) != 0);
        Self::count(state, FallbackPhase::Member) > 0
            || candidates.all(|i| state[i].phase == FallbackPhase::Crashed)
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn the_fallback_creates_one_generation() {
    // Every pair of candidates, with up to two crashes. A third crash could remove all peers that
    // know the group, which is R1.
    let nodes = if is_large() { NODES_MAX } else { DESIGN.nodes };
    for candidates in (0..bit(nodes)).filter(|set| set.count_ones() == 2) {
        holds(Fallback {
            nodes,
            candidates,
            crashes_max: 2,
            ..DESIGN
        });
    }
}

#[test]
fn advertising_only_at_the_fallback_splits_a_group_without_any_fault() {
    breaks(
        SPLIT,
        Fallback {
            advertises_at_start: false,
            crashes_max: 0,
            ..DESIGN
        },
    );
}

#[test]
fn a_majority_of_the_ranked_nodes_splits_a_group() {
    breaks(
        SPLIT,
        Fallback {
            requires_all: false,
            ..DESIGN
        },
    );
}

#[test]
fn a_crashed_node_blocks_the_fallback_unless_it_is_skipped() {
    gets_stuck(Fallback {
        skips_crashed: false,
        ..DESIGN
    });
}

#[test]
fn a_partition_can_split_a_group_in_the_fallback() {
    breaks(
        SPLIT,
        Fallback {
            r4_partition: true,
            ..DESIGN
        },
    );
}
