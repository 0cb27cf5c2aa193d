//! What can go wrong with a group.

use std::fmt;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::schema;
use smalti_consensus::keys::WriteKeyMismatch;
use smalti_consensus::{
    COMMAND_LEN_MAX, ConfigError, Conflict, Generation, ReadError, StopReason, StorageError,
};

pub use crate::task::stopped::Stopped;

/// A group cannot be joined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The configuration makes no sense.
    #[error("the configuration of consensus: {0}")]
    Config(#[from] ConfigError),
    /// The write key and the write verifier do not belong together.
    #[error(transparent)]
    WriteKey(#[from] WriteKeyMismatch),
    /// The group key or the write key was created from an empty string, or is all zeros.
    #[error("the group key or the write key is empty; generate one with `smalti secret`")]
    EmptyKey,
    /// This node still has a handle of the group, or another join of the group is in progress.
    ///
    /// The group id does not depend on the state machine, so this error also occurs if two state
    /// machines use the same key.
    #[error(
        "this node is in group {} already; clone its handle or leave it first. The group id does \
         not depend on the state machine, so use a separate key for each state machine",
        .0.short()
    )]
    AlreadyJoined(GroupId),
    /// Durable storage was asked for, and the node has no data directory.
    #[error(
        "durable storage needs a data directory: give one by NetworkBuilder::with_data_dir, or use Storage::InMemory"
    )]
    NoDataDir,
    /// The group was kept on disk here before, and is to be kept in memory now. Nothing was changed.
    #[error(
        "the data directory has group {}, and the node is to keep it in memory now: join it with Storage::Durable as before", .0.short()
    )]
    StorageMismatch(GroupId),
    /// The store gave back something that cannot be used, or nothing.
    #[error("the store of group {}: {error}", .group.short())]
    Storage {
        /// The group.
        group: GroupId,
        /// Why.
        error: StorageError,
    },
    /// What the store holds is no state of this machine.
    #[error("the store of group {} cannot be restored: {why}", .group.short())]
    Restore {
        /// The group.
        group: GroupId,
        /// Why.
        why: String,
    },
    /// The node's entry in the catalog has no room for another group.
    #[error("the group cannot be announced: {0}")]
    Announce(#[from] crate::discovery::Error),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

/// The error returned by [`Group::delete`](super::Group::delete).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeleteError {
    /// This node may only read the group. Nothing was deleted.
    #[error("failed to delete the group: this node does not have the write key")]
    ReadOnly,
    /// The group requires a ticket that this node lacks or that has expired. Nothing was deleted.
    #[error("failed to delete the group: this node does not have a valid ticket")]
    MissingTicket,
    /// The group has stopped on this node. It may have been deleted.
    #[error("failed to delete the group: {0}")]
    Stopped(Stopped),
    /// No quorum of the bootstrap peers has stored the deletion within the command timeout. The
    /// node keeps trying while it is in the group, so the group may still be deleted.
    #[error(
        "no quorum of the bootstrap peers has confirmed the deletion in time; the group may still \
         be deleted"
    )]
    TimedOut,
}

/// The reason why a node has not left a group. No data has been deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveError {
    /// The group is durable, and no other member has taken over the data from this node.
    #[error(
        "cannot leave the group: this node has the last durable copy; start another member \
         first, or call `delete()` to discard the data"
    )]
    LastCopy,
    /// The group has no leader, or the remaining voters would lack a reachable majority.
    #[error(
        "cannot leave the group: the remaining voters would lack a majority; restart or replace \
         the unreachable voters first, or run `smalti group remove`"
    )]
    NoQuorum,
    /// The durable group has stopped on this node for another reason.
    #[error("cannot leave the group: {0}")]
    Stopped(Stopped),
}

impl From<StopReason> for Stopped {
    fn from(reason: StopReason) -> Self {
        match reason {
            StopReason::Deleted => Self::Deleted,
            StopReason::Left => Self::Left,
            StopReason::ShutDown => Self::ShutDown,
            StopReason::Storage(error) => Self::Storage(error),
            StopReason::Snapshot(why) => Self::Snapshot(why),
            StopReason::Differs(difference) => Self::Incompatible(difference),
            StopReason::Diverged(index) => Self::Diverged(index),
        }
    }
}

