//! What a node waits for that looks for a group, and how it says so.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_consensus::{CreationRule, Difference, Role, Verdict};
use smalti_discovery::BootstrapPeer;

use super::creation::{Decision, Sought};

/// A node that waits for longer logs a warning.
const WARNS_AFTER: Duration = Duration::from_secs(10);

/// Why a node that looks for a group belongs to none yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Waiting {
    /// This bootstrap peer decides who creates the group, and cannot be reached.
    Decider(PeerId),
    /// It has started a moment ago, and first listens for members of the group that it may have forgotten, for 15 s at most.
    DeciderListens(PeerId),
    /// The group is durable, and this bootstrap peer has no data directory to keep its decision in.
    DeciderNotDurable(PeerId),
    /// The group exists. These members vote in it, and none of them has been reached.
    Members(Arc<[PeerId]>),
    /// The group has no writer left. This node looks for a member that may only read and has kept the state; after 30 s it
    /// creates the group without that.
    Readers,
    /// So many members are expected before the group is created.
    Expected(u32),
    /// This member of the group has another option than this node: one of the two is to be started anew.
    Differs(PeerId, Difference),
    /// The node at this address decides who creates the group, and it does not answer.
    DeciderAt(BootstrapPeer),
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Decider(peer) => write!(
                f,
                "bootstrap peer {} does not answer; it decides who creates the group: start it, or check its address",
                peer.short()
            ),
            Self::DeciderAt(at) => write!(
                f,
                "nobody answers at {at} who proves the network's secret; whoever does decides who creates the group: start it, or check address and secret"
            ),
            Self::DeciderListens(peer) => write!(
                f,
                "bootstrap peer {} has just started; it decides who creates the group, and first listens for existing members, for 15 s at most",
                peer.short()
            ),
            Self::DeciderNotDurable(peer) => write!(
                f,
                "the group is durable, and bootstrap peer {} keeps nothing on disk; give it a data directory, or create the group by CreationRule::Expect",
                peer.short()
            ),
            Self::Members(peers) => {
                f.write_str("the group exists, and none of its voters can be reached:")?;
                peers
                    .iter()
                    .try_for_each(|peer| write!(f, " {}", peer.short()))
            }
            Self::Readers => f.write_str(
                "the group has no writer left, and a reader is looked for that has kept its state",
            ),
            Self::Differs(peer, difference) => {
                write!(f, "node {} is in the group, and {difference}", peer.short())
            }
            Self::Expected(count) => {
                write!(f, "the group is created once {count} members are there")
            }
        }
    }
}

/// What a group waits for, and what was said of it.
#[derive(Default)]
pub(super) struct Wait {
    decision: Option<Decision>,
    /// The latest node that was found to have another option.
    differing: Option<(PeerId, Difference)>,
    since: Option<Instant>,
    what: Option<Waiting>,
    has_warned: bool,
}

impl Wait {
    pub(super) fn decided(&mut self, decision: Decision) {
        self.decision = Some(decision);
    }

    /// A node has been found to have another option.
    pub(super) fn differs(&mut self, peer: PeerId, difference: Difference) {
        if !difference.is_in_creation() {
            self.differing = Some((peer, difference));
        }
    }

    /// The peer is not connected any more.
    pub(super) fn disconnected(&mut self, peer: PeerId) {
        self.differing.take_if(|(differing, _)| *differing == peer);
    }

    /// What is waited for now. Says so where that has changed.
    pub(super) fn update(
        &mut self,
        now: Instant,
        group: GroupId,
        role: Role,
        rule: CreationRule,
    ) -> Option<Waiting> {
        let what = if role == Role::Forming {
            self.reason(rule)
        } else {
            None
        };
        if what != self.what {
            if let Some(what) = &what {
                tracing::info!(group = %group.short(), "waiting for a group: {what}");
            }
            self.since = what.is_some().then_some(now);
            self.has_warned = false;
            self.what.clone_from(&what);
        }
        what
    }

    fn reason(&self, rule: CreationRule) -> Option<Waiting> {
        if let Some((peer, difference)) = self.differing {
            return Some(Waiting::Differs(peer, difference));
        }
        if let CreationRule::Expect(count) = rule {
            return Some(Waiting::Expected(count));
        }
        let Decision { by, verdict } = self.decision.as_ref()?;
        let by = match by {
            Sought::Peer(peer) => peer,
            Sought::At(at) => return Some(Waiting::DeciderAt(at.clone())),
        };
        match verdict {
            None => Some(Waiting::Decider(*by)),
            Some(Verdict::Listening(_)) => Some(Waiting::DeciderListens(*by)),
            Some(Verdict::NotDurable) => Some(Waiting::DeciderNotDurable(*by)),
            Some(Verdict::Created(created)) => Some(Waiting::Members(
                created.voters.iter().map(|voter| voter.peer).collect(),
            )),
            Some(Verdict::Kept) => Some(Waiting::Readers),
            Some(Verdict::Nothing) => None,
        }
    }

    pub(super) fn warns_at(&self) -> Option<Instant> {
        let since = self.since.filter(|_| !self.has_warned)?;
        Some(since + WARNS_AFTER)
    }

    pub(super) fn warn_if_due(&mut self, now: Instant, group: GroupId) {
        if self.warns_at().is_some_and(|at| at <= now)
            && let Some(what) = &self.what
        {
            self.has_warned = true;
            tracing::warn!(group = %group.short(), "still waiting for a group after {WARNS_AFTER:?}: {what}");
        }
    }
}
