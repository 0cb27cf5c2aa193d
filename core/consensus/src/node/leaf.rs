//! Decides whether a reader is a *leaf*, which has no bonds with other leaves.
//!
//! A reader is trusted like a writer, so other readers may need its log or its vote. It is a leaf
//! only while it follows a leader. Otherwise, it bonds with all members. A bond requires only one
//! of its two members to want it, so these decisions do not wait for gossip.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use crate::config::Config;
use crate::context::Context;

/// The number of maximum election timeouts for which a former leaf waits for its new bonds.
const BONDING_TIMEOUTS: u32 = 2;

/// The members with which this member bonds.
#[derive(Debug)]
pub(crate) enum Topology {
    /// A writer always bonds with all members.
    Writer,
    /// The reader bonds only with members that are not leaves.
    Leaf,
    /// The reader has recently been a leaf, and waits for bonds with `peers` until the deadline.
    /// `peers` is `None` until the driver has reported them.
    Bonding {
        peers: Option<BTreeSet<PeerId>>,
        until: Instant,
    },
    /// The reader bonds with all members.
    Mesh,
}

/// The reasons for which a reader may need bonds with the other readers.
#[derive(Default)]
pub(crate) struct LeafConditions {
    /// Whether the reader votes or leads, for example because it has recovered the group.
    pub(crate) has_duties: bool,
    /// Whether the group has lost copies, which the other readers may have.
    pub(crate) lacks_replicas: bool,
    /// The time at which the reader considers its leader lost, unless it hears from one first.
    pub(crate) leaderless_at: Option<Instant>,
}

impl LeafConditions {
    fn leaf_until(&self, config: &Config) -> Option<Instant> {
        // Safety: a recovery must find the best log, which another reader may have.
        self.leaderless_at
            .filter(|_| !mutant!(config, LeafWithoutLeader))
    }

    fn allow_leaf(&self, now: Instant, ctx: &Context) -> bool {
        let config = &ctx.config;
        let has_duties =
            (self.has_duties || !ctx.profile.is_observer()) && !mutant!(config, LeafLeads);
        let lacks_replicas = self.lacks_replicas && !mutant!(config, LeafMissesReplicas);
        let lacks_leader = self.leaf_until(config).is_some_and(|at| at <= now);
        !(has_duties || lacks_replicas || lacks_leader)
    }
}

impl Topology {
    pub(super) const fn new(is_reader: bool) -> Self {
        if is_reader { Self::Mesh } else { Self::Writer }
    }

    pub(crate) const fn is_reader(&self) -> bool {
        !matches!(self, Self::Writer)
    }

    pub(crate) const fn is_leaf(&self) -> bool {
        matches!(self, Self::Leaf)
    }

    /// Updates the topology at the end of a turn.
    pub(crate) fn update(&mut self, now: Instant, ctx: &Context, conditions: &LeafConditions) {
        let has_answered = |id: &PeerId| {
            let peer = ctx.peers.get(id);
            peer.is_some_and(|peer| peer.incarnation.is_some())
                || ctx.departed.iter().any(|member| member.peer == *id)
        };
        *self = match &*self {
            Self::Writer => return,
            _ if conditions.allow_leaf(now, ctx) => Self::Leaf,
            Self::Leaf => Self::Bonding {
                peers: None,
                until: now + BONDING_TIMEOUTS * ctx.config.max_election_timeout(),
            },
            Self::Bonding { peers, until }
                if now < *until
                    && !peers.as_ref().is_some_and(|it| it.iter().all(has_answered)) =>
            {
                return;
            }
            Self::Bonding { .. } | Self::Mesh => Self::Mesh,
        };
    }

    /// Records the members with which the driver has started to bond. Returns whether the reader
    /// was waiting for them.
    pub(crate) fn expect_bonds(&mut self, expected: BTreeSet<PeerId>) -> bool {
        let Self::Bonding { peers, .. } = self else {
            return false;
        };
        *peers = Some(expected);
        true
    }

    /// Returns whether this member must not send recovery probes yet.
    ///
    /// Safety: a probe reaches only bonded members. A reader that probed before it had its bonds
    /// could recover from its own log, and lose acknowledged writes that another reader has.
    pub(crate) fn awaits_bonds(&self, config: &Config) -> bool {
        matches!(self, Self::Leaf | Self::Bonding { .. }) && !mutant!(config, LeafRecoversAlone)
    }

    pub(crate) fn poll_timeout(
        &self,
        config: &Config,
        conditions: impl FnOnce() -> LeafConditions,
    ) -> Option<Instant> {
        match self {
            Self::Leaf => conditions().leaf_until(config),
            Self::Bonding { until, .. } => Some(*until),
            Self::Writer | Self::Mesh => None,
        }
    }
}
