//! The `PriorityQueue` collection.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Key, Value};
use smalti_collections::contents::{AnyChange, Contents, Entries, Probe, comparator};
use smalti_collections::element::{AnyKey, KeyType, type_mismatch};
use smalti_collections::value::{AnyValue, ValueType};
use smalti_collections::{AnyEntry, QueueChange, contents};

use crate::collections::kinds::typed::TypedContents;

/// A replicated double-ended priority queue, in which each key has a priority and a value.
///
/// Entries are ordered by priority, and then by key. If the queue has a capacity, it evicts the
/// entries with the lowest priorities to stay within the capacity.
///
/// A `PriorityQueue` value is an immutable snapshot of the contents, and is cheap to clone. Use
/// [`PriorityQueue::writer`] or [`PriorityQueue::reader`] to open the collection.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::PriorityQueue;
///
/// let jobs = PriorityQueue::<u8, u64, String>::writer(&network, "jobs").await?;
/// jobs.insert(9, 1001, "send invoice".to_owned()).await?;
/// if let Some((priority, id, job)) = jobs.pop_max().await?.output {
///     println!("job {id} with priority {priority}: {job}");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct PriorityQueue<P: Key, K: Key, V: Value>(
    TypedContents<contents::PriorityQueue, (P, K, V)>,
);

impl<P: Key, K: Key, V: Value> PriorityQueue<P, K, V> {
    /// Returns the number of entries. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the queue has no entries. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the maximum number of entries, or `None` if the queue is unbounded. O(1).
    #[must_use]
    pub fn capacity(&self) -> Option<u64> {
        self.0.capacity()
    }

    /// Returns whether the queue contains `key`. O(log n).
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Returns the value of `key`. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let entry = self.0.get(&Probe::new(&comparator::<K, Q>(key)));
        entry.map(|(_, value)| value.get())
    }

    /// Returns the priority of `key`. O(log n).
    #[must_use]
    pub fn get_priority<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&P>
    where
        K: Borrow<Q>,
    {
        let entry = self.0.get(&Probe::new(&comparator::<K, Q>(key)));
        entry.map(|(priority, _)| priority.get())
    }

    /// Returns the entry with the lowest priority. O(log n).
    #[must_use]
    pub fn get_min(&self) -> Option<(&P, &K, &V)> {
        self.0.min().map(entry)
    }

    /// Returns the entry with the highest priority. O(log n).
    #[must_use]
    pub fn get_max(&self) -> Option<(&P, &K, &V)> {
        self.0.max().map(entry)
    }

    /// Returns an iterator over the entries, in ascending order of priority. O(log n) per entry.
    pub fn iter_asc(&self) -> impl Iterator<Item = (&P, &K, &V)> {
        self.0.iter().map(entry)
    }

    /// Returns an iterator over the entries, in descending order of priority. O(log n) per entry.
    pub fn iter_desc(&self) -> impl Iterator<Item = (&P, &K, &V)> {
        self.0.iter().rev().map(entry)
    }
}

/// Downcasts an entry to its concrete types.
fn entry<'a, P: Key, K: Key, V: Value>(
    erased: (&'a AnyKey, &'a AnyKey, &'a AnyValue),
) -> (&'a P, &'a K, &'a V) {
    let (priority, key, value) = erased;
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

    /// Returns an iterator over the entries, in ascending order of priority. Entries are cloned
    /// lazily.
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

    fn empty() -> Box<dyn Contents> {
        let types = (
            KeyType::of::<P>(contents::PRIORITY_KEY_TYPE),
            KeyType::of::<K>(1),
            ValueType::of::<V>(),
        );
        Box::new(contents::PriorityQueue::new(types))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(TypedContents::of(contents))
    }

    fn change(change: AnyChange) -> QueueChange<P, K, V> {
        let AnyChange::Queue(change) = change else {
            type_mismatch();
        };
        match change {
            QueueChange::Inserted(priority, key, value) => {
                QueueChange::Inserted(priority.into_owned(), key.into_owned(), value.into_owned())
            }
            QueueChange::Removed(key) => QueueChange::Removed(key.into_owned()),
            QueueChange::Cleared => QueueChange::Cleared,
        }
    }
}
