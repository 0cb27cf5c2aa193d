//! The error types of groups.

use std::fmt;

use smalti_base::error::{Error, invalid_input};
use smalti_base::id::PeerId;
use smalti_base::text::DisplayText;
use smalti_base::value::{DecodeError, EncodeError};
use smalti_collections::UnknownFields;
use smalti_consensus::application::{StateRefusal, VersionLimit};
use smalti_consensus::clients::WATCHES_MAX;
use smalti_consensus::driver::{ReadError, StopReason};
use smalti_consensus::entries::{COMMAND_LEN_MAX, Conflict};
use smalti_consensus::ids::Generation;

pub use crate::task::stopped::Stopped;

pub(crate) fn empty_key() -> Error {
    invalid_input("the group key or the write key is empty; generate one with `smalti secret`")
}

impl From<StopReason> for Stopped {
    fn from(reason: StopReason) -> Self {
        match reason {
            StopReason::Deleted => Self::Deleted,
            StopReason::Left => Self::Left,
            StopReason::ShutDown => Self::ShutDown,
            StopReason::Storage(error) => Self::Storage(error.to_string().into()),
            StopReason::Snapshot(reason) => Self::Snapshot(reason.into()),
            StopReason::Differs(difference) => Self::Incompatible(difference),
            StopReason::Diverged(index) => Self::Diverged(index),
            StopReason::HistoryConflict(index) => Self::HistoryConflict(index),
            StopReason::EventsDiffer { offset } => Self::EventsDiffer { offset },
        }
    }
}

impl From<StateRefusal> for Stopped {
    fn from(refusal: StateRefusal) -> Self {
        match refusal {
            StateRefusal::Version {
                required,
                supported,
            } => Self::IncompatibleVersion {
                required,
                supported,
            },
            StateRefusal::Command(entry, error) => Self::UndecodableCommand { entry, error },
            StateRefusal::State(reason) => Self::Refused(reason.into()),
        }
    }
}

/// The error returned if a command produces no output.
///
/// If the command is certainly not part of the group's history and never will be, the error
/// contains the command, so that it can be retried.
///
/// # Examples
/// ```no_run
/// # use smalti::groups::StateMachine;
/// # async fn example<M: StateMachine>(group: smalti::Group<M>, command: M::Command) {
/// match group.execute(command).await {
///     Ok(executed) => println!("applied at index {}", executed.version.index),
///     Err(error) if error.may_have_applied() => println!("may have been applied: {error}"),
///     Err(error) => println!("not applied: {error}"),
/// }
/// # }
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommandError<C> {
    /// The command cannot be encoded, or the gateway of a client cannot decode it. It was not
    /// applied.
    Unencodable {
        /// The command.
        command: C,
        /// The cause.
        error: EncodeError,
    },
    /// The command [requires](crate::groups::StateMachine::required_version) a later version than
    /// that of a voter, or of a connected member that could become a voter. The command was not
    /// applied, and can be executed once that member is upgraded or removed.
    IncompatibleVersion {
        /// The command.
        command: C,
        /// The member with the lowest version.
        peer: PeerId,
        /// The version that the command requires.
        required: u32,
        /// The member's version, or `None` if the member is unreachable and its version is unknown.
        supported: Option<u32>,
    },
    /// The encoded command exceeds the maximum of 8 MiB. It was not applied.
    TooLong {
        /// The command.
        command: C,
        /// The encoded length in bytes.
        len: usize,
    },
    /// This node's queue of undecided commands is full, or the messages of a backup are being
    /// restored. The command was not applied.
    Busy(C),
    /// The command [adds data](crate::groups::StateMachine::adds_data), and the disk of this node,
    /// of the leader or of too many voters is full. The command was not applied.
    ///
    /// A disk counts as full once less than an eighth of it, and at most 256 MiB, is free. Reads,
    /// removals, acknowledgements, leases, backups and deletions continue to work, and the group
    /// accepts data again within seconds after space has been freed.
    DiskFull(C),
    /// The group has fewer voters than [`min_voters`](crate::groups::ConsensusConfig::min_voters).
    /// The command was not applied.
    NotEnoughVoters(C),
    /// This client is read-only, because it has the write verifier but not the write key. The
    /// command was not sent.
    ReadOnly(C),
    /// The command was [bound to a term](crate::groups::Group::execute_in_term). Either this node
    /// is not the leader of that term, or the term ended before the command was replicated. The
    /// command will never be applied.
    NotLeader(C),
    /// This node's generation is sealed until an operator
    /// [resolves](crate::groups::GroupAdmin::resolve) a conflict. The command was not sent.
    Conflict {
        /// The command.
        command: C,
        /// The two generations.
        conflict: Conflict,
    },
    /// The command timeout expired before the command was applied. It will never be applied.
    TimedOut(C),
    /// The group stopped on this node before the command was sent. It will never be applied.
    Stopped {
        /// The command.
        command: C,
        /// The reason why the group stopped.
        reason: Stopped,
    },
    /// The members cannot decode the command, or its log entry was skipped. It was not applied.
    Refused(C),
    /// The outcome is unknown. The command may have been applied, at most once.
    ///
    /// This error occurs if no leader was reachable in time, if the command's session has ended, or
    /// if the group stopped on this node before the outcome was known.
    Unknown,
    /// The command was sent to a generation that was discarded in favor of another one. The command
    /// has no effect in the surviving generation, and can be executed again there.
    Discarded {
        /// The command.
        command: C,
        /// The discarded generation.
        generation: Generation,
        /// The surviving generation.
        into: Generation,
    },
    /// The command was applied exactly once, but its output is no longer retained.
    OutputLost,
    /// The command was applied exactly once, but this node cannot decode its output.
    Undecodable(DecodeError),
    /// The command was applied exactly once, but its output cannot be encoded. The string names the
    /// type and the reason.
    UnencodableOutput(DisplayText),
    /// The [`update`](crate::collections::Writer::update) of a map has found a value with data that
    /// the local type would drop, such as a field of a newer version. It was not applied.
    UnknownFields {
        /// The command.
        command: C,
        /// The affected value.
        value: UnknownFields,
    },
    /// Other writers have changed the data between the read and the write of every attempt, until
    /// the command timeout expired. The write was not applied, and never will be.
    ///
    /// The writer that is nearest to the leader usually wins such a race. Send the competing writes
    /// to one node, or spread them over more keys.
    Contended {
        /// The command.
        command: C,
        /// The number of attempts that were lost.
        attempts: u32,
    },
}