/// What became of a command that gave no output. Where it is certain that the command was not and
/// never will be applied, it is given back.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommandError<C> {
    /// It has no encoding. Not applied.
    Unencodable {
        /// The command.
        command: C,
        /// Why.
        error: smalti_base::wire::EncodeError,
    },
    /// A voter has another version of the application, to which the command would mean less or nothing. Not applied. It can be
    /// executed once that node is upgraded.
    IncompatibleSchema {
        /// The command.
        command: C,
        /// The voter.
        peer: PeerId,
        /// The schema difference. `remote` describes the voter's type.
        difference: Box<schema::Difference>,
    },
    /// It is longer than 8 MiB when encoded. Not applied.
    TooLong {
        /// The command.
        command: C,
        /// Its length in bytes, with what says of which type it is: eight bytes, and the schema with the first commands.
        len: usize,
    },
    /// Commands that nobody has decided on fill the queue of this node. Not applied.
    Busy(C),
    /// This node may only read: it knows the group's write verifier, and not the key. Not sent.
    ReadOnly(C),
    /// The command was [bound to a term](super::Group::execute_in_term) that this node does not
    /// lead, or that ended before the command was replicated. Never applied.
    NotLeader(C),
    /// This node's generation is sealed until an operator [resolves](super::Group::resolve) a
    /// conflict. Not sent.
    Conflict {
        /// The command.
        command: C,
        /// The two generations.
        conflict: Conflict,
    },
    /// It was given up after the group's command timeout, before it was applied. Never applied.
    TimedOut(C),
    /// The group has stopped on this node before the command was sent. Never applied.
    Stopped {
        /// The command.
        command: C,
        /// Why.
        why: Stopped,
    },
    /// The members of the group do not understand the command. Not applied.
    Refused(C),
    /// It may have been applied or not, once at most: nobody could be asked in time, its session
    /// had ended, or the group stopped on this node first.
    Unknown,
    /// The generation of the group that it was sent to was discarded for another one. Whatever became of
    /// it there is no part of what goes on, in which it can be executed anew.
    Discarded {
        /// The command.
        command: C,
        /// The generation that has ended.
        generation: Generation,
        /// The one that goes on.
        into: Generation,
    },
    /// It was applied, once; what it gave is no longer kept.
    OutputLost,
    /// It was applied, once; its output is not what this node's machine gives.
    Undecodable(smalti_base::wire::DecodeError),
}

impl<C> CommandError<C> {
    /// The command, where it is certain that it is not part of the group's history and never will
    /// be.
    #[must_use]
    pub fn into_command(self) -> Option<C> {
        match self {
            Self::Unencodable { command, .. }
            | Self::IncompatibleSchema { command, .. }
            | Self::TooLong { command, .. }
            | Self::Busy(command)
            | Self::ReadOnly(command)
            | Self::NotLeader(command)
            | Self::Conflict { command, .. }
            | Self::TimedOut(command)
            | Self::Discarded { command, .. }
            | Self::Stopped { command, .. }
            | Self::Refused(command) => Some(command),
            Self::Unknown | Self::OutputLost | Self::Undecodable(_) => None,
        }
    }

    /// Whether it is certain that the command was not applied and never will be, not even in a
    /// generation of the group that was [discarded](Self::Discarded).
    ///
    /// But for one that forked: where an operator, or patience, has a part of the group [go on
    /// without proof](super::GroupEvent::Recovered) although the others live, that part has the
    /// commands that were open in its log then, whatever the others decide on them.
    #[must_use]
    pub const fn is_rejected(&self) -> bool {
        !matches!(
            self,
            Self::Unknown | Self::Discarded { .. } | Self::OutputLost | Self::Undecodable(_)
        )
    }

    /// The same error of another form of the command.
    pub(crate) fn map<D>(self, change: impl FnOnce(C) -> D) -> CommandError<D> {
        match self {
            Self::Unencodable { command, error } => CommandError::Unencodable {
                command: change(command),
                error,
            },
            Self::IncompatibleSchema {
                command,
                peer,
                difference,
            } => CommandError::IncompatibleSchema {
                command: change(command),
                peer,
                difference,
            },
            Self::TooLong { command, len } => CommandError::TooLong {
                command: change(command),
                len,
            },
            Self::Busy(command) => CommandError::Busy(change(command)),
            Self::NotLeader(command) => CommandError::NotLeader(change(command)),
            Self::ReadOnly(command) => CommandError::ReadOnly(change(command)),
            Self::Conflict { command, conflict } => CommandError::Conflict {
                command: change(command),
                conflict,
            },
            Self::TimedOut(command) => CommandError::TimedOut(change(command)),
            Self::Stopped { command, why } => CommandError::Stopped {
                command: change(command),
                why,
            },
            Self::Refused(command) => CommandError::Refused(change(command)),
            Self::Unknown => CommandError::Unknown,
            Self::Discarded {
                command,
                generation,
                into,
            } => CommandError::Discarded {
                command: change(command),
                generation,
                into,
            },
            Self::OutputLost => CommandError::OutputLost,
            Self::Undecodable(error) => CommandError::Undecodable(error),
        }
    }
}

