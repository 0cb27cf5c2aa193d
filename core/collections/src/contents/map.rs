//! The type-erased contents and operations of a map, a set or a cell.

use std::ops::Bound;

use smalti_base::mutant;
use smalti_base::time::Duration;

use super::deadlines::Deadlines;
use super::kind::ContentsKind;
use super::shape::MapShape;
use super::{AnyChange, Probe, is_ordered};
use crate::caller::CommandCaller;
use crate::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field,
    unknown_variant,
};
use crate::command::{Command, OperationFailure};
use crate::cost::CostMeter;
use crate::element::{AnyKey, KeyType};
use crate::history::ChangeCollector;
use crate::select::{Direction, MapEntry, Selector};
use crate::value::{AnyValue, ExpectedValue, ValueType};
use crate::{KeyRange, MapChange, Reply};

/// The maximum number of keys that expire at one log entry, so that many simultaneous deadlines
/// neither delay commands nor overflow the history.
const EXPIRED_MAX: usize = 4_096;

/// The release of the rules that [`MapOperation::RequireCount`] needs.
pub const COUNT_RELEASE: u16 = 4;

/// The number of [`MapOperation::RequireCount`] in a command.
const REQUIRE_COUNT: u32 = 12;

/// The collector of changes.
type MapChanges = ChangeCollector<AnyChange>;

/// The element types of a map.
type MapTypes = (KeyType, ValueType);

/// The type-erased contents of a map, a set or a cell.
#[derive(Clone)]
pub struct Map {
    entries: im::OrdMap<AnyKey, AnyValue>,
    deadlines: Deadlines,
    /// The number of values that the local type cannot decode.
    undecodable: u64,
    shape: MapShape,
    types: MapTypes,
}

/// A boxed double-ended iterator over entries.
pub type Entries<'a, E> = Box<dyn DoubleEndedIterator<Item = E> + Send + Sync + 'a>;

impl Map {
    /// Creates an empty map.
    pub fn new(types: MapTypes) -> Self {
        Self::with_shape(MapShape::Map, types)
    }

    /// Creates an empty set.
    pub fn set(item: KeyType) -> Self {
        Self::with_shape(MapShape::Set, (item, ValueType::UNIT))
    }

    /// Creates an empty cell.
    pub fn cell(value: ValueType) -> Self {
        Self::with_shape(MapShape::Cell, (KeyType::of::<()>(0), value))
    }

    /// Creates an empty cell that can be written only once.
    pub fn once(value: ValueType) -> Self {
        Self::with_shape(MapShape::Once, (KeyType::of::<()>(0), value))
    }

    fn with_shape(shape: MapShape, types: MapTypes) -> Self {
        Self {
            entries: im::OrdMap::new(),
            deadlines: Deadlines::default(),
            undecodable: 0,
            shape,
            types,
        }
    }

    /// Returns whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Looks up `key`.
    pub fn get(&self, key: &Probe<'_>) -> Option<&AnyValue> {
        self.entries.get(key)
    }

    /// Returns the value of a cell.
    pub fn cell_value(&self) -> Option<&AnyValue> {
        self.entries.get(&AnyKey::UNIT)
    }

    /// Returns whether `other` contains every key of this map.
    pub fn is_subset(&self, other: &Self) -> bool {
        self.entries
            .keys()
            .all(|key| other.entries.contains_key(key))
    }

    /// Returns the changes that insert the entries in `keys`, which must not end before it starts.
    pub(crate) fn as_changes(&self, keys: KeyRange) -> impl Iterator<Item = AnyChange> {
        self.entries.range::<_, AnyKey>(keys).map(|(key, value)| {
            self.shape
                .change(MapChange::Inserted(key.clone(), value.clone()))
        })
    }

