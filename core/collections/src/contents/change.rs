//! Changes of all kinds of collections.

use serde::{Deserialize, Serialize};

use crate::codec::{Encode, Encoder, Purpose};
use crate::element::AnyKey;
use crate::value::AnyValue;

/// One change that was made.
#[derive(Clone, Debug)]
pub enum AnyChange {
    /// To a map.
    Map(MapChange<AnyKey, AnyValue>),
    /// To a set.
    Set(SetChange<AnyKey>),
    /// To a vec.
    Vec(VecChange<AnyValue>),
    /// To a priority queue.
    Queue(QueueChange<AnyKey, AnyKey, AnyValue>),
    /// What a cell holds now.
    Cell(Option<AnyValue>),
    /// What was written once.
    Once(AnyValue),
}

impl AnyChange {
    /// What is in it, in bytes, where that may be more than the command had from which it came.
    /// Else nothing.
    ///
    /// Other than with the other kinds a change of a queue has what the command did not: what else
    /// is in the entry, and which it is.
    pub(crate) fn weight(&self) -> usize {
        let Self::Queue(change) = self else {
            return 0;
        };
        let mut encoded = Encoder::new(Purpose::Weight);
        let appended = match change {
            QueueChange::Inserted(priority, key, value) => {
                (priority, key, value).encode(&mut encoded)
            }
            QueueChange::Removed(key) => key.encode(&mut encoded),
            QueueChange::Cleared => Ok(()),
        };
        appended.expect("what was decoded must be encodable");
        encoded.bytes.len()
    }
}

/// A change of a `Map`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MapChange<K, V> {
    /// The key has this value now.
    Inserted(K, V),
    /// The key has no value any more.
    Removed(K),
    /// No key has a value any more.
    Cleared,
}

/// A change of a `Set`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SetChange<T> {
    /// The item is in the set now.
    Inserted(T),
    /// The item is in the set no longer.
    Removed(T),
    /// The set is empty now.
    Cleared,
}

/// A change of a `Vec`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum VecChange<T> {
    /// The item is at this place now; those from there on have moved up.
    Inserted(usize, T),
    /// The item at this place is gone; those behind it have moved down.
    Removed(usize),
    /// The items at these places were exchanged.
    Swapped(usize, usize),
    /// So many are left, the first.
    Truncated(usize),
}

/// A change of a `PriorityQueue`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueChange<P, K, V> {
    /// The key has this priority and value now.
    Inserted(P, K, V),
    /// The key is in the queue no longer.
    Removed(K),
    /// The queue is empty now.
    Cleared,
}

/// The entries that an insertion into a `PriorityQueue` replaced or evicted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inserted<P, K, V> {
    /// The priority and the value that the key had before.
    pub previous: Option<(P, V)>,
    /// The entry that was given up for the capacity: it may be the one that was inserted.
    pub evicted: Option<(P, K, V)>,
}

/// An entry whose types are not known.
pub type AnyEntry = (AnyKey, AnyKey, AnyValue);
