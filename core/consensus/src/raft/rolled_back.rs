//! Tracks voters whose store was rolled back to an earlier state. Such a voter has lost votes and
//! acknowledged entries without knowing it.

use std::collections::BTreeSet;

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::progress::Progress;
use super::state::Raft;
use crate::ids::{Member, Run};
use crate::messages::Hello;

impl Raft {
    /// Stops tracking members that no longer vote, because no quorum depends on them. Returns the
    /// voters, unless a change of them is not committed yet.
    pub(crate) fn prune_rolled_back(&mut self) -> Option<&BTreeSet<Member>> {
        let voters = &self.log.configuration().voters;
        (self.log.configured_at() <= self.commit).then(|| {
            self.rolled_back.retain(|member, _| voters.contains(member));
            voters
        })
    }

    /// Updates a leader's progress from the hello of `member`, which is in `run`. Returns whether
    /// the member's store was certainly rolled back.
    pub(crate) fn track(
        &mut self,
        now: Instant,
        member: Member,
        run: Run,
        hello: &Hello,
        is_new_run: bool,
    ) -> bool {
        let last = self.last().index;
        let commit = self.commit;
        let is_certain = self.leader_state_mut().is_some_and(|leading| {
            let is_certain = leading.joined(now, member, last, commit, run, hello);
            if is_new_run {
                leading.reconnected(member, last);
            }
            is_certain
        });
        // Safety: the rollback is remembered in later terms, or the member could vote twice in one.
        is_certain && !mutant!(self.config, SuspicionEndsWithTerm)
    }

    /// Returns a leader's progress of another `voter`, if its replies count towards a quorum.
    ///
    /// Safety: a rolled-back voter may have forgotten entries and terms, so it neither commits an
    /// entry nor confirms a read. Check quorum must agree, because a leader that can do neither
    /// would otherwise stay in office and prevent a recovery.
    pub(super) fn counted(&self, voter: &Member) -> Option<&Progress> {
        let progress = self.progress_of(voter);
        progress.filter(|it| !it.is_suspect || mutant!(self.config, RolledBackAckCounted))
    }

    /// Records that the store of `member` was rolled back.
    pub(crate) fn record_rolled_back(&mut self, member: Member) {
        // No quorum depends on a non-voter.
        if !self.configuration().is_voter(&member) {
            return;
        }
        // Safety: the member may have forgotten a later term, so its replies prove nothing. The
        // progress reveals the rollback only if this leader has met an earlier run in its term.
        if let Some(leading) = self.leader_state_mut() {
            leading.suspect(member);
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
