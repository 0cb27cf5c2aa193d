//! The `Map` collection.

use std::borrow::Borrow;
use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Key, Value};
use smalti_collections::contents::{AnyChange, Contents, Entries, Probe, comparator, is_ordered};
use smalti_collections::element::{AnyKey, KeyType, type_mismatch};
use smalti_collections::value::{AnyValue, ValueType};
use smalti_collections::{MapChange, contents};

use crate::collections::KeyBounds;
use crate::collections::kinds::typed::TypedContents;

/// A replicated map that is ordered by key.
///
/// A `Map` value is an immutable snapshot of the contents, and is cheap to clone. Use
/// [`Map::writer`] or [`Map::reader`] to open the collection.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::Map;
///
/// let prices = Map::<String, u64>::writer(&network, "prices").await?;
/// prices.insert("bread".to_owned(), 310).await?;
/// assert_eq!(prices.get("bread"), Some(310));
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Map<K: Key, V: Value>(TypedContents<contents::Map, (K, V)>);

impl<K: Key, V: Value> Map<K, V> {
    /// Returns the number of entries. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the map has no entries. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the map contains `key`. O(log n).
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
        self.0
            .get(&Probe::new(&comparator::<K, Q>(key)))
            .map(AnyValue::get)
    }

    /// Returns an iterator over the entries, in ascending order of key.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.0.iter().map(|(key, value)| entry(key, value))
    }

    /// Returns an iterator over the entries whose keys are in `range`, in ascending order.
    ///
    /// The iterator is empty if the range ends before it starts. Creating it is O(log n).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// for (name, price) in prices.view().range("a".."c") {
    ///     println!("{name}: {price}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn range(&self, range: impl KeyBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.between(range.into_key_bounds())
    }

    pub(crate) fn between<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        let entries = is_ordered(&range).then(|| {
            let start = range.start_bound().map(comparator::<K, K>);
            let end = range.end_bound().map(comparator::<K, K>);
            let range = (start.as_ref().map(Probe::new), end.as_ref().map(Probe::new));
            self.0.range(range)
        });
        entries
            .into_iter()
            .flatten()
            .map(|(key, value)| entry(key, value))
    }

    /// Returns an iterator over the keys, in ascending order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.0.iter().map(|(key, _)| key.get())
    }

    /// Returns an iterator over the values, in ascending order of key.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value.get())
    }
}

/// Downcasts an entry to its concrete types.
fn entry<'a, K: Key, V: Value>(key: &'a AnyKey, value: &'a AnyValue) -> (&'a K, &'a V) {
    (key.get(), value.get())
}

impl<K: Key + fmt::Debug, V: Value + fmt::Debug> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Key, V: Value> Default for Map<K, V> {
    fn default() -> Self {
        Self::of(Self::empty().into())
    }
}

impl<K: Key, V: Value> IntoIterator for Map<K, V> {
    type Item = (K, V);
    type IntoIter =
        std::iter::Map<Entries<'static, (AnyKey, AnyValue)>, fn((AnyKey, AnyValue)) -> (K, V)>;

    /// Returns an iterator over the entries, in ascending order of key. Shared entries are cloned
    /// lazily.
    fn into_iter(self) -> Self::IntoIter {
        let entries = self.0.into_contents().into_entries();
        entries.map(|(key, value)| (key.into_owned(), value.into_owned()))
    }
}

impl<K: Key, V: Value> Collection for Map<K, V> {
    const KIND: &'static str = "smalti map 2";
    type Change = MapChange<K, V>;

    fn empty() -> Box<dyn Contents> {
        let types = (KeyType::of::<K>(0), ValueType::of::<V>());
        Box::new(contents::Map::new(types))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(TypedContents::of(contents))
    }

    fn change(change: AnyChange) -> MapChange<K, V> {
        let AnyChange::Map(change) = change else {
            type_mismatch();
        };
        match change {
            MapChange::Inserted(key, value) => {
                MapChange::Inserted(key.into_owned(), value.into_owned())
            }
            MapChange::Removed(key) => MapChange::Removed(key.into_owned()),
            MapChange::Cleared => MapChange::Cleared,
        }
    }
}
