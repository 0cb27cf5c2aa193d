//! The protocol of RPCs, and the sans-IO state machines that route calls and schedule jobs.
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
//! A caller cancels a call by stopping the stream. A dispatcher that waits for a free slot starts
//! the stream with `Reserve`, and sends `Call` after the handler has answered `Reserved`.
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`pool`] | handler selection, for all callers of a function on one node |
//! | [`call`] | the routing, retries and failure of a call |
//! | [`scheduler`] | the assignment of jobs to workers, and their failure |
//! | [`outcomes`] | whether a call with an idempotency key has already run |
//!
//! A function that is not idempotent never runs twice for one call. A call of such a function is
//! sent again in only two cases. Either no handler can have started the call, or the call has an
//! idempotency key and is sent to the same handler.

pub mod call;
mod message;
pub mod outcomes;
pub mod pool;
pub mod scheduler;
#[cfg(test)]
mod tests;

pub use message::{
    CALL_LEN_MAX, Call, CallRefusal, FUNCTIONS_ALPN, FUNCTIONS_MAX, Key, Message, PAYLOAD_LEN_MAX,
    PriorAttempt, ServedFunctions,
};
