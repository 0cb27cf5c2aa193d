//! The control messages of the subscription protocol.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, StreamId, UniqueId};
use smalti_base::text::DisplayText;
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode, WireVersion, bounded_list};
use smalti_discovery::EntryVersion;

use super::Criteria;
use super::producer::CONSUMERS_MAX;
use super::sharing::ChannelId;

/// The ALPN of the subscription protocol.
pub const STREAMS_ALPN: Alpn = Alpn::new("/smalti/streams/1");

/// The maximum size in bytes of a [`Request`](super::sharing::Request).
pub const HANDSHAKE_LEN_MAX: usize = 4_096;

/// The id of a consumer within its node. The numbering restarts when the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConsumerNumber(pub u64);

/// The id of one run of a producer. Sequence numbers are comparable only within a run.
pub type ProducerInstance = UniqueId;

/// A subscription request.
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
    /// Whether the producer discards messages instead of waiting for this consumer.
    pub is_best_effort: bool,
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
    /// Starts at this position, or with the oldest message if the position belongs to another
    /// run.
    At(ProducerPosition),
    /// Starts with the oldest retained message.
    Oldest,
    /// Starts with a snapshot of the producer's folded state, whose type name has this digest.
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
    /// A chunk of the producer's folded state. The complete state covers every message that
    /// precedes the subscription's next message.
    State {
        /// The next bytes of the encoded state.
        chunk: Bytes,
        /// Whether this is the last chunk.
        is_last: bool,
    },
    /// The following frames belong to these channels.
    Recipients(
        #[serde(deserialize_with = "bounded_list::set::<_, _, CONSUMERS_MAX>")] BTreeSet<ChannelId>,
    ),
    /// The reply to the request that has opened the channel.
    Reply(Reply),
    /// The channel has ended. The stream is complete only if the code is
    /// [`STREAM_ENDED`](CloseCode::STREAM_ENDED).
    End(CloseCode),
}

/// The producer's reply to a request. Another reply follows [`Waiting`](Self::Waiting).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The subscription starts at this position, and segments with this schema digest follow. The
    /// duration is the age of the producer.
    Accepted(ProducerPosition, Digest, Duration),
    /// The producer is at capacity. Another reply follows when a slot becomes free or the request
    /// is refused.
    Waiting {
        /// The producer's maximum number of consumers.
        max: u64,
    },
    /// The request is refused, and the channel ends.
    Refused(SubscriptionRefusal),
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
    /// The message types of the producer and the consumer have different
    /// [schema digests](crate::datum::Datum::schema), so at least one has a custom encoding.
    #[error("the producer's message type has another encoding; check `Datum::schema`")]
    IncompatibleSchema,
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
    /// The producer cannot index the criteria, and already evaluates the maximum number of such
    /// criteria for every message.
    #[error(
        "the producer has reached its maximum of {max} criteria that cannot be indexed; select \
         topics with `is` or `starts_with`"
    )]
    TooManyCriteria {
        /// The maximum number of distinct criteria that are not indexed.
        max: u64,
    },
    /// The producer does not fold its messages into the state type that the view requested.
    #[error("the producer has no folded state of this type")]
    NoState,
    /// Both ends use the [default id](crate::datum::Datum::stream_id) of their message type, and
    /// the full names of the types differ.
    ///
    /// A name includes the crate, so two programs that each compile the same definition have
    /// different types. A name of more than 256 bytes is abbreviated.
    #[error(
        "the producer sends `{produced}`, but the consumer expects `{consumed}`; if both are the \
         same message `T`, define it once in a library crate, or import `smalti::Datum` and call \
         `with_stream_id(T::stream_id())` on the builder of either end; if they are unrelated, \
         give each stream its own name with `with_stream_id`"
    )]
    TypeDiffers {
        /// The name of the producer's message type.
        produced: DisplayText,
        /// The name of the consumer's message type.
        consumed: DisplayText,
    },
}

/// Returns the closest equivalent of `refusal` that a peer of wire version `version` can decode.
#[must_use]
pub fn refusal_for(refusal: SubscriptionRefusal, version: WireVersion) -> SubscriptionRefusal {
    match refusal {
        SubscriptionRefusal::TypeDiffers { .. } if version < WireVersion::V18 => {
            SubscriptionRefusal::Rejected
        }
        refusal => refusal,
    }
}

/// Returns whether `refusal` only means that the producer is closing or has closed, which is normal
/// until the consumer's catalog has been updated.
#[must_use]
pub const fn is_closing(refusal: &SubscriptionRefusal) -> bool {
    matches!(
        refusal,
        SubscriptionRefusal::UnknownStream | SubscriptionRefusal::ShuttingDown
    )
}

/// The reason why a producer has ended a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnsubscribeReason {
    /// The producer has closed, and has transmitted all its messages.
    Ended,
    /// The consumer did not read fast enough, and has missed messages.
    TooSlow,
    /// The consumer no longer satisfies the producer's predicates or ticket validators.
    Rejected,
    /// The producer's message type is no longer compatible with the consumer's.
    IncompatibleSchema,
    /// A newer subscription of the same consumer has replaced this subscription.
    Replaced,
    /// The subscription has timed out, or the producer has stopped without closing.
    Interrupted,
}

impl UnsubscribeReason {
    pub(super) const fn of(code: CloseCode) -> Self {
        match code {
            CloseCode::STREAM_ENDED => Self::Ended,
            CloseCode::STREAM_TOO_SLOW => Self::TooSlow,
            CloseCode::STREAM_REJECTED => Self::Rejected,
            CloseCode::STREAM_SCHEMA_DIFFERS => Self::IncompatibleSchema,
            CloseCode::REPLACED => Self::Replaced,
            _ => Self::Interrupted,
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::{text, wire};

    use super::*;
    use crate::streams::MessageType;
    use crate::streams::criteria::CRITERIA_LEN_MAX;
    use crate::streams::sharing::Request;

    #[test]
    fn the_longest_request_fits_its_limit() {
        let digest = Digest::from_bytes([0xff; 32]);
        let subscribe = Subscribe {
            stream: StreamId::from_bytes([0xff; 32]),
            schema: digest,
            consumer: ConsumerNumber(u64::MAX),
            criteria: None,
            is_best_effort: false,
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
        let name = MessageType::new(&"a".repeat(text::LEN_MAX));
        let open = Request::OpenTyped(ChannelId(u64::MAX), Box::new(from), name);
        assert!(wire::encoded_len(&open).unwrap() + CRITERIA_LEN_MAX <= HANDSHAKE_LEN_MAX);
    }
}