    /// Returns an iterator over the elements, in order.
    pub fn iter(&self) -> Entries<'_, (&AnyKey, &AnyValue)> {
        Box::new(self.entries.iter())
    }

    /// Returns the entries in `range`, which must not end before it starts.
    pub fn range(
        &self,
        range: (Bound<Probe<'_>>, Bound<Probe<'_>>),
    ) -> Entries<'_, (&AnyKey, &AnyValue)> {
        Box::new(self.entries.range(range))
    }

    /// Returns the entries in `keys`, of which there are none if the range ends before it starts.
    fn entries_in(&self, keys: KeyRange) -> impl DoubleEndedIterator<Item = (&AnyKey, &AnyValue)> {
        let entries = is_ordered(&keys).then(|| self.entries.range::<_, AnyKey>(keys));
        entries.into_iter().flatten()
    }

    /// Returns the entries that `selector` finds, in its order.
    pub(crate) fn select(
        &self,
        selector: Selector<AnyKey>,
    ) -> Box<dyn Iterator<Item = MapEntry> + Send + '_> {
        let entry = |(key, value): (&AnyKey, &AnyValue)| MapEntry {
            key: key.clone(),
            value: value.clone(),
        };
        match selector {
            Selector::Key(key) => Box::new(self.entries.get_key_value(&key).map(entry).into_iter()),
            Selector::Range {
                keys,
                limit,
                direction,
            } => {
                let entries = self.entries_in(keys);
                let limit = limit.try_into().unwrap_or(usize::MAX);
                match direction {
                    Direction::Ascending => Box::new(entries.take(limit).map(entry)),
                    Direction::Descending => Box::new(entries.rev().take(limit).map(entry)),
                }
            }
        }
    }

    /// Returns the entries in `keys` that show whether their number is `count`.
    fn counted(&self, keys: KeyRange, count: u64) -> impl Iterator<Item = (&AnyKey, &AnyValue)> {
        let limit = count.saturating_add(1).try_into().unwrap_or(usize::MAX);
        self.entries_in(keys).take(limit)
    }

    /// Converts the collection into an iterator over its entries.
    pub fn into_entries(self) -> Entries<'static, (AnyKey, AnyValue)> {
        Box::new(self.entries.into_iter())
    }

    /// Returns the earliest deadline of any key.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Removes up to `EXPIRED_MAX` keys that are due at `now`, earliest first.
    pub(crate) fn expire(&mut self, now: Duration, changes: &mut MapChanges) {
        for _ in 0..EXPIRED_MAX {
            let Some((_, key)) = self
                .deadlines
                .first()
                .filter(|(deadline, _)| *deadline <= now)
                .cloned()
            else {
                break;
            };
            self.remove(key, changes);
        }
    }

    /// Charges the cost of an [expiry](Self::expire) at `now`.
    pub(crate) fn charge_expiry(&self, now: Duration, meter: &mut CostMeter<'_>) {
        meter.charge_each(self.deadlines.due(now).take(EXPIRED_MAX));
    }

    fn insert(
        &mut self,
        key: AnyKey,
        value: AnyValue,
        deadline: Option<Duration>,
        changes: &mut MapChanges,
    ) -> Option<AnyValue> {
        self.deadlines.set(&key, deadline);
        // Inserting an existing item does not change a set.
        if self.shape != MapShape::Set || !self.entries.contains_key(&key) {
            changes.push(|| {
                self.shape
                    .change(MapChange::Inserted(key.clone(), value.clone()))
            });
        }
        self.undecodable += value.undecodable_count();
        let previous = self.entries.insert(key, value)?;
        self.undecodable -= previous.undecodable_count();
        Some(previous)
    }

    fn remove(&mut self, key: AnyKey, changes: &mut MapChanges) -> Option<AnyValue> {
        let previous = self.entries.remove(&key)?;
        self.undecodable -= previous.undecodable_count();
        self.deadlines.set(&key, None);
        changes.push(|| self.shape.change(MapChange::Removed(key)));
        Some(previous)
    }

    fn compare_exchange(
        &mut self,
        key: AnyKey,
        expected: Option<&ExpectedValue>,
        new: Option<AnyValue>,
        deadline: Option<Duration>,
        caller: &mut CommandCaller<'_>,
        changes: &mut MapChanges,
    ) -> Result<Option<AnyValue>, Option<AnyValue>> {
        let present = self.entries.get(&key);
        if !caller.expects(expected, present) {
            return Err(present.cloned());
        }
        Ok(match new {
            Some(new) => self.insert(key, new, deadline, changes),
            None => self.remove(key, changes),
        })
    }
}

