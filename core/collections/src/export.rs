//! A uniform representation of contents and changes, for readers that do not know the element
//! types.

use std::any::Any;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::contents::{self, AnyChange, MapChange, Probe, QueueChange, SetChange, VecChange};
use crate::leases::LeaseTable;
use crate::value::encoding;
use crate::{AnyKey, AnyValue, FrozenContents, UndecodableValue};

/// A range of keys.
pub type KeyRange = (Bound<AnyKey>, Bound<AnyKey>);

/// The range of all keys.
pub const ALL_KEYS: KeyRange = (Bound::Unbounded, Bound::Unbounded);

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

/// An entry or a change of a collection of any kind, whose elements are encoded as MessagePack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The effect of the change.
    pub kind: ChangeKind,
    /// The key of a map or a queue, or the item of a set.
    pub key: Option<Bytes>,
    /// The priority in a queue, or the holder of a lease with the fields `holder`, `token` and
    /// `ttl_ms`.
    pub priority: Option<Bytes>,
    /// The value, as its writer encoded it.
    pub value: Option<Bytes>,
}

impl Row {
    /// Returns the row of `change`, with its value if `with_value` is set.
    #[must_use]
    pub fn of(change: &AnyChange, with_value: bool) -> Self {
        let (kind, key, priority, value) = parts(change);
        let encode = |key: &AnyKey| {
            encoding(key.element()).expect("each stored key has been encoded before")
        };
        Self {
            kind,
            key: key.map(encode),
            priority: priority.map(encode),
            value: value.filter(|_| with_value).map(AnyValue::to_bytes),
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
        self.as_changes(ALL_KEYS)
            .try_for_each(|change| match parts(&change) {
                (ChangeKind::InsertAt(index), _, _, Some(value)) => {
                    check(Some(&AnyKey::new(index as u64)), value)
                }
                (_, key, _, Some(value)) => check(key, value),
                _ => Ok(()),
            })
    }

    /// Returns the number of elements or of held keys in `keys`.
    #[must_use]
    pub fn count(&self, keys: KeyRange) -> usize {
        if keys == ALL_KEYS && self.leases().is_none() {
            self.contents.item_count()
        } else {
            self.as_changes(keys).count()
        }
    }

    /// Returns the table if the contents are leases.
    #[must_use]
    pub fn leases(&self) -> Option<&LeaseTable> {
        (&*self.contents as &dyn Any).downcast_ref()
    }

    /// Returns the changes that insert the elements in `keys`, in iteration order. The keys of a
    /// `Vec` are its indexes.
    #[must_use]
    pub fn as_changes(&self, keys: KeyRange) -> Box<dyn Iterator<Item = AnyChange> + Send + '_> {
        let any: &dyn Any = &*self.contents;
        let only = match &keys {
            (Bound::Included(start), Bound::Included(end)) if start == end => Some(start.clone()),
            _ => None,
        };
        if !contents::is_ordered(&keys) {
            Box::new(std::iter::empty())
        } else if let Some(map) = any.downcast_ref::<contents::Map>() {
            Box::new(map.as_changes(keys))
        } else if let Some(vec) = any.downcast_ref::<contents::Vec>() {
            let first = match &keys.0 {
                Bound::Included(start) => *start.get::<u64>(),
                Bound::Excluded(start) => start.get::<u64>().saturating_add(1),
                Bound::Unbounded => 0,
            };
            let indexes =
                (first..vec.len() as u64).take_while(move |at| keys.contains(&AnyKey::new(*at)));
            Box::new(indexes.map_while(|at| {
                let item = vec.get(at as usize)?.clone();
                Some(AnyChange::Vec(VecChange::Inserted(at as usize, item)))
            }))
        } else if let Some(queue) = any.downcast_ref::<contents::PriorityQueue>() {
            let change = |(priority, key, value): (&AnyKey, &AnyKey, &AnyValue)| {
                AnyChange::Queue(QueueChange::Inserted(
                    priority.clone(),
                    key.clone(),
                    value.clone(),
                ))
            };
            if let Some(key) = only {
                let entry = queue.get(&Probe::new(&|other| key.cmp(other)));
                return Box::new(entry.map(|it| change((&it.0, &key, &it.1))).into_iter());
            }
            Box::new(queue.iter().map(change).filter(move |it| it.is_in(&keys)))
        } else if let Some(table) = self.leases() {
            Box::new(table.holders(keys))
        } else {
            crate::element::type_mismatch()
        }
    }
}

impl AnyChange {
    pub(crate) const fn key(&self) -> Option<&AnyKey> {
        parts(self).1
    }

    /// Returns whether the change has one of `keys`, or has no key.
    #[must_use]
    pub fn is_in(&self, keys: &KeyRange) -> bool {
        self.key().is_none_or(|key| keys.contains(key))
    }
}
