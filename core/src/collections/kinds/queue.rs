//! `PriorityQueue`: values by key, and keys by priority.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use smalti_base::schema::Schema;
use smalti_collections::collection::{Collection, Key, Value};
use smalti_collections::contents::{AnyChange, Contents, Entries, Probe, beside};
use smalti_collections::element::{AnyKey, TypeOf, mixed};
use smalti_collections::types::Types;
use smalti_collections::value::AnyValue;
use smalti_collections::{AnyEntry, QueueChange, contents};

use crate::collections::kinds::typed::Typed;

/// A replicated priority queue with two ends: keys, each with a priority and a value, in the order of the priorities, and
/// of the keys where priorities are equal.
///
/// It may have a capacity. When there are more entries than that, those of the lowest priorities go.
///
/// As a value this is what such a queue holds at one moment. A clone costs nothing to speak of.
#[derive(Clone, PartialEq, Eq)]
pub struct PriorityQueue<P: Key, K: Key, V: Value>(Typed<contents::PriorityQueue, (P, K, V)>);

impl<P: Key, K: Key, V: Value> PriorityQueue<P, K, V> {
    /// How many keys there are. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How many entries it has at most; `None` where there is no limit. O(1).
    #[must_use]
    pub fn capacity(&self) -> Option<u64> {
        self.0.capacity()
    }

    /// Whether the key is in the queue. O(log n).
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// The value of a key. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let entry = self.0.get(&Probe::new(&beside::<K, Q>(key)));
        entry.map(|(_, value)| value.get())
    }

    /// The priority of a key. O(log n).
    #[must_use]
    pub fn get_priority<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&P>
    where
        K: Borrow<Q>,
    {
        let entry = self.0.get(&Probe::new(&beside::<K, Q>(key)));
        entry.map(|(priority, _)| priority.get())
    }

    /// The entry of the lowest priority. O(log n).
    #[must_use]
    pub fn get_min(&self) -> Option<(&P, &K, &V)> {
        self.0.min().map(entry)
    }

    /// The entry of the highest priority. O(log n).
    #[must_use]
    pub fn get_max(&self) -> Option<(&P, &K, &V)> {
        self.0.max().map(entry)
    }

    /// All entries, by ascending priority. O(log n) each.
    pub fn iter_asc(&self) -> impl Iterator<Item = (&P, &K, &V)> {
        self.0.iter().map(entry)
    }

    /// All entries, by ascending priority, with values as they were written.
    pub(crate) fn into_any(self) -> impl Iterator<Item = AnyEntry> {
        self.0.into_contents().into_entries()
    }

    /// All entries, by descending priority. O(log n) each.
    pub fn iter_desc(&self) -> impl Iterator<Item = (&P, &K, &V)> {
        self.0.iter().rev().map(entry)
    }
}

/// An entry as what it is.
fn entry<'a, P: Key, K: Key, V: Value>(
    (priority, key, value): (&'a AnyKey, &'a AnyKey, &'a AnyValue),
) -> (&'a P, &'a K, &'a V) {
    (priority.get(), key.get(), value.get())
}

impl<P, K, V> fmt::Debug for PriorityQueue<P, K, V>
where
    P: Key + fmt::Debug,
    K: Key + fmt::Debug,
    V: Value + fmt::Debug,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter_asc()).finish()
    }
}

impl<P: Key, K: Key, V: Value> Default for PriorityQueue<P, K, V> {
    fn default() -> Self {
        Self::of(Self::empty().into())
    }
}

impl<P: Key, K: Key, V: Value> IntoIterator for PriorityQueue<P, K, V> {
    type Item = (P, K, V);
    type IntoIter = std::iter::Map<Entries<'static, AnyEntry>, fn(AnyEntry) -> (P, K, V)>;

    /// All entries, by ascending priority, cloned as they come.
    fn into_iter(self) -> Self::IntoIter {
        let entries = self.0.into_contents().into_entries();
        entries.map(|(priority, key, value)| {
            (priority.into_owned(), key.into_owned(), value.into_owned())
        })
    }
}

impl<P: Key, K: Key, V: Value> Collection for PriorityQueue<P, K, V> {
    const KIND: &'static str = "smalti priority queue 3";
    type Change = QueueChange<P, K, V>;

    fn types() -> Types {
        Types::new::<V>(vec![
            ("priority", Schema::of::<P>()),
            ("key", Schema::of::<K>()),
        ])
    }

    fn empty() -> Box<dyn Contents> {
        let types = (
            TypeOf::key::<P>(contents::PRIORITIES),
            TypeOf::key::<K>(1),
            TypeOf::value::<V>(),
        );
        Box::new(contents::PriorityQueue::new(types))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(Typed::of(contents))
    }

    fn change(change: AnyChange) -> QueueChange<P, K, V> {
        let AnyChange::Queue(change) = change else {
            mixed();
        };
        match change {
            QueueChange::Inserted(priority, key, value) => {
                QueueChange::Inserted(priority.into_owned(), key.into_owned(), value.into_owned())
            }
            QueueChange::Removed(key) => QueueChange::Removed(key.into_owned()),
            QueueChange::Cleared => QueueChange::Cleared,
            _ => unreachable!("a new kind of change must be converted here"),
        }
    }
}
