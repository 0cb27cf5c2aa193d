//! The status and the events of a group, which its worker publishes and its handles read.

pub(crate) mod commands;
pub(super) mod event;
pub(super) mod generation_changes;
pub(super) mod health;
pub(crate) mod metrics;

use std::ops::RangeInclusive;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_consensus::bonds::{BondInfo, BondState};
use smalti_consensus::creation::Waiting;
use smalti_consensus::driver::{MemberFlags, Redundancy, Role, Status};
use smalti_consensus::entries::Conflict;
use smalti_consensus::event_log::EventRange;
use smalti_consensus::ids::{Generation, Index, Position, Term, Version};

use super::admin::operation::OperationRefused;
use super::error::Stopped;

/// An inclusive range of log indexes.
pub type IndexRange = RangeInclusive<Index>;

/// A snapshot of a node's status in a group, returned by
/// [`status`](crate::groups::GroupAdmin::status).
///
/// # Examples
/// ```no_run
/// # fn example(group: smalti::Group) {
/// let status = group.status();
/// println!("{:?} in term {}, applied index {}", status.role, status.term, status.applied);
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The generation that the node belongs to, or `None` while the node is looking for one.
    pub generation: Option<Generation>,
    /// The node's Raft role.
    pub role: Role,
    /// The latest term that the node has seen.
    pub term: Term,
    /// The leader that the node knows, which may be the node itself.
    pub leader: Option<PeerId>,
    /// The voters according to this node's log, in ascending order. While the voters are changing,
    /// these are the previous voters.
    pub voters: Arc<[PeerId]>,
    /// The position of the last entry in the node's log.
    pub last: Position,
    /// The index at which the log of a [suspended](MemberFlags::is_suspended) member ended before
    /// the damage. The member has discarded its entries from the first damaged one onwards.
    pub last_before_damage: Option<Index>,
    /// The index of the first entry in the node's log. Earlier entries are compacted into the
    /// snapshot.
    pub first_retained: Index,
    /// The highest log index that the node knows to be committed.
    pub committed: Index,
    /// The index of the last entry that the node has applied.
    pub applied: Index,
    /// The number of client commands applied in this generation. The count is equal on all members
    /// that have applied the same entries.
    pub commands: u64,
    /// See [`StateMachineReport`](metrics::StateMachineReport).
    pub(in crate::groups) highest_required_version: u32,
    pub(in crate::groups) timers: u64,
    /// Whether the node knows the leader and has caught up. To catch up, it must apply all writes
    /// that were acknowledged before it learned of that leader. A node that has just joined also
    /// stays offline while it [waits to become a voter](MemberFlags::awaits_vote).
    pub is_online: bool,
    /// Further conditions of the node, such as whether it is passive or has damaged data.
    pub flags: MemberFlags,
    /// The number of values in a collection that this node
    /// [cannot decode](crate::collections::UndecodableValue). While there are any, the node is
    /// offline and `applied` does not advance, although the node still replicates and votes.
    pub undecodable_values: u64,
    /// The offsets of the retained events that this node lacks, in ascending order. While there are
    /// any, the node is offline and fetches them from other members. It still votes, and serves its
    /// other events. See [`declare_events_lost`](crate::groups::GroupAdmin::declare_events_lost).
    pub missing_events: Vec<std::ops::Range<u64>>,
    /// Whether the node has been online at any time since it joined.
    pub(crate) has_been_online: bool,
    /// The number of reachable nodes that store the log and may write, including this node. A
    /// reader normally has no bonds with other readers, and then does not count them. In a durable
    /// group, a member without a data directory does not count.
    pub replicas: u32,
    /// Whether a voter is unreachable, or has failed and was removed without a replacement.
    pub has_lost_replica: bool,
    /// The number of [generation changes](crate::groups::GroupAdmin::take_generation_changes) since
    /// the node joined, which is also the sequence number of the latest change.
    pub generation_changes: u64,
    /// The version of the rules with which the group applies its log. A new release takes effect
    /// only when an operation needs it, and once all members support it.
    pub release: u16,
    /// The unreachable or [suspended](MemberFlags::is_suspended) peers, if the group [has lost its
    /// quorum](crate::groups::GroupEvent::QuorumLost). The list is empty if the missing voters have
    /// left or lost their data.
    pub quorum_lost: Option<Arc<[PeerId]>>,
    /// The conflict between two generations of the group, until an operator calls
    /// [`resolve`](crate::groups::GroupAdmin::resolve). One generation stays active, and the other
    /// is sealed. Members of the active generation report the conflict only while they are
    /// connected to a member of the sealed generation.
    pub conflict: Option<Conflict>,
    /// The log index at which this node's state or events were last found to differ from those of a
    /// voter. Reads on this node may then return other results than reads on the other members.
    ///
    /// This is `None` again once a majority of the voters agrees with this node, and after a
    /// restart. Members compare their states only when they take a snapshot.
    ///
    /// Only members with the same version compare their states. Detection takes up to 16,384 log
    /// entries by default, so an idle group compares nothing. A state above 1 MiB takes up to
    /// 32,768 entries per MiB, which limits the cost of the comparison. A restarted member reports
    /// nothing until the next comparison.
    ///
    /// Strings and byte strings are compared exactly, so do not store the JSON of a `HashMap` in
    /// the state. The comparison misses these differences:
    ///
    /// - Another order of any collection, including a `Vec` or a tuple.
    /// - An entry of a map whose value is `None` or `()`.
    /// - State that the snapshot omits, or that is equal again at the next snapshot.
    /// - Any difference in a custom [`Snapshot`](crate::groups::Snapshot) that is not canonical.
    pub diverged_at: Option<Index>,
    /// The reason why the node can neither join nor create the group, or why its generation is not
    /// confirmed or [was replaced](Waiting::CreatedAgain).
    pub waiting: Option<Waiting>,
    /// The reason why the group has stopped on this node, or `None` while it is running.
    pub stopped: Option<Stopped>,
}

