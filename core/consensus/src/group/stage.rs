//! The stages of a node in its group, of which it is always in exactly one.

use smalti_base::time::Instant;

use crate::driver::Claim;
use crate::entries::Configuration;
use crate::member::{GroupMember, Replacement};
use crate::node::{LeafConditions, LocalNode};
use crate::raft::{Log, Raft};
use crate::replica::Replica;

/// The stage of a node in its group.
pub(super) enum Stage {
    /// The node belongs to no generation, and has no log.
    Forming {
        /// The application's state before any command.
        replica: Box<Replica>,
        since: Instant,
    },
    /// The node votes or replicates in a generation. No other stage can change Raft.
    Member(Box<GroupMember>),
    /// The node has decided to leave its generation, and waits for the jobs that replace its state.
    Replacing(Box<Replacement>),
    /// The node has stopped. The driver can still read the stage in which it did.
    Stopped(Ending, Box<Self>),
}

/// The effect of a stop on the node's stored state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The node has shut down or failed, and retains its store.
    Halted,
    Left,
    Deleted,
}

impl Stage {
    pub(super) fn forming(now: Instant, replica: Replica) -> Self {
        Self::Forming {
            replica: Box::new(replica),
            since: now,
        }
    }

    /// Replaces the stage with one that is built from it.
    pub(super) fn change(&mut self, next: impl FnOnce(Self) -> Self) {
        let vacant = Self::forming(Instant::ZERO, self.replica().vacant());
        *self = next(std::mem::replace(self, vacant));
    }

    /// Returns the member, if it participates in its generation.
    pub(super) fn active(&self) -> Option<&GroupMember> {
        match self {
            Self::Member(member) => Some(member),
            _ => None,
        }
    }

    pub(super) fn active_mut(&mut self) -> Option<&mut GroupMember> {
        match self {
            Self::Member(member) => Some(member),
            _ => None,
        }
    }

    pub(super) fn replacement(&self) -> Option<&Replacement> {
        match self {
            Self::Replacing(replacement) => Some(replacement),
            _ => None,
        }
    }

    /// Returns the member that describes the node's log, even if it no longer participates.
    pub(super) fn member(&self) -> Option<&GroupMember> {
        match self {
            Self::Forming { .. } => None,
            Self::Member(member) => Some(member),
            Self::Replacing(replacement) => Some(replacement.former()),
            Self::Stopped(_, last) => last.member(),
        }
    }

    pub(super) fn replica(&self) -> &Replica {
        match self {
            Self::Forming { replica, .. } => replica,
            Self::Member(member) => member.replica(),
            Self::Replacing(replacement) => replacement.former().replica(),
            Self::Stopped(_, last) => last.replica(),
        }
    }

    pub(super) fn raft(&self) -> Option<&Raft> {
        self.member().map(GroupMember::raft)
    }

    pub(super) fn log(&self) -> &Log {
        self.raft().map_or(Log::empty(), Raft::log)
    }

    pub(super) fn configuration(&self) -> &Configuration {
        match self.raft() {
            Some(raft) => raft.configuration(),
            None => Log::empty().configuration(),
        }
    }

    pub(super) const fn ending(&self) -> Option<Ending> {
        match self {
            Self::Stopped(ending, _) => Some(*ending),
            _ => None,
        }
    }

    /// Returns whether the node exchanges messages with its peers.
    pub(super) const fn participates(&self) -> bool {
        matches!(self, Self::Forming { .. } | Self::Member(_))
    }

    /// Returns whether this node can create the group now.
    pub(super) fn is_candidate(&self, node: &LocalNode) -> bool {
        matches!(self, Self::Forming { .. })
            && !node.ctx.profile.is_observer()
            && node.ctx.profile.intent.stays()
            && node.handshakes.incompatible_member().is_none()
    }

    /// Reports the node's claim on the group if it has changed.
    pub(super) fn update_claim(&self, node: &mut LocalNode) {
        match self.member() {
            Some(member) => member.update_claim(node),
            None if self.is_candidate(node) => node.report_claim(Claim::Candidate),
            None => node.report_claim(Claim::None),
        }
    }

    pub(super) fn leaf_conditions(&self, node: &LocalNode) -> LeafConditions {
        match self {
            Self::Forming { since, .. } => LeafConditions {
                leaderless_at: Some(*since + node.ctx.config.max_election_timeout()),
                ..LeafConditions::default()
            },
            _ => self
                .member()
                .map_or_else(Default::default, |it| it.leaf_conditions(&node.ctx)),
        }
    }
}
