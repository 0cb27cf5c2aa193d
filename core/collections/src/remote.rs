//! The reads of clients, and the checks of their commands.

use std::any::Any;
use std::cmp::Ordering;
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::value::DecodeError;
use smalti_consensus::Version;

use crate::codec::{Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder};
use crate::contents::{self, ContentsKind};
use crate::element::KeyType;
use crate::keys::compare;
use crate::leases::{ClaimId, LeaseTable};
use crate::sessions::SessionId;
use crate::value::{ValueType, encoding};
use crate::{
    AnyChange, AnyValue, ChangeKind, Command, Contents, KeyRange, MapChange, QueueChange, Row,
    UndecodableValue, VecChange,
};

/// A range of encoded keys.
pub type EncodedRange = (Bound<Bytes>, Bound<Bytes>);

/// A read of a collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CollectionQuery {
    /// The number of elements in a range.
    Count(EncodedRange),
    /// The member's encoding of the first of these keys that it can decode.
    Key(Vec<Bytes>),
    /// The first elements in a range.
    Rows(RowQuery),
    /// Waits until one of these claims of a session holds its key.
    Grants(SessionId, Vec<ClaimId>),
}

/// A read of the first elements in a range.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RowQuery {
    /// The range.
    pub keys: EncodedRange,
    /// The maximum number of elements.
    pub limit: u64,
    /// Whether the rows include the values.
    pub with_values: bool,
}

impl RowQuery {
    /// Returns a query of up to `limit` keys with their values.
    #[must_use]
    pub const fn entries(keys: EncodedRange, limit: usize) -> Self {
        Self {
            keys,
            limit: limit as u64,
            with_values: true,
        }
    }

    /// Returns a query of up to `limit` keys without their values.
    #[must_use]
    pub const fn keys(keys: EncodedRange, limit: usize) -> Self {
        Self {
            keys,
            limit: limit as u64,
            with_values: false,
        }
    }
}

/// A part of the result of a [`CollectionQuery`] or of a watch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CollectionReply {
    /// The number of elements.
    Count(u64),
    /// A key.
    Key(Bytes),
    /// The next elements.
    Rows(Vec<Row>),
    /// The next versions of a watch, each with all of its changes.
    Changes(Vec<(Version, Vec<Row>)>),
    /// Claims that hold their keys, with their tokens.
    Grants(Vec<(ClaimId, u64)>),
}

/// The element types of a collection, with which a node decodes what another one has sent.
pub struct ElementTypes {
    empty: Box<dyn Contents>,
    key: KeyType,
    value: ValueType,
}

impl ElementTypes {
    /// Returns the types of the `empty` contents. The keys of a `Vec` are its indexes.
    #[must_use]
    pub fn of(empty: Box<dyn Contents>) -> Self {
        let any: &dyn Any = &*empty;
        let (key, value) = if let Some(map) = any.downcast_ref::<contents::Map>() {
            map.types().0.1
        } else if let Some(vec) = any.downcast_ref::<contents::Vec>() {
            (KeyType::of::<u64>(0), vec.types().0)
        } else if let Some(queue) = any.downcast_ref::<contents::PriorityQueue>() {
            (queue.types().0.1, queue.types().0.2)
        } else if let Some(table) = any.downcast_ref::<LeaseTable>() {
            table.types
        } else {
            crate::element::type_mismatch()
        };
        Self { empty, key, value }
    }

    /// Returns whether the collection is a table of leases.
    #[must_use]
    pub fn has_leases(&self) -> bool {
        let any: &dyn Any = &*self.empty;
        any.is::<LeaseTable>()
    }

    /// Checks that members with these types can decode all of a command.
    ///
    /// # Errors
    /// Returns the reason why the command would stop them or take them offline, or is malformed.
    pub fn check(&self, command: &[u8]) -> Result<(), String> {
        let command = Command::decode(command).ok_or("the command is malformed")?;
        let mut from = Decoder::new(command.operations);
        match (self.empty.check(&mut from), from.undecodable) {
            (Err(ElementDecodeError::Malformed(_)), _) => {
                Err("this kind of collection has no such operation".to_owned())
            }
            (Err(ElementDecodeError::IncompatibleKey(error)), _) => {
                Err(format!("the collection has another key type: {error}"))
            }
            (_, Some(error)) => Err(format!("the collection has another value type: {error}")),
            // The members reject keys that cannot be ordered.
            (Ok(()) | Err(ElementDecodeError::Unordered), None) => Ok(()),
        }
    }

    /// Returns the local encoding of the first of `candidates` that is a key.
    ///
    /// # Errors
    /// Returns why the first candidate is no key, if none is.
    pub fn encode_key(&self, candidates: &[Bytes]) -> Result<Bytes, String> {
        let keys = Vec::from_iter(candidates.iter().map(|bytes| (self.key.decode)(bytes)));
        match keys.iter().find(|key| key.is_ok()).or(keys.first()) {
            Some(Ok(key)) => encoding(key.element()).map_err(|error| error.to_string()),
            Some(Err(error)) => Err(format!("the collection has another key type: {error}")),
            None => Err("there is no key".to_owned()),
        }
    }

