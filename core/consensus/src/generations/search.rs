//! Looks for a newer generation before a restarted group serves requests.
//!
//! An operator may have recovered a group while a majority of its voters was stopped. If those
//! voters return together, they elect a leader in the old generation, and its writes would conflict
//! with the new one. The leader therefore serves nothing until it has heard from the voters that
//! could have been recovered, or until it has had time to compare the generations.

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use crate::Member;
use crate::group::state::Group;
use crate::raft::RaftPeer;

/// The time after which the search ends although a voter is missing.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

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
    pub(crate) const fn due_at(self) -> Option<Instant> {
        match self {
            Self::Until(deadline) => Some(deadline),
            Self::AwaitingLeader | Self::Complete => None,
        }
    }
}

impl Group {
    /// Ends the search once all voters are connected and no rival is, or at its deadline.
    pub(crate) fn advance_search(&mut self, now: Instant) {
        if self.search == GenerationSearch::AwaitingLeader && self.raft.leader().is_some() {
            self.search = GenerationSearch::Until(now + SEARCH_TIMEOUT);
        }
        let Some(deadline) = self.search.due_at() else {
            return;
        };
        let has_said_hello = |voter: &Member| {
            let peer = self.ctx.peers.get(&voter.peer);
            voter.peer == self.raft.me().peer || peer.is_some_and(|it| it.incarnation.is_some())
        };
        let is_rival = |peer: &RaftPeer| {
            let other = peer
                .generation
                .filter(|it| Some(*it) != self.raft.generation());
            other.is_some_and(|it| !self.generation_status.descends_from(&it))
        };
        let is_complete = self.raft.configuration().voters.iter().all(has_said_hello)
            && !self.ctx.peers.values().any(is_rival);
        if is_complete || now >= deadline || mutant!(self.config, NewerGenerationNotSought) {
            self.search = GenerationSearch::Complete;
        }
    }

    /// Returns whether a leader must delay commands and reads. A passive leader cannot seal its
    /// generation, so it waits for as long as it knows of a successor.
    pub(crate) fn is_searching(&self) -> bool {
        self.search != GenerationSearch::Complete || (self.is_passive && self.has_successor())
    }

    /// Returns whether a connected peer's generation was recovered from this member's.
    pub(crate) fn has_successor(&self) -> bool {
        let ours = self.raft.generation();
        ours.is_some() && self.handshakes.values().any(|it| it.succeeds == ours)
    }
}
