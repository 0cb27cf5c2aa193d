//! Typed operations with derived serde implementations, as a reference for the wire format.
//!
//! The type-erased codec must decode these encodings and reproduce them exactly.

use std::ops::Bound;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use smalti_collections::codec::{Decoder, EncodePurpose, Encoder};
use smalti_collections::element::ElementDecoder;
use smalti_collections::{Collection, Decode, Encode, Key, Value, contents as any};

use super::schemas_of;
use crate::collections::kinds::{Cell, Map, Once, PriorityQueue, Set, Vec as Items};

/// A collection with a typed operation enum.
pub(super) trait HasOperations: Collection {
    /// The typed operation.
    type Operation: Serialize;

    /// Decodes and re-encodes an operation with the type-erased codec.
    fn again(operation: &[u8]) -> BytesMut;
}

fn again<C: Collection, O: Decode + Encode>(operation: &[u8], types: O::Types) -> BytesMut {
    let (schemas, operation) = (schemas_of::<C>(), Bytes::copy_from_slice(operation));
    let mut from = Decoder::new(&operation, &schemas, schemas.values().next());
    let mut again = Encoder::new(EncodePurpose::Size);
    let read = O::decode(&mut from, types, 0).unwrap();
    read.encode(&mut again).unwrap();
    again.bytes
}

macro_rules! written {
    ($([$($generics:tt)*] $collection:ty => $operation:ty, $any:ty, $types:expr;)*) => {$(
        impl<$($generics)*> HasOperations for $collection {
            type Operation = $operation;

            fn again(operation: &[u8]) -> BytesMut {
                again::<Self, $any>(operation, $types)
            }
        }
    )*};
}

written! {
    [K: Key, V: Value] Map<K, V> => MapOperation<K, V>,
        any::MapOperation, (ElementDecoder::key::<K>(0), ElementDecoder::value::<V>());
    [T: Key] Set<T> => SetOperation<T>, any::SetOperation, ElementDecoder::key::<T>(0);
    [T: Value] Items<T> => VecOperation<T>, any::VecOperation, ElementDecoder::value::<T>();
    [P: Key, K: Key, V: Value] PriorityQueue<P, K, V> => QueueOperation<P, K, V>,
        any::QueueOperation, (ElementDecoder::key::<P>(0), ElementDecoder::key::<K>(1), ElementDecoder::value::<V>());
    [T: Value] Cell<T> => CellOperation<T>, any::CellOperation, ElementDecoder::value::<T>();
    [T: Value] Once<T> => OnceOperation<T>, any::OnceOperation, ElementDecoder::value::<T>();
}

#[derive(Clone, Debug, Serialize)]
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

#[derive(Clone, Debug, Serialize)]
pub(super) enum SetOperation<T> {
    Insert(T),
    Extend(Vec<T>),
    Remove(T),
    RemoveMany(Vec<T>),
    Clear,
}

#[derive(Clone, Debug, Serialize)]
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

#[derive(Clone, Debug, Serialize)]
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

#[derive(Clone, Debug, Serialize)]
pub(super) enum QueueItem<P, K, V> {
    Capacity(u64),
    Entry(P, K, V),
}

#[derive(Clone, Debug, Serialize)]
pub(super) enum CellOperation<T> {
    Write(Option<T>),
    CompareExchange { expected: Option<T>, new: Option<T> },
}

#[derive(Clone, Debug, Serialize)]
pub(super) enum OnceOperation<T> {
    Write(T),
}
