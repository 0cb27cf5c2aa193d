//! The read and write methods of `Vec`.

use smalti_collections::reply::Stored;
use smalti_collections::{AnyValue, Value, VecOperation as Operation};

use super::handle::{Reader, Writer};
use super::roles::{roles, writes};
use crate::collections::kinds::Vec;

/// A read-only handle to a [`Vec`].
pub type VecReader<T> = Reader<Vec<T>>;

/// A read-write handle to a [`Vec`].
pub type VecWriter<T> = Writer<Vec<T>>;

/// A [client](super::CollectionClient) of a [`Vec`], which has no replica.
pub type VecClient<T> = super::CollectionClient<Vec<T>>;

roles!([T: Value] Vec<T>, "Vec", "String", "log");

impl<T: Value> Reader<Vec<T>> {
    /// Returns the number of items. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.view().len()
    }

    /// Returns whether the vec has no items. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }

    /// Returns a clone of the item at `index` in the local replica. O(log n).
    #[must_use]
    pub fn get(&self, index: usize) -> Option<T> {
        self.view().get(index).cloned()
    }

    /// Returns a clone of the first item. O(log n).
    #[must_use]
    pub fn front(&self) -> Option<T> {
        self.view().front().cloned()
    }

    /// Returns a clone of the last item. O(log n).
    #[must_use]
    pub fn back(&self) -> Option<T> {
        self.view().back().cloned()
    }

    /// Returns a clone of the first item. This is an alias of [`front`](Self::front).
    #[must_use]
    pub fn head(&self) -> Option<T> {
        self.front()
    }

    /// Returns a clone of the last item. This is an alias of [`back`](Self::back).
    #[must_use]
    pub fn last(&self) -> Option<T> {
        self.back()
    }

    /// Returns whether the vec contains an item equal to `item`. O(n).
    #[must_use]
    pub fn contains(&self, item: &T) -> bool {
        self.view().contains(item)
    }

    /// Returns the index of the first item equal to `item`. O(n).
    #[must_use]
    pub fn index_of(&self, item: &T) -> Option<usize> {
        self.view().index_of(item)
    }

    /// Returns an iterator over a snapshot of the items, in order.
    ///
    /// Items are cloned lazily, and the iterator keeps the snapshot alive. Creating the iterator is
    /// O(1). Use a [`view`](Self::view) to iterate by reference.
    #[must_use]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = T> + use<T> {
        self.view().contents().into_iter()
    }
}

writes!([T: Value] Vec<T> {
    /// Appends an item and returns its index. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let index = log.push_back("started".to_owned()).await?.output;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// batch.pop_front();
        /// batch.push_back("started".to_owned());
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn push_back(item: T) -> usize = Operation::PushBack(AnyValue::new(item));

    /// Prepends an item. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// log.push_front("header".to_owned()).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// // Retain the 100 newest lines, newest first.
        /// batch.push_front("started".to_owned());
        /// batch.truncate(100);
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn push_front(item: T) -> () = Operation::PushFront(AnyValue::new(item));

    /// Inserts an item at `index`, shifting later items to the right. O(log n).
    ///
    /// Fails with [`OutOfBounds`](crate::collections::WriteError::OutOfBounds) if `index` is
    /// greater than the length.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// // Insert a line after the header.
        /// log.insert(1, "version 2".to_owned()).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// // Replace the second line.
        /// batch.remove(1);
        /// batch.insert(1, "version 2".to_owned());
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn insert(index: usize, item: T) -> () = Operation::Insert(index as u64, AnyValue::new(item));

    /// Swaps the items at two indexes. O(log n).
    ///
    /// Fails with [`OutOfBounds`](crate::collections::WriteError::OutOfBounds) if there is no item
    /// at either index.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// // Exchange the first two lines.
        /// log.swap(0, 1).await?;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// // Remove the second line, and retain the first.
        /// batch.swap(0, 1);
        /// batch.pop_front();
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn swap(a: usize, b: usize) -> () = Operation::Swap(a as u64, b as u64);

    /// Shortens the vec to `len` items and returns the number of removed items. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let removed = log.truncate(100).await?.output;
        /// println!("removed {removed} lines");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// // Retain only the header, and append a line.
        /// batch.truncate(1);
        /// batch.push_back("restarted".to_owned());
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn truncate(len: usize) -> u64 = Operation::Truncate(len as u64);

    /// Appends several items atomically and returns the index of the first. O(log n) per item.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let first = log.extend(["started".to_owned(), "ready".to_owned()]).await?.output;
        /// println!("appended at index {first}");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// batch.clear();
        /// batch.extend(["started".to_owned(), "ready".to_owned()]);
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn extend(items: impl IntoIterator<Item = T>) -> usize =
        Operation::Extend(items.into_iter().map(AnyValue::new).collect());

    /// Removes all items and returns their number. O(1) for the caller.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let removed = log.clear().await?.output;
        /// println!("removed {removed} lines");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// // Readers never see the empty vec.
        /// batch.clear();
        /// batch.push_back("rotated".to_owned());
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn clear() -> u64 = Operation::Clear;
});

writes!(members [T: Value] Vec<T> {
    /// Removes and returns the last item. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// if let Some(line) = log.pop_back().await?.output {
        ///     println!("removed the last line: {line}");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// // Replace the last line.
        /// batch.pop_back();
        /// batch.push_back("finished".to_owned());
        /// log.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn pop_back() -> Option<T> as Option<Stored<T>> =
        Operation::PopBack;

    /// Removes and returns the first item. O(log n).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// while let Some(line) = log.pop_front().await?.output {
        ///     println!("{line}");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// let oldest = batch.pop_front();
        /// batch.push_back("started".to_owned());
        /// let results = log.commit(batch).await?.output;
        /// println!("dropped {:?}", results.get(&oldest)?);
        /// # Ok(()) }
        /// ```
    }
    fn pop_front() -> Option<T> as Option<Stored<T>> =
        Operation::PopFront;

    /// Removes and returns the item at `index`, shifting later items to the left. O(log n).
    ///
    /// Fails with [`OutOfBounds`](crate::collections::WriteError::OutOfBounds) if there is no item
    /// at `index`.
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let line = log.remove(2).await?.output;
        /// println!("removed the third line: {line}");
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::VecWriter;
        /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = log.batch();
        /// let previous = batch.remove(0);
        /// batch.push_front("header".to_owned());
        /// let results = log.commit(batch).await?.output;
        /// println!("replaced {}", results.get(&previous)?);
        /// # Ok(()) }
        /// ```
    }
    fn remove(index: usize) -> T as Stored<T> =
        Operation::Remove(index as u64);
});
