//! What can go wrong with streams.

use std::fmt;
use std::sync::Arc;

use smalti_base::id::{Digest, PeerId, StreamId};
use smalti_base::schema::Difference;
use smalti_messaging::datum::EncodeError;
use smalti_messaging::streams::CriteriaError;
use smalti_messaging::streams::segment::DATUM_LEN_MAX;

use super::fanout::PushError;
use super::producer::Producer;

/// A producer cannot be made.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ProducerError<D> {
    /// This node has a producer of the stream already: here it is, with the configuration that it was made
    /// with.
    #[error("this node has a producer of the stream already")]
    AlreadyExists(Producer<D>),
    /// This node has a producer of the stream, for messages of another type. Nothing has changed.
    ///
    /// Unless it is [given](super::ProducerBuilder::with_stream_id), the stream's id follows from the name of the type: two types of
    /// one name need an id of their own.
    #[error(
        "this node produces stream {} with another type of this name: give one of both an id by `with_stream_id`", stream.short()
    )]
    SchemaDiffers {
        /// The stream.
        stream: StreamId,
        /// The fingerprint of the messages of the producer that is there.
        existing: Digest,
        /// The fingerprint of the messages of the one that was to be made.
        requested: Digest,
    },
    /// The producer was to send no bytes at all.
    #[error("with an egress of zero bytes per second nothing would ever be sent")]
    NoEgress,
    /// The producer was to keep what it has sent, and to give to a sink what nobody has taken. What is kept may still be taken.
    #[error(
        "what a history or a fold keeps may still be taken, so that nothing is undelivered: leave out the sink, or both of them"
    )]
    HistoryAndUndelivered,
    /// The producer was to keep a state of a history that is on disk.
    #[error(
        "a state is kept of messages in memory alone: leave out the fold, or keep the history in memory"
    )]
    StateOfDurable,
    /// What was sent was to be kept on disk, and the node has no [data directory](crate::NetworkBuilder::with_data_dir).
    #[error("a durable history takes a data directory: give the node one by `with_data_dir`")]
    NoDataDir,
    /// A durable history was to be called something that is no name of a file.
    #[error("a history is called {0:?}, but a name has up to 64 letters, digits, '-' and '_'")]
    HistoryName(String),
    /// Another producer of this node keeps its messages under the same name.
    #[error("another producer of this node has the history {0:?}: give this one another name")]
    HistoryInUse(String),
    /// This node produces as many streams as an entry of the catalog can name.
    #[error("this node produces {0} streams already, and no more can be announced")]
    TooMany(usize),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl<D> fmt::Debug for ProducerError<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProducerError({self})")
    }
}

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
    Unreadable {
        /// The message.
        message: D,
        /// The node of one of them.
        peer: PeerId,
        /// Where the types differ; `there` is the consumer's.
        difference: Arc<Difference>,
    },
    /// The queue is full: the slowest consumer has not taken what was sent before, or the disk of a durable history or a fold is 64 MiB behind.
    #[error("the queue is full")]
    Full(D),
    /// The producer has ended, with the node or by [`close`](futures_sink::Sink::poll_close).
    #[error("the producer has ended")]
    Closed(D),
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
            | Self::Closed(message)
            | Self::Unreadable { message, .. }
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
    /// The producer has ended.
    #[error("the producer has ended")]
    Closed,
    /// Nobody is subscribed, and the only consumers that are there have a type that cannot read the messages.
    #[error("no consumer can read the messages, such as the one on {}: {difference}", peer.short())]
    Unreadable {
        /// The node of one of them.
        peer: PeerId,
        /// Where the types differ; `there` is the consumer's.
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

impl From<PushError> for SendError {
    fn from(error: PushError) -> Self {
        match error {
            PushError::Encode(error) => Self::Encode(error),
            PushError::TooLarge(error) => Self::TooLarge { len: error.len },
            PushError::Unreadable((peer, difference)) => Self::Unreadable { peer, difference },
            PushError::Offline | PushError::Full | PushError::Closed => Self::Closed,
        }
    }
}

/// Nothing could be received at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TryRecvError {
    /// Nothing has arrived that was not taken.
    #[error("nothing has arrived")]
    Empty,
    /// Nothing will arrive any more: the node has shut down.
    #[error("the consumer has ended")]
    Closed,
}
