//! The error type of logs.

use smalti_base::{Error, ErrorKind};
use smalti_collections::log::LogRefusal;

use crate::groups::{CommandError, QueryError, Stopped};
use crate::streams::DecodeError;

/// An error from an operation on a [`Log`](super::Log).
///
/// # Examples
/// ```no_run
/// # async fn example(log: smalti::logs::Log<String>) {
/// match log.read(7).await {
///     Ok(message) => println!("{message}"),
///     Err(smalti::logs::LogError::NotRetained { first, .. }) => println!("starts at {first}"),
///     Err(error) => eprintln!("{error}"),
/// }
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The node could not join the log's group, or connect to it as a client.
    #[error(transparent)]
    Open(#[from] Error),
    /// The write was not committed, or its outcome is unknown.
    /// [`may_have_applied`](Self::may_have_applied) distinguishes the two cases.
    #[error(transparent)]
    Command(CommandError<()>),
    /// The log has rejected the write, which had no effect.
    #[error(transparent)]
    Refused(#[from] LogRefusal),
    /// A linearizable read has failed.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The log has stopped on this node.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// A setting of a consumer group is zero.
    #[error("`{0}` must be greater than zero")]
    InvalidSetting(&'static str),
    /// A consumer group was asked to start after a position.
    #[error("a consumer group cannot start after a position; use Start::Offset")]
    UnsupportedStart,
    /// A consumer of a group's outputs has a filter.
    #[error("only the messages of a log have keys; remove the filter")]
    UnsupportedFilter,
    /// The position does not belong to this log or group.
    #[error("the position belongs to another log or to a stream")]
    ForeignPosition,
    /// No message has this offset yet.
    #[error("offset {offset} is beyond the end of the log, whose next offset is {end}")]
    InvalidOffset {
        /// The requested offset.
        offset: u64,
        /// The offset of the next message.
        end: u64,
    },
    /// Retention has removed the message.
    #[error("offset {offset} is no longer retained; the next retained offset is {first}")]
    NotRetained {
        /// The requested offset.
        offset: u64,
        /// The next offset that is retained.
        first: u64,
    },
    /// A consumer group has skipped messages that were already lost or removed when the consumer
    /// group was created or restored. The next call continues with the following messages.
    #[error("the consumer group has missed {messages} messages that are no longer retained")]
    Missed {
        /// The number of skipped messages.
        messages: u64,
    },
    /// This node cannot read the message from its disk, and no other member has provided it.
    #[error(
        "failed to read the message at offset {offset}, and no other member has provided it; start \
         a member that has a copy, or run `smalti group declare-lost` if no copy exists"
    )]
    Damaged {
        /// The offset of the message.
        offset: u64,
    },
    /// This node's type cannot decode the message.
    #[error("cannot read the message at offset {offset}: {error}")]
    Undecodable {
        /// The offset of the message.
        offset: u64,
        /// The cause.
        error: DecodeError,
    },
    /// The operation needs newer rules, which the log could not adopt. It had no effect.
    #[error(
        "the log cannot use rules release 4 yet; upgrade all of its members from 0.1.0, connect all \
         voters, and retry"
    )]
    RulesTooOld,
}

impl LogError {
    /// Returns whether the error can end without an operator, like the loss of a quorum.
    pub(super) fn is_temporary(&self) -> bool {
        use ErrorKind::{Busy, ResultLost, TimedOut, Unavailable};
        matches!(self.kind(), Busy | ResultLost | TimedOut | Unavailable)
    }
}

impl<C> From<CommandError<C>> for LogError {
    fn from(error: CommandError<C>) -> Self {
        Self::Command(error.map(drop))
    }
}
