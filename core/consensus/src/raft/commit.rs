//! Advances the leader's commit index.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::leader::LeaderState;
use super::state::{Raft, RoleState};
use crate::context::Context;
use crate::entries::Configuration;
use crate::ids::{Index, Member};

/// The number of election timeouts for which commits skip a learner that has timed out.
const LEARNER_PAUSE: u32 = 10;

impl Raft {
    /// Commits the entries that a quorum has replicated (Ongaro and Ousterhout 2014, sections 5.3
    /// and 5.4).
    pub(crate) fn advance_commit(&mut self, ctx: &Context, now: Instant) {
        let commit = self.commit;
        let own = ctx.disk.durable_last();
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        leading.backlog.settled(commit.min(own));
        let index = self.reached_by_quorum(ctx);
        if index <= commit || !self.is_from_current_term(index) {
            if let RoleState::Leader(leading) = &mut self.state {
                leading.held = None;
            }
            return;
        }
        let index = if self.configuration().voters.len() < 3 {
            self.reached_by_learners(now, index)
        } else {
            Some(index)
        };
        if let Some(index) = index {
            self.commit = index;
        }
    }

    /// Returns the highest index that a quorum has replicated. Like any other voter, the leader
    /// counts only its durable entries (Ongaro 2014, section 10.2.1). Non-voters do not count.
    fn reached_by_quorum(&self, ctx: &Context) -> Index {
        let RoleState::Leader(leading) = &self.state else {
            return Index::ZERO;
        };
        let own = if mutant!(self.config, UnsyncedEntriesCounted) {
            self.last().index
        } else {
            ctx.disk.durable_last()
        };
        let configuration =
            &self.quorum_configuration(mutant!(self.config, JointCommitByNewVoters));
        if mutant!(self.config, LearnerCounted) {
            return reached_by_any_members(leading, configuration, own);
        }
        if mutant!(self.config, CommitAwaitsEveryMember) {
            let matched = leading.progress.values().map(|it| it.matched);
            return matched.fold(own, Index::min);
        }
        Index(configuration.reached_by_quorum(|voter| {
            if *voter == self.me {
                return own.0;
            }
            self.counted(voter).map_or(0, |it| it.matched.0)
        }))
    }

    /// Returns whether the entry at `index` is from the current term. An older entry can be
    /// overwritten even if a majority has it (Ongaro and Ousterhout 2014, figure 8), so it only
    /// commits together with a later entry of the current term.
    fn is_from_current_term(&self, index: Index) -> bool {
        self.log.term_at(index) == Some(self.term) || mutant!(self.config, CommitOldTermByCount)
    }

    /// Limits `index` to the entries that the learners have replicated. Returns `None` if that
    /// leaves nothing to commit.
    ///
    /// A group with one or two voters can easily lose all of its voters, so a commit waits briefly
    /// for the caught-up learners.
    fn reached_by_learners(&mut self, now: Instant, mut index: Index) -> Option<Index> {
        let configuration = self.configuration().clone();
        let RoleState::Leader(leading) = &mut self.state else {
            return None;
        };
        let timeout = self.config.election_timeout;
        // An outgoing voter receives no entries until its removal has committed, so waiting for it
        // would always time out.
        let before = (self.log.configured_at() > self.commit)
            .then(|| self.log.configuration_as_of(self.commit));
        let is_outgoing = |member: &Member| before.is_some_and(|before| before.is_voter(member));
        let waited_for = leading.progress.iter().filter(|(member, progress)| {
            !configuration.is_voter(member)
                && !is_outgoing(member)
                && progress.caught_up_since.is_some()
                && progress.skipped_until <= now
                && !progress.is_suspect
                && now.since(progress.last_contact) < timeout
        });
        let least = waited_for.map(|(_, progress)| progress.matched).min();
        match (least.filter(|least| *least < index), &mut leading.held) {
            (None, held) => *held = None,
            // Entries that all learners have replicated need not wait for newer ones.
            (Some(least), held) => {
                let deadline = now + timeout;
                let (awaited, until) = held.get_or_insert((index, deadline));
                if least >= *awaited {
                    *awaited = index;
                    *until = deadline;
                }
                if now < *until {
                    index = least;
                } else {
                    // The lagging learners must not delay the following entries as well.
                    let awaited = *awaited;
                    *held = None;
                    for progress in leading.progress.values_mut() {
                        if progress.matched < awaited {
                            progress.caught_up_since = None;
                            progress.skipped_until = now + LEARNER_PAUSE * timeout;
                        }
                    }
                }
            }
        }
        let advances = index > self.commit && self.log.term_at(index) == Some(self.term);
        advances.then_some(index)
    }
}

/// Returns the index that a quorum-sized set of members has replicated, whether or not they vote.
/// Only a deliberate bug uses this.
fn reached_by_any_members(
    leading: &LeaderState,
    configuration: &Configuration,
    own: Index,
) -> Index {
    let mut all: Vec<Index> = leading.progress.values().map(|it| it.matched).collect();
    all.push(own);
    all.sort_unstable();
    let majority = (configuration.voters.len() / 2 + 1).min(all.len());
    all[all.len() - majority]
}
