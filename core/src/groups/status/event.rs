//! Events of a group on a node.

use smalti_base::id::PeerId;
use smalti_consensus as consensus;
use smalti_consensus::bonds::BondRefusal;
use smalti_consensus::entries::Difference;
use smalti_consensus::ids::{Generation, Index};

use super::generation_changes::GenerationChange;
use crate::groups::error::Stopped;

/// An event of a group on this node, received from [`events`](crate::groups::GroupAdmin::events).
///
/// In a durable group, an event that reports a generation change is delivered only once the change
/// is on disk, so a crash cannot undo it. The [status](crate::groups::GroupAdmin::status) may show
/// the change slightly earlier.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupEvent {
    /// A bond with a member was established, after the member proved that it has the group key.
    Bonded(PeerId),
    /// The bond with a member has ended.
    Unbonded(PeerId),
    /// A bond with a peer was refused, although the peer lists the group in its catalog entry.
    Refused(PeerId, BondRefusal),
    /// The node has joined this generation of the group.
    Joined(Generation),
    /// The node has left this generation. Either the generation was deleted while the node was
    /// down, or it lost its quorum before the node received any entry.
    LeftGeneration(Generation),
    /// The leader has changed, possibly to this node. `None` means that the node knows no leader.
    Leader(Option<PeerId>),
    /// The node has become a voter (`true`), or is no longer a voter (`false`).
    Voting(bool),
    /// The node has installed a snapshot at this index, without applying the entries before it.
    Restored(Index),
    /// The node has switched to another generation, which may lack acknowledged writes. The change
    /// is also available from
    /// [`take_generation_changes`](crate::groups::GroupAdmin::take_generation_changes).
    GenerationChanged(GenerationChange),
    /// The group has lost its quorum.
    ///
    /// Too many voters are missing to elect a leader. The group resumes when they return, or when
    /// an operator calls [`recover`](crate::groups::GroupAdmin::recover). An in-memory group also
    /// recovers once it has proof that they have failed permanently.
    QuorumLost {
        /// The generation of the group that the node belongs to.
        generation: Generation,
        /// The unreachable peers. Empty if the missing voters have left or lost their data, or if
        /// no remaining member has a log that lists the voters.
        missing: Vec<PeerId>,
    },
    /// A peer that knows the group's key has an incompatible option, so the two nodes ignore each
    /// other in this group.
    Incompatible(PeerId, Difference),
    /// A member's state or events differ from this node's, although both have applied the same
    /// entries up to this index.
    ///
    /// The event is reported once per member, and does not say which of the two is wrong. A node
    /// whose events or [canonical](crate::groups::Snapshot::CANONICAL) state differ from those of a
    /// majority stops instead. Check that `apply` is deterministic, and see
    /// [`diverged_at`](crate::groups::GroupStatus::diverged_at).
    Diverged(PeerId, Index),
    /// The group has stopped on this node.
    Stopped(Stopped),
}

impl GroupEvent {
    /// Converts an event of the consensus state machine, unless the application sees it elsewhere.
    pub(in crate::groups) fn of(event: consensus::driver::Event) -> Option<Self> {
        Some(match event {
            consensus::driver::Event::Joined(generation) => Self::Joined(generation),
            consensus::driver::Event::LeftGeneration(generation) => {
                Self::LeftGeneration(generation)
            }
            consensus::driver::Event::Leader(_, leader) => {
                Self::Leader(leader.map(|leader| leader.peer))
            }
            consensus::driver::Event::Restored(index) => Self::Restored(index),
            consensus::driver::Event::Voting(votes) => Self::Voting(votes),
            consensus::driver::Event::Discarded(it) => {
                Self::GenerationChanged(GenerationChange::of_split_brain(*it))
            }
            consensus::driver::Event::QuorumLost(stalled) => Self::QuorumLost {
                generation: stalled.generation,
                missing: stalled.missing.iter().map(|it| it.peer).collect(),
            },
            consensus::driver::Event::Recovered(it) => {
                Self::GenerationChanged(GenerationChange::of_recovery(*it))
            }
            consensus::driver::Event::Differs(peer, difference) => {
                Self::Incompatible(peer, difference)
            }
            consensus::driver::Event::Diverged(peer, index) => Self::Diverged(peer, index),
            consensus::driver::Event::Committed(_)
            | consensus::driver::Event::RestoreFailed(_)
            | consensus::driver::Event::CopyErased
            | consensus::driver::Event::Suspended(_)
            | consensus::driver::Event::LeaveRefused(_)
            | consensus::driver::Event::TransferEnded(_) => return None,
        })
    }
}
