//! Admin commands for a group.

use serde::{Deserialize, Serialize};
use smalti_base::id::{PeerId, UniqueId};
use smalti_consensus::entries::Retention;
use smalti_consensus::ids::{Generation, Position};

/// An admin command for a group, which an operator sends with
/// [`Admin::operate`](crate::admin::Admin::operate).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Operation {
    /// Transfers leadership to another voter. The node must be the leader.
    TransferLeadership,
    /// Removes a voter that has failed permanently. The node that receives the command must be the
    /// leader. The command has no effect if the voter is reachable, because the leader would
    /// promote it again.
    Remove(PeerId),
    /// Forces the recovery of a group that has lost its quorum, from the members that the node is
    /// connected to. **Writes that only the unreachable voters have are lost.** See
    /// [`recover`](crate::groups::GroupAdmin::recover).
    Recover,
    /// Keeps this generation of a [conflict](crate::groups::GroupStatus::conflict). **The writes of
    /// the other generation are removed.** See [`resolve`](crate::groups::GroupAdmin::resolve).
    /// A member of a group that [was created again](crate::groups::Waiting::CreatedAgain) discards
    /// its own copy.
    Resolve(Generation),
    /// Makes the node skip this log entry, beginning with its next start. The node accepts the
    /// command only if its own state machine has [panicked at the
    /// entry](crate::groups::Stopped::Poisoned). The commands in the entry are rejected. **Repeat
    /// the admin command on every member that stops at the entry.** See
    /// [`GroupBuilder::skip_entry`](crate::groups::GroupBuilder::skip_entry).
    Skip(Position),
    /// Makes all members and consumers skip events of which no member has a copy. See
    /// [`declare_events_lost`](crate::groups::GroupAdmin::declare_events_lost).
    DeclareEventsLost {
        /// The offset of the first lost event.
        first: u64,
        /// The offset after the last lost event.
        end: u64,
    },
    /// Creates an empty group without a bootstrap quorum. See
    /// [`Admin::create`](crate::admin::Admin::create).
    Create,
    /// Deletes the group on all nodes, and waits until a quorum of the voters has committed that.
    /// The members may be passive. See [`delete`](crate::groups::GroupAdmin::delete).
    Delete,
    /// Replaces the retention limits. See
    /// [`set_retention`](crate::groups::GroupAdmin::set_retention).
    SetRetention(Retention),
    /// Changes a consumer group of a log.
    ConsumerGroup {
        /// The id that is derived from the name of the consumer group.
        name: UniqueId,
        /// The change.
        change: ConsumerGroupChange,
    },
    /// Erases the node's copy of the group. **Writes that only this node has are lost.** See
    /// [`Groups::forget`](crate::groups::Groups::forget).
    ///
    /// The command also works if the node stores the group without running it. If that group
    /// requires tickets, the node cannot check them, and accepts the command only from a
    /// [named operator](crate::NetworkBuilder::with_operators).
    Forget,
}

/// The change of an [`Operation::ConsumerGroup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ConsumerGroupChange {
    /// See [`requeue_dead_letters`](crate::logs::Log::requeue_dead_letters).
    Requeue {
        /// The first offset.
        first: u64,
        /// The offset after the last one.
        end: u64,
    },
    /// See [`drop_dead_letters`](crate::logs::Log::drop_dead_letters).
    Drop {
        /// The first offset.
        first: u64,
        /// The offset after the last one.
        end: u64,
    },
    /// See [`discard_waiting`](crate::logs::Log::discard_waiting).
    DiscardWaiting {
        /// The id that is derived from the [displayed](crate::logs::MessageKey) key.
        key: UniqueId,
    },
    /// See [`delete_consumer_group`](crate::logs::Log::delete_consumer_group).
    Delete,
    /// See [`reject_pending`](crate::logs::Log::reject_pending).
    RejectPending {
        /// The offset of the message.
        offset: u64,
    },
    /// See [`move_consumer_group`](crate::logs::Log::move_consumer_group).
    Move {
        /// The offset of the next message to deliver.
        offset: u64,
    },
    /// See [`unset_max_deliveries`](crate::logs::Log::unset_max_deliveries).
    UnsetMaxDeliveries,
}

