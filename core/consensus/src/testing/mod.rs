//! The test kit for consensus: a cluster of `GroupMachine`s, application state machines, and safety
//! checks.
//!
//! Unit tests, scripts, simulation campaigns and fuzz targets all run their nodes in a [`Harness`],
//! which reports every step to a [`Ledger`]. The ledger implements each safety rule once, and
//! panics if a rule is violated. A test only decides when messages arrive, writes become durable,
//! jobs finish, timers expire and faults occur.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `cluster` | runs a group on the test network of [`smalti_base::testing`] |
//! | `harness` | starts and crashes nodes, and checks their inputs and outputs |
//! | `node` | start parameters, and the state that surrounds a `GroupMachine` |
//! | `disk` | unsynced writes and disk failures |
//! | `image` | the durable contents of a disk |
//! | `memory` | an in-memory store, which is the reference for all other stores |
//! | `jobs` | runs and fails jobs, and checks the rules for events and backups |
//! | `events` | the stored events of a node |
//! | `list` | an application state machine that stores its commands |
//! | `registers` | an application state machine for linearizability checks |
//! | `record` | the commands that an application state machine has applied |
//! | `ledger` | all generations of a run, and the rules between them |
//! | `agreed` | the rules within one generation |
//! | `majorities` | counts quorums independently of the members |
//! | `merging` | the rules for merging generations |
//! | `seen` | the status of a member after its last step |
//! | `promises` | the rules for messages that require durable state |
//! | `calls` | the rules for the results of commands and reads |
//! | `formats` | the encoded types, for the tests of the frozen formats |
//!
//! The adapters for bonds and for group creation are in [`crate::bonds::testing`] and
//! [`crate::creation::testing`].
//!
//! This module requires the `testing` feature. Applications do not need it.

mod agreed;
mod calls;
mod cluster;
mod disk;
mod events;
mod formats;
mod harness;
mod image;
mod jobs;
mod ledger;
mod list;
mod majorities;
mod memory;
mod merging;
mod node;
mod promises;
mod record;
mod registers;
mod seen;
#[cfg(test)]
mod tests;

pub use agreed::GenerationHistory;
use calls::ReadFloor;
pub use cluster::{Cluster, Hooks, Packet, node_of, peer};
pub use disk::Disk;
pub use events::EventDisk;
pub use formats::{Format, FormatVisitor, visit_formats};
pub use harness::{Harness, MemberBehavior};
pub use image::Image;
pub use ledger::{Ledger, LedgerOptions};
pub use list::List;
pub use majorities::Majorities;
pub use memory::{InMemoryStorage, StoreImage};
pub use merging::SealHistory;
pub use node::{Boot, Node};
pub use record::{Effect, Recorded};
pub use registers::{Command, CommandId, Operation, RegisterOptions, Registers, value_of};
pub use seen::LastStatus;
use seen::check_index_order;
