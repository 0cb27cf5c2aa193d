//! The read and write methods of `Cell` and `Once`.

use smalti_collections::reply::Stored;
use smalti_collections::{AnyKey, AnyValue, ExpectedValue, MapOperation, Value};

use super::handle::{Reader, Writer};
use super::roles::{exchanges, roles, writes};
use crate::collections::kinds::{Cell, Once};
use crate::groups::Stopped;

/// A read-only handle to a [`Cell`].
pub type CellReader<T> = Reader<Cell<T>>;

/// A read-write handle to a [`Cell`].
pub type CellWriter<T> = Writer<Cell<T>>;

/// A [client](super::CollectionClient) of a [`Cell`], which has no replica.
pub type CellClient<T> = super::CollectionClient<Cell<T>>;

/// A read-only handle to a [`Once`].
pub type OnceReader<T> = Reader<Once<T>>;

/// A read-write handle to a [`Once`].
pub type OnceWriter<T> = Writer<Once<T>>;

/// A [client](super::CollectionClient) of a [`Once`], which has no replica.
pub type OnceClient<T> = super::CollectionClient<Once<T>>;

roles!([T: Value] Cell<T>, "Cell", "u64", "limit");
roles!([T: Value] Once<T>, "Once", "u64", "seed");

impl<T: Value> Reader<Cell<T>> {
    /// Returns a clone of the value in the local replica. O(1).
    #[must_use]
    pub fn read(&self) -> Option<T> {
        self.view().read().cloned()
    }

    /// Returns a clone of the value. This is an alias of [`read`](Self::read).
    #[must_use]
    pub fn get(&self) -> Option<T> {
        self.read()
    }

    /// Returns whether the cell has a value.
    #[must_use]
    pub fn is_some(&self) -> bool {
        !self.is_empty()
    }

    /// Returns whether the cell has no value. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }
}

writes!([T: Value] Cell<T> {
    /// Sets the value and returns the previous value. O(1).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::CellWriter;
        /// # async fn example(limit: CellWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// let previous: Option<u64> = limit.write(500).await?.output;
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::CellWriter;
        /// # async fn example(limit: CellWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = limit.batch();
        /// let previous = batch.write(500);
        /// let results = limit.commit(batch).await?.output;
        /// println!("the limit was {:?}", results.get(&previous)?);
        /// # Ok(()) }
        /// ```
    }
    fn write(value: T) -> Option<T> as Option<Stored<T>> =
        MapOperation::Insert(AnyKey::UNIT, AnyValue::new(value));

    /// This is an alias of [`write`](Self::write).
    writer {}
    batch {}
    fn set(value: T) -> Option<T> as Option<Stored<T>> =
        MapOperation::Insert(AnyKey::UNIT, AnyValue::new(value));

    /// Removes the value and returns it. O(1).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::CellWriter;
        /// # async fn example(limit: CellWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// if let Some(previous) = limit.clear().await?.output {
        ///     println!("removed the limit of {previous}");
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::CellWriter;
        /// # async fn example(limit: CellWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = limit.batch();
        /// let previous = batch.clear();
        /// let results = limit.commit(batch).await?.output;
        /// println!("the limit was {:?}", results.get(&previous)?);
        /// # Ok(()) }
        /// ```
    }
    fn clear() -> Option<T> as Option<Stored<T>> =
        MapOperation::Remove(AnyKey::UNIT);
});

