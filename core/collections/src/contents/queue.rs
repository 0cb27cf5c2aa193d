//! The type-erased contents and operations of a priority queue.

use std::cmp::Ordering;
use std::ops::Bound;

use equivalent::{Comparable, Equivalent};

use super::kind::ContentsKind;
use super::map::Entries;
use super::{AnyChange, Probe, is_ordered};
use crate::caller::CommandCaller;
use crate::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field,
    unknown_variant,
};
use crate::command::OperationFailure;
use crate::cost::CostMeter;
use crate::element::{AnyKey, KeyType};
use crate::history::ChangeCollector;
use crate::value::{AnyValue, ExpectedValue, ValueType};
use crate::{KeyRange, QueueChange, Reply};

/// The collector of changes.
type QueueChanges = ChangeCollector<AnyChange>;

/// A priority, a key, and its value.
type Entry = (AnyKey, AnyKey, AnyValue);

/// The element types of a queue: priority, key and value.
type QueueTypes = (KeyType, KeyType, ValueType);

/// The index of the priority type among the key types.
pub const PRIORITY_KEY_TYPE: u8 = 0;

/// The type-erased contents of a priority queue.
#[derive(Clone)]
pub struct PriorityQueue {
    entries: im::OrdMap<AnyKey, (AnyKey, AnyValue)>,
    /// The keys of `entries`, ordered by priority.
    order: im::OrdSet<(AnyKey, AnyKey)>,
    capacity: Option<u64>,
    /// The number of values that the local type cannot decode.
    undecodable: u64,
    types: QueueTypes,
}

impl PriorityQueue {
    /// Creates an empty collection.
    pub fn new(types: QueueTypes) -> Self {
        Self {
            entries: im::OrdMap::new(),
            order: im::OrdSet::new(),
            capacity: None,
            undecodable: 0,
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

    /// Returns the maximum number of entries, if there is one.
    pub const fn capacity(&self) -> Option<u64> {
        self.capacity
    }

    /// Looks up `key`.
    pub fn get(&self, key: &Probe<'_>) -> Option<&(AnyKey, AnyValue)> {
        self.entries.get(key)
    }

    /// Returns all entries in ascending order of priority.
    pub fn iter(&self) -> Entries<'_, (&AnyKey, &AnyKey, &AnyValue)> {
        Box::new(
            self.order
                .iter()
                .filter_map(|order_key| self.entry(order_key)),
        )
    }

    /// Returns the entry with the lowest priority.
    pub fn min(&self) -> Option<(&AnyKey, &AnyKey, &AnyValue)> {
        self.entry(self.order.get_min()?)
    }

    /// Returns the entry with the highest priority.
    pub fn max(&self) -> Option<(&AnyKey, &AnyKey, &AnyValue)> {
        self.entry(self.order.get_max()?)
    }

    fn entry<'a>(
        &'a self,
        order_key: &'a (AnyKey, AnyKey),
    ) -> Option<(&'a AnyKey, &'a AnyKey, &'a AnyValue)> {
        let (priority, key) = order_key;
        // Every key in `order` has an entry.
        let (_, value) = self.entries.get(key)?;
        Some((priority, key, value))
    }

