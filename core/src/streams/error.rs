//! The error types of streams.

use smalti_base::error::Error;
use smalti_messaging::datum::EncodeError;
use smalti_messaging::streams::producer::PushError;
use smalti_messaging::streams::segment::DATUM_LEN_MAX;

use crate::task::stopped::Stopped;

/// An error from [`Producer::try_send`](super::Producer::try_send), which contains the unsent
/// message.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TrySendError<D> {
    /// The producer's `online_when` condition is not met. By default, this means that no consumer
    /// is subscribed.
    #[error("the producer is offline: not enough consumers are subscribed")]
    Offline(D),
    /// The queue is full, because the consumers have fallen behind, or because a fold has a
    /// backlog of 64 MiB.
    #[error("the queue is full")]
    Full(D),
    /// The producer was closed, has stopped or could not be created.
    #[error("the producer is closed: {1}")]
    Closed(D, Stopped),
    /// The message cannot be encoded, or its own type cannot decode it.
    #[error("{error}")]
    Encode {
        /// The message.
        message: D,
        /// The encoding error.
        error: EncodeError,
    },
    /// The encoded message exceeds 16 MiB.
    #[error("message of {len} bytes exceeds the maximum of {DATUM_LEN_MAX} bytes")]
    TooLarge {
        /// The message.
        message: D,
        /// The encoded size in bytes.
        len: usize,
    },
}

impl<D> TrySendError<D> {
    /// Returns the message that was not sent.
    pub fn into_inner(self) -> D {
        match self {
            Self::Offline(message)
            | Self::Full(message)
            | Self::Closed(message, _)
            | Self::Encode { message, .. }
            | Self::TooLarge { message, .. } => message,
        }
    }
}

/// Converts an error of the queue. `stopped` returns the reason why the producer is closed.
pub(super) fn send_error(error: PushError, stopped: impl FnOnce() -> Stopped) -> Error {
    Error::from(match error {
        PushError::Encode(error) => TrySendError::Encode { message: (), error },
        PushError::TooLarge(error) => TrySendError::TooLarge {
            message: (),
            len: error.len,
        },
        PushError::Offline | PushError::Full | PushError::Closed => {
            TrySendError::Closed((), stopped())
        }
    })
}

/// An error from [`Consumer::try_recv`](super::Consumer::try_recv).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TryRecvError {
    /// No message is buffered.
    #[error("no message is available")]
    Empty,
    /// The consumer has stopped, and all its messages have been received.
    #[error("the consumer is closed: {0}")]
    Closed(Stopped),
}