exchanges!([T: Value] Cell<T> {
    /// Replaces the value with `new` if it equals `expected`. `None` stands for an empty cell.
    ///
    /// The result contains the previous value. The result is `Ok` if the value was replaced, and
    /// `Err` otherwise. Values are compared as described for [`Value`]. O(1).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::CellWriter;
        /// # async fn example(limit: CellWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// if let Err(current) = limit.compare_exchange(Some(500), Some(600)).await? {
        ///     println!("the limit is {:?}", current.output);
        /// }
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::CellWriter;
        /// # async fn example(limit: CellWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = limit.batch();
        /// // Set the limit to 600 if it is unset or 500.
        /// batch.compare_exchange(None, Some(600));
        /// batch.compare_exchange(Some(500), Some(600));
        /// limit.commit(batch).await?;
        /// # Ok(()) }
        /// ```
    }
    fn compare_exchange(expected: Option<T>, new: Option<T>) -> Result<Option<T>, Option<T>>
        as Result<Option<Stored<T>>, Option<Stored<T>>> =
        MapOperation::CompareExchange {
            key: AnyKey::UNIT,
            expected: expected.map(ExpectedValue::new),
            new: new.map(AnyValue::new),
        };
});

impl<T: Value> Reader<Once<T>> {
    /// Returns a clone of the value, or `None` if this node has not received one. O(1).
    #[must_use]
    pub fn read(&self) -> Option<T> {
        self.view().read().cloned()
    }

    /// Returns a clone of the value. This is an alias of [`read`](Self::read).
    #[must_use]
    pub fn get(&self) -> Option<T> {
        self.read()
    }

    /// Returns whether this node has received the value.
    #[must_use]
    pub fn is_some(&self) -> bool {
        !self.is_empty()
    }

    /// Returns whether this node has not received a value yet. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }

    /// Waits until the value is written, and returns it.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the collection stops on this node before it has a value.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::OnceWriter;
    /// # async fn example(seed: OnceWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
    /// let value = seed.await_value().await?;
    /// # Ok(()) }
    /// ```
    pub async fn await_value(&self) -> Result<T, Stopped> {
        let mut updated = self.when().updated();
        loop {
            if let Some(value) = self.read() {
                return Ok(value);
            }
            (&mut updated).await?;
        }
    }
}

exchanges!([T: Value] Once<T> {
    /// Sets the value unless it is already set. If it is, `Err` contains the existing value. O(1).
    writer {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::OnceWriter;
        /// # async fn example(seed: OnceWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// let value = match seed.write(42).await? {
        ///     Ok(_) => 42,
        ///     Err(existing) => existing.output,
        /// };
        /// # Ok(()) }
        /// ```
    }
    batch {
        /// # Examples
        /// ```no_run
        /// # use smalti::collections::OnceWriter;
        /// # async fn example(seed: OnceWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
        /// let mut batch = seed.batch();
        /// let written = batch.write(42);
        /// let results = seed.commit(batch).await?.output;
        /// let value = results.get(&written)?.err().unwrap_or(42);
        /// # Ok(()) }
        /// ```
    }
    fn write(value: T) -> Result<(), T> as Result<(), Stored<T>> =
        MapOperation::InsertIfAbsent(AnyKey::UNIT, AnyValue::new(value), None);

    /// This is an alias of [`write`](Self::write).
    writer {}
    batch {}
    fn set(value: T) -> Result<(), T> as Result<(), Stored<T>> =
        MapOperation::InsertIfAbsent(AnyKey::UNIT, AnyValue::new(value), None);
});

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use super::*;
    use crate::groups::Backup;
    use crate::network::isolated_runtime::{IsolatedRuntime, poll};

    #[test]
    fn await_value_yields_after_a_snapshot_without_a_value() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node();
        let opened = Once::<u64>::builder(&network, "once").online_writer();
        let once = runtime.run(opened).unwrap();
        let admin = network.admin();
        let mut file = Vec::new();
        runtime
            .run(admin.backup(once.group_id(), &mut file))
            .unwrap();
        let backup = runtime.run(Backup::open(&file[..])).unwrap();
        runtime.run(admin.restore(once.group_id(), backup)).unwrap();
        let first = runtime.run(once.watch(None).next());
        assert!(
            matches!(first, Some(Err(_))),
            "the state should have been restored from a snapshot"
        );
        let mut value = pin!(once.await_value());
        assert!(poll(value.as_mut()).is_pending());
        runtime.run(once.write(7)).unwrap().unwrap();
        assert_eq!(runtime.run(value), Ok(7));
    }
}
