//! The error that all waits return.

use smalti_base::text::DisplayText;
use smalti_base::value::DecodeError;
use smalti_consensus::entries::Difference;
use smalti_consensus::ids::{Index, Position};

/// The reason why a node, or one of its groups, collections or streams, has stopped.
///
/// Waits such as `group.when().is_leader()` return this error if they can no longer succeed. A stop
/// is permanent for the handle, so propagate the error with `?` instead of waiting again.
///
/// # Examples
/// ```no_run
/// use smalti::collections::{MapWriter, Stopped};
///
/// # async fn example(prices: MapWriter<u32, u64>) {
/// match prices.when().online().await {
///     Ok(_) => println!("online"),
///     Err(Stopped::ShutDown) => println!("the node has shut down"),
///     Err(reason) => eprintln!("the collection has stopped: {reason}"),
/// }
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stopped {
    /// The node has left the group, or has [erased its copy](crate::groups::Groups::forget).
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
    Failed(DisplayText),
    /// The group was deleted. Joining it again creates an empty group.
    ///
    /// The writes, strong reads and watches of open handles and clients end with this reason, and
    /// local reads find an empty collection. The node stays ready. A client without a gateway
    /// cannot tell a deletion from an outage until the group is created again.
    #[error("the group was deleted")]
    Deleted,
    /// The store failed.
    #[error("{0}")]
    Storage(DisplayText),
    /// The state machine failed to restore a snapshot from another member.
    #[error("the snapshot of another member cannot be restored: {0}")]
    Snapshot(DisplayText),
    /// The node is incompatible with the group. Either the group uses rules that this node does not
    /// support, or it uses a different state machine. The node's stored data is unchanged.
    #[error("{0}")]
    Incompatible(Difference),
    /// The state machine or the task that runs it has panicked.
    #[error("the state machine has panicked: {0}; its state on this node is lost")]
    Panicked(DisplayText),
    /// The group has committed a command that requires a later
    /// [version](crate::groups::StateMachine::VERSION) of the state machine. The node's stored data
    /// is unchanged.
    #[error(
        "the group requires version {required} of the state machine, but this node has version \
         {supported}; upgrade this node"
    )]
    IncompatibleVersion {
        /// The version that the command requires.
        required: u32,
        /// This node's version.
        supported: u32,
    },
    /// The group has committed a command that this node cannot decode without losing data. Usually,
    /// the command type has changed without a new [version](crate::groups::StateMachine::VERSION).
    /// The node's stored data is unchanged.
    #[error(
        "cannot apply entry {entry} of the log: {error}; run a build that supports the command, \
         and raise `StateMachine::VERSION` whenever the commands change"
    )]
    UndecodableCommand {
        /// The position of the entry.
        entry: Position,
        /// The cause.
        error: DecodeError,
    },
    /// The state machine panicked while applying this log entry. The entry's result was not
    /// acknowledged.
    ///
    /// If every member stops at this entry again after each restart, start all members with
    /// [`skip_entry`](crate::groups::GroupBuilder::skip_entry).
    #[error(
        "the state machine has panicked at entry {entry} of the log: {reason}; fix the state machine \
         and restart, or run `smalti group skip GROUP {entry}` for every member that stops there"
    )]
    Poisoned {
        /// The position of the entry.
        entry: Position,
        /// The panic message.
        reason: DisplayText,
    },
    /// The local state differs from that of a majority of the voters at this log index. Join the
    /// group again to fetch their state. For a durable group, use an empty data directory.
    #[error(
        "state diverged from the majority at log index {0}; check that `apply` is deterministic"
    )]
    Diverged(Index),
    /// The leader has committed another entry at this log index than this node has applied, because
    /// voters have lost data without noticing it. This node may have acknowledged writes that the
    /// group has lost. A durable member has written its state to a `.backup` file in its data
    /// directory.
    #[error(
        "the leader contradicts this node's committed history at log index {0}; the node has \
         preserved its state, see \"Corruption\" in the user guide"
    )]
    HistoryConflict(Index),
    /// The state machine has emitted other events than a majority of the voters, or than this
    /// member stored before it restarted. The member's data is intact.
    ///
    /// The usual cause is a new version of the application that emits other events for old
    /// commands. Roll that version back, and emit the new events only if the version in
    /// [`ApplyContext`](crate::groups::ApplyContext) permits them. If only this member stops again,
    /// it has stored events that the other members lack, and needs an empty data directory.
    #[error(
        "this node's events differ from those of the group, at or after offset {offset}; roll back \
         the version that changed the events, and gate new events on the version in \
         `ApplyContext`; if a `Vec` of an event is collected from a `HashMap` or `HashSet`, sort it \
         and emit it as a `VecDeque`, whose order is not compared with the stored events; if this \
         node then stops again while the others run, replace its data directory"
    )]
    EventsDiffer {
        /// The offset from which the events may differ.
        offset: u64,
    },
    /// The state machine [rejects](crate::groups::StateMachine::refusal) the group's state.
    #[error("this node's state machine rejects the group's state: {0}")]
    Refused(DisplayText),
    /// A consumer of a log or of a group's outputs has received messages that a recovery or a
    /// restore has since lost. The group assigns their offsets to other messages.
    #[error(
        "the messages from offset {offset} on were lost when the group was recovered, restored or \
         created again, and their offsets are reused; start a new consumer at that offset"
    )]
    OffsetsReused {
        /// The offset from which the group's history may differ from the consumer's.
        offset: u64,
    },
    /// A consumer of a group's outputs has switched to a member whose earlier events differ from
    /// those that the consumer has received. The consumer has received no event of that member.
    #[error(
        "members of the group have emitted different events before offset {offset}; roll back the \
         version that changed the events, check the received events, and start a new consumer"
    )]
    SourcesDiffer {
        /// The offset of the consumer's next event.
        offset: u64,
    },
    /// A consumer of a log or of a group's outputs cannot decode its next message. The consumer's
    /// position is before that message.
    #[error(
        "cannot read the message at offset {offset}: {error}; upgrade this consumer, or start it \
         at the next offset to skip the message"
    )]
    UndecodableMessage {
        /// The offset of the message.
        offset: u64,
        /// The cause.
        error: DecodeError,
    },
    /// A consumer of a log or of a group's outputs was started beyond the end.
    #[error("offset {offset} is beyond the end of the log, whose next offset is {end}")]
    InvalidOffset {
        /// The requested offset.
        offset: u64,
        /// The offset of the next message.
        end: u64,
    },
}

impl Stopped {
    /// Describes the reason for peers that may not read the data.
    ///
    /// Panics, decoders and state machines can quote keys and values, so their messages are
    /// omitted. The match is exhaustive, so that each new variant requires this decision.
    pub(crate) fn public_description(&self) -> DisplayText {
        const OMITTED: &str = "see the node's log";
        let mut reason = self.clone();
        match &mut reason {
            Self::Failed(detail)
            | Self::Snapshot(detail)
            | Self::Panicked(detail)
            | Self::Poisoned { reason: detail, .. }
            | Self::Refused(detail) => *detail = OMITTED.into(),
            Self::UndecodableCommand { error, .. } | Self::UndecodableMessage { error, .. } => {
                *error = DecodeError::custom(OMITTED);
            }
            Self::Left
            | Self::ShutDown
            | Self::Closed
            | Self::Deleted
            | Self::Storage(_)
            | Self::Incompatible(_)
            | Self::IncompatibleVersion { .. }
            | Self::Diverged(_)
            | Self::HistoryConflict(_)
            | Self::EventsDiffer { .. }
            | Self::OffsetsReused { .. }
            | Self::SourcesDiffer { .. }
            | Self::InvalidOffset { .. } => {}
        }
        reason.to_string().into()
    }
}
