//! Typed operations for the models, and their conversion to type-erased operations.

use std::ops::Bound;
use std::time::Duration;

use smalti_collections::{
    AnyKey, AnyValue, Collection, ElementEncodeError, Encode, Encoder, ExpectedValue, Key, Value,
    contents as any,
};

use crate::collections::kinds::{Cell, Map, Once, PriorityQueue, Set, Vec as Items};

/// A collection with a typed operation enum.
pub(super) trait HasOperations: Collection {
    /// The typed operation.
    type Operation: Clone;

    fn erase(operation: Self::Operation) -> impl Encode;
}

#[derive(Clone, Debug)]
pub(super) enum MapOperation<K, V> {
    Insert(K, V),
    Extend(Vec<(K, V)>),
    CompareExchange {
        key: K,
        expected: Option<V>,
        new: Option<V>,
    },
    Remove(K),
    RemoveMany(Vec<K>),
    Clear,
    Require {
        key: K,
        expected: Option<V>,
    },
    InsertWithTtl(K, V, Duration),
    InsertIfAbsent(K, V, Option<Duration>),
    SetTtl(K, Option<Duration>),
}

impl<K: Key, V: Value> HasOperations for Map<K, V> {
    type Operation = MapOperation<K, V>;

    fn erase(operation: Self::Operation) -> impl Encode {
        match operation {
            MapOperation::Insert(key, value) => {
                any::MapOperation::Insert(AnyKey::new(key), AnyValue::new(value))
            }
            MapOperation::Extend(items) => any::MapOperation::Extend(
                items
                    .into_iter()
                    .map(|(key, value)| (AnyKey::new(key), AnyValue::new(value)))
                    .collect(),
            ),
            MapOperation::CompareExchange { key, expected, new } => {
                any::MapOperation::CompareExchange {
                    key: AnyKey::new(key),
                    expected: expected.map(ExpectedValue::new),
                    new: new.map(AnyValue::new),
                }
            }
            MapOperation::Remove(key) => any::MapOperation::Remove(AnyKey::new(key)),
            MapOperation::RemoveMany(items) => {
                any::MapOperation::RemoveMany(items.into_iter().map(AnyKey::new).collect())
            }
            MapOperation::Clear => any::MapOperation::Clear,
            MapOperation::Require { key, expected } => any::MapOperation::Require {
                key: AnyKey::new(key),
                expected: expected.map(ExpectedValue::new),
            },
            MapOperation::InsertWithTtl(key, value, ttl) => {
                any::MapOperation::InsertWithTtl(AnyKey::new(key), AnyValue::new(value), ttl)
            }
            MapOperation::InsertIfAbsent(key, value, ttl) => {
                any::MapOperation::InsertIfAbsent(AnyKey::new(key), AnyValue::new(value), ttl)
            }
            MapOperation::SetTtl(key, ttl) => any::MapOperation::SetTtl(AnyKey::new(key), ttl),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum SetOperation<T> {
    Insert(T),
    Extend(Vec<T>),
    Remove(T),
    RemoveMany(Vec<T>),
    Clear,
}

impl<T: Key> HasOperations for Set<T> {
    type Operation = SetOperation<T>;

    fn erase(operation: Self::Operation) -> impl Encode {
        match operation {
            SetOperation::Insert(item) => {
                any::MapOperation::Insert(AnyKey::new(item), AnyValue::UNIT)
            }
            SetOperation::Extend(items) => {
                let entry = |item| (AnyKey::new(item), AnyValue::UNIT);
                any::MapOperation::Extend(items.into_iter().map(entry).collect())
            }
            SetOperation::Remove(item) => any::MapOperation::Remove(AnyKey::new(item)),
            SetOperation::RemoveMany(items) => {
                any::MapOperation::RemoveMany(items.into_iter().map(AnyKey::new).collect())
            }
            SetOperation::Clear => any::MapOperation::Clear,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum VecOperation<T> {
    PushBack(T),
    PushFront(T),
    PopBack,
    PopFront,
    Insert(u64, T),
    Remove(u64),
    Swap(u64, u64),
    Truncate(u64),
    Extend(Vec<T>),
    Clear,
}

impl<T: Value> HasOperations for Items<T> {
    type Operation = VecOperation<T>;

    fn erase(operation: Self::Operation) -> impl Encode {
        match operation {
            VecOperation::PushBack(item) => any::VecOperation::PushBack(AnyValue::new(item)),
            VecOperation::PushFront(item) => any::VecOperation::PushFront(AnyValue::new(item)),
            VecOperation::PopBack => any::VecOperation::PopBack,
            VecOperation::PopFront => any::VecOperation::PopFront,
            VecOperation::Insert(index, item) => {
                any::VecOperation::Insert(index, AnyValue::new(item))
            }
            VecOperation::Remove(index) => any::VecOperation::Remove(index),
            VecOperation::Swap(first, second) => any::VecOperation::Swap(first, second),
            VecOperation::Truncate(index) => any::VecOperation::Truncate(index),
            VecOperation::Extend(items) => {
                any::VecOperation::Extend(items.into_iter().map(AnyValue::new).collect())
            }
            VecOperation::Clear => any::VecOperation::Clear,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum QueueOperation<P, K, V> {
    Insert(P, K, V),
    Extend(Vec<(P, K, V)>),
    UpdatePriority(K, P),
    UpdateValue(K, V),
    CompareExchangeValue { key: K, expected: V, new: Option<V> },
    Remove(K),
    RemoveKeys(Vec<K>),
    RemoveRange(Bound<P>, Bound<P>),
    PopMin,
    PopMax,
    SetCapacity(Option<u64>),
    Clear,
    InsertIfAbsent(P, K, V),
}

impl<P: Key, K: Key, V: Value> HasOperations for PriorityQueue<P, K, V> {
    type Operation = QueueOperation<P, K, V>;

    fn erase(operation: Self::Operation) -> impl Encode {
        match operation {
            QueueOperation::Insert(priority, key, value) => any::QueueOperation::Insert(
                AnyKey::new(priority),
                AnyKey::new(key),
                AnyValue::new(value),
            ),
            QueueOperation::Extend(items) => any::QueueOperation::Extend(
                items
                    .into_iter()
                    .map(|(priority, key, value)| {
                        (
                            AnyKey::new(priority),
                            AnyKey::new(key),
                            AnyValue::new(value),
                        )
                    })
                    .collect(),
            ),
            QueueOperation::UpdatePriority(key, priority) => {
                any::QueueOperation::UpdatePriority(AnyKey::new(key), AnyKey::new(priority))
            }
            QueueOperation::UpdateValue(key, value) => {
                any::QueueOperation::UpdateValue(AnyKey::new(key), AnyValue::new(value))
            }
            QueueOperation::CompareExchangeValue { key, expected, new } => {
                any::QueueOperation::CompareExchangeValue {
                    key: AnyKey::new(key),
                    expected: ExpectedValue::new(expected),
                    new: new.map(AnyValue::new),
                }
            }
            QueueOperation::Remove(key) => any::QueueOperation::Remove(AnyKey::new(key)),
            QueueOperation::RemoveKeys(items) => {
                any::QueueOperation::RemoveKeys(items.into_iter().map(AnyKey::new).collect())
            }
            QueueOperation::RemoveRange(first, second) => {
                any::QueueOperation::RemoveRange(first.map(AnyKey::new), second.map(AnyKey::new))
            }
            QueueOperation::PopMin => any::QueueOperation::PopMin,
            QueueOperation::PopMax => any::QueueOperation::PopMax,
            QueueOperation::SetCapacity(capacity) => any::QueueOperation::SetCapacity(capacity),
            QueueOperation::Clear => any::QueueOperation::Clear,
            QueueOperation::InsertIfAbsent(priority, key, value) => {
                any::QueueOperation::InsertIfAbsent(
                    AnyKey::new(priority),
                    AnyKey::new(key),
                    AnyValue::new(value),
                )
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum QueueItem<P, K, V> {
    Capacity(u64),
    Entry(P, K, V),
}

impl<P: Key, K: Key, V: Value> Encode for QueueItem<P, K, V> {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self.clone() {
            Self::Capacity(capacity) => (0_u32, capacity).encode(to),
            Self::Entry(priority, key, value) => (
                1_u32,
                AnyKey::new(priority),
                AnyKey::new(key),
                AnyValue::new(value),
            )
                .encode(to),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum CellOperation<T> {
    Write(Option<T>),
    CompareExchange { expected: Option<T>, new: Option<T> },
}

impl<T: Value> HasOperations for Cell<T> {
    type Operation = CellOperation<T>;

    fn erase(operation: Self::Operation) -> impl Encode {
        match operation {
            CellOperation::Write(Some(new)) => {
                any::MapOperation::Insert(AnyKey::UNIT, AnyValue::new(new))
            }
            CellOperation::Write(None) => any::MapOperation::Remove(AnyKey::UNIT),
            CellOperation::CompareExchange { expected, new } => {
                any::MapOperation::CompareExchange {
                    key: AnyKey::UNIT,
                    expected: expected.map(ExpectedValue::new),
                    new: new.map(AnyValue::new),
                }
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum OnceOperation<T> {
    Write(T),
}

impl<T: Value> HasOperations for Once<T> {
    type Operation = OnceOperation<T>;

    fn erase(operation: Self::Operation) -> impl Encode {
        match operation {
            OnceOperation::Write(item) => {
                any::MapOperation::InsertIfAbsent(AnyKey::UNIT, AnyValue::new(item), None)
            }
        }
    }
}
