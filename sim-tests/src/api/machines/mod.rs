//! The world of state machines, whose application counts orders and relays them through an outbox.
//!
//! The members are durable, so no fault excuses a loss. They run one of two versions of the
//! application. A client has no disk, and therefore restarts with a new id.

mod audit;
pub(super) mod calls;
mod counter;
mod events;
mod leading;
pub(super) mod model;
mod orders;
pub(super) mod steps;
mod waits;
