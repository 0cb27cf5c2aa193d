//! Counts the copies of the log, so that a node can report the loss of one.

use super::state::Group;
use crate::raft::Liveness;
use crate::{Index, Member, Redundancy};

impl Group {
    /// Returns the number of reachable replicas, including this one.
    pub(super) fn replicas(&self) -> usize {
        let has_log = self.raft.last().index > Index::ZERO;
        let reachable = self.members();
        let reachable = reachable.filter(|(_, peer)| peer.liveness != Liveness::Unreachable);
        usize::from(has_log) + reachable.count()
    }

    fn is_missing(&self, member: &Member) -> bool {
        let peer = self.ctx.peer(member);
        *member != self.raft.me() && peer.is_none_or(|it| it.liveness == Liveness::Unreachable)
    }

    /// Remembers the number of voters while failed ones are being removed. Afterwards, the
    /// configuration no longer shows that the group has lost copies.
    pub(super) fn track_failed_voters(&mut self) {
        let configuration = self.raft.configuration();
        if (configuration.change.demoted.iter()).any(|voter| self.is_missing(voter)) {
            let before = configuration.old_voters().count();
            self.voters_before_failure = self.voters_before_failure.max(before);
        } else if self.voters_before_failure > 0 && self.replicas() >= self.voters_before_failure {
            self.voters_before_failure = 0;
        }
    }

    pub(super) fn redundancy(&self) -> Redundancy {
        let replicas = self.replicas();
        let mut voters = self.raft.configuration().new_voters();
        Redundancy {
            replicas: u32::try_from(replicas).unwrap_or(u32::MAX),
            has_lost_replica: replicas < self.voters_before_failure
                || voters.any(|voter| self.is_missing(voter)),
        }
    }
}
