//! Typed publish/subscribe without a broker.
//!
//! A [`Producer`] announces its stream through gossip. Each [`Consumer`] of the stream discovers
//! the producers and subscribes to them directly. A message can be of any type that implements
//! [`Datum`], which includes all serde types. By default, the stream id is derived from the name of
//! that type, and both ends must then use the [same definition](Datum::stream_id) of it.
//!
//! - [`Criteria`] filter messages at the producer, and divide a stream into topics.
//! - A [history](ProducerBuilder::with_history) retains messages for late and slow consumers.
//! - A [`StreamView`] replicates a state that a producer computes from its messages with a
//!   [`Fold`].
//!
//! # Examples
//! ```no_run
//! # async fn example(a: smalti::Network, b: smalti::Network)
//! #     -> Result<(), Box<dyn std::error::Error>> {
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! struct Price {
//!     cents: u64,
//! }
//!
//! let producer = a.streams().produce::<Price>();
//! let mut consumer = b.streams().consume::<Price>();
//!
//! // Sending waits until a consumer has subscribed.
//! producer.send(Price { cents: 950 }).await?;
//! println!("{:?}", consumer.recv().await);
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - **Ordering:** a consumer receives the messages of each producer in the order in which they
//!   were sent. There is no order between producers.
//! - **At-most-once delivery:** a consumer receives no message twice. Messages that are sent while
//!   it is disconnected are lost, unless the producer's history still retains them.
//! - **Gap detection:** missed messages are reported as [`ConsumerEvent::Lagged`]. They include
//!   messages that the consumer [cannot decode](ConsumerEvent::Undecodable), which it skips. A
//!   consumer cannot count the last messages of a producer that has crashed.
//! - **Backpressure:** all queues are bounded, so sending waits for the fastest consumer. By
//!   default, a consumer that [falls 64 MiB behind](ProducerBuilder::disconnect_lagging) or reads
//!   nothing for 10 s is disconnected, or served from the history if there is one.
//! - **Acknowledged end:** closing a producer succeeds only if every ordinary consumer has received
//!   all messages since it subscribed, or has unsubscribed.

// A message is encoded once into its producer's fan-out queue. One writer task per consumer passes
// the message to the subscription that the consumers of a node share. On that node, one reader task
// per consumer and producer puts the message into the consumer's inbox. The message is decoded when
// the application receives it. Each queue is bounded, and a full queue blocks the stage before it,
// so backpressure propagates from the receiving application to the producer.

mod condition;
mod consumer;
mod consumer_worker;
mod error;
mod fanout;
mod feed;
mod folding;
mod handle;
mod inbox;
mod invitations;
pub(crate) mod json;
mod preference;
mod producer;
mod producer_worker;
mod reader;
mod request;
mod shared;
mod shared_receiver;
mod shared_sender;
mod subscription;
mod subscription_table;
mod undelivered;
mod view;
#[cfg(test)]
mod wakes;
mod writer;

pub use condition::StreamConditions;
pub use consumer::{Consumer, ConsumerBuilder, Meta};
pub use error::{TryRecvError, TrySendError};
pub(crate) use feed::ConsumerFeed;
pub use folding::{Fold, Keyed, Latest};
pub use handle::Streams;
pub(crate) use handle::{Subscriptions, start};
pub use json::Json;
pub use producer::{Producer, ProducerBuilder, ProducerError};
pub use smalti_consensus::entries::Retention;
pub use smalti_messaging::datum::{Datum, DecodeError, EncodeError, Raw};
pub use smalti_messaging::streams::consumer::Event as ConsumerEvent;
pub use smalti_messaging::streams::criteria::{Field, Fields, Value};
pub use smalti_messaging::streams::history::{Position, Start};
pub use smalti_messaging::streams::producer::{Event as ProducerEvent, SubscriptionId};
pub use smalti_messaging::streams::{Backoff, Criteria, SubscriptionRefusal, UnsubscribeReason};
pub use subscription_table::{Stats, SubscriptionState, SubscriptionStats};
pub use view::{StreamView, ViewBuilder};

pub use crate::discovery::EventsLagged;
pub use crate::task::condition::Condition;
pub use crate::task::events::Events;
pub use crate::task::stopped::Stopped;