/// Ignores deadlines, which are not comparable between groups.
impl PartialEq for Map {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

/// An operation on a map.
pub enum MapOperation {
    /// Sets the value of a key.
    Insert(AnyKey, AnyValue),
    /// Sets the values of several keys.
    Extend(Vec<(AnyKey, AnyValue)>),
    /// Sets or removes a key if its current value equals `expected`.
    CompareExchange {
        /// The key.
        key: AnyKey,
        /// The expected current value.
        expected: Option<ExpectedValue>,
        /// The new value, or `None` to remove the key.
        new: Option<AnyValue>,
    },
    /// Like `CompareExchange`, but a key that is present keeps its TTL, and a new key gets this
    /// one.
    Update(
        AnyKey,
        Option<ExpectedValue>,
        Box<(Option<AnyValue>, Option<Duration>)>,
    ),
    /// Removes a key.
    Remove(AnyKey),
    /// Removes keys.
    RemoveMany(Vec<AnyKey>),
    /// Removes the keys in a range.
    RemoveRange(KeyRange),
    /// Removes all entries.
    Clear,
    /// Aborts the whole command unless the current value equals `expected`.
    Require {
        /// The key.
        key: AnyKey,
        /// The expected current value.
        expected: Option<ExpectedValue>,
    },
    /// Sets the value and the TTL of a key.
    InsertWithTtl(AnyKey, AnyValue, Duration),
    /// Sets the value and the optional TTL of a key that is absent.
    InsertIfAbsent(AnyKey, AnyValue, Option<Duration>),
    /// Replaces or removes the TTL of a key that is present.
    SetTtl(AnyKey, Option<Duration>),
    /// Aborts the whole command unless the range has exactly this number of keys.
    RequireCount(KeyRange, u64),
}

impl MapOperation {
    /// Returns the release of the rules that the first operation of an encoded command needs.
    ///
    /// Finding the later operations would require the leader to decode each command twice.
    #[must_use]
    pub fn needed_release(command: &[u8]) -> u16 {
        let command = Command::decode(command);
        let first = command.and_then(|it| Decoder::new(it.operations).next::<u32>().ok());
        if first == Some(REQUIRE_COUNT) {
            COUNT_RELEASE
        } else {
            0
        }
    }
}

impl Encode for MapOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        to.count_condition(matches!(self, Self::InsertIfAbsent(..)));
        to.count_removal(matches!(
            self,
            Self::CompareExchange { new: None, .. }
                | Self::Remove(_)
                | Self::RemoveMany(_)
                | Self::RemoveRange(_)
                | Self::Clear
                | Self::Require { .. }
                | Self::SetTtl(..)
                | Self::RequireCount(..)
        ));
        match self {
            Self::Insert(key, value) => (0_u32, key, value).encode(to),
            Self::Extend(entries) => (1_u32, entries).encode(to),
            Self::CompareExchange { key, expected, new } => {
                ExpectedValue::register(expected.as_ref(), Some(key), to)?;
                (2_u32, key, expected.is_some(), new).encode(to)
            }
            Self::Remove(key) => (3_u32, key).encode(to),
            Self::RemoveMany(keys) => (4_u32, keys).encode(to),
            Self::Clear => 5_u32.encode(to),
            Self::Require { key, expected } => {
                ExpectedValue::register(expected.as_ref(), Some(key), to)?;
                (6_u32, key, expected.is_some()).encode(to)
            }
            Self::InsertWithTtl(key, value, ttl) => (7_u32, key, value, ttl).encode(to),
            Self::InsertIfAbsent(key, value, ttl) => (8_u32, key, value, ttl).encode(to),
            Self::SetTtl(key, ttl) => (9_u32, key, ttl).encode(to),
            Self::Update(key, expected, new) => {
                to.count_removal(new.0.is_none());
                ExpectedValue::register(expected.as_ref(), Some(key), to)?;
                (10_u32, key, expected.is_some(), &**new).encode(to)
            }
            Self::RemoveRange((start, end)) => (11_u32, start, end).encode(to),
            Self::RequireCount((start, end), count) => {
                to.count_condition(true);
                to.require_release(COUNT_RELEASE);
                (REQUIRE_COUNT, start, end, count).encode(to)
            }
        }
    }
}

