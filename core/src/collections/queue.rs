//! The read and write methods of `PriorityQueue`.

use std::borrow::Borrow;
use std::ops::RangeBounds;

use smalti_collections::reply::Stored;
use smalti_collections::{
    AnyKey, AnyValue, ExpectedValue, Inserted, Key, QueueOperation as Operation, Value,
};

use super::handle::{Reader, Writer};
use super::roles::{exchanges, roles, writes};
use crate::collections::kinds::PriorityQueue;

/// A read-only handle to a [`PriorityQueue`].
pub type PriorityQueueReader<P, K, V> = Reader<PriorityQueue<P, K, V>>;

/// A read-write handle to a [`PriorityQueue`].
pub type PriorityQueueWriter<P, K, V> = Writer<PriorityQueue<P, K, V>>;

/// A [client](super::CollectionClient) of a [`PriorityQueue`], which has no replica.
pub type PriorityQueueClient<P, K, V> = super::CollectionClient<PriorityQueue<P, K, V>>;

roles!(
    [P: Key, K: Key, V: Value] PriorityQueue<P, K, V>, "PriorityQueue", "u8, u64, String", "jobs"
);

/// Clones a borrowed entry.
fn owned<P: Clone, K: Clone, V: Clone>(entry: (&P, &K, &V)) -> (P, K, V) {
    let (priority, key, value) = entry;
    (priority.clone(), key.clone(), value.clone())
}

impl<P: Key, K: Key, V: Value> Reader<PriorityQueue<P, K, V>> {
    /// Returns the number of entries. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.view().len()
    }

    /// Returns whether the queue has no entries. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }

    /// Returns the maximum number of entries, or `None` if the queue is unbounded. O(1).
    #[must_use]
    pub fn capacity(&self) -> Option<u64> {
        self.view().capacity()
    }

    /// Returns whether the queue contains `key`. O(log n).
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.view().contains_key(key)
    }

    /// Returns a clone of the value of `key`. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.view().get(key).cloned()
    }

    /// Returns a clone of the priority of `key`. O(log n).
    #[must_use]
    pub fn get_priority<Q: Ord + ?Sized>(&self, key: &Q) -> Option<P>
    where
        K: Borrow<Q>,
    {
        self.view().get_priority(key).cloned()
    }

    /// Returns a clone of the entry with the lowest priority. O(log n).
    #[must_use]
    pub fn get_min(&self) -> Option<(P, K, V)> {
        self.view().get_min().map(owned)
    }

    /// Returns a clone of the entry with the highest priority. O(log n).
    #[must_use]
    pub fn get_max(&self) -> Option<(P, K, V)> {
        self.view().get_max().map(owned)
    }

    /// Returns the lowest priority, or `None` if the queue is empty. O(log n).
    #[must_use]
    pub fn min_priority(&self) -> Option<P> {
        self.view().get_min().map(|(priority, ..)| priority.clone())
    }

    /// Returns the highest priority, or `None` if the queue is empty. O(log n).
    #[must_use]
    pub fn max_priority(&self) -> Option<P> {
        self.view().get_max().map(|(priority, ..)| priority.clone())
    }

    /// Returns an iterator over a snapshot of the entries, in ascending order of priority.
    ///
    /// Entries are cloned lazily, and the iterator keeps the snapshot alive. Creating the iterator
    /// copies one pointer per 16 entries. Use a [`view`](Self::view) to iterate by reference.
    #[must_use]
    pub fn iter_asc(&self) -> impl DoubleEndedIterator<Item = (P, K, V)> + use<P, K, V> {
        self.view().contents().into_iter()
    }

    /// Returns an iterator over a snapshot of the entries, in descending order of priority. See
    /// [`iter_asc`](Self::iter_asc).
    #[must_use]
    pub fn iter_desc(&self) -> impl DoubleEndedIterator<Item = (P, K, V)> + use<P, K, V> {
        self.iter_asc().rev()
    }
}

