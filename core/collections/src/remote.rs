//! The reads of clients, and the checks of their commands.

use std::any::Any;
use std::cmp::Ordering;
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use smalti_base::value::DecodeError;
use smalti_base::wire::WireVersion;
use smalti_base::wire::bounded_list::{self, BoundedVec};
use smalti_consensus::entries::ReleaseBlocker;
use smalti_consensus::ids::Version;

use crate::codec::{Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder};
use crate::contents::{self, ContentsKind};
use crate::element::KeyType;
use crate::keys::compare;
use crate::leases::{ClaimId, LeaseOperation, LeaseTable, REVOKE, WAITING_CLAIMS_MAX};
use crate::select::{SELECTORS_MAX, SelectedRow, Selector, select_rows, try_map_bounds};
use crate::sessions::SessionId;
use crate::value::{ValueType, encoding};
use crate::{
    AnyChange, AnyKey, AnyValue, COMMAND_ITEMS_MAX, ChangeKind, Command, Contents, FrozenContents,
    KeyRange, MapChange, QueueChange, Row, UndecodableValue, VecChange,
};

/// The maximum number of keys in a [`CollectionQuery::Key`].
pub const KEY_CANDIDATES_MAX: usize = 8;

/// The size of the rows in bytes at which a part of a result is full.
pub const PART_BYTES: usize = 128 << 10;

/// The size that each row counts for, in addition to its elements.
pub const ROW_OVERHEAD: usize = 64;

/// The number of rows at which a part of a result is certainly full.
const PART_ROWS_MAX: usize = PART_BYTES / ROW_OVERHEAD;

/// The maximum number of changes of one version that a watch of a client receives.
pub const VERSION_CHANGES_MAX: usize = 65_536;

/// The maximum number of changes in a part, whose last version is never split.
const PART_CHANGES_MAX: usize = PART_ROWS_MAX + VERSION_CHANGES_MAX;

/// A range of encoded keys.
pub type EncodedRange = (Bound<Bytes>, Bound<Bytes>);

/// A read of a collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CollectionQuery {
    /// The number of elements in a range.
    Count(EncodedRange),
    /// The member's encoding of the first of these keys that it can decode.
    Key(#[serde(deserialize_with = "bounded_list::vec::<_, _, KEY_CANDIDATES_MAX>")] Vec<Bytes>),
    /// The first elements in a range.
    Rows(RowQuery),
    /// Waits until one of these claims of a session holds its key.
    Grants(
        SessionId,
        #[serde(deserialize_with = "bounded_list::vec::<_, _, WAITING_CLAIMS_MAX>")] Vec<ClaimId>,
    ),
    /// Several keys and ranges of a map, at one version.
    Select(
        #[serde(deserialize_with = "bounded_list::vec::<_, _, SELECTORS_MAX>")]
        Vec<Selector<Bytes>>,
    ),
    /// A member that prevents the group from using this release of the rules.
    ReleaseBlocker(u16),
}

