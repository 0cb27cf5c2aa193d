//! The replicated state of a log, and the state machine of a node's workers.
//!
//! The state consists of the named producers, the recent ids, the consumer groups and the sessions
//! of the workers. The messages are not part of it. They are the [events](smalti_consensus::events)
//! of the log's group.

mod commands;
mod consumer_group;
mod ids;
mod keys;
mod producers;
mod state;
mod status;
#[cfg(test)]
mod tests;
mod workers;

pub use self::commands::{
    BATCH_MAX, Claimant, Claimed, ConsumerId, ConsumerSettings, Grant, LogControl, LogRefusal,
    NAME_LEN_MAX, PRODUCERS_MAX, QUEUES_MAX, Queue, QueueName, StoredMessage, WorkerCommand,
    WorkerReply, to_reason,
};
pub use self::ids::IdHash;
pub use self::keys::{KEY_LEN_MAX, MessageKey, key_prefix, split_key};
pub use self::producers::{Appended, Deduplication, ProducerSequence};
pub use self::state::{LogChore, LogState};
pub use self::status::{ConsumerStatus, DeadLetter, LogStats};
pub use self::workers::{Granted, HeldDelivery, WorkerClient, WorkerFailure};
