//! What can go wrong with streams.

use std::fmt;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::schema::Difference;
use smalti_messaging::datum::EncodeError;
use smalti_messaging::streams::CriteriaError;
use smalti_messaging::streams::segment::DATUM_LEN_MAX;

use super::fanout::PushError;
use crate::task::stopped::Stopped;

/// It cannot be said that all is on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSynced {
    /// The producer has no [durable history](crate::streams::History::durable).
    #[error("the producer keeps nothing on disk: give it a durable history")]
    InMemory,
    /// The producer has ended, and not all that was sent is on disk.
    #[error("the producer has ended before all was on disk")]
    Ended,
}

/// A consumer cannot be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// The criteria cannot be sent to producers.
    #[error(transparent)]
    Criteria(#[from] CriteriaError),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

/// A message was not sent at once. Gives it back.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TrySendError<D> {
    /// What `online_when` asks for is not met, by default that somebody is subscribed.
    #[error("nobody is there to send to")]
    Offline(D),
    /// Nobody is subscribed, and the only consumers that are there have a type that cannot read the messages.
    #[error("no consumer can read the messages, such as the one on {}: {difference}", peer.short())]
    IncompatibleSchema {
        /// The message.
        message: D,
        /// The node of one of them.
        peer: PeerId,
        /// The schema difference. `remote` describes the consumer's type.
        difference: Arc<Difference>,
    },
    /// The queue is full: the slowest consumer has not taken what was sent before, or the disk of a durable history or a fold is 64 MiB behind.
    #[error("the queue is full")]
    Full(D),
    /// The producer was closed, has stopped or could not be created.
    #[error("the producer is closed: {1}")]
    Closed(D, Stopped),
    /// The message has no encoding.
    #[error("{error}")]
    Encode {
        /// The message.
        message: D,
        /// Why.
        error: EncodeError,
    },
    /// The message is longer than a stream takes.
    #[error("a message of {len} bytes is longer than the {DATUM_LEN_MAX} that a stream takes")]
    TooLarge {
        /// The message.
        message: D,
        /// Its encoded length in bytes.
        len: usize,
    },
}

impl<D> TrySendError<D> {
    /// The message that was not sent.
    pub fn into_inner(self) -> D {
        match self {
            Self::Offline(message)
            | Self::Full(message)
            | Self::Closed(message, _)
            | Self::IncompatibleSchema { message, .. }
            | Self::Encode { message, .. }
            | Self::TooLarge { message, .. } => message,
        }
    }
}

impl<D> fmt::Debug for TrySendError<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TrySendError({self})")
    }
}

/// A message was not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The producer was closed, has stopped or could not be created.
    #[error("the producer is closed: {0}")]
    Closed(Stopped),
    /// Nobody is subscribed, and the only consumers that are there have a type that cannot read the messages.
    #[error("no consumer can read the messages, such as the one on {}: {difference}", peer.short())]
    IncompatibleSchema {
        /// The node of one of them.
        peer: PeerId,
        /// The schema difference. `remote` describes the consumer's type.
        difference: Arc<Difference>,
    },
    /// The message has no encoding.
    #[error(transparent)]
    Encode(EncodeError),
    /// The message is longer than a stream takes.
    #[error("a message of {len} bytes is longer than the {DATUM_LEN_MAX} that a stream takes")]
    TooLarge {
        /// Its encoded length in bytes.
        len: usize,
    },
}

impl SendError {
    /// Converts an error of the queue. `stopped` returns the reason why the producer is closed.
    pub(super) fn of(error: PushError, stopped: impl FnOnce() -> Stopped) -> Self {
        match error {
            PushError::Encode(error) => Self::Encode(error),
            PushError::TooLarge(error) => Self::TooLarge { len: error.len },
            PushError::Unreadable((peer, difference)) => {
                Self::IncompatibleSchema { peer, difference }
            }
            PushError::Offline | PushError::Full | PushError::Closed => Self::Closed(stopped()),
        }
    }
}

/// Nothing could be received at once.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TryRecvError {
    /// Nothing has arrived that was not taken.
    #[error("nothing has arrived")]
    Empty,
    /// The consumer has stopped, and all its messages have been received.
    #[error("the consumer is closed: {0}")]
    Closed(Stopped),
}