impl CollectionQuery {
    /// Returns the first wire version whose gateways answer the query.
    #[must_use]
    pub const fn since(&self) -> WireVersion {
        match self {
            Self::Count(_) | Self::Key(_) | Self::Rows(_) | Self::Grants(..) => WireVersion::V17,
            Self::Select(_) | Self::ReleaseBlocker(_) => WireVersion::V18,
        }
    }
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
    Rows(#[serde(deserialize_with = "bounded_list::vec::<_, _, PART_ROWS_MAX>")] Vec<Row>),
    /// The next versions of a watch, each with all of its changes.
    Changes(#[serde(deserialize_with = "decode_changes")] Vec<(Version, Vec<Row>)>),
    /// Claims that hold their keys, with their tokens.
    Grants(
        #[serde(deserialize_with = "bounded_list::vec::<_, _, WAITING_CLAIMS_MAX>")]
        Vec<(ClaimId, u64)>,
    ),
    /// The next entries that the selectors have found.
    Selected(
        #[serde(deserialize_with = "bounded_list::vec::<_, _, PART_ROWS_MAX>")] Vec<SelectedRow>,
    ),
    /// The member that prevents a release, if the gateway knows one.
    ReleaseBlocker(Option<ReleaseBlocker>),
}

fn decode_changes<'de, D>(from: D) -> Result<Vec<(Version, Vec<Row>)>, D::Error>
where
    D: Deserializer<'de>,
{
    let len = |(_, rows): &(Version, BoundedVec<Row, PART_CHANGES_MAX>)| rows.0.len();
    let versions = bounded_list::nested(from, PART_CHANGES_MAX, len)?.into_iter();
    Ok(versions.map(|(version, rows)| (version, rows.0)).collect())
}

/// Returns the first `limit` elements in `keys`.
pub fn first_elements(
    contents: &FrozenContents,
    keys: KeyRange,
    limit: u64,
) -> impl Iterator<Item = AnyChange> + Send {
    contents
        .as_changes(keys)
        .take(limit.try_into().unwrap_or(usize::MAX))
}

/// Returns the size in bytes that `row` counts for.
#[must_use]
pub fn size_of_row(row: &Row) -> usize {
    let elements = [&row.key, &row.priority, &row.value].into_iter().flatten();
    ROW_OVERHEAD + elements.map(Bytes::len).sum::<usize>()
}

/// Takes the rows for one part from `changes`.
pub fn next_rows(
    changes: &mut impl Iterator<Item = AnyChange>,
    with_values: bool,
) -> CollectionReply {
    let rows = changes.map(|change| Row::of(&change, with_values));
    CollectionReply::Rows(fill_part(rows, size_of_row))
}

/// Takes the rows for one part from the result of [`ElementTypes::select`].
pub fn next_selected(rows: &mut impl Iterator<Item = SelectedRow>) -> CollectionReply {
    CollectionReply::Selected(fill_part(rows, |it| size_of_row(&it.row)))
}

fn fill_part<T>(mut rows: impl Iterator<Item = T>, len_of: fn(&T) -> usize) -> Vec<T> {
    let mut part = Vec::new();
    let mut size = 0;
    while size < PART_BYTES
        && let Some(row) = rows.next()
    {
        size += len_of(&row);
        part.push(row);
    }
    part
}

/// Returns the rows of each of the `count` selectors of a query, or `None` if `parts` is not the
/// result of such a query.
#[must_use]
pub fn rows_by_selector(parts: Vec<CollectionReply>, count: usize) -> Option<Vec<Vec<Row>>> {
    let mut results = vec![Vec::new(); count];
    for part in parts {
        let CollectionReply::Selected(rows) = part else {
            return None;
        };
        for SelectedRow { selector, row } in rows {
            results.get_mut(selector as usize)?.push(row);
        }
    }
    Some(results)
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

    /// Returns whether `command` may acquire or extend a lease, as opposed to revoking one.
    #[must_use]
    pub fn may_hold_leases(&self, command: &[u8]) -> bool {
        let any: &dyn Any = &*self.empty;
        let Some(table) = any.downcast_ref::<LeaseTable>() else {
            return false;
        };
        Command::decode(command).is_none_or(|command| {
            let mut from = Decoder::new(command.operations);
            let first = LeaseOperation::decode(&mut from, table.types);
            !matches!(first, Ok(LeaseOperation::Revoke(..))) || !from.rest.is_empty()
        })
    }

    /// Checks that members with these types can decode all of a command.
    ///
    /// # Errors
    /// Returns the reason why the command would stop them or take them offline, or is malformed.
    pub fn check(&self, command: &[u8]) -> Result<(), String> {
        let command = Command::decode(command).ok_or("the command is malformed")?;
        let mut from = Decoder::new(command.operations);
        from.stops_at_undecodable = true;
        match (self.empty.check(&mut from), from.undecodable) {
            (_, Some(error)) => Err(format!("the collection has another value type: {error}")),
            (Err(ElementDecodeError::Malformed(reason)), _) if from.items > COMMAND_ITEMS_MAX => {
                Err(reason.to_owned())
            }
            (Err(ElementDecodeError::Malformed(_)), _) => {
                Err("this kind of collection has no such operation".to_owned())
            }
            (Err(ElementDecodeError::IncompatibleKey(error)), _) => {
                Err(format!("the collection has another key type: {error}"))
            }
            // The members reject keys that cannot be ordered.
            (Ok(()) | Err(ElementDecodeError::Unordered), None) => Ok(()),
        }
    }

    /// Answers `query` from `contents`, unless the query must wait, concerns the members, or has a
    /// result of several parts.
    ///
    /// # Errors
    /// Fails if a key of the query does not have the key type.
    pub fn short_answer(
        &self,
        contents: &FrozenContents,
        query: &CollectionQuery,
    ) -> Result<Option<CollectionReply>, String> {
        Ok(match query {
            CollectionQuery::Count(keys) => Some(CollectionReply::Count(
                contents.count(self.keys(keys)?) as u64,
            )),
            CollectionQuery::Key(keys) => Some(CollectionReply::Key(self.encode_key(keys)?)),
            CollectionQuery::Rows(RowQuery {
                keys,
                limit,
                with_values,
            }) => {
                let mut changes = first_elements(contents, self.keys(keys)?, *limit);
                let part = next_rows(&mut changes, *with_values);
                changes.next().is_none().then_some(part)
            }
            CollectionQuery::Grants(session, claims) => {
                let granted =
                    |claim: &u64| Some((*claim, contents.leases()?.granted(*session, *claim)?));
                let grants = Vec::from_iter(claims.iter().filter_map(granted));
                (!grants.is_empty()).then_some(CollectionReply::Grants(grants))
            }
            CollectionQuery::Select(selectors) => {
                let mut rows = self.select(contents, selectors)?;
                let part = next_selected(&mut rows);
                rows.next().is_none().then_some(part)
            }
            CollectionQuery::ReleaseBlocker(_) => None,
        })
    }

    /// Returns the rows that `selectors` find in `contents`.
    ///
    /// # Errors
    /// Fails if the contents are not a map, or if a key does not have the key type.
    pub fn select<'a>(
        &self,
        contents: &'a FrozenContents,
        selectors: &[Selector<Bytes>],
    ) -> Result<Box<dyn Iterator<Item = SelectedRow> + Send + 'a>, String> {
        let map = contents.as_map().ok_or("the collection is not a map")?;
        let selectors = selectors
            .iter()
            .map(|it| it.try_map(|key| self.decode_key(key)));
        Ok(select_rows(map, selectors.collect::<Result<_, _>>()?))
    }