    /// Decodes a range.
    ///
    /// # Errors
    /// Fails if a bound does not have the key type.
    pub fn keys(&self, range: &EncodedRange) -> Result<KeyRange, String> {
        let (start, end) = range;
        let key = |bytes: &Bytes| {
            let key =
                (self.key.decode)(bytes).and_then(|key| match key.element().is_encoded_as(bytes) {
                    // The member's task compares the bounds of a watch with each written key.
                    true if compare(&key, &key) != Some(Ordering::Equal) => {
                        Err((self.key.error)(&"the key cannot be compared with itself"))
                    }
                    true => Ok(key),
                    false => Err((self.key.error)(
                        &"the key has another encoding on the member",
                    )),
                });
            key.map_err(|error| format!("the collection has another key type: {error}"))
        };
        let bound = |bound: &Bound<Bytes>| {
            Ok::<_, String>(match bound {
                Bound::Included(bytes) => Bound::Included(key(bytes)?),
                Bound::Excluded(bytes) => Bound::Excluded(key(bytes)?),
                Bound::Unbounded => Bound::Unbounded,
            })
        };
        Ok((bound(start)?, bound(end)?))
    }

    /// Decodes a row. It must not belong to leases.
    ///
    /// # Errors
    /// Fails if the local types reject an element, or if the row belongs to another kind.
    pub fn change(&self, row: &Row) -> Result<AnyChange, UndecodableValue> {
        let decode = |of: KeyType, bytes: &Option<Bytes>| {
            (of.decode)(bytes.as_deref().unwrap_or(UNIT))
                .map_err(|it| UndecodableValue::new(None, it))
        };
        let key = || decode(self.key, &row.key);
        let value = || match self.value.0(row.value.as_deref().unwrap_or(UNIT)) {
            AnyValue::Undecodable(value) => {
                Err(UndecodableValue::new(key().ok().as_ref(), value.cause()))
            }
            value => Ok(value),
        };
        let any: &dyn Any = &*self.empty;
        let change = if let Some(map) = any.downcast_ref::<contents::Map>() {
            let change = match row.kind {
                ChangeKind::Put => Some(MapChange::Inserted(key()?, value()?)),
                ChangeKind::Remove => Some(MapChange::Removed(key()?)),
                ChangeKind::Clear => Some(MapChange::Cleared),
                _ => None,
            };
            change.map(|change| map.types().0.0.change(change))
        } else if let Some(queue) = any.downcast_ref::<contents::PriorityQueue>() {
            let priority = || decode(queue.types().0.0, &row.priority);
            let change = match row.kind {
                ChangeKind::Put => Some(QueueChange::Inserted(priority()?, key()?, value()?)),
                ChangeKind::Remove => Some(QueueChange::Removed(key()?)),
                ChangeKind::Clear => Some(QueueChange::Cleared),
                _ => None,
            };
            change.map(AnyChange::Queue)
        } else {
            let change = match row.kind {
                ChangeKind::InsertAt(index) => Some(VecChange::Inserted(index, value()?)),
                ChangeKind::RemoveAt(index) => Some(VecChange::Removed(index)),
                ChangeKind::Swap(a, b) => Some(VecChange::Swapped(a, b)),
                ChangeKind::Truncate(len) => Some(VecChange::Truncated(len)),
                _ => None,
            };
            change.map(AnyChange::Vec)
        };
        let other_kind = || DecodeError::custom("the change belongs to another kind of collection");
        change.ok_or_else(|| UndecodableValue::new(None, other_kind()))
    }
}

/// The encoding of `()`, which is the key of a cell and the value in a set.
const UNIT: &[u8] = &[0xc0];

/// A write to a map, a set or a cell by a client that does not know the element types.
pub enum EncodedWrite {
    /// Sets the value of a key. A cell has no key, and a set has no values.
    Insert(Option<Bytes>, Option<Bytes>),
    /// Removes a key, or the value of a cell.
    Remove(Option<Bytes>),
    /// Removes a range of keys from a map.
    RemoveRange(EncodedRange),
}

/// Produces the encoding of the [`MapOperation`](crate::MapOperation) with the same name.
impl Encode for EncodedWrite {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        to.count_removal(!matches!(self, Self::Insert(..)));
        match self {
            Self::Insert(key, value) => {
                (0_u32, Encoded::or_unit(key), Encoded::or_unit(value)).encode(to)
            }
            Self::Remove(key) => (3_u32, Encoded::or_unit(key)).encode(to),
            Self::RemoveRange((start, end)) => {
                let [start, end] = [start, end].map(|bound| bound.as_ref().map(|it| Encoded(it)));
                (11_u32, start, end).encode(to)
            }
        }
    }
}

/// An element that is already encoded.
struct Encoded<'a>(&'a [u8]);

impl<'a> Encoded<'a> {
    fn or_unit(element: &'a Option<Bytes>) -> Self {
        Self(element.as_deref().unwrap_or(UNIT))
    }
}

impl Encode for Encoded<'_> {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        to.element(|out| {
            out.extend_from_slice(self.0);
            Ok(())
        })
    }
}
