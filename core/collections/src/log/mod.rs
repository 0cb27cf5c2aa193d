//! The replicated state of a log: its named producers and its consumer groups.
//!
//! The messages are not part of this state. They are the [events](smalti_consensus::events) of the
//! log's group.

mod consumer_group;
mod producers;
mod state;

pub use self::consumer_group::{Claimed, ConsumerSettings, ConsumerStatus, Queue};
pub use self::producers::{Appended, ProducerSequence};
pub use self::state::{LogControl, LogRefusal, LogState, NAME_LEN_MAX};
