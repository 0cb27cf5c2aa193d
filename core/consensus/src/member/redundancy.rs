//! Counts the copies of the log, so that a node can report the loss of one.

use crate::config::Storage;
use crate::context::{Context, Liveness};
use crate::driver::Redundancy;
use crate::ids::{Index, Member, Run};
use crate::raft::Raft;

/// Remembers the number of voters while failed ones are being removed. Afterwards, the
/// configuration no longer shows that the group has lost copies.
#[derive(Default)]
pub(super) struct FailedVoters {
    /// The number of voters before a failure reduced it, until that many replicas exist again.
    voters_before: usize,
}

/// Returns the number of reachable members, including this one if it has a log.
///
/// A replica in memory does not count in a durable group, because it would hide the loss of a disk.
fn replicas(ctx: &Context, raft: &Raft) -> usize {
    let counts = |run: Run| ctx.config.storage == Storage::InMemory || run.boot > 0;
    let members = ctx.members().filter(|(_, peer)| counts(peer.run));
    let reachable = members.filter(|(_, peer)| peer.liveness != Liveness::Unreachable);
    usize::from(raft.last().index > Index::ZERO && counts(ctx.run())) + reachable.count()
}

fn is_missing(ctx: &Context, member: &Member) -> bool {
    let peer = ctx.peer(member);
    *member != ctx.me() && peer.is_none_or(|it| it.liveness == Liveness::Unreachable)
}

impl FailedVoters {
    pub(super) fn update(&mut self, ctx: &Context, raft: &Raft) {
        let configuration = raft.configuration();
        if configuration
            .change
            .demoted
            .iter()
            .any(|voter| is_missing(ctx, voter))
        {
            self.voters_before = self.voters_before.max(configuration.old_voters().count());
        } else if !self.lacks_replicas(ctx, raft) {
            self.voters_before = 0;
        }
    }

    /// Returns whether failed voters were removed without a replacement.
    pub(super) fn lacks_replicas(&self, ctx: &Context, raft: &Raft) -> bool {
        self.voters_before > 0 && replicas(ctx, raft) < self.voters_before
    }

    pub(super) fn redundancy(&self, ctx: &Context, raft: &Raft) -> Redundancy {
        let mut voters = raft.configuration().new_voters();
        Redundancy {
            replicas: u32::try_from(replicas(ctx, raft)).unwrap_or(u32::MAX),
            has_lost_replica: self.lacks_replicas(ctx, raft)
                || voters.any(|voter| is_missing(ctx, voter)),
        }
    }
}
