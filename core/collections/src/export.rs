//! A uniform representation of contents and changes, for readers that do not know the element
//! types.

use std::any::Any;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::contents::{self, AnyChange, MapChange, QueueChange, SetChange, VecChange};
use crate::leases::LeaseTable;
use crate::value::encoding;
use crate::{AnyKey, AnyValue, FrozenContents, UndecodableValue};

/// The effect of a change on a collection of any kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeKind {
    /// Sets an entry of a map, a set or a queue, or the value of a cell.
    Put,
    /// Removes the entry with the given key.
    Remove,
    /// Removes all entries.
    Clear,
    /// Inserts an item into a `Vec` at this index.
    InsertAt(usize),
    /// Removes the item of a `Vec` at this index.
    RemoveAt(usize),
    /// Swaps the items of a `Vec` at these indexes.
    Swap(usize, usize),
    /// Shortens a `Vec` to this length.
    Truncate(usize),
}

/// A change with its encoded elements.
#[derive(Debug, Serialize, Deserialize)]
pub struct Row {
    /// The effect of the change.
    pub kind: ChangeKind,
    /// The key of a map or a queue, or the item of a set.
    pub key: Option<Bytes>,
    /// The priority in a queue.
    pub priority: Option<Bytes>,
    /// The value, as its writer encoded it.
    pub value: Option<Bytes>,
}

impl Row {
    /// Returns the row of `change`. [`to_json`](smalti_base::value::to_json) converts its elements.
    #[must_use]
    pub fn of(change: &AnyChange) -> Self {
        let (kind, key, priority, value) = parts(change);
        let encode = |key: &AnyKey| {
            encoding(key.element()).expect("each stored key has been encoded before")
        };
        Self {
            kind,
            key: key.map(encode),
            priority: priority.map(encode),
            value: value.map(AnyValue::to_bytes),
        }
    }
}

type Parts<'a> = (
    ChangeKind,
    Option<&'a AnyKey>,
    Option<&'a AnyKey>,
    Option<&'a AnyValue>,
);

/// Returns the effect, the key, the priority and the value of `change`.
const fn parts(change: &AnyChange) -> Parts<'_> {
    use ChangeKind::{Clear, InsertAt, Put, Remove, RemoveAt, Swap, Truncate};
    match change {
        AnyChange::Map(MapChange::Inserted(key, value)) => (Put, Some(key), None, Some(value)),
        AnyChange::Set(SetChange::Inserted(key)) => (Put, Some(key), None, None),
        AnyChange::Queue(QueueChange::Inserted(priority, key, value)) => {
            (Put, Some(key), Some(priority), Some(value))
        }
        AnyChange::Cell(Some(value)) => (Put, None, None, Some(value)),
        AnyChange::Map(MapChange::Removed(key))
        | AnyChange::Set(SetChange::Removed(key))
        | AnyChange::Queue(QueueChange::Removed(key)) => (Remove, Some(key), None, None),
        AnyChange::Map(MapChange::Cleared)
        | AnyChange::Set(SetChange::Cleared)
        | AnyChange::Queue(QueueChange::Cleared)
        | AnyChange::Cell(None) => (Clear, None, None, None),
        AnyChange::Vec(VecChange::Inserted(at, value)) => (InsertAt(*at), None, None, Some(value)),
        AnyChange::Vec(VecChange::Removed(at)) => (RemoveAt(*at), None, None, None),
        AnyChange::Vec(VecChange::Swapped(a, b)) => (Swap(*a, *b), None, None, None),
        AnyChange::Vec(VecChange::Truncated(len)) => (Truncate(*len), None, None, None),
    }
}

impl FrozenContents {
    /// Checks that the local type can decode all values. Takes linear time if it cannot.
    ///
    /// # Errors
    /// Returns the first undecodable value.
    pub fn check_values(&self) -> Result<(), UndecodableValue> {
        if self.contents.undecodable_values() == 0 {
            return Ok(());
        }
        let check = |key: Option<&AnyKey>, value: &AnyValue| match value.decoded() {
            Ok(_) => Ok(()),
            Err(cause) => Err(UndecodableValue::new(key, cause.clone())),
        };
        if let Some(table) = (&*self.contents as &dyn Any).downcast_ref::<LeaseTable>() {
            return table
                .claims()
                .try_for_each(|(key, value)| check(Some(key), value));
        }
        self.as_changes()
            .try_for_each(|change| match parts(&change) {
                (ChangeKind::InsertAt(index), _, _, Some(value)) => {
                    check(Some(&AnyKey::new(index as u64)), value)
                }
                (_, key, _, Some(value)) => check(key, value),
                _ => Ok(()),
            })
    }

    /// Returns the changes that turn an empty collection into these contents, in iteration order.
    #[must_use]
    pub fn as_changes(&self) -> Box<dyn Iterator<Item = AnyChange> + Send + '_> {
        let any: &dyn Any = &*self.contents;
        if let Some(map) = any.downcast_ref::<contents::Map>() {
            Box::new(map.as_changes())
        } else if let Some(vec) = any.downcast_ref::<contents::Vec>() {
            let items = (0..).zip(vec.iter().cloned());
            Box::new(items.map(|(at, item)| AnyChange::Vec(VecChange::Inserted(at, item))))
        } else if let Some(queue) = any.downcast_ref::<contents::PriorityQueue>() {
            Box::new(queue.iter().map(|(priority, key, value)| {
                let change = QueueChange::Inserted(priority.clone(), key.clone(), value.clone());
                AnyChange::Queue(change)
            }))
        } else if let Some(table) = any.downcast_ref::<LeaseTable>() {
            Box::new(table.holders())
        } else {
            crate::element::type_mismatch()
        }
    }
}
