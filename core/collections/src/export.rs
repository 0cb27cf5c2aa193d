//! A uniform representation of contents and changes, for readers that do not know the element
//! types.

use std::any::Any;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::wire::EncodeError;

use crate::contents::{self, AnyChange, MapChange, QueueChange, SetChange, VecChange};
use crate::leases::LeaseTable;
use crate::{AnyKey, AnyValue, ElementTypes, Fingerprint, FrozenContents};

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

/// The encoded schemas of a [`Row`]. A schema is empty if it is too large to be sent.
#[derive(Debug, Serialize, Deserialize)]
pub struct RowSchemas {
    /// The schema of keys.
    pub key: Bytes,
    /// The schema of priorities.
    pub priority: Bytes,
    /// The schema of values.
    pub value: Bytes,
}

/// Encodes changes as rows, and tracks which schemas the reader has received.
pub struct Exporter {
    ours: Fingerprint,
    own: RowSchemas,
    /// The value schema that the reader has.
    sent: Option<Fingerprint>,
}

impl Exporter {
    /// Creates an exporter for a member that has the element types `types`.
    #[must_use]
    pub fn new(types: &ElementTypes) -> Self {
        // A queue lists its priority before its key.
        let mut keys = types.key_schemas().rev();
        Self {
            ours: types.fingerprints.values,
            own: RowSchemas {
                key: keys.next().unwrap_or_default(),
                priority: keys.next().unwrap_or_default(),
                value: types.values().schema.to_bytes().unwrap_or_default().into(),
            },
            sent: None,
        }
    }

    /// Returns the row of `change`, and its schemas if they differ from those of the previous row.
    ///
    /// # Errors
    /// Returns an error if the `Serialize` implementation of an element fails.
    pub fn encode(&mut self, change: &AnyChange) -> Result<(Option<RowSchemas>, Row), EncodeError> {
        let (kind, key, priority, value) = parts(change);
        let needed = value.map(|it| it.schema(self.ours));
        let needed = needed.or(self.sent).unwrap_or(self.ours);
        let schemas = (self.sent.replace(needed) != Some(needed)).then(|| {
            let written = value.and_then(AnyValue::written);
            RowSchemas {
                key: self.own.key.clone(),
                priority: self.own.priority.clone(),
                value: written.map_or(&self.own.value, |it| &it.bytes).clone(),
            }
        });
        let row = Row {
            kind,
            key: encoded(key, AnyKey::append)?,
            priority: encoded(priority, AnyKey::append)?,
            value: encoded(value, AnyValue::append)?,
        };
        Ok((schemas, row))
    }
}

fn encoded<E>(
    element: Option<&E>,
    append: fn(&E, &mut BytesMut) -> Result<(), EncodeError>,
) -> Result<Option<Bytes>, EncodeError> {
    let mut bytes = BytesMut::new();
    let appended = element.map(|it| append(it, &mut bytes)).transpose()?;
    Ok(appended.map(|()| bytes.freeze()))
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
        AnyChange::Cell(Some(value)) | AnyChange::Once(value) => (Put, None, None, Some(value)),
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
    /// Returns the changes that turn an empty collection into these contents, in iteration order.
    #[must_use]
    pub fn as_changes(&self) -> Box<dyn Iterator<Item = AnyChange> + Send + '_> {
        let any: &dyn Any = &*self.contents;
        if let Some(map) = any.downcast_ref::<contents::Map>() {
            Box::new(map.iter().map(|(key, value)| {
                AnyChange::Map(MapChange::Inserted(key.clone(), value.clone()))
            }))
        } else if let Some(set) = any.downcast_ref::<contents::Set>() {
            let keys = set.iter().cloned();
            Box::new(keys.map(|key| AnyChange::Set(SetChange::Inserted(key))))
        } else if let Some(vec) = any.downcast_ref::<contents::Vec>() {
            let items = (0..).zip(vec.iter().cloned());
            Box::new(items.map(|(at, item)| AnyChange::Vec(VecChange::Inserted(at, item))))
        } else if let Some(queue) = any.downcast_ref::<contents::PriorityQueue>() {
            Box::new(queue.iter().map(|(priority, key, value)| {
                let change = QueueChange::Inserted(priority.clone(), key.clone(), value.clone());
                AnyChange::Queue(change)
            }))
        } else if let Some(cell) = any.downcast_ref::<contents::Cell>() {
            let value = cell.value.iter().cloned();
            Box::new(value.map(|value| AnyChange::Cell(Some(value))))
        } else if let Some(once) = any.downcast_ref::<contents::Once>() {
            Box::new(once.value().cloned().map(AnyChange::Once).into_iter())
        } else if let Some(table) = any.downcast_ref::<LeaseTable>() {
            Box::new(table.holders())
        } else {
            crate::element::type_mismatch()
        }
    }
}
