//! Tracks voters whose store was rolled back to an earlier state. Such a voter has lost votes and
//! acknowledged entries without knowing it.

use std::collections::BTreeSet;

use super::state::Raft;
use crate::Member;

impl Raft {
    /// Stops tracking members that no longer vote, because no quorum depends on them.
    pub(crate) fn prune_rolled_back(&mut self) {
        if self.log.configured_at() <= self.commit {
            let voters = &self.log.configuration().voters;
            self.rolled_back.retain(|member, _| voters.contains(member));
        }
    }

    /// Records that the store of `member` was rolled back.
    pub(crate) fn record_rolled_back(&mut self, member: Member) {
        // No quorum depends on a non-voter.
        if !self.configuration().is_voter(&member) {
            return;
        }
        let committed = self.log.configuration_as_of(self.commit);
        let demotions = committed.demotions_of(&member.peer);
        self.rolled_back.insert(member, demotions);
    }

    /// Returns whether a voter is known to have been rolled back, and has not been demoted since.
    pub(crate) fn is_rolled_back(&self, member: &Member) -> bool {
        let committed = self.log.configuration_as_of(self.commit);
        let is_demoted = |before: &u32| committed.demotions_of(&member.peer) != *before;
        self.rolled_back
            .get(member)
            .is_some_and(|before| !is_demoted(before))
    }

    /// Returns all rolled-back voters that have not been demoted since.
    pub(crate) fn all_rolled_back(&self) -> BTreeSet<Member> {
        let all = self.rolled_back.keys().copied();
        all.filter(|member| self.is_rolled_back(member)).collect()
    }
}
