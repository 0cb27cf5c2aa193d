//! The world of logs, whose workers share the messages of one consumer group.
//!
//! The members are durable, so no fault excuses a loss. A client has no disk, and therefore
//! restarts with a new id. A restarted process starts its workers again.

pub(super) mod calls;
mod consumer;
pub(super) mod model;
mod retries;
pub(super) mod steps;
mod trials;
