//! Stores the events that a group emits, and transfers them between nodes.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `retention` | The limits on retained events |
//! | `file`, `files` | The blocking file operations |
//! | `memory_disk` | The files of an in-memory group |
//! | `writer` | The worker's side of the store |
//! | `store` | The readers' side of the store |
//! | `server`, `client` | The two ends of a subscription |

mod client;
mod file;
mod files;
mod memory_disk;
mod retention;
mod server;
mod store;
mod writer;

pub(crate) use client::{EventClient, Followed};
pub use retention::Retention;
pub(crate) use server::EventProtocol;
pub(super) use server::serve;
pub(crate) use store::{EventRead, EventReader, EventStore};
pub(super) use writer::EventWriter;
