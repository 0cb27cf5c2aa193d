//! Functions: a node calls what another one serves, and gets a reply.
//!
//! A call is one bidirectional stream on the connection of a pair of nodes for [`FUNCTIONS_ALPN`], opened by the caller:
//!
//! ```text
//!   caller     Call, request, end of the caller's half of the stream
//!   handler    one of these, with Described first where the two sides have different types:
//!                Refused                         the function has not begun
//!                Last, reply                     the only reply
//!                Item, reply, ..  End            several replies, or none
//!                Item, reply, ..  Failed, error  the application's error, after any replies
//!                Item, reply, ..  NoReply        the function has run, and no further reply can be sent
//! ```
//!
//! The handler decides on a call before it reads the request, so that what it has no room for stays where it is. A caller that gives up stops the stream, which ends the handler's work.
//!
//! | file | what it decides |
//! | --- | --- |
//! | [`balance`] | which handler a call goes to |
//! | [`retries`] | whether a call that may have been begun is made again |
//! | [`outcomes`] | whether a call is a repetition of another |
//!
//! Invariants:
//! - A function that is not idempotent never runs twice for one call. Its call is sent again only if no handler can have begun it, or to the same handler, which knows the call by its key.
//! - A handler never has more calls than it may, nor more bytes of requests.

pub mod balance;
mod message;
pub mod outcomes;
pub mod retries;

pub use message::{
    CALL_LEN_MAX, Call, CallRefusal, Described, FUNCTIONS_ALPN, FUNCTIONS_MAX, Key, Message,
    Offered, PAYLOAD_LEN_MAX, Repeats, Types,
};