    /// Converts the collection into an iterator over its entries.
    pub fn into_entries(self) -> Entries<'static, Entry> {
        let entries = self.entries;
        Box::new(self.order.into_iter().filter_map(move |(priority, key)| {
            // Every key in `order` has an entry.
            let (_, value) = entries.get(&key)?;
            Some((priority, key, value.clone()))
        }))
    }

    fn insert(
        &mut self,
        priority: AnyKey,
        key: AnyKey,
        value: AnyValue,
        changes: &mut QueueChanges,
    ) -> Option<(AnyKey, AnyValue)> {
        changes.push(|| inserted(&priority, &key, &value));
        self.put_entry(priority, key, value)
    }

    fn put_entry(
        &mut self,
        priority: AnyKey,
        key: AnyKey,
        value: AnyValue,
    ) -> Option<(AnyKey, AnyValue)> {
        self.undecodable += value.undecodable_count();
        let previous = self.entries.insert(key.clone(), (priority.clone(), value));
        if let Some((previous, replaced)) = &previous {
            self.undecodable -= replaced.undecodable_count();
            self.order.remove(&(previous.clone(), key.clone()));
        }
        self.order.insert((priority, key));
        previous
    }

    /// Changes the priority of a key and returns the previous priority.
    fn update_priority(
        &mut self,
        key: AnyKey,
        priority: AnyKey,
        changes: &mut QueueChanges,
    ) -> Option<AnyKey> {
        let (previous, value) = self.entries.remove(&key)?;
        self.undecodable -= value.undecodable_count();
        let order_key = (previous, key);
        self.order.remove(&order_key);
        let (previous, key) = order_key;
        self.insert(priority, key, value, changes);
        Some(previous)
    }

    /// Changes the value of a key and returns the previous value.
    fn update_value(
        &mut self,
        key: &AnyKey,
        new: AnyValue,
        changes: &mut QueueChanges,
    ) -> Option<AnyValue> {
        let (priority, value) = self.entries.get_mut(key)?;
        changes.push(|| inserted(priority, key, &new));
        self.undecodable += new.undecodable_count();
        self.undecodable -= value.undecodable_count();
        Some(std::mem::replace(value, new))
    }

    fn remove(&mut self, key: &AnyKey, changes: &mut QueueChanges) -> Option<(AnyKey, AnyValue)> {
        let (priority, value) = self.entries.remove(key)?;
        self.undecodable -= value.undecodable_count();
        self.order.remove(&(priority.clone(), key.clone()));
        changes.push(|| AnyChange::Queue(QueueChange::Removed(key.clone())));
        Some((priority, value))
    }

    fn pop(&mut self, end: Option<(AnyKey, AnyKey)>, changes: &mut QueueChanges) -> Option<Entry> {
        let (_, key) = end?;
        let (priority, value) = self.remove(&key, changes)?;
        Some((priority, key, value))
    }

    fn pop_min(&mut self, changes: &mut QueueChanges) -> Option<Entry> {
        self.pop(self.order.get_min().cloned(), changes)
    }

    /// Evicts the entry with the lowest priority if the queue exceeds its capacity.
    fn evict(&mut self, changes: &mut QueueChanges) -> Option<Entry> {
        let is_over = self.capacity.is_some_and(|limit| self.len() as u64 > limit);
        if is_over { self.pop_min(changes) } else { None }
    }

    /// Evicts entries until the queue is within its capacity, and returns their number.
    fn evict_all(&mut self, changes: &mut QueueChanges) -> u64 {
        std::iter::from_fn(|| self.evict(changes)).count() as u64
    }

    fn compare_exchange_value(
        &mut self,
        key: &AnyKey,
        expected: &ExpectedValue,
        new: Option<AnyValue>,
        caller: &mut CommandCaller<'_>,
        changes: &mut QueueChanges,
    ) -> Result<(), Option<AnyValue>> {
        match self.entries.get(key) {
            Some((_, present)) if caller.expects(Some(expected), Some(present)) => {
                match new {
                    Some(new) => drop(self.update_value(key, new, changes)),
                    None => drop(self.remove(key, changes)),
                }
                Ok(())
            }
            present => Err(present.map(|(_, value)| value.clone())),
        }
    }

    /// Returns the keys whose priorities are in `range`.
    fn keys_in<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a AnyKey> {
        let (start, end) = range;
        let order_keys = is_ordered(range).then(|| {
            let start = boundary(start, Ordering::Greater);
            self.order.range((start, boundary(end, Ordering::Less)))
        });
        order_keys.into_iter().flatten().map(|(_, key)| key)
    }

    fn remove_range(&mut self, range: &KeyRange, changes: &mut QueueChanges) -> u64 {
        let keys: Vec<AnyKey> = self.keys_in(range).cloned().collect();
        for key in &keys {
            self.remove(key, changes);
        }
        keys.len() as u64
    }
}

