//! The commit index: the quorum, and what else has to be true before a leader counts on it.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::context::Context;
use super::leading::Leading;
use super::state::{Raft, State};
use crate::{Configuration, Index, Member};

/// A learner that was waited for in vain is not waited for again during so many election timeouts.
const LEARNER_PAUSE: u32 = 10;

impl Raft {
    /// Commits what a majority has (Ongaro and Ousterhout 2014, sections 5.3 and 5.4).
    pub(crate) fn advance_commit(&mut self, ctx: &Context, now: Instant) {
        let (commit, own) = (self.commit, ctx.disk.durable_last());
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        leading.backlog.settled(commit.min(own));
        let index = self.reached_by_quorum(ctx);
        if index <= commit || !self.is_of_term(index) {
            if let State::Leader(leading) = &mut self.state {
                leading.held = None;
            }
            return;
        }
        let index = if self.configuration().voters.len() < 3 {
            self.reached_by_learners(ctx, now, index)
        } else {
            Some(index)
        };
        if let Some(index) = index {
            self.commit = index;
        }
    }

    /// How far a majority of the voters has the log. The leader counts itself by what is durable, like any other
    /// (Ongaro 2014, section 10.2.1). A member that is no voter now does not count.
    fn reached_by_quorum(&self, ctx: &Context) -> Index {
        let State::Leader(leading) = &self.state else {
            return Index::ZERO;
        };
        let own = ctx.disk.durable_last();
        let configuration = &self.counted(mutant!(self.config, JointCommitByNewVoters));
        if mutant!(self.config, LearnerCounted) {
            return reached_by_anybody(leading, configuration, own);
        }
        Index(configuration.reached_by_quorum(|voter| {
            if *voter == self.me {
                return own.0;
            }
            let progress = leading.progress.get(voter);
            progress.map_or(0, |it| if it.is_suspect { 0 } else { it.matched.0 })
        }))
    }

    /// An entry of an earlier term may be on a majority and still be overwritten (Ongaro and Ousterhout 2014, figure 8):
    /// it is committed only with one of this term above it.
    fn is_of_term(&self, index: Index) -> bool {
        self.log.term_at(index) == Some(self.term) || mutant!(self.config, CommitOldTermByCount)
    }

    /// How far learners have what a quorum of one or two voters has, up to `index`: so few are easily lost. Learners that keep
    /// up are waited for, but not for long; and not those that may only read: nobody goes on from what they have. `None`
    /// where nothing is to be committed by it yet.
    fn reached_by_learners(
        &mut self,
        ctx: &Context,
        now: Instant,
        mut index: Index,
    ) -> Option<Index> {
        let configuration = self.configuration().clone();
        let State::Leader(leading) = &mut self.state else {
            return None;
        };
        let timeout = self.config.election_timeout;
        let may_write = |member: &Member| {
            let peer = ctx.peers.get(&member.peer);
            peer.is_none_or(|peer| peer.may_write)
        };
        // A voter that is being removed is sent nothing before that is committed: it would be waited for in vain.
        let before = (self.log.configured_at() > self.commit)
            .then(|| self.log.configuration_as_of(self.commit));
        let goes = |member: &Member| before.is_some_and(|before| before.is_voter(member));
        let waited_for = leading.progress.iter().filter(|(member, progress)| {
            !configuration.is_voter(member)
                && !goes(member)
                && may_write(member)
                && progress.kept_up_since.is_some()
                && progress.skipped_until <= now
                && !progress.is_suspect
                && now.since(progress.heard_at) < timeout
        });
        let least = waited_for.map(|(_, progress)| progress.matched).min();
        match (least.filter(|least| *least < index), &mut leading.held) {
            (None, held) => *held = None,
            // What all of them have by now need not wait for the rest, which is newer.
            (Some(least), held) => {
                let patience = now + timeout;
                let (awaited, until) = held.get_or_insert((index, patience));
                if least >= *awaited {
                    (*awaited, *until) = (index, patience);
                }
                if now < *until {
                    index = least;
                } else {
                    // They have not kept up, and are not to delay what comes next as well.
                    let awaited = *awaited;
                    *held = None;
                    for progress in leading.progress.values_mut() {
                        if progress.matched < awaited {
                            progress.kept_up_since = None;
                            progress.skipped_until = now + LEARNER_PAUSE * timeout;
                        }
                    }
                }
            }
        }
        let is_news = index > self.commit && self.log.term_at(index) == Some(self.term);
        is_news.then_some(index)
    }
}

/// For a deliberate bug: how far as many members have the log as make a majority, whether or not they vote.
fn reached_by_anybody(leading: &Leading, configuration: &Configuration, own: Index) -> Index {
    let mut all: Vec<Index> = leading.progress.values().map(|it| it.matched).collect();
    all.push(own);
    all.sort_unstable();
    let majority = (configuration.voters.len() / 2 + 1).min(all.len());
    all[all.len() - majority]
}
