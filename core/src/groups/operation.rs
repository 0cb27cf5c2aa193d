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
    /// Skips this entry from the node's next start on. The node accepts the command only if its own
    /// state machine has [panicked at the entry](super::Stopped::Poisoned). The commands in the
    /// entry are rejected. **Repeat the command on every member that stops at the entry.** See
    /// [`GroupBuilder::skip_entry`](super::GroupBuilder::skip_entry).
    Skip(Position),
    /// Creates an empty group without a bootstrap quorum. See
    /// [`Groups::create`](super::Groups::create).
    Create,
    /// Deletes the group on all nodes, and waits for the bootstrap quorum. See
    /// [`Group::delete`](super::Group::delete).
    Delete,
}

/// Why a node does not do what an operator wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum OperationRefused {
    /// The node [names its operators](crate::NetworkBuilder::with_operators), and the caller is not
    /// one of them.
    #[error(
        "the node accepts admin commands only from the operators that it names with with_operators"
    )]
    NotAnOperator,
    /// The caller has not proved the group key. The key of a collection is derived from the
    /// collection's name and its secret, if it has one.
    #[error("the group key is missing or wrong")]
    MissingGroupKey,
    /// The group has a write key, which the caller has not proved.
    #[error("the group's write key is missing or wrong")]
    MissingWriteKey,
    /// The group requires a ticket, and the caller has not presented a valid one within 5 s.
    #[error("a ticket that the group requires is missing or invalid (see the node's log)")]
    MissingTicket,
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
    /// The node's state machine has not panicked at the entry to skip.
    #[error("the state machine of this node has not failed at this entry")]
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
    /// The group has a custom state machine, whose state has no schema.
    #[error("the group is not a collection")]
    NotACollection,
}
