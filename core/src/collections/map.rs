//! The read and write methods of `Map`.

use std::borrow::Borrow;
use std::ops::Bound;

use smalti_base::time::Duration;
use smalti_collections::reply::Stored;
use smalti_collections::{AnyKey, AnyValue, ExpectedValue, Key, MapOperation as Operation, Value};
use smalti_consensus::ids::Version;

use super::handle::{Reader, Writer};
use super::keys::{KeyBounds, erased};
use super::roles::{exchanges, roles, writes};
use super::{MapChange, Watch};
use crate::collections::kinds::{Batch, Map};

/// A read-only handle to a [`Map`].
pub type MapReader<K, V> = Reader<Map<K, V>>;

/// A read-write handle to a [`Map`].
pub type MapWriter<K, V> = Writer<Map<K, V>>;

/// A [client](super::CollectionClient) of a [`Map`], which has no replica.
pub type MapClient<K, V> = super::CollectionClient<Map<K, V>>;

roles!([K: Key, V: Value] Map<K, V>, "Map", "String, u64", "prices");

impl<K: Key, V: Value> Reader<Map<K, V>> {
    /// Returns the number of entries. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.view().len()
    }

    /// Returns whether the map has no entries. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }

    /// Returns whether the map contains `key`. O(log n).
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.view().contains_key(key)
    }

    /// Returns a clone of the value of `key` in the local replica. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.view().get(key).cloned()
    }

    /// Returns a clone of the value of each of `keys` in their order, all from one snapshot of the
    /// local replica. O(log n) per key.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(prices: smalti::collections::MapReader<String, u64>) {
    /// let basket = prices.get_many(["bread".to_owned(), "milk".to_owned()]);
    /// println!("total: {}", basket.iter().flatten().sum::<u64>());
    /// # }
    /// ```
    #[must_use]
    pub fn get_many(&self, keys: impl IntoIterator<Item = K>) -> Vec<Option<V>> {
        let view = self.view();
        keys.into_iter()
            .map(|key| view.get(&key).cloned())
            .collect()
    }

    /// Returns an iterator over a snapshot of the entries, in ascending order of key.
    ///
    /// Entries are cloned lazily, and the iterator keeps the snapshot alive. Creating the iterator
    /// copies one pointer per 16 entries. Use a [`view`](Self::view) to iterate by reference.
    #[must_use]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (K, V)> + use<K, V> {
        self.view().contents().into_iter()
    }

    /// Returns an iterator over a snapshot of the entries whose keys are in `range`, in ascending
    /// order. The iterator is empty if the range ends before it starts.
    ///
    /// Entries are cloned lazily, and each takes O(log n). Use a [`view`](Self::view) to iterate by
    /// reference.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(prices: smalti::collections::MapReader<String, u64>) {
    /// let page: Vec<(String, u64)> = prices.range("b"..).take(100).collect();
    /// # }
    /// ```
    #[must_use]
    pub fn range<R: KeyBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = (K, V)> + use<K, V, R> {
        OwnedRange::new(self.view().contents(), range)
    }

    /// Like [`range`](Self::range), but in descending order.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(builds: smalti::collections::MapReader<u64, String>) {
    /// let newest: Vec<(u64, String)> = builds.range_rev(..).take(20).collect();
    /// # }
    /// ```
    #[must_use]
    pub fn range_rev<R: KeyBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = (K, V)> + use<K, V, R> {
        self.range(range).rev()
    }

    /// Like [`range`](Self::range), but returns only the keys.
    #[must_use]
    pub fn range_keys<R: KeyBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = K> + use<K, V, R> {
        self.range(range).map(|(key, _)| key)
    }

    /// Returns the number of keys in `range`. Takes time proportional to that number.
    ///
    /// # Examples
    /// See [`KeyBounds`].
    #[must_use]
    pub fn count(&self, range: impl KeyBounds<K>) -> usize {
        self.view().range(range).count()
    }

    /// Returns an iterator over the keys, in ascending order. See [`iter`](Self::iter).
    #[must_use]
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = K> + use<K, V> {
        self.iter().map(|(key, _)| key)
    }

    /// Returns an iterator over the values, in ascending order of key. See [`iter`](Self::iter).
    #[must_use]
    pub fn values(&self) -> impl DoubleEndedIterator<Item = V> + use<K, V> {
        self.iter().map(|(_, value)| value)
    }

    /// Returns a [watch](Self::watch) of `key`, which also yields [`MapChange::Cleared`].
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let view = prices.view();
    /// println!("bread costs {:?}", view.get("bread"));
    /// let mut bread = prices.watch_key("bread".to_owned(), view.version());
    /// while let Some(changed) = bread.next().await {
    ///     println!("{:?}", changed?.changes);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn watch_key(&self, key: K, since: impl Into<Option<Version>>) -> Watch<MapChange<K, V>> {
        self.watch_range(key.clone()..=key, since)
    }

    /// Returns a [watch](Self::watch) of the keys in `range`. It also yields
    /// [`MapChange::Cleared`], even if no key was in the range.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::{MapWriter, Prefix};
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let mut fruit = prices.watch_range(Prefix("fruit/"), prices.version());
    /// while let Some(changed) = fruit.next().await {
    ///     println!("{:?}", changed?.changes);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn watch_range(
        &self,
        range: impl KeyBounds<K>,
        since: impl Into<Option<Version>>,
    ) -> Watch<MapChange<K, V>> {
        self.watch_keys(erased(range), since.into())
    }
}