writes!([P: Key, K: Key, V: Value] PriorityQueue<P, K, V> {
    /// Inserts or replaces an entry. Returns the key's previous entry, and the entry that was
    /// evicted to stay within the capacity. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let inserted = jobs.insert(9, 1001, "send invoice".to_owned()).await?.output;
        /// println!("evicted: {:?}", inserted.evicted);
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.remove(1000);
        /// batch.insert(9, 1001, "send invoice".to_owned());
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn insert(priority: P, key: K, value: V) -> Inserted<P, K, V>
        as Inserted<Stored<P>, Stored<K>, Stored<V>> =
        Operation::Insert(AnyKey::new(priority), AnyKey::new(key), AnyValue::new(value));

    /// Inserts several entries atomically and returns the number of evicted entries. O(log n) per
    /// entry.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let new = [(9, 1001, "send invoice".to_owned()), (1, 1002, "clean up".to_owned())];
        /// jobs.extend(new).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.clear();
        /// batch.extend([(9, 1001, "send invoice".to_owned()), (1, 1002, "clean up".to_owned())]);
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn extend(entries: impl IntoIterator<Item = (P, K, V)>) -> u64 =
        Operation::Extend(
            entries
                .into_iter()
                .map(|(priority, key, value)| {
                    (AnyKey::new(priority), AnyKey::new(key), AnyValue::new(value))
                })
                .collect(),
        );

    /// Changes the priority of `key` and returns the previous priority.
    ///
    /// Returns `None` and changes nothing if the key is absent. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// if jobs.update_priority(1001, 255).await?.output.is_none() {
        ///     println!("the job is no longer queued");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.update_priority(1001, 1);
        /// batch.update_priority(1002, 9);
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn update_priority(key: K, priority: P) -> Option<P> as Option<Stored<P>> =
        Operation::UpdatePriority(AnyKey::new(key), AnyKey::new(priority));

    /// Changes the value of `key` and returns the previous value.
    ///
    /// Returns `None` and changes nothing if the key is absent. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let previous = jobs.update_value(1001, "send reminder".to_owned()).await?.output;
        /// println!("replaced {previous:?}");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.update_value(1001, "send reminder".to_owned());
        /// batch.update_priority(1001, 255);
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn update_value(key: K, value: V) -> Option<V> as Option<Stored<V>> =
        Operation::UpdateValue(AnyKey::new(key), AnyValue::new(value));

    /// Removes `key` and returns its priority and value. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// if let Some((_, job)) = jobs.remove(1001).await?.output {
        ///     println!("cancelled: {job}");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.remove(1001);
        /// batch.insert(9, 1002, "send refund".to_owned());
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn remove(key: K) -> Option<(P, V)> as Option<(Stored<P>, Stored<V>)> =
        Operation::Remove(AnyKey::new(key));

    /// Removes several keys atomically and returns the number that were present. O(log n) per key.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let cancelled = jobs.remove_keys([1001, 1002]).await?.output;
        /// println!("cancelled {cancelled} jobs");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.remove_keys([1001, 1002]);
        /// batch.insert(9, 1003, "send both invoices".to_owned());
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn remove_keys(keys: impl IntoIterator<Item = K>) -> u64 =
        Operation::RemoveKeys(keys.into_iter().map(AnyKey::new).collect());

    /// Atomically removes the entries whose priorities are in `range`, and returns their number.
    ///
    /// Finding the range is O(log n), and so is removing each entry.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// // Shed the jobs with a priority below 5.
        /// let shed = jobs.remove_range(..5).await?.output;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.remove_range(..5);
        /// batch.set_capacity(Some(1_000));
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn remove_range(range: impl RangeBounds<P>) -> u64 =
        Operation::RemoveRange(
            range.start_bound().cloned().map(AnyKey::new),
            range.end_bound().cloned().map(AnyKey::new),
        );

    /// Sets the maximum number of entries, or removes the limit if `capacity` is `None`.
    ///
    /// Returns the number of evicted entries. O(log n) per evicted entry.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let evicted = jobs.set_capacity(Some(1_000)).await?.output;
        /// println!("evicted {evicted} jobs");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.set_capacity(None);
        /// batch.insert(1, 1002, "clean up".to_owned());
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn set_capacity(capacity: Option<u64>) -> u64 = Operation::SetCapacity(capacity);

    /// Removes all entries and returns their number. The capacity is unchanged. O(1) for the
    /// caller.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let cancelled = jobs.clear().await?.output;
        /// println!("cancelled {cancelled} jobs");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.clear();
        /// batch.insert(255, 1003, "shut down".to_owned());
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn clear() -> u64 = Operation::Clear;
});

