//! Provides the events that a group emits to consumers and to other members.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `writer` | The worker's side of the store |
//! | `store` | The readers' side of the store |
//! | `server`, `client` | The two ends of a subscription |

mod client;
mod server;
mod store;
mod writer;

pub(crate) use client::{EventClient, Followed};
pub(crate) use server::EventProtocol;
pub(super) use server::serve;
pub(crate) use store::{EventRead, EventReader, EventStore};
pub(super) use writer::EventWriter;
