//! Reads and writes of a `Cell` and a `Once`.

use smalti_collections::{AnyValue, CellOperation, Expected, OnceOperation, Value};

use super::handle::{Reader, Writer};
use super::roles::{exchanges, roles, writes};
use crate::collections::kinds::{Cell, Once};
use crate::groups::Stopped;

/// Reads a [`Cell`].
pub type CellReader<T> = Reader<Cell<T>>;

/// Reads and writes a [`Cell`].
pub type CellWriter<T> = Writer<Cell<T>>;

/// Reads a [`Once`].
pub type OnceReader<T> = Reader<Once<T>>;

/// Reads and writes a [`Once`].
pub type OnceWriter<T> = Writer<Once<T>>;

roles!([T: Value] Cell<T>);
roles!([T: Value] Once<T>);

impl<T: Value> Reader<Cell<T>> {
    /// The value, cloned. O(1).
    #[must_use]
    pub fn read(&self) -> Option<T> {
        self.view().read().cloned()
    }

    /// The same as [`read`](Self::read).
    #[must_use]
    pub fn get(&self) -> Option<T> {
        self.read()
    }

    /// Returns whether the cell has a value.
    #[must_use]
    pub fn is_some(&self) -> bool {
        !self.is_empty()
    }

    /// Whether there is none. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.view().is_empty()
    }
}

writes!([T: Value] Cell<T> {
    /// Puts a value, and gives the one that was there. O(1).
    fn write(value: T) -> Option<T> = CellOperation::Write(Some(AnyValue::new(value)));

    /// The same as [`write`](Self::write).
    fn set(value: T) -> Option<T> = CellOperation::Write(Some(AnyValue::new(value)));

    /// Removes the value, and gives it. O(1).
    fn clear() -> Option<T> = CellOperation::Write(None);
});

exchanges!([T: Value] Cell<T> {
    /// Puts the value `new`, or none, if what is there equals `expected`. Gives what was there: `Ok` where it was
    /// exchanged, `Err` where not. O(1).
    fn compare_exchange(expected: Option<T>, new: Option<T>) -> Result<Option<T>, Option<T>> =
        CellOperation::CompareExchange {
            expected: expected.map(Expected::new),
            new: new.map(AnyValue::new),
        };
});

impl<T: Value> Reader<Once<T>> {
    /// The value, once this node knows that it was written, cloned. O(1).
    #[must_use]
    pub fn read(&self) -> Option<T> {
        self.view().read().cloned()
    }

    /// The same as [`read`](Self::read).
    #[must_use]
    pub fn get(&self) -> Option<T> {
        self.read()
    }

    /// Returns whether this node has received the value.
    #[must_use]
    pub fn is_some(&self) -> bool {
        !self.is_empty()
    }

    /// Whether it was not written yet, as far as this node knows. O(1).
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
    /// Writes the value, if nobody has. `Err` has the value that somebody has written before. O(1).
    fn write(value: T) -> Result<(), T> = OnceOperation::Write(AnyValue::new(value));

    /// The same as [`write`](Self::write).
    fn set(value: T) -> Result<(), T> = OnceOperation::Write(AnyValue::new(value));
});

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::sync::Arc;

    use smalti_base::id::StoreId;

    use super::*;
    use crate::collections::CollectionConfig;
    use crate::groups::{ConsensusConfig, Storage};
    use crate::network::alone::{Alone, poll};

    #[test]
    fn who_was_given_a_snapshot_without_a_value_waits_for_it_and_lets_others_go_on() {
        let runtime = Arc::new(Alone::default());
        let network = runtime.node();
        let open = || {
            let consensus = ConsensusConfig::default()
                .with_snapshot_interval(16)
                .with_log_window(4);
            let config = CollectionConfig::default().with_storage(Storage::Durable);
            let config = config.with_consensus_config(consensus);
            let id = StoreId::from("once");
            let opened = Once::<u64>::builder(&network, id)
                .with_config(config)
                .online_writer();
            runtime.run(opened).unwrap()
        };
        let once = open();
        for _ in 0..100 {
            runtime.run(once.commit(once.batch())).unwrap();
        }
        drop(once);
        // Until it has ended.
        assert!(runtime.run_without("", pending::<()>()).is_none());
        let once = open();
        let first = runtime.run(once.changes(None).next());
        assert!(matches!(first, Some(Err(_))), "its state is no snapshot");
        let mut value = pin!(once.await_value());
        assert!(poll(value.as_mut()).is_pending());
        runtime.run(once.write(7)).unwrap().unwrap();
        assert_eq!(runtime.run(value), Ok(7));
    }
}
