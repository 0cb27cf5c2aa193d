//! The confirmation of a new generation, whose creation attempt may have expired.
//!
//! A bootstrap peer drops an attempt after a timeout, so that a failed creator does not block the
//! group. A slow creator can therefore create a generation after another node has done so. A
//! creator acknowledges writes only after a quorum has stored its registration and found no rival.
//!
//! Bootstrap peers do not lose their state here. The `creation` model covers that.

use super::{Set, Steps, bit, breaks, gets_stuck, holds, is_large, is_majority};
use crate::models::search::{Model, Step};

const SPLIT: &str = "two generations acknowledge writes";

#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
enum ConfirmationPhase {
    #[default]
    Looking,
    /// The node has created a generation, which rejects commands.
    Unconfirmed,
    Serving,
    /// The node has failed, or has joined the generation of another node.
    Ended,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct ConfirmationNode {
    phase: ConfirmationPhase,
    /// The peers that have accepted the attempt, and later those that have confirmed it.
    replies: Set,
}

/// A generation is identified by its creator.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct ConfirmationPeer {
    attempt: Option<u8>,
    registrations: Set,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct ConfirmationState {
    nodes: [ConfirmationNode; 3],
    peers: [ConfirmationPeer; 3],
}

/// The name of a step, the node, and the peer or the other node.
type ConfirmationAction = (&'static str, usize, usize);

#[derive(Clone, Copy)]
struct Confirmation {
    nodes: usize,
    attempts_expire: bool,
    confirms: bool,
    heeds_rivals: bool,
    requires_quorum: bool,
}

const DESIGN: Confirmation = Confirmation {
    nodes: 2,
    attempts_expire: true,
    confirms: true,
    heeds_rivals: true,
    requires_quorum: true,
};

const PEERS: Set = 0b111;

impl Confirmation {
    fn exchange(
        &self,
        i: usize,
        p: usize,
        steps: &mut Steps<'_, ConfirmationState, ConfirmationAction>,
    ) {
        let node = steps.from.nodes[i];
        let peer = steps.from.peers[p];
        let is_own = peer.attempt == Some(i as u8);
        if node.phase == ConfirmationPhase::Looking
            && peer.registrations == 0
            && peer.attempt.is_none()
        {
            steps.fair(("attempt", i, p), |next| {
                next.peers[p].attempt = Some(i as u8);
                next.nodes[i].replies |= bit(p);
            });
        }
        if is_own && self.attempts_expire {
            // The attempt of a failed node always expires eventually. The attempt of a slow node
            // may expire too.
            let has_ended = node.phase == ConfirmationPhase::Ended;
            steps.add(("expire", i, p), has_ended, |next| {
                next.peers[p].attempt = None;
            });
        }
        if node.phase == ConfirmationPhase::Unconfirmed {
            steps.fair(("register", i, p), |next| {
                next.peers[p].registrations |= bit(i);
                next.peers[p].attempt.take_if(|_| is_own);
                if peer.registrations & !bit(i) == 0 || !self.heeds_rivals {
                    next.nodes[i].replies |= bit(p);
                }
            });
        }
        if node.phase == ConfirmationPhase::Ended && peer.registrations & bit(i) != 0 {
            steps.fair(("unregister", i, p), |next| {
                next.peers[p].registrations &= !bit(i);
            });
        }
    }

    fn decide(&self, i: usize, steps: &mut Steps<'_, ConfirmationState, ConfirmationAction>) {
        let nodes = steps.from.nodes;
        let node = steps.from.nodes[i];
        let enter = |phase| {
            move |next: &mut ConfirmationState| {
                next.nodes[i] = ConfirmationNode { phase, replies: 0 }
            }
        };
        let has_quorum = is_majority(node.replies, PEERS);
        if node.phase == ConfirmationPhase::Looking {
            steps.fair(("withdraw", i, i), |next| {
                next.nodes[i].replies = 0;
                for peer in &mut next.peers {
                    peer.attempt.take_if(|creator| usize::from(*creator) == i);
                }
            });
            if has_quorum {
                let phase = if self.confirms {
                    ConfirmationPhase::Unconfirmed
                } else {
                    ConfirmationPhase::Serving
                };
                steps.fair(("create", i, i), enter(phase));
            }
        }
        if node.phase == ConfirmationPhase::Unconfirmed {
            if has_quorum || (node.replies != 0 && !self.requires_quorum) {
                steps.fair(("confirm", i, i), enter(ConfirmationPhase::Serving));
            }
            // An unconfirmed generation has no writes, so it can yield to any rival.
            for (j, rival) in nodes.iter().enumerate() {
                if rival.phase == ConfirmationPhase::Serving
                    || (rival.phase == ConfirmationPhase::Unconfirmed && j < i)
                {
                    steps.fair(("yield", i, j), enter(ConfirmationPhase::Ended));
                }
            }
        }
        // Node 0 never fails and never yields to an unconfirmed rival, so a creator always remains.
        if i > 0
            && matches!(
                node.phase,
                ConfirmationPhase::Looking | ConfirmationPhase::Unconfirmed
            )
        {
            steps.fault(("fail", i, i), enter(ConfirmationPhase::Ended));
        }
    }
}

impl Model for Confirmation {
    type State = ConfirmationState;
    type Action = ConfirmationAction;

    fn starts(&self) -> Vec<ConfirmationState> {
        vec![ConfirmationState::default()]
    }

    fn steps(
        &self,
        from: &ConfirmationState,
        found: &mut Vec<Step<ConfirmationState, ConfirmationAction>>,
    ) {
        let steps = &mut Steps { from, found };
        for i in 0..self.nodes {
            (0..from.peers.len()).for_each(|p| self.exchange(i, p, steps));
            self.decide(i, steps);
        }
    }

    fn broken_by(&self, state: &ConfirmationState) -> Option<&'static str> {
        let serving = state
            .nodes
            .iter()
            .filter(|it| it.phase == ConfirmationPhase::Serving);
        (serving.count() > 1).then_some(SPLIT)
    }

    fn is_goal(&self, state: &ConfirmationState) -> bool {
        state
            .nodes
            .iter()
            .any(|it| it.phase == ConfirmationPhase::Serving)
    }
}

#[test]
fn one_generation_serves_even_if_attempts_expire() {
    holds(DESIGN);
    if is_large() {
        holds(Confirmation { nodes: 3, ..DESIGN });
    }
}

#[test]
fn a_failed_creator_blocks_the_group_unless_its_attempt_expires() {
    gets_stuck(Confirmation {
        attempts_expire: false,
        ..DESIGN
    });
}

#[test]
fn expiry_requires_confirmation_by_a_quorum_without_rivals() {
    breaks(
        SPLIT,
        Confirmation {
            confirms: false,
            ..DESIGN
        },
    );
    breaks(
        SPLIT,
        Confirmation {
            heeds_rivals: false,
            ..DESIGN
        },
    );
    breaks(
        SPLIT,
        Confirmation {
            requires_quorum: false,
            ..DESIGN
        },
    );
}