impl PartialEq for PriorityQueue {
    fn eq(&self, other: &Self) -> bool {
        // `order` is derived from `entries`.
        self.capacity == other.capacity && self.entries == other.entries
    }
}

fn inserted(priority: &AnyKey, key: &AnyKey, value: &AnyValue) -> AnyChange {
    AnyChange::Queue(QueueChange::Inserted(
        priority.clone(),
        key.clone(),
        value.clone(),
    ))
}

/// A search position immediately before or after all keys of one priority.
struct PriorityBoundary<'a> {
    priority: &'a AnyKey,
    /// Whether the position is before (`Less`) or after (`Greater`) the keys of this priority.
    side: Ordering,
}

/// Converts a priority bound into a search position. `excluding` is the side on which an exclusive
/// bound lies.
fn boundary(bound: &Bound<AnyKey>, excluding: Ordering) -> Bound<PriorityBoundary<'_>> {
    match bound {
        Bound::Included(priority) => Bound::Included(PriorityBoundary {
            priority,
            side: excluding.reverse(),
        }),
        Bound::Excluded(priority) => Bound::Included(PriorityBoundary {
            priority,
            side: excluding,
        }),
        Bound::Unbounded => Bound::Unbounded,
    }
}

impl Equivalent<(AnyKey, AnyKey)> for PriorityBoundary<'_> {
    fn equivalent(&self, _order_key: &(AnyKey, AnyKey)) -> bool {
        false
    }
}

impl Comparable<(AnyKey, AnyKey)> for PriorityBoundary<'_> {
    fn compare(&self, order_key: &(AnyKey, AnyKey)) -> Ordering {
        let (priority, _) = order_key;
        self.priority.cmp(priority).then(self.side)
    }
}

/// An operation on a priority queue.
pub enum QueueOperation {
    /// Inserts or replaces an entry.
    Insert(AnyKey, AnyKey, AnyValue),
    /// Inserts or replaces several entries.
    Extend(Vec<Entry>),
    /// Changes the priority of a key.
    UpdatePriority(AnyKey, AnyKey),
    /// Changes the value of a key.
    UpdateValue(AnyKey, AnyValue),
    /// Changes the value of a key, or removes the key, if its current value equals `expected`.
    CompareExchangeValue {
        /// The key.
        key: AnyKey,
        /// The expected current value.
        expected: ExpectedValue,
        /// The new value, or `None` to remove the key.
        new: Option<AnyValue>,
    },
    /// Removes a key.
    Remove(AnyKey),
    /// Removes keys.
    RemoveKeys(Vec<AnyKey>),
    /// Removes the keys whose priorities are within these bounds.
    RemoveRange(Bound<AnyKey>, Bound<AnyKey>),
    /// Removes the entry with the lowest priority.
    PopMin,
    /// Removes the entry with the highest priority.
    PopMax,
    /// Sets the maximum number of entries.
    SetCapacity(Option<u64>),
    /// Removes all entries.
    Clear,
    /// Inserts an entry unless its key is present.
    InsertIfAbsent(AnyKey, AnyKey, AnyValue),
}

impl Encode for QueueOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        to.count_condition(matches!(self, Self::InsertIfAbsent(..)));
        to.count_removal(matches!(
            self,
            Self::Remove(_)
                | Self::RemoveKeys(_)
                | Self::RemoveRange(..)
                | Self::PopMin
                | Self::PopMax
                | Self::SetCapacity(_)
                | Self::Clear
        ));
        match self {
            Self::Insert(priority, key, value) => (0_u32, priority, key, value).encode(to),
            Self::Extend(entries) => (1_u32, entries).encode(to),
            Self::UpdatePriority(key, priority) => (2_u32, key, priority).encode(to),
            Self::UpdateValue(key, value) => (3_u32, key, value).encode(to),
            Self::CompareExchangeValue { key, expected, new } => {
                ExpectedValue::register(Some(expected), Some(key), to)?;
                (4_u32, key, new).encode(to)
            }
            Self::Remove(key) => (5_u32, key).encode(to),
            Self::RemoveKeys(keys) => (6_u32, keys).encode(to),
            Self::RemoveRange(start, end) => (7_u32, start, end).encode(to),
            Self::PopMin => to.pop(8),
            Self::PopMax => to.pop(9),
            Self::SetCapacity(capacity) => (10_u32, capacity).encode(to),
            Self::Clear => 11_u32.encode(to),
            Self::InsertIfAbsent(priority, key, value) => (12_u32, priority, key, value).encode(to),
        }
    }
}