impl CommandError<()> {
    /// Checks that a command may require the version `required`.
    pub(in crate::groups) fn check_version(limit: VersionLimit, required: u32) -> Result<(), Self> {
        limit
            .check(required)
            .map_err(|oldest| Self::IncompatibleVersion {
                command: (),
                peer: oldest.peer,
                required,
                supported: oldest.version,
            })
    }
}

impl<C> CommandError<C> {
    /// Returns the command if it is certainly not part of the group's history and never will be.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     counter: smalti::Group<impl smalti::groups::StateMachine<Command = u64>>,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// // Retry once, but only if the command cannot be applied twice.
    /// if let Some(command) = counter.execute(5).await.err().and_then(|e| e.into_command()) {
    ///     counter.execute(command).await?;
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn into_command(self) -> Option<C> {
        match self {
            Self::Unencodable { command, .. }
            | Self::IncompatibleVersion { command, .. }
            | Self::TooLong { command, .. }
            | Self::Busy(command)
            | Self::DiskFull(command)
            | Self::NotEnoughVoters(command)
            | Self::ReadOnly(command)
            | Self::NotLeader(command)
            | Self::Conflict { command, .. }
            | Self::TimedOut(command)
            | Self::Discarded { command, .. }
            | Self::Stopped { command, .. }
            | Self::UnknownFields { command, .. }
            | Self::Contended { command, .. }
            | Self::Refused(command) => Some(command),
            Self::Unknown
            | Self::OutputLost
            | Self::Undecodable(_)
            | Self::UnencodableOutput(_) => None,
        }
    }