/// An iterator that owns a snapshot, and narrows its bounds after each entry.
struct OwnedRange<K: Key, V: Value> {
    map: Map<K, V>,
    start: Bound<K>,
    end: Bound<K>,
}

impl<K: Key, V: Value> OwnedRange<K, V> {
    fn new(map: Map<K, V>, range: impl KeyBounds<K>) -> Self {
        let (start, end) = range.into_key_bounds();
        Self { map, start, end }
    }

    fn remaining(&self) -> impl DoubleEndedIterator<Item = (K, V)> {
        let entries = self.map.between((self.start.as_ref(), self.end.as_ref()));
        entries.map(|(key, value)| (key.clone(), value.clone()))
    }
}

impl<K: Key, V: Value> Iterator for OwnedRange<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        let (key, value) = self.remaining().next()?;
        self.start = Bound::Excluded(key.clone());
        Some((key, value))
    }
}

impl<K: Key, V: Value> DoubleEndedIterator for OwnedRange<K, V> {
    fn next_back(&mut self) -> Option<(K, V)> {
        let (key, value) = self.remaining().next_back()?;
        self.end = Bound::Excluded(key.clone());
        Some((key, value))
    }
}

writes!([K: Key, V: Value] Map<K, V> {
    /// Sets the value of `key` and returns the previous value. O(log n).
    ///
    /// If the key had a [TTL](Self::insert_with_ttl), it no longer expires.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let previous: Option<u64> = prices.insert("bread".to_owned(), 310).await?.output;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// batch.insert("bread".to_owned(), 310);
        /// batch.remove("rye".to_owned());
        /// prices.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn insert(key: K, value: V) -> Option<V> as Option<Stored<V>> =
        Operation::Insert(AnyKey::new(key), AnyValue::new(value));

    /// Sets the value of `key`, removes the key after `ttl`, and returns the previous value.
    /// O(log n).
    ///
    /// The TTL starts when the leader appends the write, and does not depend on any wall clock. A
    /// key can expire late, for example during an election, and remains visible until then. A key
    /// with a zero TTL expires immediately after the write. Watches report the expiry as
    /// [`Removed`](crate::collections::MapChange::Removed).
    ///
    /// Any later write that sets the key's value replaces the TTL. After a write without a TTL,
    /// such as [`insert`](Self::insert), the key no longer expires.
    writer {
        /// # Examples
        /// ```no_run
        /// # use std::time::Duration;
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let hour = Duration::from_secs(3_600);
        /// prices.insert_with_ttl("croissant".to_owned(), 90, hour).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use std::time::Duration;
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// batch.insert_with_ttl("croissant".to_owned(), 90, Duration::from_secs(3_600));
        /// prices.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn insert_with_ttl(key: K, value: V, ttl: Duration) -> Option<V> as Option<Stored<V>> =
        Operation::InsertWithTtl(AnyKey::new(key), AnyValue::new(value), ttl);

    /// Replaces the [TTL](Self::insert_with_ttl) of `key`, and returns whether the key exists.
    /// O(log n).
    ///
    /// The new TTL starts with this write. If `ttl` is `None`, the key no longer expires. The value
    /// is unchanged, so watches report nothing.
    writer {
        /// # Examples
        /// ```no_run
        /// # use std::time::Duration;
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let hour = Duration::from_secs(3_600);
        /// if !prices.set_ttl("croissant".to_owned(), Some(hour)).await?.output {
        ///     println!("the offer has already expired");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use std::time::Duration;
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// batch.set_ttl("croissant".to_owned(), Some(Duration::from_secs(3_600)));
        /// batch.set_ttl("bread".to_owned(), None);
        /// prices.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn set_ttl(key: K, ttl: Option<Duration>) -> bool = Operation::SetTtl(AnyKey::new(key), ttl);

    /// Inserts several entries atomically and returns the number of new keys.
    ///
    /// If a key appears more than once, the last value wins. O(log n) per entry.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// prices.extend([("bread".to_owned(), 310), ("milk".to_owned(), 120)]).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// batch.clear();
        /// batch.extend([("bread".to_owned(), 310), ("milk".to_owned(), 120)]);
        /// prices.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn extend(entries: impl IntoIterator<Item = (K, V)>) -> u64 =
        Operation::Extend(
            entries
                .into_iter()
                .map(|(key, value)| (AnyKey::new(key), AnyValue::new(value)))
                .collect(),
        );

    /// Removes `key` and returns its value. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let was_present = prices.remove("bread".to_owned()).await?.output.is_some();
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// let removed = batch.remove("rye".to_owned());
        /// batch.insert("bread".to_owned(), 310);
        /// let results = prices.commit(batch).await?.output;
        /// println!("rye cost {:?}", results.get(&removed)?);
        /// # Ok(()) }
        /// ```
    }
    fn remove(key: K) -> Option<V> as Option<Stored<V>> =
        Operation::Remove(AnyKey::new(key));

    /// Removes several keys atomically and returns the number that were present. O(log n) per key.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let removed = prices.remove_many(["rye".to_owned(), "milk".to_owned()]).await?.output;
        /// println!("discontinued {removed} products");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// batch.remove_many(["rye".to_owned(), "wheat".to_owned()]);
        /// batch.insert("bread".to_owned(), 310);
        /// prices.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn remove_many(keys: impl IntoIterator<Item = K>) -> u64 =
        Operation::RemoveMany(keys.into_iter().map(AnyKey::new).collect());

    /// Removes the keys in `range` atomically and returns their number. O(log n) per key.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::{MapWriter, Prefix};
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let removed = prices.remove_range(Prefix("fruit/")).await?.output;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::{MapWriter, Prefix};
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// batch.remove_range(Prefix("fruit/"));
        /// batch.insert("fruit/apple".to_owned(), 60);
        /// prices.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn remove_range(range: impl KeyBounds<K>) -> u64 = Operation::RemoveRange(erased(range));

    /// Removes all entries and returns their number. O(1) for the caller.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let removed = prices.clear().await?.output;
        /// println!("removed {removed} prices");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// // Readers never see the empty map.
        /// batch.clear();
        /// batch.insert("bread".to_owned(), 310);
        /// prices.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn clear() -> u64 = Operation::Clear;
});

impl<K: Key, V: Value> Batch<Map<K, V>> {
    /// Adds the condition that the value of `key` equals `expected`, or is absent if `expected` is
    /// `None`.
    ///
    /// If the condition does not hold, nothing is changed and [`commit`](Writer::commit) fails with
    /// [`ConditionFailed`](crate::collections::WriteError::ConditionFailed). A condition sees the
    /// effects of earlier operations in the batch, so conditions usually come first. Values are
    /// compared as described for [`Value`]. O(log n).
    ///
    /// [`transact`](Writer::transact) derives the conditions from the reads, and retries conflicts.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::{Map, WriteError, Writer};
    ///
    /// type Accounts = Map<String, u64>;
    ///
    /// /// Transfers money despite concurrent writers. Returns whether the balance was sufficient.
    /// async fn transfer(
    ///     accounts: &Writer<Accounts>,
    ///     from: &str,
    ///     to: &str,
    ///     amount: u64,
    /// ) -> Result<bool, WriteError<Accounts>> {
    ///     while from != to {
    ///         let payer = accounts.get(from);
    ///         let payee = accounts.get(to);
    ///         let Some(left) = payer.unwrap_or(0).checked_sub(amount) else {
    ///             return Ok(false);
    ///         };
    ///         let mut batch = accounts.batch();
    ///         batch.require(from.to_owned(), payer);
    ///         batch.require(to.to_owned(), payee);
    ///         batch.insert(from.to_owned(), left);
    ///         batch.insert(to.to_owned(), payee.unwrap_or(0) + amount);
    ///         match accounts.commit(batch).await {
    ///             Ok(_) => return Ok(true),
    ///             // Another writer changed a balance. Retry with the current values.
    ///             Err(WriteError::ConditionFailed { .. }) => {}
    ///             Err(error) => return Err(error),
    ///         }
    ///     }
    ///     Ok(true)
    /// }
    /// ```
    pub fn require(&mut self, key: K, expected: Option<V>) {
        self.operations.push(&Operation::Require {
            key: AnyKey::new(key),
            expected: expected.map(ExpectedValue::new),
        });
    }
}

exchanges!([K: Key, V: Value] Map<K, V> {
    /// Inserts `key` with a [TTL](Self::insert_with_ttl) unless the key exists. O(log n).
    ///
    /// If the key exists, the result is `Err` with its value, and its TTL is unchanged.
    writer {
        /// # Examples
        /// ```no_run
        /// # use std::time::Duration;
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let hour = Duration::from_secs(3_600);
        /// let inserted = prices.insert_if_absent_with_ttl("bun".to_owned(), 40, hour).await?;
        /// if let Err(price) = inserted {
        ///     println!("a bun already costs {}", price.output);
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use std::time::Duration;
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let hour = Duration::from_secs(3_600);
        /// let mut batch = prices.batch();
        /// let bun = batch.insert_if_absent_with_ttl("bun".to_owned(), 40, hour);
        /// let results = prices.commit(batch).await?.output;
        /// println!("inserted: {}", results.get(&bun)?.is_ok());
        /// # Ok(()) }
        /// ```
    }
    fn insert_if_absent_with_ttl(key: K, value: V, ttl: Duration) -> Result<(), V>
        as Result<(), Stored<V>> =
        Operation::InsertIfAbsent(AnyKey::new(key), AnyValue::new(value), Some(ttl));

    /// Replaces the value of `key` with `new` if it equals `expected`. `None` stands for an absent
    /// key.
    ///
    /// The result contains the previous value. The result is `Ok` if the value was replaced, and
    /// `Err` otherwise. Values are compared as described for [`Value`]. O(log n).
    writer {
        /// # Examples
        /// ```
        /// use smalti::collections::{Map, WriteError, Writer};
        ///
        /// type Visits = Map<String, u64>;
        ///
        /// /// Increments a counter despite concurrent writers.
        /// async fn count(visits: &Writer<Visits>) -> Result<u64, WriteError<Visits>> {
        ///     let mut current = visits.get("home");
        ///     loop {
        ///         let next = current.unwrap_or(0) + 1;
        ///         match visits.compare_exchange("home".to_owned(), current, Some(next)).await? {
        ///             Ok(_) => return Ok(next),
        ///             Err(other) => current = *other,
        ///         }
        ///     }
        /// }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::MapWriter;
        /// # async fn example(prices: MapWriter<String, u64>)
        /// # -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = prices.batch();
        /// let bread = batch.compare_exchange("bread".to_owned(), Some(310), Some(320));
        /// // A mismatch does not cancel the other operations.
        /// batch.insert("milk".to_owned(), 120);
        /// let results = prices.commit(batch).await?.output;
        /// println!("bread updated: {}", results.get(&bread)?.is_ok());
        /// # Ok(()) }
        /// ```
    }
    fn compare_exchange(key: K, expected: Option<V>, new: Option<V>) -> Result<Option<V>, Option<V>>
        as Result<Option<Stored<V>>, Option<Stored<V>>> =
        Operation::CompareExchange {
            key: AnyKey::new(key),
            expected: expected.map(ExpectedValue::new),
            new: new.map(AnyValue::new),
        };
});