impl Decode for QueueOperation {
    type Types = QueueTypes;

    fn decode(from: &mut Decoder<'_>, types: QueueTypes) -> Result<Self, ElementDecodeError> {
        let (priority, key, value) = types;
        Ok(match from.next()? {
            0_u32 => Self::Insert(
                field(from, priority)?,
                field(from, key)?,
                field(from, value)?,
            ),
            1 => Self::Extend(field(from, types)?),
            2 => Self::UpdatePriority(field(from, key)?, field(from, priority)?),
            3 => Self::UpdateValue(field(from, key)?, field(from, value)?),
            4 => Self::CompareExchangeValue {
                key: field(from, key)?,
                expected: field(from, ())?,
                new: field(from, value)?,
            },
            5 => Self::Remove(field(from, key)?),
            6 => Self::RemoveKeys(field(from, key)?),
            7 => Self::RemoveRange(field(from, priority)?, field(from, priority)?),
            8 => Self::PopMin,
            9 => Self::PopMax,
            10 => Self::SetCapacity(field(from, ())?),
            11 => Self::Clear,
            12 => Self::InsertIfAbsent(
                field(from, priority)?,
                field(from, key)?,
                field(from, value)?,
            ),
            _ => return Err(unknown_variant()),
        })
    }
}

/// A snapshot item of a priority queue.
pub(crate) enum QueueItem {
    /// The maximum number of entries. If present, this is the first item.
    Capacity(u64),
    /// An entry.
    Entry(AnyKey, AnyKey, AnyValue),
}

impl Decode for QueueItem {
    type Types = QueueTypes;

    fn decode(from: &mut Decoder<'_>, types: QueueTypes) -> Result<Self, ElementDecodeError> {
        let (priority, key, value) = types;
        Ok(match from.next()? {
            0_u32 => Self::Capacity(from.next()?),
            1 => Self::Entry(
                field(from, priority)?,
                field(from, key)?,
                field(from, value)?,
            ),
            _ => return Err(unknown_variant()),
        })
    }
}

impl Encode for QueueItem {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self {
            Self::Capacity(capacity) => (0_u32, capacity).encode(to),
            Self::Entry(priority, key, value) => (1_u32, priority, key, value).encode(to),
        }
    }
}

impl ContentsKind for PriorityQueue {
    type Operation = QueueOperation;
    type Item = QueueItem;

    fn types(&self) -> (QueueTypes, QueueTypes) {
        (self.types, self.types)
    }

    fn ordered_types(&self) -> Vec<KeyType> {
        vec![self.types.0, self.types.1]
    }

    fn compared_value(&self, key: Option<&AnyKey>) -> Option<&AnyValue> {
        self.entries.get(key?).map(|(_, value)| value)
    }

    fn undecodable_count(&self) -> u64 {
        self.undecodable
    }

    fn charge_operation(&self, operation: &QueueOperation, meter: &mut CostMeter<'_>) {
        match operation {
            QueueOperation::RemoveRange(start, end) => {
                meter.charge_each(self.keys_in(&(start.clone(), end.clone())));
            }
            QueueOperation::SetCapacity(Some(capacity)) => {
                meter.charge_elements((self.len() as u64).saturating_sub(*capacity) as usize);
            }
            QueueOperation::Clear => meter.charge_elements(self.len()),
            QueueOperation::Insert(..)
            | QueueOperation::Extend(_)
            | QueueOperation::UpdatePriority(..)
            | QueueOperation::UpdateValue(..)
            | QueueOperation::CompareExchangeValue { .. }
            | QueueOperation::Remove(_)
            | QueueOperation::RemoveKeys(_)
            | QueueOperation::PopMin
            | QueueOperation::PopMax
            | QueueOperation::SetCapacity(None)
            | QueueOperation::InsertIfAbsent(..) => {}
        }
    }

