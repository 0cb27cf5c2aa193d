//! The protocol for nodes that use a group without joining it.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `handle` | The public handles of a client |
//! | `access` | Commands and reads that work the same on a member and on a client |
//! | `worker` | The task that runs a client's state machine |
//! | `event_client` | The task that reads a group's events |
//! | `search` | Finds a member, and checks its credentials |
//! | `server` | Accepts streams, and checks the credentials of clients |
//! | `gateway`, `event_server` | A member's side of the two services |
//! | `results` | Sends the result of a read on the stream that fits its size |

mod access;
mod event_client;
mod event_server;
mod gateway;
mod handle;
mod results;
mod search;
mod server;
mod target;
mod worker;

pub(crate) use access::{GroupAccess, decode_parts};
pub(crate) use event_client::{EventClient, Followed};
pub use handle::{Gateway, GroupClient};
pub(crate) use handle::{WatchSlot, connect};
pub(crate) use server::serve;
pub(crate) use target::MemberVerifier;
#[cfg(feature = "testing")]
pub use target::request_events;

pub(crate) use super::api::client_links::ClientProtocol;
