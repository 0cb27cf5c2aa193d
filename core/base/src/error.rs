//! The error type that most operations return.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use crate::value::{DecodeError, EncodeError};

/// An error of any Smalti operation.
///
/// Most operations return this type. The others return a more specific type, such as `WriteError`
/// or `CallError`, which contains the rejected value or the application's own error. Those types
/// also have [`kind`](Self::kind), [`is_retryable`](Self::is_retryable) and
/// [`may_have_applied`](Self::may_have_applied). They convert to `Error` with `?`, and
/// [`downcast_ref`](Self::downcast_ref) returns them again.
///
/// `Display` and `Debug` both print the message, so that an error that `main` returns is readable.
/// The wording may change in any release, so use [`kind`](Self::kind) to make decisions. Two errors
/// are equal if their kinds, their messages and their possible effects are equal.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::{Error, ErrorKind}; }
/// fn advice(error: &smalti::Error) -> &'static str {
///     if error.is_retryable() {
///         "retry after a delay"
///     } else if error.may_have_applied() {
///         "read the value before you retry"
///     } else {
///         "report the error"
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    may_have_applied: bool,
    inner: Arc<dyn StdError + Send + Sync>,
}

/// The category of an [`Error`]. The categories are modelled on gRPC's status codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting or an argument is invalid, or a value is too large or cannot be encoded.
    InvalidInput,
    /// This node has already opened the group, collection, stream or function.
    AlreadyExists,
    /// A key, a ticket or an operator's authorization is missing or was rejected.
    PermissionDenied,
    /// The current state does not allow the operation, for example because a condition is false.
    FailedPrecondition,
    /// Two nodes use incompatible schemas or versions.
    Incompatible,
    /// A limit is reached, such as the number of streams of a node or the size of its disk.
    LimitExceeded,
    /// A queue is full. The caller should apply backpressure.
    Busy,
    /// No leader, quorum, handler or peer is reachable, or the connection was lost.
    Unavailable,
    /// The operation has not completed within its timeout.
    TimedOut,
    /// The node has shut down, or the group or stream has stopped on this node.
    Stopped,
    /// The disk or a socket has failed.
    Io,
    /// A remote function has returned an error or no reply.
    Application,
    /// The operation has taken effect, but its result is no longer available.
    ResultLost,
}

impl Error {
    /// Creates an error of an operation that has had no effect.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::{Error, ErrorKind}; }
    /// use smalti::{Error, ErrorKind};
    ///
    /// let error = Error::new(ErrorKind::InvalidInput, "the price must be positive");
    /// assert!(!error.may_have_applied());
    /// ```
    pub fn new(kind: ErrorKind, error: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self {
            kind,
            may_have_applied: false,
            inner: error.into().into(),
        }
    }

    /// Returns the category of the error.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::{Error, ErrorKind}; }
    /// use smalti::{Error, ErrorKind};
    ///
    /// fn http_status(error: &Error) -> u16 {
    ///     match error.kind() {
    ///         ErrorKind::InvalidInput => 400,
    ///         ErrorKind::Busy | ErrorKind::Unavailable => 503,
    ///         _ => 500,
    ///     }
    /// }
    /// ```
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether a retry is safe and can succeed without any other change.
    ///
    /// This is the case if the cause is temporary and the operation has certainly had no effect. An
    /// idempotent operation can also be retried if it [may have applied](Self::may_have_applied).
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::{Error, ErrorKind}; }
    /// use smalti::{Error, ErrorKind};
    ///
    /// assert!(Error::new(ErrorKind::Busy, "the queue is full").is_retryable());
    /// assert!(!Error::new(ErrorKind::InvalidInput, "the name is empty").is_retryable());
    /// ```
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        is_retryable(self.kind, self.may_have_applied)
    }

    /// Returns whether the write, call or command may have taken effect despite the error.
    #[must_use]
    pub const fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }

    /// Returns the original error if it has the type `E`.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::{Error, ErrorKind}; }
    /// use smalti::{Error, ErrorKind};
    ///
    /// let error = Error::new(ErrorKind::InvalidInput, "x".parse::<u8>().unwrap_err());
    /// assert!(error.downcast_ref::<std::num::ParseIntError>().is_some());
    /// ```
    #[must_use]
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.inner.downcast_ref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.inner.source()
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, self.may_have_applied) == (other.kind, other.may_have_applied)
            && self.to_string() == other.to_string()
    }
}

