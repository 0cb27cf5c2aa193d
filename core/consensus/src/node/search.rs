//! Looks for a newer generation before a restarted group serves requests.
//!
//! An operator may have recovered a group while a majority of its voters was stopped. If those
//! voters return together, they elect a leader in the old generation, and its writes would conflict
//! with the new one. The leader therefore serves nothing until it has heard from the voters that
//! could have been recovered, or until it has had time to compare the generations.

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use crate::context::{Context, RaftPeer};
use crate::ids::Member;
use crate::raft::Raft;
use crate::replica::ConflictState;

/// The time for which a restarted member waits to hear from the other members.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of a member's search, which happens once in each run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GenerationSearch {
    /// The member has had no leader yet. The timeout must not start earlier, because a node that
    /// cannot reach a quorum may be unable to reach the newer generation too.
    AwaitingLeader,
    Until(Instant),
    Complete,
}

impl GenerationSearch {
    pub(super) const fn new(is_needed: bool) -> Self {
        if is_needed {
            Self::AwaitingLeader
        } else {
            Self::Complete
        }
    }

    pub(super) const fn is_complete(self) -> bool {
        matches!(self, Self::Complete)
    }

    pub(crate) const fn poll_timeout(self) -> Option<Instant> {
        match self {
            Self::Until(deadline) => Some(deadline),
            Self::AwaitingLeader | Self::Complete => None,
        }
    }

    /// Ends the search once all voters are connected and no rival is, or at its deadline.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        ctx: &Context,
        raft: &Raft,
        status: &ConflictState,
    ) {
        if *self == Self::AwaitingLeader && raft.leader().is_some() {
            *self = Self::Until(now + SEARCH_TIMEOUT);
        }
        let Self::Until(deadline) = *self else {
            return;
        };
        let has_said_hello = |voter: &Member| {
            let peer = ctx.peers.get(&voter.peer);
            voter.peer == ctx.me().peer || peer.is_some_and(|it| it.incarnation.is_some())
        };
        let is_rival = |peer: &RaftPeer| {
            let other = peer.generation.filter(|it| Some(*it) != ctx.generation());
            other.is_some_and(|it| !status.descends_from(&it))
        };
        let is_complete = raft.configuration().voters.iter().all(has_said_hello)
            && !ctx.peers.values().any(is_rival);
        if is_complete || now >= deadline || mutant!(ctx.config, NewerGenerationNotSought) {
            *self = Self::Complete;
        }
    }
}
