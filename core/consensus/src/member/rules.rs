//! Selects the rules under which the entries of a generation are applied.
//!
//! The effect of an entry must not depend on the settings of the member that applies it. The log
//! therefore records the index from which each set of rules applies.

use smalti_base::mutant;

use crate::config::Storage;
use crate::context::Context;
use crate::entries::{Configuration, INITIAL_RELEASE, Payload, ReleaseBlocker, Rules};
use crate::ids::{Index, Member};
use crate::raft::Raft;
use crate::replica::AppliedLog;

/// The release to use if it is unknown which releases the voters support.
const FIRST_RELEASE: u16 = 1;

/// Returns the rules of `release` with this node's settings.
const fn own_rules(ctx: &Context, release: u16) -> Rules {
    Rules {
        requires_tickets: ctx.capabilities.requires_tickets,
        ..Rules::new(release, ctx.capabilities.machine, &ctx.config)
    }
}

/// Returns the rules of a new group. Members of the previous version may still join it.
pub(crate) fn first_rules(ctx: &Context) -> Rules {
    own_rules(ctx, ctx.capabilities.supported_release.min(INITIAL_RELEASE))
}

/// Returns the release of a group that uses `active`, and whose next entry needs `needed`. All
/// members support the releases up to `common`.
fn next_release(active: u16, needed: u16, common: u16) -> u16 {
    // Safety: a release that no entry needs would prevent a rollback without any gain. The release
    // never decreases, because the log may already contain entries that an earlier one lacks.
    needed.min(common).max(active)
}

/// Returns a voter whose release is unknown, and must be assumed to be the active one.
///
/// A disconnected durable voter must be able to return, even with an earlier version. An in-memory
/// voter does not count, because one crash would make a loser discard its writes.
fn unknown_voter(ctx: &Context, configuration: &Configuration) -> Option<Member> {
    let is_unknown = |voter: &Member| *voter != ctx.me() && ctx.peer(voter).is_none();
    let unknown = configuration.voters.iter().copied().find(is_unknown);
    unknown.filter(|_| ctx.config.storage != Storage::InMemory)
}

/// Returns a member because of which this one, if it led, would not raise the group to `release`.
pub(crate) fn release_blocker(
    ctx: &Context,
    configuration: &Configuration,
    release: u16,
) -> Option<ReleaseBlocker> {
    let mut known = ctx.peers.iter().filter(|(_, it)| it.incarnation.is_some());
    match known.find(|(_, it)| it.supported_release < release) {
        Some((peer, _)) => Some(ReleaseBlocker::TooOld(*peer)),
        None => unknown_voter(ctx, configuration).map(|it| ReleaseBlocker::Disconnected(it.peer)),
    }
}

/// Returns the rules of a generation that continues the `applied` log.
pub(super) fn recovery_rules(ctx: &Context, applied: AppliedLog<'_>) -> Rules {
    own_rules(ctx, applied.rules.map_or(FIRST_RELEASE, |it| it.release))
}

/// The last rules that this member has appended as the leader.
#[derive(Default)]
pub(super) struct RulesProposal {
    /// The term and the index of the entry.
    at: crate::ids::Position,
}

impl RulesProposal {
    /// Appends the rules of a leader, if they differ from the active rules.
    /// `needed` is the release that the leader's next entry needs. The release may remain lower, so
    /// that entry must either wait for the applied rules, or check them when it is applied.
    pub(super) fn update(
        &mut self,
        ctx: &mut Context,
        raft: &mut Raft,
        applied: AppliedLog<'_>,
        needed: u16,
    ) {
        let Some(active) = applied.rules else {
            return;
        };
        // Wait until all entries of earlier leaders have been applied, so that the active rules are
        // up to date.
        let proposed = if self.at.term == raft.term() {
            self.at.index
        } else {
            Index::ZERO
        };
        let is_applied =
            raft.log().term_at(applied.index) == Some(raft.term()) && applied.index >= proposed;
        if !raft.has_committed_in_term() || !is_applied {
            return;
        }
        let common = if unknown_voter(ctx, raft.configuration()).is_none() {
            ctx.common_release()
        } else {
            active.release
        };
        let needed = if mutant!(ctx.config, ReleaseRaisedEarly) {
            common
        } else {
            needed
        };
        let wanted = own_rules(ctx, next_release(active.release, needed, common));
        if wanted != active {
            raft.append_own(ctx, Payload::Rules(wanted));
            self.at = raft.last();
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::{Incarnation, PeerId};

    use super::*;
    use crate::context::test_samples::context;

    #[test]
    fn a_member_of_an_earlier_release_is_named() {
        let mut ctx = context();
        let old = PeerId::from_bytes([2; 32]);
        let peer = ctx.peers.entry(old).or_default();
        peer.incarnation = Some(Incarnation::from_bytes([2; 16]));
        peer.supported_release = 3;
        let blocker = |release| release_blocker(&ctx, &Configuration::default(), release);
        assert_eq!(blocker(3), None);
        assert_eq!(blocker(4), Some(ReleaseBlocker::TooOld(old)));
    }

    #[test]
    fn a_release_is_used_only_if_it_is_needed_and_supported() {
        assert_eq!(next_release(3, 3, 4), 3);
        assert_eq!(next_release(3, 4, 3), 3);
        assert_eq!(next_release(3, 4, 4), 4);
        assert_eq!(next_release(3, 4, 5), 4);
        assert_eq!(next_release(4, 3, 0), 4);
    }
}
