//! The error that all waits return.

use smalti_base::schema;
use smalti_consensus::{Difference, Index, Position, StorageError};

/// The reason why a node, or one of its groups, collections or streams, has stopped.
///
/// Waits such as `group.when().is_leader()` return this error if they can no longer succeed. A
/// stop is permanent for the handle, so propagate the error with `?` instead of waiting again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stopped {
    /// The node has left the group, or its last handle was dropped.
    #[error("this node has left the group")]
    Left,
    /// The node has shut down.
    #[error("the node has shut down")]
    ShutDown,
    /// The producer or consumer was closed or dropped, or all senders of a
    /// [`watch`](crate::watch) channel were dropped.
    #[error("the handle was closed or dropped")]
    Closed,
    /// A producer, consumer or view could not be created, or its task has panicked. The string
    /// describes the cause.
    #[error("{0}")]
    Failed(String),
    /// The group was deleted. Joining it again creates an empty group.
    #[error("the group was deleted")]
    Deleted,
    /// The store failed.
    #[error("{0}")]
    Storage(StorageError),
    /// A snapshot of another member is no state of this machine.
    #[error("the snapshot of another member cannot be restored: {0}")]
    Snapshot(String),
    /// The group has come to rules that this node does not know, or has another state machine. Nothing that the node has stored is
    /// changed.
    #[error("{0}")]
    Incompatible(Difference),
    /// The state machine has panicked, or what runs it.
    #[error("the state machine has panicked: {0}; its state on this node is lost")]
    Panicked(String),
    /// The group has committed a command that this node's version of the application cannot read, and others can: start a version
    /// that knows it. Nothing that the node has stored is changed.
    #[error("this node cannot read a command of the group, which other members can: {0}")]
    IncompatibleSchema(Box<schema::Difference>),
    /// The state machine has panicked at this entry of the log. Nothing of the entry was acknowledged. Where every member stops there, and
    /// does so again after each restart, start all of them with
    /// [`skip_entry`](crate::groups::GroupBuilder::skip_entry).
    #[error(
        "the state machine has panicked at entry {entry} of the log: {why}; fix the state machine \
         and restart, or run `smalti group skip GROUP {entry}` for every member that stops there"
    )]
    Poisoned {
        /// The entry.
        entry: Position,
        /// The words of the panic.
        why: String,
    },
    /// The local state differs from that of a majority of the voters at this log index. Join the
    /// group again to fetch their state. For a durable group, use an empty data directory.
    #[error("this node holds something else than a majority of the group after entry {0}")]
    Diverged(Index),
    /// The state machine [refuses](crate::groups::StateMachine::refusal) the group's state.
    #[error("the state machine of this node cannot have the group's state: {0}")]
    Refused(String),
}
