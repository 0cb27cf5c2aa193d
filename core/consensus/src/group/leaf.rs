//! Decides whether a reader is a *leaf*, which has no bonds with other leaves.
//!
//! A reader is trusted like any other member, so other readers may need its log or its vote. It is
//! a leaf only while it follows a leader. Otherwise, it bonds with all members. A bond requires
//! only one of its two members to want it, so these decisions do not wait for gossip.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::Group;

/// The number of maximum election timeouts for which a former leaf waits for its new bonds.
const BONDING_TIMEOUTS: u32 = 2;

/// The members with which this member bonds.
#[derive(Debug)]
pub(crate) enum Topology {
    /// The member bonds only with members that are not leaves.
    Leaf,
    /// The member has recently been a leaf, and waits for bonds with `peers` until the deadline.
    /// `peers` is `None` until the driver has reported them.
    Bonding {
        peers: Option<BTreeSet<PeerId>>,
        until: Instant,
    },
    /// The member bonds with all members.
    Mesh,
}

impl Group {
    pub(super) const fn is_leaf(&self) -> bool {
        matches!(self.topology, Topology::Leaf)
    }

    /// Returns when this member stops being a leaf, unless it hears from a leader first. The delay
    /// exceeds a normal election, so that a failover does not make all readers dial each other.
    fn leaf_until(&self) -> Option<Instant> {
        let has_leader = self.raft.follows_quiescent_leader() || self.raft.leader_state().is_some();
        // Safety: a recovery must find the best log, which another reader may have.
        (!has_leader && !mutant!(self.config, LeafWithoutLeader))
            .then(|| self.recovering.since + self.probe_delay().min(self.max_election_timeout()))
    }

    fn may_be_leaf(&self, now: Instant) -> bool {
        let (raft, config) = (&self.raft, &self.config);
        // A reader that has recovered the group leads the other readers.
        let has_duties = (raft.is_voter() || raft.leader_state().is_some() || !raft.is_observer())
            && !mutant!(config, LeafLeads);
        // The other readers may have the copies that would otherwise be reported as lost.
        let lacks_replicas = self.voters_before_failure > 0
            && self.replicas() < self.voters_before_failure
            && !mutant!(config, LeafMissesReplicas);
        let lacks_leader = self.leaf_until().is_some_and(|at| at <= now);
        self.is_reader && !(has_duties || lacks_replicas || lacks_leader)
    }

    /// Updates the topology at the end of a turn.
    pub(super) fn update_topology(&mut self, now: Instant) {
        let has_answered = |id: &PeerId| {
            let peer = self.ctx.peers.get(id);
            peer.is_some_and(|peer| peer.incarnation.is_some())
                || self.ctx.departed.iter().any(|member| member.peer == *id)
        };
        self.topology = match &self.topology {
            _ if self.may_be_leaf(now) => Topology::Leaf,
            Topology::Leaf => Topology::Bonding {
                peers: None,
                until: now + BONDING_TIMEOUTS * self.max_election_timeout(),
            },
            Topology::Bonding { peers, until }
                if now < *until
                    && !peers.as_ref().is_some_and(|it| it.iter().all(has_answered)) =>
            {
                return;
            }
            Topology::Bonding { .. } | Topology::Mesh => Topology::Mesh,
        };
    }

    /// Records the members with which the driver has started to bond.
    pub(super) fn expect_bonds(&mut self, now: Instant, expected: BTreeSet<PeerId>) {
        if let Topology::Bonding { peers, .. } = &mut self.topology {
            *peers = Some(expected);
            self.update_topology(now);
        }
    }

    /// Returns whether this member must not send recovery probes yet.
    ///
    /// Safety: a probe reaches only bonded members. A reader that probed before it had its bonds
    /// could recover from its own log, and lose acknowledged writes that another reader has.
    pub(crate) fn awaits_bonds(&self) -> bool {
        !matches!(self.topology, Topology::Mesh) && !mutant!(self.config, LeafRecoversAlone)
    }

    pub(super) fn topology_due_at(&self) -> Option<Instant> {
        match self.topology {
            Topology::Leaf => self.leaf_until(),
            Topology::Bonding { until, .. } => Some(until),
            Topology::Mesh => None,
        }
    }
}
