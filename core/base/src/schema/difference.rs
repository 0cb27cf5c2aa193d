//! Errors that describe why one type cannot decode the data of another.

use std::borrow::Cow;
use std::fmt;

use serde::de::{self, Expected, Unexpected};
use serde::{Deserialize, Serialize};

use super::shape::Name;
use crate::id::Digest;
use crate::text;
use crate::wire::DecodeError;

/// The maximum length in bytes of each string of a [`Difference`] that is sent to a peer.
const TEXT_LEN_MAX: usize = 256;

/// An incompatibility between a remote type and the local type.
///
/// `Display` prints the path, the remote type ("there") and the local type ("here").
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[error("`{path}`: {remote} there, {local} here")]
pub struct Difference {
    /// The path of the incompatible field or variant, such as `Order.price`.
    #[serde(deserialize_with = "text::deserialize")]
    pub path: String,
    /// A description of the remote type at this path.
    #[serde(deserialize_with = "text::deserialize")]
    pub remote: String,
    /// A description of the local type at this path.
    #[serde(deserialize_with = "text::deserialize")]
    pub local: String,
}

impl Difference {
    /// Creates a difference from strings that may contain names from a peer's schema.
    pub(super) fn escaped(path: &str, there: &str, here: &str) -> Self {
        Self {
            path: text::escape(path),
            remote: text::escape(there),
            local: text::escape(here),
        }
    }

    /// Creates a difference between two types for which only the schema digests are known.
    #[must_use]
    #[doc(hidden)]
    pub fn of_digests(there: Digest, here: Digest) -> Self {
        let schema = |digest: Digest| format!("schema {}", digest.short());
        Self {
            path: "value".to_owned(),
            remote: schema(there),
            local: schema(here),
        }
    }

    /// Swaps the remote and local sides.
    #[must_use]
    pub fn reversed(self) -> Self {
        let (there, here) = (self.local, self.remote);
        Self {
            path: self.path,
            remote: there,
            local: here,
        }
    }

    /// Truncates the strings, so that the difference fits into a message.
    #[doc(hidden)]
    pub fn shortened(mut self) -> Self {
        for part in [&mut self.path, &mut self.remote, &mut self.local] {
            *part = text::escape_within(part, TEXT_LEN_MAX);
        }
        self
    }
}

/// The error returned if data that another type has encoded cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The types are incompatible, at least for this value.
    #[error(transparent)]
    Differs(Difference),
    /// The types are compatible, but the `Deserialize` implementation rejects the value.
    #[error("`{path}`: {reason}")]
    Refused {
        /// The path of the rejected value.
        path: String,
        /// The error message from `Deserialize`.
        reason: String,
    },
    /// The bytes do not match their schema.
    #[error(transparent)]
    Malformed(DecodeError),
}

/// One segment of a path into a value.
#[derive(Clone, Debug)]
pub(super) enum PathSegment {
    Field(Name),
    Variant(Name),
    /// An element of a sequence or map.
    Element,
    /// An element of a tuple.
    Part(usize),
}

impl fmt::Display for PathSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Variant(name) => write!(f, "::{name}"),
            Self::Element => f.write_str("[]"),
            Self::Part(part) => write!(f, ".{part}"),
        }
    }
}

/// An error during schema resolution. It is boxed because the stack frame of every nesting level
/// reserves space for one.
#[derive(Debug)]
pub(super) struct ResolveError(Box<ResolveErrorInner>);

#[derive(Debug)]
struct ResolveErrorInner {
    kind: ResolveErrorKind,
    /// The path segments, from the innermost to the outermost.
    steps: Vec<PathSegment>,
}

#[derive(Debug)]
enum ResolveErrorKind {
    /// The encoded type does not match the requested type.
    Type {
        there: Cow<'static, str>,
        here: Cow<'static, str>,
        cause: MismatchCause,
    },
    Refused(String),
    Malformed(DecodeError),
}

/// The cause of a mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MismatchCause {
    /// The types are incompatible, but the description of the encoded type has not been added yet.
    Unnamed,
    /// The number or the names of the elements differ. The enclosing deserializer reclassifies this
    /// cause as `Types` or `Value`. The cause remains `Parts` only if the type has rejected a value
    /// after decoding it. Such a type may accept other values.
    Parts,
    Types,
    /// The mismatch is specific to this value. Another value of the same type could be decoded.
    Value,
}

impl ResolveError {
    pub(super) fn differs(
        there: impl Into<Cow<'static, str>>,
        here: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self::from(ResolveErrorKind::Type {
            there: there.into(),
            here: here.into(),
            cause: MismatchCause::Types,
        })
    }

    /// Creates the error for a shape that the schema does not describe.
    pub(super) fn unknown() -> Self {
        Self::differs(
            "a type that cannot be described",
            "a type that is decoded by name",
        )
    }

    /// Attributes the mismatch to the value, because another value of the same type could be
    /// decoded.
    pub(super) fn caused_by_value(mut self) -> Self {
        if let ResolveErrorKind::Type { cause, .. } = &mut self.0.kind {
            *cause = MismatchCause::Value;
        }
        self
    }

