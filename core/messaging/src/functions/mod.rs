//! The protocol of RPCs, and the sans-IO state machines that route and admit calls.
//!
//! The small calls from one node to another share a stream of the [`FUNCTIONS_ALPN`] connection:
//!
//! ```text
//!   caller     Share, and then Start or Cancel for each call
//!   handler    an Answer for each call
//! ```
//!
//! A call has a dedicated stream, which starts with `Call`, if its replies are streamed, or if its
//! request or the function's previous reply exceeds [`SHARED_LEN_MAX`]. If a reply is unexpectedly
//! large, the handler sends `Moved`, and the caller opens a stream that starts with `Fetch`. The
//! caller cancels such a call by stopping its stream. The responses are one of these sequences:
//!
//! ```text
//!   Refused                         the function has not started
//!   Last, reply                     the only reply
//!   Item, reply, ..  End            any number of replies
//!   Item, reply, ..  Failed, error  the application's error, after any replies
//!   Item, reply, ..  Unencodable    the function ran, but its reply cannot be sent
//!   Item, reply, ..  NoReply        the function panicked
//! ```
//!
//! Before a connection closes, each end opens a stream with `GoAway`. See
//! [`smalti_discovery::connections`].
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`pool`] | handler selection, for all callers of a function on one node |
//! | [`call`] | the routing, retries and failure of a call |
//! | [`admission`] | the limits, the queue and the deadlines of a handler |
//! | [`caller_stream`] | when a shared call is written, and whether it may have started |
//! | [`handler_stream`] | which calls of a shared stream start, and which answers are sent |
//!
//! A call of a function that is not idempotent is sent again only if no handler can have started
//! it.

pub mod admission;
pub mod call;
pub mod caller_stream;
pub mod handler_stream;
mod id_map;
mod message;
#[cfg(feature = "testing")]
pub mod model;
pub mod pool;
#[cfg(test)]
mod tests;

pub use id_map::IdMap;
pub use message::{
    CALL_LEN_MAX, Call, CallId, CallRefusal, FUNCTIONS_ALPN, FUNCTIONS_MAX, METADATA_LEN_MAX,
    Message, PAYLOAD_LEN_MAX, Response, SHARED_LEN_MAX, ServedFunctions, metadata_len,
};
