//! The traits and types that all kinds of collections share.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::contents::{AnyChange, Contents};

/// A type that can be stored in a collection. This trait is implemented for all plain serde data.
///
/// Nodes may run different versions of the type at the same time. They decode each other's values
/// by the names of fields and variants. A collection is offline on a node while it contains a value
/// that the node [cannot decode](crate::UndecodableValue), so deploy a new variant to all nodes
/// before any node writes it.
///
/// Members store the bytes that the writer has encoded, so a value may contain a `HashMap`. A write
/// fails without effect if the writer cannot decode its own value, for example because the value is
/// nested more than 128 levels deep.
///
/// # Conditions
/// A conditional write, such as `compare_exchange`, compares the stored value with the expected one
/// as the writer's type. They match if they have the same encoding, so `NaN` matches itself. They
/// also match if they are equal according to `PartialEq` and their encodings differ only in order.
///
/// If a matching value has data that the writer's type would drop, such as a field of a newer
/// version, the write fails with [`UnknownFields`](crate::UnknownFields). This also applies to a
/// removal, and to `update`. An unknown field that is `None` is harmless.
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
/// `Ord` defines the identity of a key. A write fails without effect unless each key decodes to an
/// equal key with the same encoding. A member stops if it cannot decode a key and reproduce its
/// bytes.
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
pub type Reply = Bytes;

/// The error for an index that is out of bounds for a `Vec`. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("index {index} is out of bounds for a vec of {len} items; nothing was changed")]
pub struct OutOfBounds {
    /// The requested index.
    pub index: u64,
    /// The length of the `Vec` when the operation was applied.
    pub len: u64,
}