impl Decode for MapOperation {
    type Types = (MapShape, MapTypes);

    fn decode(from: &mut Decoder<'_>, types: Self::Types) -> Result<Self, ElementDecodeError> {
        let (shape, (key, value)) = types;
        // Safety: a member of an earlier release rejects the command at an operation that it does
        // not know, so all members must, before they decode its keys.
        let has_counts =
            from.release.is_none_or(|it| it >= COUNT_RELEASE) || mutant!(CountReleaseIgnored);
        let operation = match from.next()? {
            0_u32 => Self::Insert(field(from, key)?, field(from, value)?),
            1 => Self::Extend(field(from, (key, value))?),
            2 => Self::CompareExchange {
                key: field(from, key)?,
                expected: field(from, ())?,
                new: field(from, value)?,
            },
            3 => Self::Remove(field(from, key)?),
            4 => Self::RemoveMany(field(from, key)?),
            5 => Self::Clear,
            6 => Self::Require {
                key: field(from, key)?,
                expected: field(from, ())?,
            },
            7 => Self::InsertWithTtl(field(from, key)?, field(from, value)?, field(from, ())?),
            8 => Self::InsertIfAbsent(field(from, key)?, field(from, value)?, field(from, ())?),
            9 => Self::SetTtl(field(from, key)?, field(from, ())?),
            10 => Self::Update(
                field(from, key)?,
                field(from, ())?,
                Box::new((field(from, value)?, field(from, ())?)),
            ),
            11 => Self::RemoveRange((field(from, key)?, field(from, key)?)),
            REQUIRE_COUNT if has_counts => {
                Self::RequireCount((field(from, key)?, field(from, key)?), field(from, ())?)
            }
            _ => return Err(unknown_variant()),
        };
        shape
            .allows(&operation)
            .then_some(operation)
            .ok_or_else(unknown_variant)
    }
}

impl ContentsKind for Map {
    type Operation = MapOperation;
    type Item = (AnyKey, AnyValue, Option<Duration>);

    fn types(&self) -> ((MapShape, MapTypes), <Self::Item as Decode>::Types) {
        let (key, value) = self.types;
        ((self.shape, self.types), (key, value, ()))
    }

    fn ordered_types(&self) -> Vec<KeyType> {
        vec![self.types.0]
    }

    fn compared_value(&self, key: Option<&AnyKey>) -> Option<&AnyValue> {
        self.entries.get(key?)
    }

    fn undecodable_count(&self) -> u64 {
        self.undecodable
    }

    fn charge_operation(&self, operation: &MapOperation, meter: &mut CostMeter<'_>) {
        match operation {
            MapOperation::RemoveRange(keys) => meter.charge_each(self.entries_in(keys.clone())),
            MapOperation::RequireCount(keys, count) => {
                meter.charge_each(self.counted(keys.clone(), *count));
            }
            MapOperation::Clear => meter.charge_elements(self.len()),
            MapOperation::Insert(..)
            | MapOperation::Extend(_)
            | MapOperation::CompareExchange { .. }
            | MapOperation::Update(..)
            | MapOperation::Remove(_)
            | MapOperation::RemoveMany(_)
            | MapOperation::Require { .. }
            | MapOperation::InsertWithTtl(..)
            | MapOperation::InsertIfAbsent(..)
            | MapOperation::SetTtl(..) => {}
        }
    }