    /// Returns the local encoding of the first of `candidates` that is a key, or the reason why the
    /// first candidate is no key.
    fn encode_key(&self, candidates: &[Bytes]) -> Result<Bytes, String> {
        let mut keys = candidates.iter().map(|bytes| (self.key.decode)(bytes));
        let first = keys.next().ok_or("there is no key")?;
        let key = first.or_else(|error| keys.find_map(Result::ok).ok_or(error));
        let key = key.map_err(|error| format!("the collection has another key type: {error}"))?;
        encoding(key.element()).map_err(|error| error.to_string())
    }

    /// Decodes a range.
    ///
    /// # Errors
    /// Fails if a bound does not have the key type.
    pub fn keys(&self, range: &EncodedRange) -> Result<KeyRange, String> {
        try_map_bounds(range, |key| self.decode_key(key))
    }

    fn decode_key(&self, bytes: &[u8]) -> Result<AnyKey, String> {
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

/// The [`LeaseOperation::Revoke`] of a client that does not know the key type.
pub struct EncodedRevocation {
    /// The encoded key.
    pub key: Bytes,
    /// The fencing token of the lease.
    pub token: u64,
}

impl Encode for EncodedRevocation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        to.count_removal(true);
        (REVOKE, Encoded(&self.key), self.token).encode(to)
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
