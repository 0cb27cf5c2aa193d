//! The traits and types that all kinds of collections share.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::schema::ReadError;

use super::contents::{AnyChange, Contents};
use super::fingerprint::Fingerprint;
use super::schemas::Schemas;
use super::types::ElementTypes;

/// A type that can be stored in a collection. This trait is implemented for all plain serde data.
///
/// Nodes may run different versions of the type at the same time. They decode each other's values
/// by the names of fields and variants. A node that cannot decode a stored value stops
/// participating in the collection, so deploy a new variant to all nodes before any node writes it.
///
/// The encoding must be deterministic, and a decoded value must encode to the same bytes again. A
/// value must therefore not contain a `HashMap` or a `HashSet`, whose iteration order is random.
/// Use `BTreeMap` or `BTreeSet` instead. A write fails if the writer detects that a value does not
/// round-trip. Conditional writes such as `compare_exchange` compare encodings, and do not use
/// `PartialEq`.
///
/// A value can be nested about 250 levels deep. Each sequence, map, tuple, struct, enum, option and
/// newtype counts as one level. Members reject deeper values, and the write fails.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use serde::{Deserialize, Serialize};
/// use smalti::collections::Value;
///
/// #[derive(Clone, PartialEq, Serialize, Deserialize)]
/// struct Price {
///     cents: u64,
/// }
///
/// fn assert_value<T: Value>() {}
/// assert_value::<Price>();
/// ```
pub trait Value: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T> Value for T where T: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{}

/// A [`Value`] with a total order, used for keys, priorities and the items of a set.
///
/// The type and its order must be identical on every node, including during a rolling upgrade.
pub trait Key: Value + Ord {}

impl<T: Value + Ord> Key for T {}

/// A kind of collection together with its element types, such as `Map<K, V>`.
///
/// A value of this type is an immutable snapshot of the contents. Cloning it is cheap, and later
/// writes do not affect it. Smalti provides six kinds, and applications do not need to implement
/// this trait.
pub trait Collection: Clone + Default + Send + Sync + Sized + 'static {
    /// The identifier of the kind, which covers the semantics and encoding of its operations.
    const KIND: &'static str;

    /// A single change, as reported by `changes()`.
    type Change: Clone + Send + Sync + 'static;

    /// Returns the element types.
    #[doc(hidden)]
    fn types() -> ElementTypes;

    /// Creates empty contents for the element types.
    #[doc(hidden)]
    fn empty() -> Box<dyn Contents>;

    /// Wraps `contents`, which must originate from [`empty`](Self::empty).
    #[doc(hidden)]
    fn of(contents: Arc<dyn Contents>) -> Self;

    /// Converts a type-erased change into a typed change.
    #[doc(hidden)]
    fn change(change: AnyChange) -> Self::Change;
}

/// The encoded result of an operation. Replies are replicated state, so they are identical on all
/// members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The encoded result. Values appear as their writers encoded them.
    pub encoded: Bytes,
    /// The values whose schema differs from that of the caller's type.
    pub others: Vec<ForeignValueSpan>,
}

impl Reply {
    /// Returns whether all values have the schema of the caller's type.
    pub const fn is_plain(&self) -> bool {
        self.others.is_empty()
    }

    /// Returns the reply with all values re-encoded as the local type.
    ///
    /// # Errors
    /// Fails if the local type cannot decode a value.
    pub fn read(&self, types: &ElementTypes, schemas: &Schemas) -> Result<Self, ReadError> {
        let mut encoded = BytesMut::with_capacity(self.encoded.len());
        let mut end = 0;
        for other in &self.others {
            let value = other.at..other.at.saturating_add(other.len);
            let written = schemas.by_fingerprint_or_evicted(other.schema);
            let schema = written.and_then(|written| written.schema.as_ref());
            let (Some(before), Some(value), Some(schema)) = (
                self.encoded.get(end..other.at),
                self.encoded.get(value.clone()),
                schema,
            ) else {
                return Err(ReadError::Refused {
                    path: "value".to_owned(),
                    reason: "the collection no longer has the schema of the value".to_owned(),
                });
            };
            encoded.extend_from_slice(before);
            encoded.extend_from_slice(&types.transcode(value, schema)?);
            end = other.at + other.len;
        }
        encoded.extend_from_slice(&self.encoded[end..]);
        Ok(Self {
            encoded: encoded.freeze(),
            others: Vec::new(),
        })
    }
}

/// The location and schema of a value inside a [`Reply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignValueSpan {
    /// The byte offset of the value.
    pub(super) at: usize,
    pub(super) len: usize,
    /// The schema of the value.
    pub(super) schema: Fingerprint,
}

/// The error for an index that is out of bounds for a `Vec`. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("index {index} is out of bounds for a vec of {len} items; nothing was changed")]
pub struct OutOfBounds {
    /// The requested index.
    pub index: u64,
    /// The length of the `Vec` when the operation was applied.
    pub len: u64,
}