    fn execute_operation(
        &mut self,
        operation: QueueOperation,
        caller: &mut CommandCaller<'_>,
        changes: &mut QueueChanges,
    ) -> Result<Reply, OperationFailure> {
        Ok(match operation {
            QueueOperation::Insert(priority, key, value) => {
                let previous = self.insert(priority, key, value, changes);
                // This tuple has the same encoding as `Inserted`.
                encoded(&(previous, self.evict(changes)))
            }
            QueueOperation::InsertIfAbsent(priority, key, value) => {
                if let Some(present) = self.entries.get(&key) {
                    return Ok(encoded(&Err::<(), _>(present.clone())));
                }
                self.insert(priority, key, value, changes);
                encoded(&Ok::<_, ()>(self.evict(changes)))
            }
            QueueOperation::Extend(entries) => {
                for (priority, key, value) in entries {
                    self.insert(priority, key, value, changes);
                }
                encoded(&self.evict_all(changes))
            }
            QueueOperation::UpdatePriority(key, priority) => {
                encoded(&self.update_priority(key, priority, changes))
            }
            QueueOperation::UpdateValue(key, value) => {
                encoded(&self.update_value(&key, value, changes))
            }
            QueueOperation::CompareExchangeValue { key, expected, new } => {
                let exchanged = self.compare_exchange_value(&key, &expected, new, caller, changes);
                encoded(&exchanged)
            }
            QueueOperation::Remove(key) => encoded(&self.remove(&key, changes)),
            QueueOperation::RemoveKeys(keys) => {
                let keys = keys.iter();
                let removed = keys.filter_map(|key| self.remove(key, changes));
                encoded(&(removed.count() as u64))
            }
            QueueOperation::RemoveRange(start, end) => {
                encoded(&self.remove_range(&(start, end), changes))
            }
            QueueOperation::PopMin => encoded(&self.pop_min(changes)),
            QueueOperation::PopMax => encoded(&self.pop(self.order.get_max().cloned(), changes)),
            QueueOperation::SetCapacity(capacity) => {
                self.capacity = capacity;
                encoded(&self.evict_all(changes))
            }
            QueueOperation::Clear => {
                let before = self.len();
                if before > 0 {
                    self.entries = im::OrdMap::new();
                    self.order = im::OrdSet::new();
                    self.undecodable = 0;
                    changes.push(|| AnyChange::Queue(QueueChange::Cleared));
                }
                encoded(&(before as u64))
            }
        })
    }

    fn element_count(&self) -> usize {
        self.entries.len()
    }

    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static {
        let capacity = self.capacity.map(QueueItem::Capacity);
        let entries = self.order.into_iter().filter_map(move |(priority, key)| {
            let (_, value) = self.entries.get(&key)?;
            Some(QueueItem::Entry(priority, key, value.clone()))
        });
        capacity.into_iter().chain(entries)
    }

    fn restore_item(&mut self, item: QueueItem) -> Result<(), ElementDecodeError> {
        match item {
            QueueItem::Capacity(capacity) => {
                if self.capacity.is_some() || !self.is_empty() {
                    return Err(ElementDecodeError::Malformed(
                        "the capacity is not the first item",
                    ));
                }
                self.capacity = Some(capacity);
            }
            QueueItem::Entry(priority, key, value) => {
                if self
                    .capacity
                    .is_some_and(|limit| self.len() as u64 >= limit)
                {
                    return Err(ElementDecodeError::Malformed(
                        "the number of entries exceeds the capacity",
                    ));
                }
                let last = self.order.get_max();
                let is_ordered = last.is_none_or(|(p, k)| (p, k) < (&priority, &key));
                if !is_ordered || self.put_entry(priority, key, value).is_some() {
                    return Err(ElementDecodeError::Malformed(
                        "entries are not in ascending order or contain a duplicate key",
                    ));
                }
            }
        }
        Ok(())
    }
}
