//! Selects the rules under which the entries of a generation are applied.
//!
//! The effect of an entry must not depend on the settings of the member that applies it. The log
//! therefore records the index from which each set of rules applies.

use crate::context::Context;
use crate::entries::{Payload, Rules};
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

/// Returns the rules of a new group, which has no other member yet.
pub(crate) const fn first_rules(ctx: &Context) -> Rules {
    own_rules(ctx, ctx.capabilities.supported_release)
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
    /// Appends the rules of a leader that accepts commands, if they differ from the active rules.
    pub(super) fn update(&mut self, ctx: &mut Context, raft: &mut Raft, applied: AppliedLog<'_>) {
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
        let supported_by = |member: Member| {
            if member == ctx.me() {
                Some(ctx.capabilities.supported_release)
            } else {
                ctx.peer(&member).map(|peer| peer.supported_release)
            }
        };
        let voters = raft.configuration().voters.iter().copied();
        // Learners count too, because they would stop at an unsupported release.
        let members = voters.chain(ctx.members().map(|(member, _)| member));
        let common = members.map(supported_by).min().flatten();
        // Never lower the release, because the log may already contain entries that an earlier
        // release does not support.
        let wanted = own_rules(ctx, common.unwrap_or_default().max(active.release));
        if wanted != active {
            raft.append_own(ctx, Payload::Rules(wanted));
            self.at = raft.last();
        }
    }
}
