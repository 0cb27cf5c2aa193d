//! The replicated state of a log, and the state machine of a node's workers.
//!
//! The state consists of the named producers, the consumer groups and the sessions of the workers.
//! The messages are not part of it. They are the [events](smalti_consensus::events) of the log's
//! group.

mod commands;
mod consumer_group;
mod keys;
mod producers;
mod state;
#[cfg(test)]
mod tests;
mod workers;

pub use self::commands::{
    Claimed, ConsumerId, ConsumerSettings, Grant, LogControl, LogRefusal, NAME_LEN_MAX, Queue,
    StoredMessage, WorkerCommand, WorkerReply,
};
pub use self::consumer_group::{ConsumerStatus, DeadLetter};
pub use self::keys::{MessageKey, split_key};
pub use self::producers::{Appended, ProducerSequence};
pub use self::state::{LogChore, LogState, LogStats};
pub use self::workers::{Granted, HeldDelivery, WorkerClient, WorkerFailure};
