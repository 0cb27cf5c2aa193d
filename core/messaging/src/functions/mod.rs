//! The protocol of RPCs, and the sans-IO state machines that route calls.
//!
//! A call is one bidirectional stream, which the caller opens on the [`FUNCTIONS_ALPN`] connection:
//!
//! ```text
//!   caller     Call, request, end of stream
//!   handler    one of these:
//!                Refused                         the function has not started
//!                Last, reply                     the only reply
//!                Item, reply, ..  End            any number of replies
//!                Item, reply, ..  Failed, error  the application's error, after any replies
//!                Item, reply, ..  Unencodable    the function ran, but its reply cannot be sent
//!                Item, reply, ..  NoReply        the function panicked
//! ```
//!
//! A caller cancels a call by stopping the stream.
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`pool`] | handler selection, for all callers of a function on one node |
//! | [`call`] | the routing, retries and failure of a call |
//!
//! A call of a function that is not idempotent is sent again only if no handler can have started
//! it.

pub mod call;
mod message;
pub mod pool;
#[cfg(test)]
mod tests;

pub use message::{
    CALL_LEN_MAX, Call, CallRefusal, FUNCTIONS_ALPN, FUNCTIONS_MAX, Message, PAYLOAD_LEN_MAX,
    ServedFunctions,
};
