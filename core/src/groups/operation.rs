//! Admin commands for a group.

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_consensus::{Generation, Position};

/// An order of an operator to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Operation {
    /// The node, which leads, hands over to another voter.
    TransferLeadership,
    /// The node, which leads, removes a voter that is gone for good. Nothing comes of it where the voter is heard: it would be made one again.
    Remove(PeerId),
    /// The group has lost its quorum, and goes on from what the members have that the node is connected with. **What only the missing voters have is lost.**
    /// See [`Group::recover`](super::Group::recover).
    Recover,
    /// Keeps this generation of a [conflict](super::GroupStatus::conflict). **The writes of the
    /// other generation are removed.** See [`Group::resolve`](super::Group::resolve).
    Resolve(Generation),
    /// The group has stopped, since the state machine panics at this entry: the node passes it over from its next start on. What is in
    /// the entry is refused; none of it was acknowledged. **Every member must do it.** See
    /// [`GroupBuilder::skip_entry`](super::GroupBuilder::skip_entry).
    Skip(Position),
    /// Creates an empty group without a bootstrap quorum. See [`Groups::create`](super::Groups::create).
    Create,
    /// Deletes the group on all nodes, and waits for the bootstrap quorum. Requires a named
    /// operator. See
    /// [`Group::delete`](super::Group::delete).
    Delete,
}

/// Why a node does not do what an operator wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum OperationRefused {
    /// The node takes no orders from this one.
    #[error(
        "the node does not know this one as an operator: give the secret key of one that it names by with_operators (--operator-key). A node that names none obeys \
         all peers of a network with a secret"
    )]
    NotAnOperator,
    /// Only those write to the group who know its write key, so only operators that the node was told of decide on it.
    #[error(
        "the group has a write key: only operators that are named by with_operators decide on it"
    )]
    Restricted,
    /// The node is not in the group.
    #[error("the node is not in the group, or the group has stopped there")]
    NotAMember,
    /// Only the leader can do it.
    #[error("the node does not lead the group")]
    NotTheLeader,
    /// The node may only read, and nothing of what it has counts.
    #[error("the node may only read the group: tell a node that writes to it")]
    ReadOnly,
    /// The group goes on by itself.
    #[error("the group has its quorum and goes on by itself")]
    HasQuorum,
    /// The node knows of no conflict between generations of the group.
    #[error("the node knows of no conflict in the group")]
    NoConflict,
    /// The generation to keep is not one of the two generations in conflict.
    #[error("the generation to keep is not part of the conflict")]
    NotInConflict,
    /// The command reads, replaces or deletes all data, which requires a named operator.
    #[error(
        "backup, restore and delete require an operator that the node names with with_operators; pass its key with --operator-key"
    )]
    Unnamed,
    /// The entry is none that has stopped the group there, or will.
    #[error("the group has not stopped at this entry on the node, nor does it wait before it")]
    NotPoisoned,
    /// Nothing can be written down.
    #[error(
        "the node cannot write it down: it keeps the group in memory, which is gone once all nodes have stopped, or the disk has failed, as its log says"
    )]
    NotStored,
    /// The group cannot be created, because it exists.
    #[error("the group exists, or one of its members was alive in the last 60 s")]
    Exists,
    /// The node has not finished looking for the group, or is not able to create it.
    #[error(
        "the node is not waiting to create the group; retry, or use a node that may vote and has a valid ticket"
    )]
    NotWaiting,
    /// No quorum of the bootstrap peers has stored the deletion within 30 s.
    #[error(
        "no quorum of the bootstrap peers has confirmed the deletion in time; the group may still be deleted"
    )]
    Unconfirmed,
}
