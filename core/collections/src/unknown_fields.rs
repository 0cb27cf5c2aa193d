//! Protects the parts of a stored value that a writer's type does not know.

use std::fmt;

use super::element::{AnyKey, Element};
use super::value::key_text;

/// The treatment of a stored value that a conditional write has decoded only in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnUnknownFields {
    /// The write fails without effect.
    Fail,
    /// The write proceeds with the part that the writer has decoded.
    Drop,
}

impl OnUnknownFields {
    /// Returns whether a write may depend on `decoded`, which was decoded from `stored`.
    ///
    /// Safety: the writer derives its new value, or its decision to remove the old one, from the
    /// fields that it knows. It would erase the acknowledged write of a newer version.
    #[must_use]
    pub fn accepts(self, stored: &[u8], decoded: &dyn Element) -> bool {
        self == Self::Drop || decoded.is_lossless(stored)
    }
}

/// The error for a conditional write to a value that this node's type decodes only in part.
///
/// The stored value has a field that the type lacks, or a part that the type changes, such as the
/// integer `3` in an `f64`. The write had no effect, and fails again until the node is upgraded or
/// the value is replaced. `CollectionConfig::drop_unknown_fields` permits such writes.
///
/// The check also applies to a conditional removal. An unconditional write, such as `insert`, can
/// replace or remove the value.
///
/// To let older nodes update values during an upgrade, make a new field an `Option` that stays
/// `None`, or omit its default with `skip_serializing_if`. Add that attribute together with the
/// field. A release that adds it to an existing field needs `drop_unknown_fields`, like one that
/// removes a field or renames one with `alias`.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use smalti::collections::UnknownFields;
///
/// fn report(value: &UnknownFields) {
///     eprintln!("only an upgraded node can update {:?}", value.key);
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnknownFields {
    /// The key as JSON, truncated to 1,024 bytes. It is `None` for a cell.
    pub key: Option<String>,
}

impl UnknownFields {
    /// Creates the error for the value of `key`.
    #[doc(hidden)]
    #[must_use]
    pub fn new(key: Option<&AnyKey>) -> Self {
        Self { key: key_text(key) }
    }
}

impl fmt::Display for UnknownFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the stored value")?;
        if let Some(key) = &self.key {
            write!(f, " at {key}")?;
        }
        f.write_str(
            " has data that this node's type would drop or change, such as an unknown field; \
             nothing was changed, so upgrade this node, replace the value with an unconditional \
             write such as `insert`, or permit the loss with \
             `CollectionConfig::drop_unknown_fields()`",
        )
    }
}

impl std::error::Error for UnknownFields {}
