//! Events of a group on a node.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_consensus as consensus;
use smalti_consensus::bonds::BondRefusal;
use smalti_consensus::{Difference, Generation, Index, Position, RestoreError, Version};

use crate::groups::error::Stopped;
use crate::groups::state::adapter::state_of;
use crate::groups::state::machine::Snapshot;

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
    /// A split brain has ended, and this node's generation was discarded in favor of the other one.
    ///
    /// The node now belongs to the surviving generation. Its state was reset, and its pending
    /// commands have failed. The change is also available from
    /// [`Group::take_generation_changes`](crate::groups::Group::take_generation_changes).
    ///
    /// A [read-only](crate::groups::GroupBuilder::with_write_verifier) node also reports this event
    /// if it has had no leader for a long time and all writers belong to the other generation.
    Discarded(Arc<Discarded>),
    /// The group has lost its quorum.
    ///
    /// Too many voters are unreachable to elect a leader, and there is no proof that they have
    /// failed permanently. The group resumes when they return, or when an operator calls
    /// [`recover`](crate::groups::GroupAdmin::recover).
    QuorumLost {
        /// The generation of the group that the node belongs to.
        generation: Generation,
        /// The unreachable peers. Empty if no remaining member has a log that lists the voters.
        missing: Vec<PeerId>,
    },
    /// The group has recovered in a new generation, after too many voters failed permanently.
    ///
    /// The new generation starts from the surviving state, so acknowledged writes may be lost.
    /// Commands in flight fail with [`Unknown`](crate::groups::CommandError::Unknown). The change
    /// is also available from
    /// [`Group::take_generation_changes`](crate::groups::Group::take_generation_changes).
    Recovered(Arc<Recovery>),
    /// A peer that knows the group's key has an incompatible option, so the two nodes ignore each
    /// other in this group.
    Incompatible(PeerId, Difference),
    /// A member's state or events differ from this node's, although both have applied the same
    /// entries up to this index.
    ///
    /// This event is reported only if neither state is known to match that of a majority of the
    /// voters. Once the majority's state is known, a node with a different state stops instead.
    /// Check the memory, the disks and the application versions of the two nodes.
    Diverged(PeerId, Index),
    /// The group has stopped on this node.
    Stopped(Stopped),
}

impl GroupEvent {
    /// Converts an event of the consensus state machine, unless the application sees it elsewhere.
    pub(in crate::groups) fn of(event: consensus::Event) -> Option<Self> {
        Some(match event {
            consensus::Event::Joined(generation) => Self::Joined(generation),
            consensus::Event::LeftGeneration(generation) => Self::LeftGeneration(generation),
            consensus::Event::Leader(_, leader) => Self::Leader(leader.map(|leader| leader.peer)),
            consensus::Event::Restored(index) => Self::Restored(index),
            consensus::Event::Voting(votes) => Self::Voting(votes),
            consensus::Event::Discarded(it) => Self::Discarded(Arc::new((*it).into())),
            consensus::Event::QuorumLost(stalled) => Self::QuorumLost {
                generation: stalled.generation,
                missing: stalled.missing.iter().map(|it| it.peer).collect(),
            },
            consensus::Event::Recovered(it) => Self::Recovered(Arc::new((*it).into())),
            consensus::Event::Differs(peer, difference) => Self::Incompatible(peer, difference),
            consensus::Event::Diverged(peer, index) => Self::Diverged(peer, index),
            consensus::Event::Committed(_)
            | consensus::Event::Suspended(_)
            | consensus::Event::LeaveRefused(_)
            | consensus::Event::MovingLeadership(..)
            | consensus::Event::TransferEnded(_) => return None,
        })
    }
}

/// A generation of a group that was discarded, and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discarded {
    /// The discarded generation, and the last index that this node had applied in it.
    pub version: Version,
    /// The surviving generation.
    pub into: Generation,
    /// The number of commands that the [state](Self::state) includes.
    pub commands: u64,
    /// The total number of commands that the discarded generation applied. This exceeds `commands`
    /// if this node had not caught up when the generation was discarded. The number is a lower
    /// bound, because the generation may have resumed while this node was unreachable.
    pub total_commands: u64,
    pub(crate) chunks: Vec<Bytes>,
}

impl Discarded {
    /// Decodes the discarded state.
    ///
    /// # Errors
    /// Fails if `S` is not the [snapshot type](crate::groups::StateMachine::Snapshot) of the
    /// group's state machine.
    pub fn state<S: Snapshot>(&self) -> Result<S, RestoreError> {
        S::from_chunks(crate::groups::ChunkReader::new(state_of(&self.chunks)))
    }
}

impl From<consensus::Discarded> for Discarded {
    fn from(discarded: consensus::Discarded) -> Self {
        Self {
            version: discarded.version,
            into: discarded.into,
            commands: discarded.commands,
            total_commands: discarded.total_commands,
            chunks: discarded.state,
        }
    }
}

/// The details of a recovery after too many voters failed permanently.
///
/// # Examples
/// ```no_run
/// # async fn example(group: smalti::Group) {
/// use smalti::groups::GroupEvent;
///
/// if let Some(Ok(GroupEvent::Recovered(recovery))) = group.events().recv().await {
///     eprintln!("generation {} continues from {}", recovery.generation, recovery.at);
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// The failed generation, and the last index that this node had applied in it.
    pub parent: Version,
    /// The new generation.
    pub generation: Generation,
    /// The end of the log from which the new generation starts. Later entries, and conflicting
    /// entries on other nodes, are lost.
    pub at: Position,
    /// Whether it was proved that the previous generation could not continue. If `false`, an
    /// operator forced the recovery or [`recover_after`](consensus::Config::recover_after) expired.
    pub is_proved: bool,
    pub(crate) chunks: Option<Vec<Bytes>>,
}

impl Recovery {
    /// Decodes this node's state from before the recovery. Returns `None` if the new generation
    /// includes all entries that this node knew to be committed.
    ///
    /// # Errors
    /// Fails if `S` is not the [snapshot type](crate::groups::StateMachine::Snapshot) of the
    /// group's state machine.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(recovery: smalti::groups::Recovery) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::Serialized;
    ///
    /// // The state machine's snapshot type is `Serialized<u64>`.
    /// if let Some(Serialized(total)) = recovery.state::<Serialized<u64>>()? {
    ///     eprintln!("the total was {total} before the recovery");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn state<S: Snapshot>(&self) -> Result<Option<S>, RestoreError> {
        let chunks = self.chunks.as_deref();
        chunks
            .map(|chunks| S::from_chunks(crate::groups::ChunkReader::new(state_of(chunks))))
            .transpose()
    }
}

impl From<consensus::Recovery> for Recovery {
    fn from(recovered: consensus::Recovery) -> Self {
        Self {
            parent: recovered.parent,
            generation: recovered.generation,
            at: recovered.at,
            is_proved: recovered.is_proved,
            chunks: recovered.state,
        }
    }
}
