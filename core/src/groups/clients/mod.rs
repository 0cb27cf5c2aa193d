//! A client's side of the protocol for nodes that use a group without joining it.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `handle` | The public handles of a client |
//! | `raw_machine` | The client of a state machine whose types are unknown |
//! | `access` | Commands and reads that work the same on a member and on a client |
//! | `worker` | The task that runs a client's state machine |
//! | `event_client` | The task that reads a group's events |
//! | `search`, `target` | Finds a member, and checks its credentials |

mod access;
mod event_client;
mod handle;
mod raw_machine;
mod search;
mod target;
mod worker;

pub(crate) use access::{GroupAccess, decode_parts};
pub(crate) use event_client::{EventClient, Followed};
pub use handle::{Gateway, GroupClient};
pub(crate) use handle::{WatchSlot, connect};
pub use raw_machine::{EncodedCommand, RawMachineClient};
pub(crate) use target::MemberVerifier;
#[cfg(feature = "testing")]
pub use target::request_events;
