//! The control messages of the subscription protocol.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, StreamId, UniqueId};
use smalti_base::schema::{Difference, SCHEMA_LEN_MAX};
use smalti_base::wire::{Alpn, CloseCode};
use smalti_discovery::EntryVersion;

use super::Criteria;

/// The ALPN of the subscription protocol.
pub const STREAMS_ALPN: Alpn = Alpn::new("/smalti/streams/1");

/// The maximum size in bytes of a [`Subscribe`] or [`SchemaCheck`].
pub const HANDSHAKE_LEN_MAX: usize = 4_096;
/// The maximum size in bytes of a [`Reply`].
pub const REPLY_LEN_MAX: usize = SCHEMA_LEN_MAX + HANDSHAKE_LEN_MAX;

/// The id of a consumer within its node. The numbering restarts when the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConsumerNumber(pub u64);

/// The id of one run of a producer. Sequence numbers are comparable only within a run.
pub type ProducerInstance = UniqueId;

/// A subscription request.
///
/// The request is the only frame that a consumer sends, unless the [types
/// differ](Reply::Described). To unsubscribe gracefully, the consumer finishes its half of the
/// stream. The producer then sends the messages that are already queued and ends the subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscribe {
    /// The stream.
    pub stream: StreamId,
    /// The schema digest of the consumer's message type.
    pub schema: Digest,
    /// The consumer's id. A new subscription replaces an earlier one of the same consumer.
    pub consumer: ConsumerNumber,
    /// The message filter, or `None` for all messages.
    pub criteria: Option<Criteria>,
}

/// A subscription request with a start position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeFrom {
    /// The request.
    pub subscribe: Subscribe,
    /// The requested start position.
    pub start_at: StartAt,
    /// The version of the consumer's catalog entry that announced its current tickets, or `None` if
    /// it has no tickets. The producer may reject the request only after it has validated the
    /// tickets of this version or a later one.
    pub tickets: Option<EntryVersion>,
}

/// The requested start of a subscription, which is limited by the producer's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartAt {
    /// Starts with the next message that is sent.
    Now,
    /// Starts with this many of the most recent messages.
    Last(u64),
    /// Starts at this position, or with the oldest message if the position belongs to a run that is
    /// no longer retained.
    At(ProducerPosition),
    /// Starts with the oldest retained message.
    Oldest,
    /// Starts with a snapshot of the producer's folded state, which must have this schema digest.
    State(Digest),
}

/// A control message between segments, which is sent as a [segment without
/// messages](super::segment::marker).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Marker {
    /// The consumer has been sent all its messages before sequence number `end`.
    Until {
        /// The sequence number of the next message.
        end: u64,
        /// Whether the consumer has caught up with the history, so that live messages follow.
        is_live: bool,
    },
    /// The following messages belong to another run of the producer.
    Run {
        /// The position at which the subscription continues.
        position: ProducerPosition,
        /// The number of messages that are missing before that position.
        missing: u64,
        /// The schema digest of the messages.
        schema: Digest,
        /// The encoded schema, if the type has a description.
        description: Option<Bytes>,
    },
    /// A chunk of the producer's folded state. The complete state covers every message that
    /// precedes the subscription's next message.
    State {
        /// The next bytes of the encoded state.
        chunk: Bytes,
        /// Whether this is the last chunk.
        is_last: bool,
    },
}

/// The producer's reply to a request. Another reply follows [`Described`](Self::Described) and
/// [`Waiting`](Self::Waiting).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The producer's schema, if it differs from the consumer's. The consumer answers with a
    /// [`SchemaCheck`].
    Described(Bytes),
    /// The subscription starts at this position, and segments follow.
    Accepted(ProducerPosition),
    /// The producer is at capacity. Another reply follows when a slot becomes free or the request
    /// is refused.
    Waiting {
        /// The producer's maximum number of consumers.
        max: u64,
    },
    /// The request is refused, and the stream ends.
    Refused(SubscriptionRefusal),
}

/// The result of a consumer's compatibility check of the producer's schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SchemaCheck {
    /// The consumer can decode the messages. If the value is a difference, the consumer can decode
    /// only some of them. The producer then sends another reply.
    Readable(Option<Difference>),
    /// The consumer cannot decode any message. The stream stays open until the consumer or the
    /// producer ends, so that the producer can list the consumer as incompatible.
    Unreadable(Difference),
}

/// A position in a producer's sequence, immediately before a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Place")]
pub struct ProducerPosition {
    /// The run of the producer that the sequence number belongs to.
    pub instance: ProducerInstance,
    /// The sequence number of the next message.
    pub next: u64,
}

/// The reason why a producer refused a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum SubscriptionRefusal {
    /// The node does not produce the stream, or no longer produces it.
    #[error("the node does not produce this stream")]
    UnknownStream,
    /// The producer and the consumer use different types for the stream, and the consumer cannot
    /// decode the producer's type. `remote` describes the peer's type.
    #[error("the consumer's type cannot read the producer's messages: {0}")]
    IncompatibleSchema(Difference),
    /// The consumer's node does not satisfy the producer's predicates or ticket requirements.
    #[error("the producer does not accept this node")]
    Rejected,
    /// The producer has the maximum number of consumers, and its waiting list is full.
    #[error("the producer has reached its maximum of {max} consumers")]
    NoCapacity {
        /// The producer's maximum number of consumers.
        max: u64,
    },
    /// The producer is shutting down.
    #[error("the producer is shutting down")]
    ShuttingDown,
    /// The producer already evaluates the maximum number of distinct criteria.
    #[error("the producer has reached its maximum of {max} distinct criteria")]
    TooManyCriteria {
        /// The maximum number of distinct criteria.
        max: u64,
    },
    /// The producer does not fold its messages into the state type that the view requested.
    #[error("the producer has no folded state of this type")]
    NoState,
}

impl SubscriptionRefusal {
    /// Returns the close code that corresponds to this refusal.
    #[must_use]
    pub const fn code(&self) -> CloseCode {
        match self {
            Self::UnknownStream | Self::NoState => CloseCode::STREAM_NOT_FOUND,
            Self::IncompatibleSchema(_) => CloseCode::STREAM_SCHEMA_DIFFERS,
            Self::Rejected => CloseCode::STREAM_REJECTED,
            Self::NoCapacity { .. } | Self::TooManyCriteria { .. } => CloseCode::STREAM_NO_CAPACITY,
            Self::ShuttingDown => CloseCode::STREAM_ENDED,
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::wire;

    use super::*;
    use crate::streams::criteria::CRITERIA_LEN_MAX;

    #[test]
    fn the_longest_handshake_messages_fit_their_limit() {
        let digest = Digest::from_bytes([0xff; 32]);
        let subscribe = Subscribe {
            stream: StreamId::from_bytes([0xff; 32]),
            schema: digest,
            consumer: ConsumerNumber(u64::MAX),
            criteria: None,
        };
        let from = SubscribeFrom {
            start_at: StartAt::At(ProducerPosition {
                instance: ProducerInstance::from_bytes([0xff; 32]),
                next: u64::MAX,
            }),
            subscribe,
            tickets: Some(EntryVersion {
                run: u64::MAX,
                sequence: u64::MAX,
            }),
        };
        let difference = Difference {
            path: "a".repeat(9_999),
            remote: "ü".repeat(9_999),
            local: "c".repeat(9_999),
        };
        let check = SchemaCheck::Unreadable(difference.shortened());
        for encoded in [wire::encode(&from).unwrap(), wire::encode(&check).unwrap()] {
            assert!(encoded.len() + CRITERIA_LEN_MAX <= HANDSHAKE_LEN_MAX);
        }
    }
}
