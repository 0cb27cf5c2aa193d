//! Replicated logs, consumer groups and the outputs of groups.
//!
//! A [`Log`] is an append-only sequence of messages that a Raft group replicates. Unlike a
//! [stream](crate::streams), a log survives the failure of its producer, and its consumers continue
//! at another member without a gap or a duplicate.
//!
//! - The builder's [`consumer`](crate::collections::CollectionBuilder::consumer) reads a log from
//!   any node, without storing it.
//! - A [client](crate::collections::CollectionBuilder::client) appends and works in consumer
//!   groups, without storing the log.
//! - [`Log::consumer_group`] shares the messages between workers, which acknowledge them.
//! - [`GroupBuilder::outputs`](crate::groups::GroupBuilder::outputs) reads the events that a custom
//!   state machine [emits](crate::groups::ApplyContext::emit).
//!
//! # Examples
//! ```no_run
//! # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
//! use smalti::logs::Log;
//!
//! let log = Log::<String>::builder(&network, "audit").online_writer().await?;
//! let offset = log.append("alice logged in".to_owned()).await?;
//!
//! let mut consumer = log.consumer().start(smalti::streams::Start::Offset(offset)).build()?;
//! assert_eq!(consumer.recv().await.as_deref(), Some("alice logged in"));
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - **Total order:** all consumers receive the same message at the same offset, in order. For the
//!   events of a state machine, this requires that a command emits the same events in every version
//!   of the application.
//! - **Durability:** an append is acknowledged after a quorum has committed it. A new member copies
//!   the retained messages before it votes.
//! - **Gap detection:** a consumer receives the number of missed messages, and stops if a recovery
//!   or a restore has reused the offsets of messages that it has received. It also stops at a
//!   message that it cannot decode.
//! - **At-least-once delivery to consumer groups:** a message is retained and delivered until it is
//!   acknowledged, either normally or as a dead letter, unless you skip it or declare it lost. At
//!   most one message of a key is in flight.

mod access;
mod admin;
mod consumer_group;
mod delivery;
mod error;
mod feature;
mod fetch;
mod handle;
mod machine;
mod maintenance;
mod management;
mod message_types;
mod outputs;
mod service;
mod workers;

pub(crate) use access::{join, replica};
pub use consumer_group::{ConsumerGroupBuilder, GroupConsumer};
pub use delivery::LogDelivery;
pub use error::LogError;
pub use handle::Log;
pub use message_types::AnyMessage;
pub use outputs::OutputConsumerBuilder;
pub use smalti_collections::log::{
    Appended, ConsumerStatus, DeadLetter, LogRefusal, LogStats, MessageKey,
};

pub use crate::groups::Retention;

#[cfg(feature = "testing")]
pub(crate) use self::{
    fetch::FetchError,
    machine::{LogOperation, LogReply, LogSnapshot},
    service::{Availability, LogQuery},
};
