//! Events of a group on a node.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_consensus as consensus;
use smalti_consensus::bonds::BondRefusal;
use smalti_consensus::{Difference, Generation, Index, Position, RestoreError, Version};

use super::error::Stopped;
use super::machine::Snapshot;

/// What happens to a group on this node.
///
/// Where the group is durable, what says that the node belongs to another generation of the group
/// comes when that is on disk: a crash does not take it back. The [status](super::Group::status) is
/// a little ahead then.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupEvent {
    /// A member has proved the group's key.
    Bonded(PeerId),
    /// There is no bond with it any more.
    Unbonded(PeerId),
    /// A peer that names the group in the catalog is not bonded.
    Refused(PeerId, BondRefusal),
    /// The node belongs to this generation of the group now.
    Joined(Generation),
    /// The node has left a generation that was deleted while the node was down, or that has lost
    /// its quorum before the node received any entry.
    LeftGeneration(Generation),
    /// It follows this leader now, which may be itself; `None` while it knows of none.
    Leader(Option<PeerId>),
    /// It is one of the voters now, or no longer.
    Voting(bool),
    /// A snapshot has moved the state to here, without applying what lies between.
    Restored(Index),
    /// A split brain has ended: the group existed twice, the two sides have met, and the one that the node belonged to was discarded. The
    /// node belongs to the other one now. Its state has begun anew; calls that were open have failed. Also kept for [`Group::take_generation_changes`](super::Group::take_generation_changes).
    ///
    /// On a node that [may only read](super::GroupBuilder::with_write_verifier) it comes as well
    /// where no leader was heard for long, and all members that may write belong to the other
    /// generation.
    Discarded(Arc<Discarded>),
    /// The group has lost its quorum: so many voters are silent that nobody can be elected, and it is not
    /// proved that they are gone for good. It goes on when they come back, or when an operator
    /// calls [`Group::recover`](super::Group::recover).
    QuorumLost {
        /// The generation of the group that the node belongs to.
        generation: Generation,
        /// The peers that are waited for. Empty where nobody that is left has a log to know that
        /// by.
        missing: Vec<PeerId>,
    },
    /// Too many voters were gone for good. The group goes on in another generation, from what was
    /// left of the one before: what was acknowledged there may be lost. Calls that had been sent
    /// fail as [`Unknown`](super::CommandError::Unknown). Also kept for
    /// [`Group::take_generation_changes`](super::Group::take_generation_changes).
    Recovered(Arc<Recovery>),
    /// A peer that knows the group's key has an incompatible option, so the two nodes ignore each
    /// other in this group.
    Incompatible(PeerId, Difference),
    /// A member holds something else than this node does, though both have applied the same entries up to this one. No majority of
    /// voters is known to hold what one of them does: then that one would stop. Look for what differs between the two: memory, disk,
    /// version.
    Diverged(PeerId, Index),
    /// The group does nothing any more on this node.
    Stopped(Stopped),
}

impl GroupEvent {
    /// Converts an event of the consensus state machine, unless the application sees it elsewhere.
    pub(super) fn of(event: consensus::Event) -> Option<Self> {
        Some(match event {
            consensus::Event::Joined(generation) => Self::Joined(generation),
            consensus::Event::LeftGeneration(generation) => Self::LeftGeneration(generation),
            consensus::Event::Leader(_, leader) => Self::Leader(leader.map(|leader| leader.peer)),
            consensus::Event::Restored(index) => Self::Restored(index),
            consensus::Event::Voting(votes) => Self::Voting(votes),
            consensus::Event::Discarded(it) => Self::Discarded(Arc::new((*it).into())),
            consensus::Event::Stalled(stalled) => Self::QuorumLost {
                generation: stalled.generation,
                missing: stalled.missing.iter().map(|it| it.peer).collect(),
            },
            consensus::Event::Recovered(it) => Self::Recovered(Arc::new((*it).into())),
            consensus::Event::Differs(peer, difference) => Self::Incompatible(peer, difference),
            consensus::Event::Diverged(peer, index) => Self::Diverged(peer, index),
            consensus::Event::Committed(_)
            | consensus::Event::LeaveRefused(_)
            | consensus::Event::TransferEnded(_) => return None,
        })
    }
}

/// A generation of a group that was discarded, and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discarded {
    /// The generation that has ended, and how far this node had applied its log.
    pub version: Version,
    /// The one that goes on.
    pub into: Generation,
    /// Commands that the [state](Self::state) holds.
    pub commands: u64,
    /// Commands that were applied in that generation in all: more than the state holds where this
    /// node was told of the end before it had applied everything.
    pub total_commands: u64,
    chunks: Vec<Bytes>,
}

impl Discarded {
    /// The state that was discarded.
    ///
    /// # Errors
    /// Where `S` is not the [snapshot](super::StateMachine::Snapshot) of the group's state machine.
    pub fn state<S: Snapshot>(&self) -> Result<S, RestoreError> {
        S::from_chunks(state_of(&self.chunks))
    }
}

/// The chunks without the first, which tells of commands.
fn state_of(chunks: &[Bytes]) -> &[Bytes] {
    chunks.get(1..).unwrap_or_default()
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

/// How a group has gone on after too many of its voters were gone for good.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// The generation that could not go on, and how far this node had applied its log.
    pub parent: Version,
    /// The one that goes on.
    pub generation: Generation,
    /// Where the log ended that it goes on from. What lay above, or in its place elsewhere, is
    /// lost.
    pub at: Position,
    /// It was proved that the one before could not go on; else an operator has said so, or
    /// [`recover_after`](consensus::Config::recover_after) has passed.
    pub is_proved: bool,
    chunks: Option<Vec<Bytes>>,
}

impl Recovery {
    /// The state that this node had before; `None` where all that it knew to be committed is part
    /// of what goes on.
    ///
    /// # Errors
    /// Where `S` is not the [snapshot](super::StateMachine::Snapshot) of the group's state machine.
    pub fn state<S: Snapshot>(&self) -> Result<Option<S>, RestoreError> {
        let chunks = self.chunks.as_deref();
        chunks.map(|it| S::from_chunks(state_of(it))).transpose()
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
