//! The protocol of calls.

use smalti_base::id::Digest;
use smalti_base::wire::Alpn;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::{CALL_LEN_MAX, FUNCTIONS_ALPN, Message};

use crate::connections::LinkError;
use crate::connections::link::{Access, Protocol};

/// The maximum number of messages that the driver of a shared stream reads in one step. A handler
/// then lets their calls run, so that the caller can process the first replies meanwhile.
pub(super) const READ_BATCH: usize = 32;

/// The protocol between callers and handlers.
pub(crate) struct FunctionProtocol;

impl Protocol for FunctionProtocol {
    const ALPN: Alpn = FUNCTIONS_ALPN;
    const ACCESS: Access = Access::Tickets;
    const MESSAGE_LEN_MAX: usize = CALL_LEN_MAX;
    type Message = Message;
}

/// Returns the error for a peer that has violated the protocol of a shared stream.
pub(super) fn unexpected_message() -> LinkError {
    LinkError::Violation("unexpected message on a shared stream of calls".to_owned())
}

/// Returns the combined schema digest of a function's request, reply and error types.
pub(super) fn schema<Q: Datum, R: Datum, E: Datum>() -> Digest {
    let types = [Q::schema(), R::schema(), E::schema()];
    let types = types.each_ref().map(|digest| &digest.as_bytes()[..]);
    Digest::of("types of a function 1", &types)
}
