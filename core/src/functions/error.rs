//! The error types of functions.

use std::fmt;

use bytes::{Bytes, BytesMut};
use smalti_base::id::Digest;
use smalti_base::{text, wire};
use smalti_messaging::datum::{Datum, DecodeError, EncodeError, serde_schema};
use smalti_messaging::functions::call::Failure;
use smalti_messaging::functions::{CallRefusal, PAYLOAD_LEN_MAX};

use crate::connections::describe_attempt;
use crate::encoder::MessageEncoder;
use smalti_base::wire::PeerAddr;

/// The error type of a function that cannot fail.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::functions::Never;
///
/// let builder = network.functions().handler::<String, String, Never>("echo");
/// let _handler = builder.serve(|text, _call| async move { Ok(text) })?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Never {}

impl fmt::Display for Never {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

impl std::error::Error for Never {}

impl Datum for Never {
    /// Equals the digest of serde types, so that a later version of a function can have errors.
    fn schema() -> Digest {
        serde_schema()
    }

    fn encode(&self, _: &mut BytesMut) -> Result<(), EncodeError> {
        match *self {}
    }

    fn decode(_: Bytes) -> Result<Self, DecodeError> {
        Err(DecodeError::custom("the function has no errors"))
    }
}

/// The reason why a request, reply or error cannot be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PayloadError {
    #[error(transparent)]
    Encode(EncodeError),
    #[error("a value of {0} bytes exceeds the maximum of {PAYLOAD_LEN_MAX}")]
    TooLarge(usize),
}

/// Encodes a request, reply or error, and checks its size.
pub(super) fn payload(encoder: &MessageEncoder, datum: &impl Datum) -> Result<Bytes, PayloadError> {
    let mut out = BytesMut::with_capacity(wire::INITIAL_CAPACITY);
    encoder
        .encode(datum, &mut out)
        .map_err(PayloadError::Encode)?;
    match out.len() {
        0..=PAYLOAD_LEN_MAX => Ok(out.freeze()),
        len => Err(PayloadError::TooLarge(len)),
    }
}

impl<E> From<PayloadError> for CallError<E> {
    fn from(error: PayloadError) -> Self {
        match error {
            PayloadError::Encode(error) => Self::Encode(error),
            PayloadError::TooLarge(len) => Self::TooLarge(len),
        }
    }
}

/// An error from calling a function. `E` is the function's own error type.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::functions::CallError;
///
/// let caller = network.functions().caller::<String, u64, String>("shop.price").build();
/// match caller.call("bread".to_owned()).await {
///     Ok(price) => println!("bread costs {price}"),
///     Err(CallError::Application(reason)) => println!("no price: {reason}"),
///     Err(error) => println!("the call failed: {error}"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError<E> {
    /// The function has run and returned this error.
    ///
    /// `Display` prints the value's `Debug` representation, escaped and truncated. `CallError<E>`
    /// therefore implements `Error` for every `E` that implements `Debug`, including `()`.
    Application(E),
    /// No node served the function before the timeout. If the caller requires a ticket, only
    /// handlers with a valid ticket count. The function has not run.
    Unavailable,
    /// No handler was reachable before the timeout. The list has up to 8 of the handlers, each with
    /// the addresses that were tried. The function has not run.
    Unreachable(Vec<PeerAddr>),
    /// All handlers refused the call. The function has not run.
    Rejected(CallRefusal),
    /// All handlers were at capacity until the timeout. The function has not run.
    Busy,
    /// The call timed out after a handler had received it, and was cancelled. The function may have
    /// run.
    TimedOut,
    /// The handler failed or became unreachable during the call. The function may have run.
    ///
    /// A connection can also fail just before the call is written to it. A node that notices that
    /// it was paused for 10 s opens new connections first. That does not cover a suspended machine
    /// whose monotonic clock has stopped, or a pause of 7 to 10 s, after which a peer may already
    /// have closed the connection. Declare the function `idempotent`, so that such a call is
    /// retried.
    Unknown,
    /// The handler cancelled the call because this node's ticket expired, was removed, or is no
    /// longer accepted. The function may have run.
    CallerTicketExpired,
    /// This node cancelled the call because the handler's ticket expired, was removed, or is no
    /// longer accepted. The function may have run.
    HandlerTicketExpired,
    /// The function has run but produced no reply, because it yielded none or panicked.
    NoReply,
    /// The function has run, but the handler cannot encode its reply or error, or the encoding is
    /// too large. The string describes the cause.
    UnencodableReply(text::DisplayText),
    /// The request cannot be encoded and was not sent.
    Encode(#[source] EncodeError),
    /// The encoded request has this many bytes, which is too large. The request was not sent.
    TooLarge(usize),
    /// The function has run, but its reply cannot be decoded as the local type.
    Decode(#[source] DecodeError),
    /// The node is shutting down. The call was not sent.
    ShuttingDown,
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
            Self::Unreachable(handlers) => {
                f.write_str("no node that serves the function can be reached")?;
                handlers.iter().try_for_each(|handler| {
                    write!(
                        f,
                        "; peer {}: {}",
                        handler.id.short(),
                        describe_attempt(handler)
                    )
                })
            }
            Self::Rejected(refusal) => write!(f, "the call was refused: {refusal}"),
            Self::Busy => f.write_str("all handlers are busy"),
            Self::TimedOut => f.write_str("the call has timed out"),
            Self::Unknown => f.write_str("the handler was lost, and may have run the function"),
            Self::CallerTicketExpired => f.write_str(
                "the call was cancelled: this node's ticket has expired or is no longer accepted",
            ),
            Self::HandlerTicketExpired => f.write_str(
                "the call was cancelled: the handler's ticket has expired or is no longer accepted",
            ),
            Self::NoReply => f.write_str("the function ran but produced no reply"),
            Self::UnencodableReply(reason) => write!(
                f,
                "the function ran, but its reply cannot be sent: {reason}"
            ),
            Self::Encode(error) => write!(f, "the request was not sent: {error}"),
            Self::TooLarge(len) => write!(
                f,
                "a request of {len} bytes exceeds the maximum of {PAYLOAD_LEN_MAX}"
            ),
            Self::Decode(error) => write!(f, "the reply cannot be decoded: {error}"),
            Self::ShuttingDown => f.write_str("the node is shutting down"),
        }
    }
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