    /// Converts the command in the error with `change`.
    pub(crate) fn map<D>(self, change: impl FnOnce(C) -> D) -> CommandError<D> {
        match self {
            Self::Unencodable { command, error } => CommandError::Unencodable {
                command: change(command),
                error,
            },
            Self::IncompatibleVersion {
                command,
                peer,
                required,
                supported,
            } => CommandError::IncompatibleVersion {
                command: change(command),
                peer,
                required,
                supported,
            },
            Self::TooLong { command, len } => CommandError::TooLong {
                command: change(command),
                len,
            },
            Self::Busy(command) => CommandError::Busy(change(command)),
            Self::DiskFull(command) => CommandError::DiskFull(change(command)),
            Self::NotEnoughVoters(command) => CommandError::NotEnoughVoters(change(command)),
            Self::NotLeader(command) => CommandError::NotLeader(change(command)),
            Self::ReadOnly(command) => CommandError::ReadOnly(change(command)),
            Self::Conflict { command, conflict } => CommandError::Conflict {
                command: change(command),
                conflict,
            },
            Self::TimedOut(command) => CommandError::TimedOut(change(command)),
            Self::Stopped { command, reason } => CommandError::Stopped {
                command: change(command),
                reason,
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
            Self::UnencodableOutput(reason) => CommandError::UnencodableOutput(reason),
            Self::Contended { command, attempts } => CommandError::Contended {
                command: change(command),
                attempts,
            },
            Self::UnknownFields { command, value } => CommandError::UnknownFields {
                command: change(command),
                value,
            },
        }
    }
}

impl<C> fmt::Display for CommandError<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unencodable { error, .. } => write!(f, "the command was not sent: {error}"),
            Self::IncompatibleVersion {
                peer,
                required,
                supported,
                ..
            } => {
                let peer = peer.short();
                write!(
                    f,
                    "the command requires version {required}, but member {peer} "
                )?;
                match supported {
                    Some(version) => write!(f, "has version {version}; upgrade that member"),
                    None => f.write_str("is unreachable; start or remove that member"),
                }
            }
            Self::TooLong { len, .. } => write!(
                f,
                "the encoded command ({len} bytes) exceeds the maximum of {COMMAND_LEN_MAX} \
                 bytes; split it"
            ),
            Self::Busy(_) => {
                f.write_str("too many commands are pending; wait for some of them to complete")
            }
            Self::NotEnoughVoters(_) => f.write_str(
                "the command was not applied: the group has fewer voters than min_voters; open or \
                 host the group on more nodes",
            ),
            Self::DiskFull(_) => f.write_str(
                "the command was not applied: the disk of this node or of a voter is full; remove \
                 data or enlarge the volume",
            ),
            Self::NotLeader(_) => {
                f.write_str("the command was not applied: this node is not the leader of its term")
            }
            Self::ReadOnly(_) => {
                f.write_str("this client is read-only; provide the write key to execute commands")
            }
            Self::Discarded {
                generation, into, ..
            } => write!(
                f,
                "the command was sent to generation {generation}, which was discarded in favor \
                 of {into} after a split brain; execute it again"
            ),
            Self::Conflict { conflict, .. } => write!(f, "the command was rejected: {conflict}"),
            Self::TimedOut(_) => f.write_str(
                "the command timed out and was not applied; check that a member and a majority of \
                 the voters are reachable",
            ),
            Self::Stopped { reason, .. } => write!(f, "the command was not sent: {reason}"),
            Self::Refused(_) => f.write_str("the members of the group cannot decode the command"),
            Self::Unknown => {
                f.write_str("the outcome of the command is unknown; it may have been applied")
            }
            Self::OutputLost => {
                f.write_str("the command was applied, but its output is no longer retained")
            }
            Self::Contended { attempts, .. } => write!(
                f,
                "the write was not applied: it lost all {attempts} attempts to other writers of \
                 the same keys; send these writes to one node, or spread them over more keys"
            ),
            Self::UnknownFields { value, .. } => write!(f, "{value}"),
            Self::UnencodableOutput(reason) => write!(
                f,
                "the command was applied, but its output is unavailable: {reason}"
            ),
            Self::Undecodable(error) => {
                write!(
                    f,
                    "the command was applied, but its output is unavailable: {error}"
                )
            }
        }
    }
}

impl<C> std::error::Error for CommandError<C> {}

/// The error returned by [`Group::query`](crate::groups::Group::query).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// Too many queries are pending.
    #[error("too many queries are pending; wait for some of them to complete")]
    Busy,
    /// The clients of this node have the maximum number of watches.
    #[error("the clients of a node have at most {WATCHES_MAX} watches; watch a range of keys")]
    TooManyWatches,
    /// The queried generation was discarded in favor of another one.
    #[error("the queried generation was discarded after a split brain; try again")]
    Discarded,
    /// This node's generation is sealed until an operator
    /// [resolves](crate::groups::GroupAdmin::resolve) a conflict. Weak queries still read its
    /// state.
    #[error("the query was rejected: {0}")]
    Conflict(Conflict),
    /// A quorum did not confirm the leader's leadership within the query timeout.
    #[error("the query timed out waiting for a quorum; try again")]
    TimedOut,
    /// A quorum confirmed the query, but this node's replica did not apply the earlier commands
    /// within the command timeout.
    #[error("the query timed out waiting for this node's replica to catch up; try again")]
    Lagging,
    /// The group has stopped on this node.
    #[error("the query was not answered: {0}")]
    Stopped(Stopped),
    /// No member has answered a client within the command timeout. The string has the last failure
    /// of each member.
    #[error("the query timed out: {0}")]
    Unreachable(String),
    /// A client's query or its result cannot be encoded or decoded, for example because the client
    /// has other types than the members.
    #[error("the query is invalid: {0}")]
    Invalid(String),
    /// The collection contains a value that this node cannot decode.
    #[error(transparent)]
    Undecodable(smalti_collections::UndecodableValue),
}

impl QueryError {
    pub(in crate::groups) fn of(error: ReadError, reason: impl FnOnce() -> Stopped) -> Self {
        match error {
            ReadError::Busy => Self::Busy,
            ReadError::Discarded => Self::Discarded,
            ReadError::Conflict(conflict) => Self::Conflict(conflict),
            ReadError::TimedOut => Self::TimedOut,
            ReadError::Lagging => Self::Lagging,
            ReadError::Stopped => Self::Stopped(reason()),
        }
    }
}
