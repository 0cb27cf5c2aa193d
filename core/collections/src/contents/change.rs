//! The change events of all kinds of collections.

use serde::{Deserialize, Serialize};

use crate::codec::encoded;
use crate::element::AnyKey;
use crate::history::ChangeSize;
use crate::value::AnyValue;

/// A type-erased change of any kind of collection.
#[derive(Clone, Debug)]
pub enum AnyChange {
    /// A change of a map.
    Map(MapChange<AnyKey, AnyValue>),
    /// A change of a set.
    Set(SetChange<AnyKey>),
    /// A change of a vec.
    Vec(VecChange<AnyValue>),
    /// A change of a priority queue.
    Queue(QueueChange<AnyKey, AnyKey, AnyValue>),
    /// The new value of a cell, including a write-once cell.
    Cell(Option<AnyValue>),
}

impl AnyChange {
    /// Returns the memory that the change retains once its elements have left the collection.
    pub(crate) fn retained_size(&self) -> ChangeSize {
        ChangeSize {
            encoded: self.encoded_size(),
            overhead: self.overhead(),
        }
    }

    /// Returns the memory that the elements occupy in addition to their encoded size.
    fn overhead(&self) -> usize {
        match self {
            Self::Queue(QueueChange::Inserted(priority, key, value)) => {
                priority.overhead() + key.overhead() + value.overhead()
            }
            Self::Map(MapChange::Inserted(key, value)) => key.overhead() + value.overhead(),
            Self::Map(MapChange::Removed(key))
            | Self::Set(SetChange::Inserted(key) | SetChange::Removed(key))
            | Self::Queue(QueueChange::Removed(key)) => key.overhead(),
            Self::Vec(VecChange::Inserted(_, value)) | Self::Cell(Some(value)) => value.overhead(),
            _ => 0,
        }
    }

    /// Returns the encoded size of a change that can be larger than its command, and 0 otherwise.
    ///
    /// A command lacks the keys that expire or are in a range, and the parts of a queue's entry
    /// that did not change.
    fn encoded_size(&self) -> usize {
        match self {
            Self::Queue(QueueChange::Inserted(priority, key, value)) => {
                encoded(&(priority, key, value)).len()
            }
            Self::Queue(QueueChange::Removed(key)) | Self::Map(MapChange::Removed(key)) => {
                encoded(key).len()
            }
            _ => 0,
        }
    }
}

/// A change of a `Map`.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use smalti::collections::MapChange;
///
/// fn log(change: MapChange<String, u64>) {
///     match change {
///         MapChange::Inserted(name, price) => println!("{name} now costs {price}"),
///         MapChange::Removed(name) => println!("{name} is no longer sold"),
///         MapChange::Cleared => println!("nothing is sold"),
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapChange<K, V> {
    /// The key was set to this value.
    Inserted(K, V),
    /// The key was removed, or its TTL has expired.
    Removed(K),
    /// All entries were removed.
    Cleared,
}

/// A change of a `Set`.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use smalti::collections::SetChange;
///
/// fn log(change: SetChange<String>) {
///     if let SetChange::Inserted(name) = change {
///         println!("{name} has registered");
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetChange<T> {
    /// The item was inserted.
    Inserted(T),
    /// The item was removed.
    Removed(T),
    /// All items were removed.
    Cleared,
}

/// A change of a `Vec`.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use smalti::collections::VecChange;
///
/// fn log(change: VecChange<String>) {
///     if let VecChange::Inserted(index, line) = change {
///         println!("{index}: {line}");
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VecChange<T> {
    /// The item was inserted at this index, shifting later items to the right.
    Inserted(usize, T),
    /// The item at this index was removed, shifting later items to the left.
    Removed(usize),
    /// The items at these indexes were swapped.
    Swapped(usize, usize),
    /// The vec was shortened to this length.
    Truncated(usize),
}

/// A change of a `PriorityQueue`.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use smalti::collections::QueueChange;
///
/// fn log(change: QueueChange<u8, u64, String>) {
///     if let QueueChange::Removed(id) = change {
///         println!("job {id} has left the queue");
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueChange<P, K, V> {
    /// The key was set to this priority and value.
    Inserted(P, K, V),
    /// The key was removed.
    Removed(K),
    /// All entries were removed.
    Cleared,
}

/// The entries that an insertion into a `PriorityQueue` replaced or evicted.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use smalti::collections::Inserted;
///
/// fn log(inserted: Inserted<u8, u64, String>) {
///     if let Some((_, id, _)) = inserted.evicted {
///         println!("the queue is full, evicted job {id}");
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inserted<P, K, V> {
    /// The previous priority and value of the key.
    pub previous: Option<(P, V)>,
    /// The entry that was evicted to stay within the capacity. This can be the inserted entry.
    pub evicted: Option<(P, K, V)>,
}

/// A type-erased queue entry: priority, key and value.
pub type AnyEntry = (AnyKey, AnyKey, AnyValue);
