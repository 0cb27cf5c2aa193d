//! The read and write methods of `Set`.

use std::borrow::Borrow;

use smalti_collections::{AnyKey, Key, SetOperation as Operation};

use super::handle::{Reader, Writer};
use super::roles::{roles, writes};
use crate::collections::kinds::Set;

/// A read-only handle to a [`Set`].
pub type SetReader<T> = Reader<Set<T>>;

/// A read-write handle to a [`Set`].
pub type SetWriter<T> = Writer<Set<T>>;

roles!([T: Key] Set<T>);

impl<T: Key> Reader<Set<T>> {
    /// Returns the number of items. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.view().len()
    }

    /// Returns whether the set has no items. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }

    /// Returns whether the local replica contains `item`. O(log n).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::SetWriter;
    /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// let is_registered = users.contains("alice");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.view().contains(item)
    }

    /// Returns whether `other` currently contains every item of this set. O(n) at most.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        self.view().is_subset(&other.view())
    }

    /// Returns an iterator over a snapshot of the items, in ascending order.
    ///
    /// Items are cloned lazily, and the iterator keeps the snapshot alive. Creating the iterator
    /// copies one pointer per 16 items. Use a [`view`](Self::view) to iterate by reference.
    #[must_use]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = T> + use<T> {
        self.view().contents().into_iter()
    }
}

writes!([T: Key] Set<T> {
    /// Inserts an item and returns whether it is new. O(log n).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::SetWriter;
    /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// if !users.insert("alice".to_owned()).await?.output {
    ///     println!("the name is taken");
    /// }
    /// # Ok(()) }
    /// ```
    fn insert(item: T) -> bool = Operation::Insert(AnyKey::new(item));

    /// Inserts several items atomically and returns the number of new items. O(log n) per item.
    fn extend(items: impl IntoIterator<Item = T>) -> u64 =
        Operation::Extend(items.into_iter().map(AnyKey::new).collect());

    /// Removes an item and returns whether it was present. O(log n).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::SetWriter;
    /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// users.remove("alice".to_owned()).await?;
    /// # Ok(()) }
    /// ```
    fn remove(item: T) -> bool = Operation::Remove(AnyKey::new(item));

    /// Removes several items atomically and returns the number that were present. O(log n) per
    /// item.
    fn remove_many(items: impl IntoIterator<Item = T>) -> u64 =
        Operation::RemoveMany(items.into_iter().map(AnyKey::new).collect());

    /// Removes all items and returns their number. O(1) for the caller.
    fn clear() -> u64 = Operation::Clear;
});
