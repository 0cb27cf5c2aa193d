//! What the kinds of collections have in common.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::schema::ReadError;

use super::contents::{AnyChange, Contents};
use super::fingerprint::Fingerprint;
use super::schemas::Schemas;
use super::types::Types;

/// What a collection may hold: any plain data.
///
/// Nodes may have several versions of the type at the same time, which read each other's values by the names of fields and variants. A node that meets a value
/// that its type cannot read takes no part in the collection any more: so let all nodes know a new variant before one writes it.
///
/// What is read from the encoding of a value must have the same encoding again, or the write fails: so no default-hashed map may be inside.
///
/// It must not nest deeper than some 250 levels, each sequence, map, tuple, struct, enum, option and newtype being one: members
/// refuse what does, and the write fails.
pub trait Value: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T> Value for T where T: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{}

/// What a collection may be ordered by: a [`Value`] with a total order. Its type and its order must be the same on every node, also while the program is
/// replaced by another version.
pub trait Key: Value + Ord {}

impl<T: Value + Ord> Key for T {}

/// A kind of collection, with its element types: a view of [contents](Contents) as what they are.
///
/// A clone costs nothing to speak of and is unmoved by what is applied afterwards.
/// The six kinds are all there are; applications have no reason to write another one.
pub trait Collection: Clone + Default + Send + Sync + Sized + 'static {
    /// Names the kind, what its operations do, and how all is encoded.
    const KIND: &'static str;

    /// One change that was made, as `changes()` tells it.
    type Change: Clone + Send + Sync + 'static;

    /// The element types.
    #[doc(hidden)]
    fn types() -> Types;

    /// No contents yet, which know the element types.
    #[doc(hidden)]
    fn empty() -> Box<dyn Contents>;

    /// The collection that has these contents. They must have come from [`empty`](Self::empty).
    #[doc(hidden)]
    fn of(contents: Arc<dyn Contents>) -> Self;

    /// A change of such contents as what it is.
    #[doc(hidden)]
    fn change(change: AnyChange) -> Self::Change;
}

/// What an operation gives to its caller, encoded. It is a part of what members hold, so it is the same on all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// Values are in it as they were written.
    pub encoded: Bytes,
    /// Those that were written by another schema than that of the caller's type.
    pub others: Vec<Other>,
}

impl Reply {
    /// Whether all values are as the caller's type writes them.
    pub const fn is_plain(&self) -> bool {
        self.others.is_empty()
    }

    /// The reply with all values as this build's type writes them.
    ///
    /// # Errors
    /// Where that type cannot read one.
    pub fn read(&self, types: &Types, schemas: &Schemas) -> Result<Self, ReadError> {
        let mut encoded = BytesMut::with_capacity(self.encoded.len());
        let mut end = 0;
        for other in &self.others {
            let value = other.at..other.at.saturating_add(other.len);
            let written = schemas.remembered(other.schema);
            let schema = written.and_then(|written| written.schema.as_ref());
            let (Some(before), Some(value), Some(schema)) = (
                self.encoded.get(end..other.at),
                self.encoded.get(value.clone()),
                schema,
            ) else {
                return Err(ReadError::Refused {
                    path: "value".to_owned(),
                    reason: "the collection has no description of its type any more".to_owned(),
                });
            };
            encoded.extend_from_slice(before);
            encoded.extend_from_slice(&types.rewrite(value, schema)?);
            end = other.at + other.len;
        }
        encoded.extend_from_slice(&self.encoded[end..]);
        Ok(Self {
            encoded: encoded.freeze(),
            others: Vec::new(),
        })
    }
}

/// A value inside of a [`Reply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Other {
    /// Where it begins.
    pub(super) at: usize,
    pub(super) len: usize,
    /// What it is written by.
    pub(super) schema: Fingerprint,
}

/// There is no such place in a `Vec`. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("there is no place {index} in a vec of {len} items; nothing was changed")]
pub struct OutOfBounds {
    /// The place that was asked for.
    pub index: u64,
    /// How many items there were at that moment.
    pub len: u64,
}
