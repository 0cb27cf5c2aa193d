//! Reads and writes of a `Map`.

use std::borrow::Borrow;

use smalti_collections::{AnyKey, AnyValue, Expected, Key, MapOperation as Operation, Value};

use super::handle::{Reader, Writer};
use super::roles::{exchanges, roles, writes};
use crate::collections::kinds::{Batch, Map};

/// Reads a [`Map`].
pub type MapReader<K, V> = Reader<Map<K, V>>;

/// Reads and writes a [`Map`].
pub type MapWriter<K, V> = Writer<Map<K, V>>;

roles!([K: Key, V: Value] Map<K, V>);

impl<K: Key, V: Value> Reader<Map<K, V>> {
    /// How many keys there are. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.view().len()
    }

    /// Whether there is none. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }

    /// Whether there is a value for `key`. O(log n).
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.view().contains_key(key)
    }

    /// The value for `key`, cloned. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.view().get(key).cloned()
    }

    /// All keys with their values as they are now, by ascending key, cloned as they come. Begins with a pointer for
    /// each 16 of them, and holds on to these contents; a [`view`](Self::view) gives references instead.
    #[must_use]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (K, V)> + use<K, V> {
        self.view().contents().into_iter()
    }

    /// The keys as they are now, ascending. See [`iter`](Self::iter).
    #[must_use]
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = K> + use<K, V> {
        self.iter().map(|(key, _)| key)
    }

    /// The values as they are now, by ascending key. See [`iter`](Self::iter).
    #[must_use]
    pub fn values(&self) -> impl DoubleEndedIterator<Item = V> + use<K, V> {
        self.iter().map(|(_, value)| value)
    }
}

writes!([K: Key, V: Value] Map<K, V> {
    /// Puts a value for a key, and gives the one that was there. O(log n).
    fn insert(key: K, value: V) -> Option<V> =
        Operation::Insert(AnyKey::new(key), AnyValue::new(value));

    /// Puts values for keys, as one, and gives how many of the keys are new. Where a key comes twice the last value
    /// stays. O(log n) each.
    fn extend(entries: impl IntoIterator<Item = (K, V)>) -> u64 =
        Operation::Extend(
            entries
                .into_iter()
                .map(|(key, value)| (AnyKey::new(key), AnyValue::new(value)))
                .collect(),
        );

    /// Removes a key, and gives the value that was there. O(log n).
    fn remove(key: K) -> Option<V> = Operation::Remove(AnyKey::new(key));

    /// Removes keys, as one, and gives how many of them were there. O(log n) each.
    fn remove_many(keys: impl IntoIterator<Item = K>) -> u64 =
        Operation::RemoveMany(keys.into_iter().map(AnyKey::new).collect());

    /// Removes all, and gives how many there were. O(1) for who asks.
    fn clear() -> u64 = Operation::Clear;
});

impl<K: Key, V: Value> Batch<Map<K, V>> {
    /// Adds a condition: the batch is made only if the value for `key` equals `expected` then, or there is none where that is `None`. Else nothing is
    /// changed, and [`commit`](Writer::commit) fails with [`ConditionFailed`](crate::collections::WriteError::ConditionFailed).
    ///
    /// A condition sees what the operations before it have done, so conditions usually come first. O(log n).
    ///
    /// ```
    /// use smalti_core::collections::{Map, WriteError, Writer};
    ///
    /// type Accounts = Map<String, u64>;
    ///
    /// /// Moves money, whoever else does at the same time. Gives whether there was enough.
    /// async fn transfer(accounts: &Writer<Accounts>, from: &str, to: &str, amount: u64) -> Result<bool, WriteError<Accounts>> {
    ///     while from != to {
    ///         let (payer, payee) = (accounts.get(from), accounts.get(to));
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
    ///             // Somebody was faster: it goes again, with what is there now.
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
            expected: expected.map(Expected::new),
        });
    }
}

exchanges!([K: Key, V: Value] Map<K, V> {
    /// Puts the value `new` for a key, or removes it where that is `None`, if what is there equals `expected`. Gives
    /// what was there: `Ok` where it was exchanged, `Err` where not. O(log n).
    ///
    /// ```
    /// use smalti_core::collections::{Map, WriteError, Writer};
    ///
    /// /// Counts, whoever else does at the same time.
    /// async fn count(visits: &Writer<Map<String, u64>>) -> Result<u64, WriteError<Map<String, u64>>> {
    ///     let mut present = visits.get("home");
    ///     loop {
    ///         let next = present.unwrap_or(0) + 1;
    ///         match visits.compare_exchange("home".to_owned(), present, Some(next)).await? {
    ///             Ok(_) => return Ok(next),
    ///             Err(other) => present = *other,
    ///         }
    ///     }
    /// }
    /// ```
    fn compare_exchange(key: K, expected: Option<V>, new: Option<V>) -> Result<Option<V>, Option<V>> =
        Operation::CompareExchange {
            key: AnyKey::new(key),
            expected: expected.map(Expected::new),
            new: new.map(AnyValue::new),
        };
});
