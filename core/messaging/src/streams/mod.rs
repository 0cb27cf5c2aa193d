//! Streams: typed messages from producers to the consumers that find them in the catalog.
//!
//! A *subscription* is one bidirectional stream on the connection of a pair of nodes for [`STREAMS_ALPN`], opened by
//! the consumer. It sends one [`SubscribeFrom`]; the producer answers with a [`Reply`], or lets it wait and answers
//! again. Where the two have different types, the producer describes its own first, and the consumer says with a [`Verdict`]
//! whether it can read that. From then on [`segment`]s flow one way until the producer finishes or resets the stream, or the consumer
//! stops it, or asks for its end by finishing its own half.
//!
//! Two machines decide, one for each end: [`producer::Machine`] admits and drops consumers,
//! [`consumer::Machine`] chooses and retries producers. Messages never pass through a machine.
//!
//! Invariants:
//! - Messages of one producer arrive in the order of their sequence numbers, none twice in one life of the
//!   consumer.
//! - What is missing shows: sequence numbers leave no hole that is not counted ([`segment::Progress`]).
//! - A producer that keeps what it has sent sends it to those who come late, or were too slow, by the same rules.
//! - A producer never has more subscriptions than it may, nor two of one consumer.
//! - A consumer has at most one subscription to each producer.

pub mod consumer;
pub mod criteria;
pub mod egress;
pub mod history;
mod message;
pub mod producer;
pub mod segment;

pub use criteria::{Criteria, CriteriaError};
pub use message::{
    Beginning, ConsumerNumber, HANDSHAKE_LEN_MAX, Marker, Place, ProducerInstance, REPLY_LEN_MAX,
    Reply, STREAMS_ALPN, Subscribe, SubscribeFrom, SubscriptionRefusal, Verdict,
};
pub use smalti_base::backoff::{Backoff, BackoffError};
