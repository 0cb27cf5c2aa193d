//! A member's side of the protocol for nodes that use a group without joining it.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `server` | Accepts streams, and checks the credentials of clients |
//! | `stream`, `event_server` | The two services |
//! | `results` | Sends the result of a read on the stream that fits its size |

mod event_server;
mod results;
pub(super) mod server;
mod stream;
