//! The errors of the value codec.

use std::fmt::Display;

use crate::text;

/// The subject of an error from a custom encoding.
const CUSTOM: &str = "the message";

/// The error returned if a value cannot be encoded. Its message names the type and the reason.
///
/// Sending or writing one of these values fails without effect:
///
/// - `Some(None)`, `Some(())` and `Some(Value::Null)`, which would be decoded as `None`.
/// - A value that the type's own `Deserialize` implementation rejects or changes.
/// - A `u128` or `i128` inside `flatten`, `tag` or `untagged`, which serde does not support.
/// - A value that is nested more than 128 levels deep.
///
/// In release builds, streams and calls check only the first eight messages of each handle for the
/// last three cases. If a later message cannot be decoded, its receiver reports the error. If the
/// state of a group contains such a value, its members log an error and do not compact the Raft log
/// until the value is removed.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::value as streams; }
/// let error = smalti::streams::EncodeError::custom("the price is negative");
/// assert_eq!(error.to_string(), "failed to encode the message: the price is negative");
/// ```
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to encode {}: {}", .0.subject, .0.reason)]
pub struct EncodeError(Box<Failure>);

impl EncodeError {
    /// Creates an error for a custom implementation of `Datum::encode`.
    #[must_use]
    pub fn custom(reason: impl Into<Box<str>>) -> Self {
        Self(Failure::new(CUSTOM.to_owned(), &reason.into()))
    }

    /// Creates an error for a value of type `T`.
    #[doc(hidden)]
    pub fn of<T: ?Sized>(reason: &dyn Display) -> Self {
        Self(Failure::of(std::any::type_name::<T>(), reason))
    }

    /// Creates the error for a value whose own type has failed to decode it with `error`.
    #[doc(hidden)]
    #[must_use]
    pub fn unreadable(error: &DecodeError) -> Self {
        let Failure { subject, reason } = &*error.0;
        let reason = format!("the value cannot be decoded again: {reason}");
        Self(Failure::new(subject.clone(), &reason))
    }
}

/// The error returned if bytes are not a value of the expected type. Its message names the type and
/// the reason.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::value as streams; }
/// let error = smalti::streams::DecodeError::custom("expected two bytes");
/// assert_eq!(error.to_string(), "failed to decode the message: expected two bytes");
/// ```
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to decode {}: {}", .0.subject, .0.reason)]
pub struct DecodeError(Box<Failure>);

impl DecodeError {
    /// Creates an error for a custom implementation of `Datum::decode`.
    ///
    /// The reason may quote the message, so control characters are escaped and the result is
    /// truncated to 1,024 bytes.
    #[must_use]
    pub fn custom(reason: impl Into<Box<str>>) -> Self {
        Self(Failure::new(CUSTOM.to_owned(), &reason.into()))
    }

    /// Creates an error for a value of type `T`.
    #[doc(hidden)]
    pub fn of<T: ?Sized>(reason: &dyn Display) -> Self {
        Self(Failure::of(std::any::type_name::<T>(), reason))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Failure {
    subject: String,
    reason: String,
}

impl Failure {
    fn new(subject: String, reason: &str) -> Box<Self> {
        // serde quotes the input, such as the name of an unknown variant.
        let reason = text::escape(reason);
        Box::new(Self { subject, reason })
    }

    #[cold]
    fn of(type_name: &str, reason: &dyn Display) -> Box<Self> {
        Self::new(format!("`{}`", strip_paths(type_name)), &reason.to_string())
    }
}

/// Returns the name of `T` without module paths, such as `Vec<Order>`.
#[must_use]
pub fn type_name<T: ?Sized>() -> String {
    strip_paths(std::any::type_name::<T>())
}

fn strip_paths(name: &str) -> String {
    let mut short = String::new();
    for part in name.split("::") {
        short.truncate(last_segment_start(&short));
        short.push_str(part);
    }
    short
}

/// Returns the offset of the path segment at the end of `name`. For a type that is defined in a
/// method, the segment can be `Shop<T>`, `<Shop as Trait>` or `{{closure}}`.
fn last_segment_start(name: &str) -> usize {
    let mut depth = 0_usize;
    let before = name.trim_end_matches(|char: char| {
        match char {
            '>' | '}' => depth += 1,
            '<' | '{' if depth > 0 => depth -= 1,
            _ => return depth > 0 || char.is_alphanumeric() || char == '_',
        }
        true
    });
    before.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_no_paths() {
        for (full, short) in [
            ("u64", "u64"),
            (
                "alloc::vec::Vec<(a::B, [c::d_e::F; 2])>",
                "Vec<(B, [F; 2])>",
            ),
            ("app::main::{{closure}}::Order", "Order"),
            (
                "a::Box<<a::Shop<b::T> as a::Run>::run::Order>",
                "Box<Order>",
            ),
            ("a::Shop<_>::new::Order", "Order"),
        ] {
            assert_eq!(strip_paths(full), short);
        }
    }
}
