//! Typed messages, from producers to the consumers that find them.

// Streams on a node: workers that run the machines, queues that messages go through, and the handles.
//
// The way of a message: encoded once into the fan-out queue of its producer, written from there to each
// consumer by a task of its own, read on the other node into the consumer's inbox, and decoded when
// the application takes it. Each queue is bounded, and each waits for the next: an application that does not
// take its messages is felt by the producer.

mod answer;
pub(crate) mod archive;
mod capacity;
mod condition;
mod consumer;
mod consumer_worker;
mod error;
mod fanout;
mod folding;
mod handle;
mod inbox;
mod json;
mod preference;
mod producer;
mod producer_worker;
mod reader;
mod request;
mod roster;
mod shared;
mod subscription;
mod undelivered;
mod view;
#[cfg(test)]
mod wakes;
mod writer;

pub use condition::{Incompatible, Online, Subscribed, Subscribers, When};
pub use consumer::{Consumer, ConsumerBuilder, Meta};
pub use error::{ConsumerError, NotSynced, SendError, TryRecvError, TrySendError};
pub use folding::{Fold, Keyed, Latest};
pub use handle::Streams;
pub(crate) use handle::{Subscriptions, start};
pub use json::Json;
pub use producer::{Producer, ProducerBuilder, ProducerError};
pub use roster::{Stats, SubscriptionState, SubscriptionStats};
pub use smalti_base::schema::{Compatibility, Difference, ReadError, Schema};
pub use smalti_messaging::datum::{Datum, DecodeError, EncodeError, Raw};
pub use smalti_messaging::streams::consumer::Event as ConsumerEvent;
pub use smalti_messaging::streams::criteria::{Field, Value};
pub use smalti_messaging::streams::history::{History, Position, Start};
pub use smalti_messaging::streams::producer::{Event as ProducerEvent, SubscriptionId};
pub use smalti_messaging::streams::segment::DATUM_LEN_MAX;
pub use smalti_messaging::streams::{
    Backoff, BackoffError, Criteria, CriteriaError, SubscriptionRefusal,
};
pub use view::{View, ViewBuilder};

pub use crate::admin::inspection::{HistoryReport, IncompatibleConsumer, StreamReport};
pub use crate::discovery::EventsLagged;
pub use crate::task::events::Events;
pub use crate::task::stopped::Stopped;