writes!(members [P: Key, K: Key, V: Value] PriorityQueue<P, K, V> {
    /// Removes and returns the entry with the lowest priority. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// if let Some((_, id, _)) = jobs.pop_min().await?.output {
        ///     println!("shed job {id}");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// batch.pop_min();
        /// batch.insert(9, 1001, "send invoice".to_owned());
        /// jobs.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn pop_min() -> Option<(P, K, V)> as Option<(Stored<P>, Stored<K>, Stored<V>)> =
        Operation::PopMin;

    /// Removes and returns the entry with the highest priority. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// while let Some((_, id, job)) = jobs.pop_max().await?.output {
        ///     println!("running job {id}: {job}");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// let first = batch.pop_max();
        /// let second = batch.pop_max();
        /// let results = jobs.commit(batch).await?.output;
        /// println!("running {:?} and {:?}", results.get(&first)?, results.get(&second)?);
        /// # Ok(()) }
        /// ```
    }
    fn pop_max() -> Option<(P, K, V)> as Option<(Stored<P>, Stored<K>, Stored<V>)> =
        Operation::PopMax;
});

exchanges!([P: Key, K: Key, V: Value] PriorityQueue<P, K, V> {
    /// Inserts an entry if its key is absent, and returns the entry that was evicted, if any.
    ///
    /// If the key is present, `Err` contains its priority and value. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// if jobs.insert_if_absent(9, 1001, "send invoice".to_owned()).await?.is_err() {
        ///     println!("the job is already queued");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// let queued = batch.insert_if_absent(9, 1001, "send invoice".to_owned());
        /// batch.insert_if_absent(1, 1002, "clean up".to_owned());
        /// let results = jobs.commit(batch).await?.output;
        /// println!("the invoice job is new: {}", results.get(&queued)?.is_ok());
        /// # Ok(()) }
        /// ```
    }
    fn insert_if_absent(priority: P, key: K, value: V) -> Result<Option<(P, K, V)>, (P, V)>
        as Result<Option<(Stored<P>, Stored<K>, Stored<V>)>, (Stored<P>, Stored<V>)> =
        Operation::InsertIfAbsent(AnyKey::new(priority), AnyKey::new(key), AnyValue::new(value));

    /// Replaces the value of `key` with `new` if it equals `expected`. If `new` is `None`, the key
    /// is removed.
    ///
    /// On a mismatch, `Err` contains the current value, or `None` if the key is absent. Values are
    /// compared as described for [`Value`]. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let pending = "pending".to_owned();
        /// let running = "running".to_owned();
        /// if jobs.compare_exchange_value(1001, pending, Some(running)).await?.is_ok() {
        ///     println!("claimed job 1001");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::PriorityQueueWriter;
        /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = jobs.batch();
        /// let removed = batch.compare_exchange_value(1001, "done".to_owned(), None);
        /// batch.compare_exchange_value(1002, "done".to_owned(), None);
        /// let results = jobs.commit(batch).await?.output;
        /// println!("job 1001 was done: {}", results.get(&removed)?.is_ok());
        /// # Ok(()) }
        /// ```
    }
    fn compare_exchange_value(key: K, expected: V, new: Option<V>) -> Result<(), Option<V>>
        as Result<(), Option<Stored<V>>> =
        Operation::CompareExchangeValue {
            key: AnyKey::new(key),
            expected: ExpectedValue::new(expected),
            new: new.map(AnyValue::new),
        };
});