/// The source of a request to force a recovery.
#[derive(Clone, Copy)]
pub(in crate::groups) enum RecoveryOrigin {
    Handle,
    /// A remote admin command.
    Operator,
}

impl GroupStatus {
    pub(in crate::groups) fn new() -> Self {
        Self {
            generation: None,
            role: Role::Forming,
            term: Term::ZERO,
            leader: None,
            voters: Arc::new([]),
            last: Position::ZERO,
            last_before_damage: None,
            first_retained: Index::ZERO.next(),
            committed: Index::ZERO,
            applied: Index::ZERO,
            commands: 0,
            highest_required_version: 0,
            timers: 0,
            undecodable_values: 0,
            missing_events: Vec::new(),
            is_online: false,
            flags: MemberFlags::default(),
            has_been_online: false,
            replicas: 0,
            has_lost_replica: false,
            generation_changes: 0,
            release: 0,
            quorum_lost: None,
            conflict: None,
            diverged_at: None,
            waiting: None,
            stopped: None,
        }
    }

    /// Returns the status that follows this one.
    pub(in crate::groups) fn updated(
        &self,
        status: &Status<'_>,
        redundancy: Redundancy,
        waiting: Option<Waiting>,
    ) -> Self {
        let leader = status.leader.map(|leader| leader.peer);
        let voters = || status.configuration.old_voters().map(|voter| voter.peer);
        let voters = if voters().eq(self.voters.iter().copied()) {
            self.voters.clone()
        } else {
            voters().collect()
        };
        Self {
            generation: status.generation,
            role: status.role,
            term: status.term,
            leader,
            voters,
            last: status.last,
            last_before_damage: status.last_before_damage,
            first_retained: status.first_retained,
            committed: status.commit,
            applied: status.applied,
            commands: status.commands,
            highest_required_version: status.highest_required_version,
            timers: status.timers,
            is_online: status.flags.is_ready,
            flags: status.flags,
            undecodable_values: 0,
            missing_events: status
                .missing_events
                .iter()
                .map(EventRange::offsets)
                .collect(),
            has_been_online: self.has_been_online || status.flags.is_ready,
            replicas: redundancy.replicas,
            has_lost_replica: redundancy.has_lost_replica,
            generation_changes: self.generation_changes,
            release: status.release,
            quorum_lost: status
                .quorum_loss
                .map(|stalled| stalled.missing.iter().map(|it| it.peer).collect()),
            conflict: status.conflict,
            diverged_at: status.diverged_at,
            waiting,
            stopped: None,
        }
    }

    /// Returns the final status of a group that has stopped.
    pub(in crate::groups) fn after_stop(&self, reason: Stopped) -> Self {
        let mut flags = self.flags;
        flags.is_current = false;
        flags.is_ready = false;
        flags.awaits_vote = false;
        Self {
            role: Role::Stopped,
            leader: None,
            is_online: false,
            flags,
            quorum_lost: None,
            conflict: None,
            diverged_at: None,
            missing_events: Vec::new(),
            waiting: None,
            stopped: Some(reason),
            ..self.clone()
        }
    }

    /// Returns the indexes of the entries in the node's log. The range is empty if the log is
    /// empty.
    #[must_use]
    pub const fn log(&self) -> IndexRange {
        self.first_retained..=self.last.index
    }

    /// Returns whether the node knows a leader and has not detected a loss of quorum. The result
    /// is `false` during an election, and if the group is forming or has stopped on this node.
    #[must_use]
    pub const fn has_quorum(&self) -> bool {
        self.leader.is_some() && self.quorum_lost.is_none()
    }