    /// Attributes the mismatch to the number or the names of the elements.
    fn caused_by_parts(mut self) -> Self {
        if let ResolveErrorKind::Type { cause, .. } = &mut self.0.kind {
            *cause = MismatchCause::Parts;
        }
        self
    }

    /// Returns whether the types are incompatible, so that decoding fails for every value that
    /// contains this path.
    pub(super) fn is_type_mismatch(&self) -> bool {
        let is_type_mismatch =
            |cause| matches!(cause, MismatchCause::Unnamed | MismatchCause::Types);
        matches!(&self.0.kind, ResolveErrorKind::Type { cause, .. } if is_type_mismatch(*cause))
    }

    pub(super) fn malformed(error: DecodeError) -> Self {
        Self::from(ResolveErrorKind::Malformed(error))
    }

    /// Completes a mismatch with descriptions of the encoded and requested types.
    /// `has_dynamic_parts` is true if the elements depend on the value, as in a sequence or a map.
    pub(super) fn with_descriptions(
        mut self,
        describe_encoded: impl FnOnce() -> String,
        requested: &'static str,
        has_dynamic_parts: bool,
    ) -> Self {
        if let ResolveErrorKind::Type { there, here, cause } = &mut self.0.kind {
            match cause {
                MismatchCause::Unnamed => {
                    *cause = MismatchCause::Types;
                    *there = describe_encoded().into();
                    if !requested.is_empty() {
                        *here = requested.into();
                    }
                }
                MismatchCause::Parts if has_dynamic_parts => *cause = MismatchCause::Value,
                MismatchCause::Parts => *cause = MismatchCause::Types,
                MismatchCause::Types | MismatchCause::Value => {}
            }
        }
        self
    }

    /// Prepends `step` to the path.
    pub(super) fn within(mut self, step: PathSegment) -> Self {
        if let ResolveErrorKind::Type { cause, .. } = &mut self.0.kind
            && *cause == MismatchCause::Parts
        {
            *cause = MismatchCause::Value;
        }
        self.0.steps.push(step);
        self
    }

    /// Converts the error to a [`Difference`] if it is a type mismatch.
    pub(super) fn difference(self, root: &str) -> Option<Difference> {
        match self.into_read_error(root) {
            ReadError::Differs(difference) => Some(difference),
            ReadError::Refused { .. } | ReadError::Malformed(_) => None,
        }
    }

    /// Converts the error to a [`ReadError`] whose path starts with `root`.
    pub(super) fn into_read_error(self, root: &str) -> ReadError {
        use fmt::Write as _;

        let mut path = root.to_owned();
        for step in self.0.steps.iter().rev() {
            // Writing to a `String` cannot fail.
            let _ = write!(path, "{step}");
        }
        match self.0.kind {
            ResolveErrorKind::Type { there, here, .. } => {
                ReadError::Differs(Difference::escaped(&path, &there, &here))
            }
            ResolveErrorKind::Refused(reason) => ReadError::Refused {
                path: text::escape(&path),
                reason: text::escape(&reason),
            },
            ResolveErrorKind::Malformed(error) => ReadError::Malformed(error),
        }
    }
}

impl From<ResolveErrorKind> for ResolveError {
    fn from(kind: ResolveErrorKind) -> Self {
        let steps = Vec::new();
        Self(Box::new(ResolveErrorInner { kind, steps }))
    }
}

impl fmt::Display for ResolveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0.kind)
    }
}

impl std::error::Error for ResolveError {}

/// serde calls a different constructor for each kind of failure. Each constructor attributes the
/// error either to the type or to the individual value.
impl de::Error for ResolveError {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::from(ResolveErrorKind::Refused(reason.to_string()))
    }

    fn invalid_type(there: Unexpected<'_>, here: &dyn Expected) -> Self {
        // serde reports integers of more than 64 bits as `Unexpected::Other`.
        if let Unexpected::Other(_) = there {
            return Self::invalid_value(there, here);
        }
        Self::from(ResolveErrorKind::Type {
            there: there.to_string().into(),
            here: here.to_string().into(),
            cause: MismatchCause::Unnamed,
        })
    }

    fn invalid_length(len: usize, here: &dyn Expected) -> Self {
        Self::differs(format!("a length of {len}"), here.to_string()).caused_by_parts()
    }

    fn unknown_variant(variant: &str, _: &'static [&'static str]) -> Self {
        let step = PathSegment::Variant(variant.to_owned().into());
        Self::differs("a variant", "unknown").within(step)
    }

    fn unknown_field(field: &str, _: &'static [&'static str]) -> Self {
        let step = PathSegment::Field(field.to_owned().into());
        Self::differs("a field", "unknown")
            .within(step)
            .caused_by_parts()
    }

    fn missing_field(field: &'static str) -> Self {
        let missing = Self::differs("missing", "needed");
        missing
            .within(PathSegment::Field(field.into()))
            .caused_by_parts()
    }

    fn duplicate_field(field: &'static str) -> Self {
        let twice = Self::differs("there twice", "one field");
        twice
            .within(PathSegment::Field(field.into()))
            .caused_by_parts()
    }
}
