//! The read and write methods of `Set`.

use std::borrow::Borrow;

use smalti_collections::reply::{WasAbsent, WasPresent};
use smalti_collections::{AnyKey, AnyValue, Key, MapOperation as Operation};

use super::handle::{Reader, Writer};
use super::roles::{roles, writes};
use crate::collections::kinds::Set;

/// A read-only handle to a [`Set`].
pub type SetReader<T> = Reader<Set<T>>;

/// A read-write handle to a [`Set`].
pub type SetWriter<T> = Writer<Set<T>>;

/// A [client](super::CollectionClient) of a [`Set`], which has no replica.
pub type SetClient<T> = super::CollectionClient<Set<T>>;

roles!([T: Key] Set<T>, "Set", "String", "users");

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
    #[must_use]
    pub fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.view().contains(item)
    }

    /// Returns whether `other` currently contains every item of this set. O(n log n) at most.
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
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// if !users.insert("alice".to_owned()).await?.output {
        ///     println!("the name is taken");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = users.batch();
        /// batch.remove("alice".to_owned());
        /// batch.insert("alicia".to_owned());
        /// users.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn insert(item: T) -> bool as WasAbsent = Operation::Insert(AnyKey::new(item), AnyValue::UNIT);

    /// Inserts several items atomically and returns the number of new items. O(log n) per item.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let added = users.extend(["alice".to_owned(), "bob".to_owned()]).await?.output;
        /// println!("{added} new users");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = users.batch();
        /// batch.clear();
        /// batch.extend(["alice".to_owned(), "bob".to_owned()]);
        /// users.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn extend(items: impl IntoIterator<Item = T>) -> u64 = Operation::Extend(
        items.into_iter().map(|item| (AnyKey::new(item), AnyValue::UNIT)).collect()
    );

    /// Removes an item and returns whether it was present. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// users.remove("alice".to_owned()).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = users.batch();
        /// let removed = batch.remove("alice".to_owned());
        /// batch.insert("alicia".to_owned());
        /// let results = users.commit(batch).await?.output;
        /// println!("renamed an existing user: {}", results.get(&removed)?);
        /// # Ok(()) }
        /// ```
    }
    fn remove(item: T) -> bool as WasPresent = Operation::Remove(AnyKey::new(item));

    /// Removes several items atomically and returns the number that were present. O(log n) per
    /// item.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let guests = users.iter().filter(|name| name.starts_with("guest"));
        /// users.remove_many(guests).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = users.batch();
        /// batch.remove_many(["alice".to_owned(), "bob".to_owned()]);
        /// batch.insert("carol".to_owned());
        /// users.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn remove_many(items: impl IntoIterator<Item = T>) -> u64 =
        Operation::RemoveMany(items.into_iter().map(AnyKey::new).collect());

    /// Removes all items and returns their number. O(1) for the caller.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let removed = users.clear().await?.output;
        /// println!("removed {removed} users");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::SetWriter;
        /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = users.batch();
        /// // Readers never see the empty set.
        /// batch.clear();
        /// batch.insert("admin".to_owned());
        /// users.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn clear() -> u64 = Operation::Clear;
});
