//! What consumer and producer say to each other before messages flow.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, StreamId, UniqueId};
use smalti_base::schema::{Difference, SCHEMA_LEN_MAX};
use smalti_base::wire::{Alpn, CloseCode};
use smalti_discovery::EntryVersion;

use super::Criteria;

/// The protocol of subscriptions.
pub const STREAMS_ALPN: Alpn = Alpn::new("/smalti/streams/1");

/// The longest [`Subscribe`] or [`Verdict`], in bytes.
pub const HANDSHAKE_LEN_MAX: usize = 4_096;
/// The longest [`Reply`], in bytes.
pub const REPLY_LEN_MAX: usize = SCHEMA_LEN_MAX + HANDSHAKE_LEN_MAX;

/// Tells the consumers of one node apart. Numbers start anew with each start of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConsumerNumber(pub u64);

/// Names one life of a producer: its sequence numbers are comparable within it, and nowhere else.
pub type ProducerInstance = UniqueId;

/// What a consumer asks for: the first frame it sends, and the only one unless its type is [another](Reply::Described). When it finishes its half of the stream after that, it
/// leaves in good order: it is sent what was queued for it, and no more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscribe {
    /// The stream.
    pub stream: StreamId,
    /// The fingerprint of the messages that the consumer decodes.
    pub schema: Digest,
    /// Which consumer of its node asks. A subscription takes the place of an earlier one of the same consumer.
    pub consumer: ConsumerNumber,
    /// Which messages it wants; `None` for all.
    pub criteria: Option<Criteria>,
}

/// What a consumer asks for, and where it is to begin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeFrom {
    /// What it asks for.
    pub subscribe: Subscribe,
    /// Where it is to begin.
    pub beginning: Beginning,
    /// The version of the consumer's catalog entry that announced its current tickets, or `None` if
    /// it has no tickets. The producer does not reject the request based on older tickets.
    pub tickets: Option<EntryVersion>,
}

/// Where a subscription is to begin, as far as the producer keeps what it has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Beginning {
    /// With what is sent from now on.
    Now,
    /// With the last so many messages.
    Last(u64),
    /// At this place. Where it is in a former life of the producer, of which nothing is left: with the oldest message.
    At(Place),
    /// With the oldest message.
    Oldest,
    /// With the state that the producer folds its messages into, of the type that this is the fingerprint of.
    State(Digest),
}

/// What a producer says between segments, in a [segment without messages](super::segment::marker).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Marker {
    /// There is nothing for the consumer before the message `end` that it has not been sent.
    Until {
        /// The sequence number of the message that comes next.
        end: u64,
        /// Whether what comes next is new: the consumer has had all that was kept for it.
        is_live: bool,
    },
    /// The messages that follow were sent in another life of the producer.
    Life {
        /// Where it goes on.
        place: Place,
        /// How many messages are missing before that.
        missing: u64,
        /// The fingerprint of the messages.
        schema: Digest,
        /// Their schema, where it can be told.
        description: Option<Bytes>,
    },
    /// A part of the producer's state. It stands for all messages before the next one.
    State {
        /// The next bytes of its encoding.
        part: Bytes,
        /// Whether they are the last.
        is_last: bool,
    },
}

/// The producer's first frame, and the next where that is [`Described`](Self::Described) or [`Waiting`](Self::Waiting).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The producer's messages are of another schema than the consumer's, this one. The consumer answers with a [`Verdict`].
    Described(Bytes),
    /// Segments follow.
    Accepted(Place),
    /// All places are taken; another reply follows when one becomes free, or none ever will.
    Waiting {
        /// The most consumers that the producer may have.
        max: u64,
    },
    /// The stream ends here.
    Refused(SubscriptionRefusal),
}

/// Whether a consumer can read messages of another type than its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// It can read them: another reply follows. Some of them it cannot, where a difference is named.
    Readable(Option<Difference>),
    /// It can read none. The stream stays open as long as both are there, so that the producer knows of the consumer.
    Unreadable(Difference),
}

/// A place in what a producer sends, right before a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The life of the producer that the sequence number belongs to.
    pub instance: ProducerInstance,
    /// The sequence number of the message that comes next.
    pub next: u64,
}

/// Why a producer does not accept a consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum SubscriptionRefusal {
    /// The node does not produce the stream (any more).
    #[error("the node does not produce this stream")]
    UnknownStream,
    /// The producer and the consumer use different types for the stream, and the consumer cannot
    /// decode the producer's type. `remote` describes the peer's type.
    #[error("the consumer's type cannot read the producer's messages: {0}")]
    IncompatibleSchema(Difference),
    /// The producer's predicate does not accept the consumer's node.
    #[error("the producer does not accept this node")]
    Rejected,
    /// The producer has as many consumers as it may, and as many wait for a place as may.
    #[error("the producer has no place for more than {max} consumers")]
    NoCapacity {
        /// The most consumers it may have.
        max: u64,
    },
    /// The producer is about to end.
    #[error("the producer is shutting down")]
    ShuttingDown,
    /// The producer's consumers have as many different criteria as it evaluates.
    #[error("the producer evaluates no more than {max} different criteria")]
    TooManyCriteria {
        /// The most that it evaluates.
        max: u64,
    },
    /// The producer does not fold its messages into the state that the consumer asks for.
    #[error("the producer keeps no state of this type")]
    NoState,
}

impl SubscriptionRefusal {
    /// The code under which this refusal closes the stream.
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
            beginning: Beginning::At(Place {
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
        let verdict = Verdict::Unreadable(difference.shortened());
        for encoded in [
            wire::encode(&from).unwrap(),
            wire::encode(&verdict).unwrap(),
        ] {
            assert!(encoded.len() + CRITERIA_LEN_MAX <= HANDSHAKE_LEN_MAX);
        }
    }
}