impl<C> fmt::Display for CommandError<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unencodable { error, .. } => write!(f, "the command cannot be encoded: {error}"),
            Self::IncompatibleSchema {
                peer, difference, ..
            } => write!(
                f,
                "member {} runs another version of the application, which cannot read the command: {difference}",
                peer.short()
            ),
            Self::TooLong { len, .. } => write!(
                f,
                "the command has {len} bytes when encoded; the limit is {COMMAND_LEN_MAX}: split it"
            ),
            Self::Busy(_) => f.write_str(
                "too many commands wait for the group already; wait for some of them to end",
            ),
            Self::NotLeader(_) => {
                f.write_str("the command was not applied: this node is not the leader of its term")
            }
            Self::ReadOnly(_) => f.write_str(
                "this node may only read: join the group with its write key to execute commands",
            ),
            Self::Discarded {
                generation, into, ..
            } => write!(
                f,
                "the group existed twice, and generation {generation}, to which the command was sent, was discarded for {into}; execute it again"
            ),
            Self::Conflict { conflict, .. } => write!(f, "the command was rejected: {conflict}"),
            Self::TimedOut(_) => f.write_str(
                "the group did not take the command in time, and never will: is a majority of its voters up?",
            ),
            Self::Stopped { why, .. } => write!(f, "the command was not sent: {why}"),
            Self::Refused(_) => {
                f.write_str("the members of the group do not understand the command")
            }
            Self::Unknown => {
                f.write_str("the command may have been applied or not: nobody could be asked in time")
            }
            Self::OutputLost => {
                f.write_str("the command was applied, and what it gave is no longer kept")
            }
            Self::Undecodable(error) => {
                write!(f, "the command was applied, and its output cannot be read: {error}")
            }
        }
    }
}

// Commands need not be printable for their errors to be.
impl<C> fmt::Debug for CommandError<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Unencodable { .. } => "Unencodable",
            Self::IncompatibleSchema { .. } => "IncompatibleSchema",
            Self::TooLong { .. } => "TooLong",
            Self::Busy(_) => "Busy",
            Self::NotLeader(_) => "NotLeader",
            Self::ReadOnly(_) => "ReadOnly",
            Self::Discarded { .. } => "Discarded",
            Self::Conflict { .. } => "Conflict",
            Self::TimedOut(_) => "TimedOut",
            Self::Stopped { .. } => "Stopped",
            Self::Refused(_) => "Refused",
            Self::Unknown => "Unknown",
            Self::OutputLost => "OutputLost",
            Self::Undecodable(_) => "Undecodable",
        };
        write!(f, "{name}({self})")
    }
}

impl<C> std::error::Error for CommandError<C> {}

/// A query was not answered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// Too many wait already.
    #[error("too many queries wait for the group already; wait for some of them to end")]
    Busy,
    /// The generation of the group that was asked was discarded for another one.
    #[error("the group existed twice, and the side that was asked was discarded; ask again")]
    Discarded,
    /// This node's generation is sealed until an operator [resolves](super::Group::resolve) a
    /// conflict. Weak queries still read its state.
    #[error("the query was rejected: {0}")]
    Conflict(Conflict),
    /// No majority confirmed in time that the leader still leads.
    #[error("no majority of the group's voters answered in time; try again")]
    TimedOut,
    /// The group has stopped on this node.
    #[error("the query was not answered: {0}")]
    Stopped(Stopped),
}

impl QueryError {
    pub(super) fn of(error: ReadError, why: impl FnOnce() -> Stopped) -> Self {
        match error {
            ReadError::Busy => Self::Busy,
            ReadError::Discarded => Self::Discarded,
            ReadError::Conflict(conflict) => Self::Conflict(conflict),
            ReadError::TimedOut => Self::TimedOut,
            ReadError::Stopped => Self::Stopped(why()),
        }
    }
}