impl Operation {
    /// Returns whether the node answers only after a quorum has stored the operation.
    pub(crate) const fn waits_for_quorum(self) -> bool {
        matches!(
            self,
            Self::Delete | Self::SetRetention(_) | Self::ConsumerGroup { .. }
        )
    }
}

/// The reason why a node refused an admin command.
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
    /// The group requires a ticket, and the node has found no valid one among those of the caller
    /// within 5 s.
    #[error("a ticket that the group requires is missing or invalid (see the node's log)")]
    MissingTicket,
    /// The group requires tickets, which the node cannot check, and the node names no operators.
    #[error(
        "the node cannot check the tickets of a group that its application has not opened; name an \
         operator with with_operators, or call Groups::forget in the application"
    )]
    CannotCheckTickets,
    /// The copy cannot be erased, because its member is running, is not suspended, and has not lost
    /// its quorum.
    #[error(
        "the node's member is running and has not lost its quorum; call leave() on that node, or \
         delete the group"
    )]
    CopyInUse,
    /// The node is not a member of the group, or the group has stopped on the node.
    #[error("the node is not a member of the group, or the group has stopped on it")]
    NotAMember,
    /// The command requires the leader, and the node is not the leader.
    #[error("the node is not the leader of the group")]
    NotLeader,
    /// The handle belongs to the reader of a collection.
    #[error("the handle is read-only; use a writer of the collection")]
    ReadOnly,
    /// The group has a quorum, and does not need a recovery.
    #[error("the group has a quorum and does not need a recovery")]
    HasQuorum,
    /// The node knows of no conflict between generations of the group.
    #[error("the node knows of no conflict in the group")]
    NoConflict,
    /// The generation to keep is not one of the two generations in conflict.
    #[error("the generation to keep is not part of the conflict")]
    NotInConflict,
    /// The node has some of the events to declare lost, or the group does not retain them.
    #[error("the node does not report these events as missing")]
    NotMissing,
    /// The node's state machine has not panicked at the entry to skip.
    #[error("the state machine of this node has not failed at this entry")]
    NotPoisoned,
    /// The node cannot persist the command, because the group is in memory or the disk has failed.
    #[error(
        "the node cannot persist the command: the group is in memory, or the disk has failed \
         (see the node's log)"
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
    /// The command requires the state machine, and the node is a
    /// [passive](crate::groups::MemberFlags::is_passive) member.
    #[error("the node is a passive member; use a node whose application has opened the group")]
    Passive,
    /// The group is not a log, or the log has no such consumer group.
    #[error("the group has no such consumer group")]
    UnknownConsumerGroup,
    /// The consumer group has no dead letter at the given offsets.
    #[error("the consumer group has no dead letter at these offsets")]
    NoDeadLetters,
    /// The consumer group has no pending message with the given key.
    #[error("the consumer group has no pending message with this key")]
    UnknownKey,
    /// The consumer group has no pending message at the given offset.
    #[error("the consumer group has no pending message at this offset")]
    NotPending,
    /// The offset is neither retained nor the next offset of the log.
    #[error("the offset is outside the retained messages; `smalti inspect` shows them")]
    OffsetOutOfRange,
    /// No quorum of the voters has committed the command in time.
    #[error("no quorum has committed the command in time; it may still take effect")]
    NotCommitted,
    /// The command requires a quorum of the voters, and the node does not reach one.
    #[error(
        "the group has no quorum; start its members, or if they are lost permanently, run \
         `smalti group recover` first, or `smalti group create` if none is left"
    )]
    NoQuorum,
    /// The command would affect only one of two generations that are in conflict.
    #[error("two generations of the group conflict; run `smalti group resolve` first")]
    InConflict,
    /// The command needs newer rules, which the log could not adopt. It had no effect.
    #[error(
        "the log cannot use rules release 4 yet; upgrade all of its members from 0.1.0, connect all \
         voters, and retry"
    )]
    RulesTooOld,
    /// The node or the caller could not check the other's current tickets within 10 s. The tickets
    /// may be valid.
    #[error("the check of a ticket has timed out; check the connection to the node, and retry")]
    TicketCheckTimedOut,
    /// The group requires a ticket, and the node that has received the command lacks a valid one.
    /// The command had no effect.
    #[error("the node has no valid ticket for the group; renew it, or use another node")]
    NodeLacksTicket,
}
