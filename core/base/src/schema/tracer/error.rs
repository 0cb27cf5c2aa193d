//! The error that ends a tracing pass early.

use std::fmt;

use serde::de;

/// The reason why a pass failed.
#[derive(Debug)]
pub(super) enum Error {
    /// The type rejected a sample.
    Rejected,
    /// The next pass will make a different choice.
    Retry,
    /// No alternatives remain at this position, or a limit was reached.
    Stuck,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rejected => "a sample was rejected",
            Self::Retry => "the pass must be retried with another choice",
            Self::Stuck => "no alternatives remain",
        })
    }
}

impl std::error::Error for Error {}

impl de::Error for Error {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Rejected
    }
}
