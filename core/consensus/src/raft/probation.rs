//! Delays the promotion of members that were demoted after a failure, so that a crash loop does not
//! enlarge the quorum.
//!
//! A learner on probation may not be ready. A leadership transfer therefore continues the
//! probations. If each leader started them again, and the leadership followed the applications that
//! open and close the group, such a learner might never vote or become ready.

use std::collections::BTreeMap;

use smalti_base::time::Instant;

use super::state::Raft;
use crate::config::TIME_MAX;
use crate::context::Context;
use crate::ids::Member;
use crate::messages::Probation;

/// The number of election timeouts for which a member that was demoted must stay caught up before
/// the voter set grows to include it.
const PROBATION_TIMEOUTS: u32 = 4;

/// The end of each probation according to the previous leader.
#[derive(Clone, Debug, Default)]
pub(super) struct InheritedProbations(BTreeMap<Member, Instant>);

impl InheritedProbations {
    pub(super) fn new(now: Instant, probations: &[Probation]) -> Self {
        let end = |it: &Probation| (it.member, now + it.remaining.min(TIME_MAX));
        Self(probations.iter().map(end).collect())
    }

    /// Starts the probation of `member` again, because the member has failed.
    pub(super) fn remove(&mut self, member: &Member) {
        self.0.remove(member);
    }
}

impl Raft {
    /// Returns whether the learner `member` was demoted, and has not stayed caught up for long.
    pub(super) fn is_on_probation(&self, ctx: &Context, now: Instant, member: &Member) -> bool {
        self.demotions(ctx, member) > 0 && self.probation_end(member).is_none_or(|end| now < end)
    }

    /// Returns the probations that the next leader continues.
    pub(super) fn probations(&self, ctx: &Context, now: Instant) -> Vec<Probation> {
        let members = ctx.members().map(|(member, _)| member);
        let demoted =
            members.filter(|it| !self.configuration().is_voter(it) && self.demotions(ctx, it) > 0);
        // Liveness: a term can end before a distant learner has replied to its leader.
        let inherited = |member| {
            let leading = self.leader_state()?;
            let is_new = now.since(leading.since) < self.config.election_timeout;
            leading
                .probations
                .0
                .get(&member)
                .copied()
                .filter(|_| is_new)
        };
        let probation = |member| {
            let end = self.probation_end(&member).or_else(|| inherited(member))?;
            let remaining = end.since(now);
            Some(Probation { member, remaining })
        };
        demoted.filter_map(probation).collect()
    }

    /// Returns when a probation of `member` ends, or `None` if the member is not caught up.
    fn probation_end(&self, member: &Member) -> Option<Instant> {
        let leading = self.leader_state()?;
        let since = leading.progress.get(member)?.caught_up_since?;
        let timeout = self.config.election_timeout;
        let end = since + PROBATION_TIMEOUTS * timeout;
        // A member that has caught up later in this term has failed again since the transfer.
        let has_kept_up = since.since(leading.since) < timeout;
        let inherited = leading.probations.0.get(member).filter(|_| has_kept_up);
        Some(inherited.map_or(end, |inherited| end.min(*inherited)))
    }
}
