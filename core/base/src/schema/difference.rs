//! Where two types differ so that one cannot read the other's data.

use std::borrow::Cow;
use std::fmt;

use serde::de::{self, Expected, Unexpected};
use serde::{Deserialize, Serialize};

use super::shape::Name;
use crate::id::Digest;
use crate::text;
use crate::wire::DecodeError;

/// The longest part of a [`Difference`] that is sent, in bytes.
const TEXT_LEN_MAX: usize = 256;

/// A place where what was written cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[error("`{path}`: {remote} there, {local} here")]
pub struct Difference {
    /// The place, such as `Order.price`.
    #[serde(deserialize_with = "text::deserialize")]
    pub path: String,
    /// What was written there.
    #[serde(deserialize_with = "text::deserialize")]
    pub remote: String,
    /// What is read here.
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

    /// Types that have no names, told apart by the digests of their schemas.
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

    /// The same, seen from the other side.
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

/// Data that another type has written cannot be read as a value of this one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The types do not match, for this value at least.
    #[error(transparent)]
    Differs(Difference),
    /// The types match, and the type's own `Deserialize` refuses the value.
    #[error("`{path}`: {reason}")]
    Refused {
        /// The place.
        path: String,
        /// What `Deserialize` says.
        reason: String,
    },
    /// The bytes are not what their schema says.
    #[error(transparent)]
    Malformed(DecodeError),
}

/// A step from a value to one inside of it.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Field(Name),
    Variant(Name),
    /// An element of a sequence or map.
    Element,
    /// A part of a tuple.
    Part(usize),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Variant(name) => write!(f, "::{name}"),
            Self::Element => f.write_str("[]"),
            Self::Part(part) => write!(f, ".{part}"),
        }
    }
}

/// What goes wrong while a value is read. It is small, since each level of a value has room for one on the stack.
#[derive(Debug)]
pub(super) struct Trouble(Box<Cause>);

#[derive(Debug)]
struct Cause {
    kind: Kind,
    /// The way from the place to the whole value.
    steps: Vec<Step>,
}

#[derive(Debug)]
enum Kind {
    /// Something else is there than what is read.
    Type {
        there: Cow<'static, str>,
        here: Cow<'static, str>,
        blame: Blame,
    },
    Refused(String),
    Malformed(DecodeError),
}

/// What is to blame for a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blame {
    /// The types, and the place has not told yet what it is.
    Unnamed,
    /// The number of parts or their names. The place tells whether its type has them or the value; where it is left without
    /// that, a type has refused what it had read, and takes others.
    Parts,
    Types,
    /// Another value of the same type could be read.
    Value,
}

impl Trouble {
    pub(super) fn differs(
        there: impl Into<Cow<'static, str>>,
        here: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self::from(Kind::Type {
            there: there.into(),
            here: here.into(),
            blame: Blame::Types,
        })
    }

    /// The place cannot be described.
    pub(super) fn unknown() -> Self {
        Self::differs("a type that cannot be described", "something by name")
    }

    /// The same, where another value of the same type could be read.
    pub(super) fn of_value(mut self) -> Self {
        if let Kind::Type { blame, .. } = &mut self.0.kind {
            *blame = Blame::Value;
        }
        self
    }

    /// The same, where it is the number of parts or their names.
    fn of_parts(mut self) -> Self {
        if let Kind::Type { blame, .. } = &mut self.0.kind {
            *blame = Blame::Parts;
        }
        self
    }

    /// Whether the types are to blame, so that no value can be read that has this place.
    pub(super) fn is_of_types(&self) -> bool {
        let is_of_types = |blame| matches!(blame, Blame::Unnamed | Blame::Types);
        matches!(&self.0.kind, Kind::Type { blame, .. } if is_of_types(*blame))
    }

    pub(super) fn malformed(error: DecodeError) -> Self {
        Self::from(Kind::Malformed(error))
    }

    /// Adds what the place knows of it, where that is to blame: what it is, and whether its value says which parts it has.
    pub(super) fn named(
        mut self,
        there_is: impl FnOnce() -> String,
        asked: &'static str,
        has_own_parts: bool,
    ) -> Self {
        if let Kind::Type { there, here, blame } = &mut self.0.kind {
            match blame {
                Blame::Unnamed => {
                    *blame = Blame::Types;
                    *there = there_is().into();
                    if !asked.is_empty() {
                        *here = asked.into();
                    }
                }
                Blame::Parts if has_own_parts => *blame = Blame::Value,
                Blame::Parts => *blame = Blame::Types,
                Blame::Types | Blame::Value => {}
            }
        }
        self
    }

    /// The same, seen from one step further out.
    pub(super) fn within(mut self, step: Step) -> Self {
        if let Kind::Type { blame, .. } = &mut self.0.kind
            && *blame == Blame::Parts
        {
            *blame = Blame::Value;
        }
        self.0.steps.push(step);
        self
    }

    /// The difference of types that it is, if it is one.
    pub(super) fn difference(self, root: &str) -> Option<Difference> {
        match self.told(root) {
            ReadError::Differs(difference) => Some(difference),
            ReadError::Refused { .. } | ReadError::Malformed(_) => None,
        }
    }

    /// The error for the application, whose value is of the type `root`.
    pub(super) fn told(self, root: &str) -> ReadError {
        use fmt::Write as _;

        let mut path = root.to_owned();
        for step in self.0.steps.iter().rev() {
            // Writing to a string does not fail.
            let _ = write!(path, "{step}");
        }
        match self.0.kind {
            Kind::Type { there, here, .. } => {
                ReadError::Differs(Difference::escaped(&path, &there, &here))
            }
            Kind::Refused(reason) => ReadError::Refused {
                path: text::escape(&path),
                reason: text::escape(&reason),
            },
            Kind::Malformed(error) => ReadError::Malformed(error),
        }
    }
}

impl From<Kind> for Trouble {
    fn from(kind: Kind) -> Self {
        let steps = Vec::new();
        Self(Box::new(Cause { kind, steps }))
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0.kind)
    }
}

impl std::error::Error for Trouble {}

/// serde's own words for what goes wrong tell whether the type is to blame or the value.
impl de::Error for Trouble {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::from(Kind::Refused(reason.to_string()))
    }

    fn invalid_type(there: Unexpected<'_>, here: &dyn Expected) -> Self {
        // So serde says that a number has more than 64 bits.
        if let Unexpected::Other(_) = there {
            return Self::invalid_value(there, here);
        }
        Self::from(Kind::Type {
            there: there.to_string().into(),
            here: here.to_string().into(),
            blame: Blame::Unnamed,
        })
    }

    fn invalid_length(len: usize, here: &dyn Expected) -> Self {
        Self::differs(format!("a length of {len}"), here.to_string()).of_parts()
    }

    fn unknown_variant(variant: &str, _: &'static [&'static str]) -> Self {
        let step = Step::Variant(variant.to_owned().into());
        Self::differs("a variant", "unknown").within(step)
    }

    fn unknown_field(field: &str, _: &'static [&'static str]) -> Self {
        let step = Step::Field(field.to_owned().into());
        Self::differs("a field", "unknown").within(step).of_parts()
    }

    fn missing_field(field: &'static str) -> Self {
        let missing = Self::differs("missing", "needed");
        missing.within(Step::Field(field.into())).of_parts()
    }

    fn duplicate_field(field: &'static str) -> Self {
        let twice = Self::differs("there twice", "one field");
        twice.within(Step::Field(field.into())).of_parts()
    }
}
