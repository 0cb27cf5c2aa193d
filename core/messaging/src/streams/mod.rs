//! The protocol and the sans-IO state machines of typed pub/sub.
//!
//! All consumers of a stream on one node [share](sharing) one bidirectional stream on the
//! [`STREAMS_ALPN`] connection to a producer's node. Each consumer subscribes in a channel of it:
//!
//! 1. The consumer opens a channel with a [`SubscribeFrom`].
//! 2. The producer accepts or refuses with a [`Reply`]. If it is at capacity, it first puts the
//!    consumer on its waiting list.
//! 3. The producer sends [`segment`]s until it ends the channel. The consumer can close the
//!    channel, or leave it to unsubscribe gracefully.
//!
//! The [`producer`] state machine owns the subscriptions and the queue of a producer. The
//! [`consumer`] state machine selects producers and schedules retries, and sees no messages.
//!
//! # Invariants
//! - The messages of one producer arrive in sequence order, and a consumer receives none twice.
//! - Every gap in the sequence is detected and counted ([`segment::Progress`]).
//! - These rules also apply when a producer replays its history to a late or slow consumer.
//! - A producer never exceeds its consumer limit, and has at most one subscription per consumer.
//! - A consumer has at most one subscription per producer.
//! - If both ends have a [`MessageType`], a producer accepts only a consumer that has the same one.

pub mod capacity;
pub mod consumer;
pub mod criteria;
pub mod egress;
pub mod history;
pub mod interest;
pub mod losses;
mod message;
mod message_type;
pub mod producer;
pub mod segment;
pub mod sharing;
pub mod slow_consumers;

pub use criteria::Criteria;
pub use message::{
    ConsumerNumber, HANDSHAKE_LEN_MAX, Marker, ProducerInstance, ProducerPosition, Reply,
    STREAMS_ALPN, StartAt, Subscribe, SubscribeFrom, SubscriptionRefusal, UnsubscribeReason,
    is_closing, refusal_for,
};
pub use message_type::MessageType;
pub use smalti_base::backoff::Backoff;