    fn execute_operation(
        &mut self,
        operation: MapOperation,
        caller: &mut CommandCaller<'_>,
        changes: &mut MapChanges,
    ) -> Result<Reply, OperationFailure> {
        let now = caller.now;
        let deadline = |ttl: Duration| now.saturating_add(ttl);
        Ok(match operation {
            MapOperation::Insert(key, value) => encoded(&self.insert(key, value, None, changes)),
            MapOperation::InsertWithTtl(key, value, ttl) => {
                encoded(&self.insert(key, value, Some(deadline(ttl)), changes))
            }
            MapOperation::InsertIfAbsent(key, value, ttl) => {
                let present = self.entries.get(&key).cloned();
                if present.is_none() {
                    self.insert(key, value, ttl.map(deadline), changes);
                }
                encoded(&present.map_or(Ok(()), Err))
            }
            MapOperation::SetTtl(key, ttl) => {
                let is_present = self.entries.contains_key(&key);
                if is_present {
                    self.deadlines.set(&key, ttl.map(deadline));
                }
                encoded(&is_present)
            }
            MapOperation::Extend(entries) => {
                let before = self.len();
                for (key, value) in entries {
                    self.insert(key, value, None, changes);
                }
                encoded(&((self.len() - before) as u64))
            }
            MapOperation::CompareExchange { key, expected, new } => {
                let expected = expected.as_ref();
                let exchanged = self.compare_exchange(key, expected, new, None, caller, changes);
                encoded(&exchanged)
            }
            MapOperation::Update(key, expected, new) => {
                let (new, ttl) = *new;
                let created = ttl.filter(|_| expected.is_none()).map(deadline);
                let expiry = self.deadlines.get(&key).or(created);
                let exchanged =
                    self.compare_exchange(key, expected.as_ref(), new, expiry, caller, changes);
                encoded(&exchanged.map(drop))
            }
            MapOperation::Remove(key) => encoded(&self.remove(key, changes)),
            MapOperation::RemoveMany(keys) => {
                let before = self.len();
                for key in keys {
                    self.remove(key, changes);
                }
                encoded(&((before - self.len()) as u64))
            }
            MapOperation::RemoveRange(keys) => {
                let keys = self.entries_in(keys).map(|(key, _)| key.clone());
                let removal = MapOperation::RemoveMany(keys.collect());
                return self.execute_operation(removal, caller, changes);
            }
            MapOperation::Clear => {
                let before = self.len();
                if before > 0 {
                    *self = Self::with_shape(self.shape, self.types);
                    changes.push(|| self.shape.change(MapChange::Cleared));
                }
                encoded(&(before as u64))
            }
            MapOperation::Require { key, expected } => {
                if !caller.expects(expected.as_ref(), self.entries.get(&key)) {
                    return Err(OperationFailure::ConditionFailed);
                }
                encoded(&())
            }
            MapOperation::RequireCount(keys, count) => {
                if self.counted(keys, count).count() as u64 != count {
                    return Err(OperationFailure::ConditionFailed);
                }
                encoded(&())
            }
        })
    }

    fn element_count(&self) -> usize {
        self.entries.len()
    }

    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static {
        let deadlines = self.deadlines;
        self.entries.into_iter().map(move |(key, value)| {
            let deadline = deadlines.get(&key);
            (key, value, deadline)
        })
    }

    fn restore_item(&mut self, item: Self::Item) -> Result<(), ElementDecodeError> {
        let (key, value, deadline) = item;
        if self.entries.get_max().is_some_and(|(last, _)| *last >= key) {
            return Err(ElementDecodeError::Malformed(
                "the keys do not ascend in the order of the local type",
            ));
        }
        if deadline.is_some() && self.shape != MapShape::Map {
            return Err(ElementDecodeError::Malformed("a set or a cell has a TTL"));
        }
        self.deadlines.set(&key, deadline);
        self.undecodable += value.undecodable_count();
        self.entries.insert(key, value);
        Ok(())
    }
}