impl Eq for Error {}

/// Creates the error for an invalid setting or argument.
pub fn invalid_input(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message.into())
}

/// Creates the error of an operation that has not started, because the node is shutting down.
pub fn shutting_down() -> Error {
    Error::new(ErrorKind::Stopped, "the node is shutting down")
}

/// Creates the error of an operation that may have taken effect.
pub fn uncertain(kind: ErrorKind, error: impl Into<Box<dyn StdError + Send + Sync>>) -> Error {
    Error {
        may_have_applied: true,
        ..Error::new(kind, error)
    }
}

/// Prefixes the message of `error` with the operation that has failed.
pub fn context(operation: impl fmt::Display, error: impl Into<Error>) -> Error {
    let error = error.into();
    Error {
        may_have_applied: error.may_have_applied,
        ..Error::new(error.kind, format!("{operation}: {error}"))
    }
}

/// Returns the value of [`Error::is_retryable`] for an error with these properties.
#[must_use]
pub const fn is_retryable(kind: ErrorKind, may_have_applied: bool) -> bool {
    let is_temporary = matches!(
        kind,
        ErrorKind::Busy | ErrorKind::Unavailable | ErrorKind::TimedOut
    );
    is_temporary && !may_have_applied
}

/// Implements `kind`, `is_retryable`, `may_have_applied` and the conversion to [`Error`] for each
/// listed type. A doc comment before `applied if` extends that of `may_have_applied`.
///
/// Avoid wildcards in the matches, so that a new variant must be classified.
#[macro_export]
macro_rules! classify {
    ($(
        $(for<$generic:ident>)? type $error:ty {
            $($pattern:pat => $kind:expr,)+
        } $($(#[$doc:meta])* applied if |$it:ident| $applied:expr;)?
    )*) => {$(
        impl<$($generic)?> $error {
            /// Returns the category of the error.
            #[must_use]
            pub const fn kind(&self) -> $crate::ErrorKind {
                use $crate::ErrorKind::*;
                match self {
                    $($pattern => $kind,)+
                }
            }

            /// Returns whether a retry is safe and can succeed without any other change.
            ///
            /// This is the case if the cause is temporary and the operation has certainly had no
            /// effect.
            #[must_use]
            pub const fn is_retryable(&self) -> bool {
                $crate::error::is_retryable(self.kind(), self.may_have_applied())
            }

            /// Returns whether the operation may have taken effect despite the error, or may still
            /// take effect.
            ///
            $($(#[$doc])*)?
            #[must_use]
            pub const fn may_have_applied(&self) -> bool {
                false $(|| { let $it = self; $applied })?
            }
        }

        impl<$($generic)?> From<$error> for $crate::Error
        where
            $error: std::error::Error + Send + Sync + 'static,
        {
            fn from(error: $error) -> Self {
                let kind = error.kind();
                if error.may_have_applied() {
                    $crate::error::uncertain(kind, error)
                } else {
                    Self::new(kind, error)
                }
            }
        }
    )*};
}

/// Implements `Debug` as `Display` for each listed error, because `main` prints `Debug`.
#[macro_export]
macro_rules! debug_as_display {
    ($($(for<$generic:ident $(: $bound:path)?>)? type $error:ty;)*) => {$(
        impl<$($generic $(: $bound)?)?> std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }
    )*};
}

classify! {
    type DecodeError { _ => Incompatible, }
    type EncodeError { _ => InvalidInput, }
}

debug_as_display! {
    type Error;
    type DecodeError;
    type EncodeError;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_retains_the_kind_and_the_possible_effect() {
        let error = context("failed to pay", uncertain(ErrorKind::TimedOut, "no reply"));
        let expected = uncertain(ErrorKind::TimedOut, "failed to pay: no reply");
        assert_eq!(error, expected);
        assert!(error.may_have_applied() && !error.is_retryable());
        assert_ne!(error, Error::new(ErrorKind::TimedOut, error.to_string()));
    }
}
