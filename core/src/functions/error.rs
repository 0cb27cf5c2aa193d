//! What can go wrong with functions.

use std::fmt;

use bytes::{Bytes, BytesMut};
use smalti_base::id::{Digest, FunctionId};
use smalti_base::text;
use smalti_messaging::datum::{Datum, DecodeError, EncodeError};
use smalti_messaging::functions::call::Failure;
use smalti_messaging::functions::{CallRefusal, FUNCTIONS_MAX, PAYLOAD_LEN_MAX};

/// The error of a function that has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Never {}

impl fmt::Display for Never {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

impl std::error::Error for Never {}

impl Datum for Never {
    fn schema() -> Digest {
        Digest::of("never", &[])
    }

    fn encode(&self, _: &mut BytesMut) -> Result<(), EncodeError> {
        match *self {}
    }

    fn decode(_: Bytes) -> Result<Self, DecodeError> {
        Err(DecodeError::custom("the function has no errors"))
    }
}

/// A value is not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsendable {
    #[error("it cannot be encoded: {0}")]
    Encode(#[source] EncodeError),
    #[error("it has {0} bytes; {PAYLOAD_LEN_MAX} are the most")]
    TooLarge(usize),
}

/// A request, a reply or an error as it is sent.
pub(super) fn payload(datum: &impl Datum) -> Result<Bytes, Unsendable> {
    let mut out = BytesMut::new();
    datum.encode(&mut out).map_err(Unsendable::Encode)?;
    match out.len() {
        0..=PAYLOAD_LEN_MAX => Ok(out.freeze()),
        len => Err(Unsendable::TooLarge(len)),
    }
}

impl<E> From<Unsendable> for CallError<E> {
    fn from(error: Unsendable) -> Self {
        match error {
            Unsendable::Encode(error) => Self::Encode(error),
            Unsendable::TooLarge(len) => Self::TooLarge(len),
        }
    }
}

/// A call has no reply. `E` is the error that the function itself gives.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError<E> {
    /// The function has run, and gives this error.
    ///
    /// `Display` prints the value's `Debug` representation, escaped and truncated. `CallError<E>`
    /// therefore implements `Error` for every `E` that implements `Debug`, including `()`.
    Application(E),
    /// No handler was reachable before the timeout. If the caller requires a ticket, only handlers
    /// with a valid ticket count. The function has not run.
    Unavailable,
    /// All handlers that there are refuse the call. It has not run.
    Rejected(CallRefusal),
    /// All handlers had as much to do as they may until the time was over. It has not run.
    Busy,
    /// The time was over while a handler had the call. It may have run, and its handler was told to give it up.
    TimedOut,
    /// The handler was lost while it had the call. It may have run.
    Unknown,
    /// The handler cancelled the call because this node's ticket expired, was removed, or is no
    /// longer accepted. The function may have run.
    CallerTicketExpired,
    /// This node cancelled the call because the handler's ticket expired, was removed, or is no
    /// longer accepted. The function may have run.
    HandlerTicketExpired,
    /// The function has run, and there is no reply: it gives none, has panicked, or gives one that cannot be sent. The log of its node says which.
    NoReply,
    /// The request cannot be encoded. It was not sent.
    Encode(#[source] EncodeError),
    /// The request is too long. It was not sent.
    TooLarge(usize),
    /// The function has run, and the reply is of a type that cannot be read here.
    Decode(#[source] DecodeError),
    /// The node is shutting down. The call was not sent.
    ShuttingDown,
    /// The dispatcher was dropped before the job started.
    Cancelled,
}

impl<E> From<Failure> for CallError<E> {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Unavailable => Self::Unavailable,
            Failure::Rejected(refusal) => Self::Rejected(refusal),
            Failure::Busy => Self::Busy,
            Failure::TimedOut => Self::TimedOut,
            Failure::Unknown => Self::Unknown,
            Failure::CallerTicketExpired => Self::CallerTicketExpired,
            Failure::HandlerTicketExpired => Self::HandlerTicketExpired,
            Failure::ShuttingDown => Self::ShuttingDown,
            Failure::Cancelled => Self::Cancelled,
        }
    }
}

impl<E: fmt::Debug> fmt::Display for CallError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The error comes from a peer, and callers commonly log it.
            Self::Application(error) => {
                let error = text::escape(&format!("{error:?}"));
                write!(f, "the function returned an error: {error}")
            }
            Self::Unavailable => f.write_str("no node that serves the function can be reached"),
            Self::Rejected(refusal) => write!(f, "the call is refused: {refusal}"),
            Self::Busy => f.write_str("all handlers are busy"),
            Self::TimedOut => f.write_str("the call has timed out"),
            Self::Unknown => f.write_str("the handler was lost, and may have run the function"),
            Self::CallerTicketExpired => f.write_str(
                "the call was cancelled: this node's ticket has expired or is no longer accepted",
            ),
            Self::HandlerTicketExpired => f.write_str(
                "the call was cancelled: the handler's ticket has expired or is no longer accepted",
            ),
            Self::NoReply => f.write_str("the function has run, and gives no reply"),
            Self::Encode(error) => write!(f, "the request cannot be encoded: {error}"),
            Self::TooLarge(len) => write!(
                f,
                "the request has {len} bytes; {PAYLOAD_LEN_MAX} are the most"
            ),
            Self::Decode(error) => write!(f, "the reply cannot be read: {error}"),
            Self::ShuttingDown => f.write_str("the node is shutting down"),
            Self::Cancelled => f.write_str("the dispatcher was dropped before the job started"),
        }
    }
}

impl<E> CallError<E> {
    /// Whether the function may have run. Where it has not, the call can be made again whatever it does.
    #[must_use]
    pub const fn may_have_run(&self) -> bool {
        match self {
            Self::Application(_)
            | Self::TimedOut
            | Self::Unknown
            | Self::CallerTicketExpired
            | Self::HandlerTicketExpired
            | Self::NoReply
            | Self::Decode(_) => true,
            Self::Unavailable
            | Self::Rejected(_)
            | Self::Busy
            | Self::Encode(_)
            | Self::TooLarge(_)
            | Self::ShuttingDown
            | Self::Cancelled => false,
        }
    }
}

/// A function cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HandlerError {
    /// This node serves it already.
    #[error("this node serves function {} already", .0.label())]
    AlreadyServed(FunctionId),
    /// This node serves as many functions as an entry of the catalog can name.
    #[error("this node serves {FUNCTIONS_MAX} functions already, and no more can be announced")]
    TooMany,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_the_handler_is_escaped() {
        let undecodable = CallError::Decode(DecodeError::custom("a\nb"));
        for error in [CallError::Application(format_args!("a\nb")), undecodable] {
            assert!(error.to_string().ends_with(r"a\nb"), "{error}");
        }
    }
}