    /// Returns whether some of the node's stored data is known to be damaged, and not repaired yet.
    #[must_use]
    pub const fn is_damaged(&self) -> bool {
        self.flags.is_suspended || self.flags.is_repairing || !self.missing_events.is_empty()
    }

    /// Returns whether this node belongs to the sealed generation of a
    /// [conflict](Self::conflict), and therefore rejects commands and strong queries.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.conflict
            .is_some_and(|it| Some(it.sealed) == self.generation)
    }

    /// Returns the generation that has replaced this node's stale copy.
    pub(in crate::groups) const fn created_again(&self) -> Option<Generation> {
        match self.waiting {
            Some(Waiting::CreatedAgain { generation, .. }) => Some(generation),
            _ => None,
        }
    }

    /// Returns whether a recovery from this node's copy would outrank the writes of the current
    /// generation. That of a sealed copy would remain sealed.
    pub(in crate::groups) fn would_displace(&self) -> bool {
        matches!(
            self.waiting,
            Some(Waiting::CreatedAgain {
                has_writes: true,
                ..
            })
        ) && !self.is_sealed()
    }

    /// Checks that this node can force a recovery.
    ///
    /// The preconditions differ by `origin`. An operator can recover only a group that reports a
    /// lost quorum. A handle can also recover one that has no leader, or that waits.
    pub(in crate::groups) fn check_recover(
        &self,
        origin: RecoveryOrigin,
    ) -> Result<(), OperationRefused> {
        let is_needed = match origin {
            RecoveryOrigin::Operator => self.quorum_lost.is_some(),
            RecoveryOrigin::Handle if self.generation.is_none() || self.stopped.is_some() => {
                return Err(OperationRefused::NotAMember);
            }
            // The existence of a leader is not sufficient to refuse the request. A group also has a
            // leader while an automatic recovery is waiting for confirmation, and the application
            // may force that recovery.
            RecoveryOrigin::Handle => !self.has_quorum() || self.waiting.is_some(),
        };
        if self.would_displace() {
            return Err(OperationRefused::InConflict);
        }
        is_needed.then_some(()).ok_or(OperationRefused::HasQuorum)
    }

    /// Checks that this node can declare the events at `offsets` lost.
    pub(in crate::groups) fn check_lost(
        &self,
        offsets: &std::ops::Range<u64>,
    ) -> Result<(), OperationRefused> {
        let mut missing = self.missing_events.iter();
        let is_missing = !offsets.is_empty()
            && missing.any(|missing| missing.start <= offsets.start && offsets.end <= missing.end);
        is_missing.then_some(()).ok_or(OperationRefused::NotMissing)
    }

    /// Checks that this member can commit a deletion of the whole group.
    pub(in crate::groups) const fn check_delete(&self) -> Result<(), OperationRefused> {
        if self.stopped.is_some() {
            Err(OperationRefused::NotAMember)
        } else if self.generation.is_none() || self.quorum_lost.is_some() {
            Err(OperationRefused::NoQuorum)
        } else if self.conflict.is_some() {
            Err(OperationRefused::InConflict)
        } else {
            Ok(())
        }
    }

    /// Checks that this node can resolve its conflict in favor of `keep`.
    pub(in crate::groups) fn check_resolve(
        &self,
        keep: Generation,
    ) -> Result<(), OperationRefused> {
        let current = self.created_again();
        if current == Some(keep) || self.conflict.and_then(|it| it.other_than(keep)).is_some() {
            Ok(())
        } else if current.is_some() || self.conflict.is_some() {
            Err(OperationRefused::NotInConflict)
        } else {
            Err(OperationRefused::NoConflict)
        }
    }

    /// Returns whether the node is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Returns the version of the node's state, or `None` if the node has not joined a generation
    /// yet.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.generation.map(|generation| Version {
            generation,
            index: self.applied,
        })
    }
}

/// A snapshot of this node's bonds in a group, ordered by peer.
///
/// A bond is an authenticated connection between two members of a group.
///
/// # Examples
/// ```no_run
/// # fn example(group: smalti::Group) {
/// for peer in group.bonds().bonded() {
///     println!("connected to {}", peer.short());
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bonds(pub(in crate::groups) Vec<Bond>);

/// The state of this node's bond with one peer in one group.
pub type Bond = BondInfo;

impl Bonds {
    /// Returns all bonds, including those that are not established.
    pub fn iter(&self) -> impl Iterator<Item = &Bond> {
        self.0.iter()
    }

    /// Returns the peers with an established bond.
    pub fn bonded(&self) -> impl Iterator<Item = PeerId> + '_ {
        let up = self.iter().filter(|bond| is_established(bond));
        up.map(|bond| bond.peer)
    }

    /// Returns the number of established bonds.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bonded().count()
    }

    /// Returns whether no bond is established.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

const fn is_established(bond: &Bond) -> bool {
    matches!(bond.state, BondState::Bonded { .. })
}
