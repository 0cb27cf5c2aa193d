//! Writes the contents of a discarded generation to the current generation.
//!
//! Existing entries are never overwritten, because the check for a missing entry is part of the
//! write that the state machine applies. Values retain their original encoding, even if their
//! writer's type has more fields than the local type.

use std::collections::BTreeMap;
use std::vec::Vec as List;

use bytes::BytesMut;
use serde::Serialize;
use smalti_base::time::Duration;
use smalti_base::value;
use smalti_collections::reply::Stored;
use smalti_collections::{
    AnyEntry, AnyKey, AnyValue, Collection, Key, MapOperation, QueueOperation, Value, VecOperation,
};

use super::error::WriteError;
use super::handle::Writer;
use super::view::CollectionView;
use crate::collections::kinds::{Batch, Cell, Map, Once, PriorityQueue, ResultIndex, Set, Vec};
use crate::groups::CommandError;

/// The encoded size at which a batch is committed, in bytes.
const BATCH_LEN: usize = 1 << 20;

/// The result of `insert_if_absent` on a queue.
type QueueInsertion<P, K, V> = Result<Option<(P, K, V)>, (P, V)>;

/// The outcome of reapplying discarded contents.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// # let discarded = prices.view().contents();
/// let reapplied = prices.reapply(discarded).await?;
/// println!("{} written, {} conflicts", reapplied.written, reapplied.conflicts.len());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reapplied<K, V> {
    /// The number of missing entries that were written.
    pub written: u64,
    /// The entries that have a different value in the current generation. They were left unchanged.
    pub conflicts: List<Conflict<K, V>>,
}

/// A discarded entry whose key has a different value in the current generation.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// # let discarded = prices.view().contents();
/// // Resolve each conflict in favour of the higher price.
/// for conflict in prices.reapply(discarded).await?.conflicts {
///     prices.insert(conflict.key, conflict.discarded.max(conflict.present)).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict<K, V> {
    /// The key, or `()` for a collection that holds a single value.
    pub key: K,
    /// The value that the key had in the discarded contents.
    pub discarded: V,
    /// The value that the key has now.
    pub present: V,
}

impl<K, V: PartialEq + Serialize> Reapplied<K, V> {
    const fn new() -> Self {
        Self {
            written: 0,
            conflicts: List::new(),
        }
    }

    /// Records the outcome for a discarded entry whose key had the value `present`.
    fn record(&mut self, key: K, discarded: V, present: Option<V>) {
        match present {
            None => self.written += 1,
            // The encodings are compared as well, because `NaN` does not equal itself.
            Some(present) if present == discarded => {}
            Some(present)
                if encoded(&present)
                    .is_some_and(|bytes| value::is_encoded_as(&discarded, &bytes)) => {}
            Some(present) => self.conflicts.push(Conflict {
                key,
                discarded,
                present,
            }),
        }
    }
}

impl<C: Collection> Writer<C> {
    /// Returns contents that include every write that was acknowledged before the call.
    async fn present(&self) -> Result<CollectionView<C>, WriteError<C>> {
        // Commit an empty batch. When it returns, this node has applied all earlier writes.
        self.commit(self.batch()).await?;
        Ok(CollectionView::of(self.opened().view().complete()?))
    }

    /// Writes entries in order, in batches of bounded size, and passes each result to `on_result`.
    async fn write_each<E: Send, R>(
        &self,
        entries: List<E>,
        write: impl Fn(&mut Batch<C>, &E) -> ResultIndex<R> + Send + Sync,
        mut on_result: impl FnMut(E, R) + Send,
    ) -> Result<(), WriteError<C>> {
        let mut entries = entries.into_iter().peekable();
        while entries.peek().is_some() {
            let mut batch = Batch::new();
            let mut written = List::new();
            while batch.operations.encoded_len() < BATCH_LEN
                && let Some(entry) = entries.next()
            {
                written.push((write(&mut batch, &entry), entry));
            }
            let results = self.commit(batch).await?.output;
            for (index, entry) in written {
                let result = results.get(&index);
                on_result(entry, result.map_err(CommandError::Undecodable)?);
            }
        }
        Ok(())
    }
}

impl<K: Key, V: Value> Writer<Map<K, V>> {
    /// Inserts the [discarded](super::CollectionGenerationChange::discarded) entries whose keys are
    /// absent.
    ///
    /// If a key has a different value, that value is retained and the conflict is reported. A key
    /// that was removed after the contents were discarded is inserted again. If an inserted key had
    /// a [TTL](Self::insert_with_ttl), the full TTL starts again.
    ///
    /// This method can be called on several nodes and retried after an error, because no entry is
    /// inserted twice. O(n log n).
    ///
    /// # Errors
    /// Fails if a batch cannot be [committed](Self::commit). Some entries may have been written.
    ///
    /// # Cancel safety
    /// If the future is dropped, some entries may have been written.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// for change in prices.take_generation_changes() {
    ///     if let Some(discarded) = change.discarded()? {
    ///         println!("restored {} prices", prices.reapply(discarded).await?.written);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn reapply(
        &self,
        discarded: Map<K, V>,
    ) -> Result<Reapplied<K, V>, WriteError<Map<K, V>>> {
        let mut reapplied = Reapplied::new();
        let present = self.present().await?;
        let mut missing: List<(AnyKey, AnyValue, Option<Duration>)> = List::new();
        for (key, value, ttl) in discarded.into_any() {
            match present.get(key.get::<K>()) {
                None => missing.push((key, value, ttl)),
                other => reapplied.record(key.into_owned(), value.into_owned(), other.cloned()),
            }
        }
        drop(present);
        self.write_each(
            missing,
            |batch, (key, value, ttl)| {
                let insert = MapOperation::InsertIfAbsent(key.clone(), value.clone(), *ttl);
                batch.push::<Result<(), Stored<V>>>(&insert)
            },
            |(key, value, _), result| {
                reapplied.record(key.into_owned(), value.into_owned(), result.err());
            },
        )
        .await?;
        Ok(reapplied)
    }
}

impl<P: Key, K: Key, V: Value> Writer<PriorityQueue<P, K, V>> {
    /// Inserts the [discarded](super::CollectionGenerationChange::discarded) entries whose keys are
    /// absent.
    ///
    /// If a key has a different priority or value, the current entry is retained and the conflict
    /// is reported. An entry that was popped after the contents were discarded is inserted again.
    /// Entries beyond the [capacity](PriorityQueue::capacity) are evicted.
    ///
    /// This method can be called on several nodes and retried after an error, because a key is not
    /// inserted again while it is present. O(n log n).
    ///
    /// # Errors
    /// Fails if a batch cannot be [committed](Self::commit). Some entries may have been written.
    ///
    /// # Cancel safety
    /// If the future is dropped, some entries may have been written.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::PriorityQueueWriter;
    /// # async fn example(jobs: PriorityQueueWriter<u8, u64, String>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// for change in jobs.take_generation_changes() {
    ///     if let Some(discarded) = change.discarded()? {
    ///         println!("requeued {} jobs", jobs.reapply(discarded).await?.written);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn reapply(
        &self,
        discarded: PriorityQueue<P, K, V>,
    ) -> Result<Reapplied<K, (P, V)>, WriteError<PriorityQueue<P, K, V>>> {
        let mut reapplied = Reapplied::new();
        let present = self.present().await?;
        let mut missing: List<AnyEntry> = List::new();
        for (priority, key, value) in discarded.into_any() {
            let other = key.get::<K>();
            match present.get_priority(other).zip(present.get(other)) {
                None => missing.push((priority, key, value)),
                Some((p, v)) => {
                    let discarded = (priority.into_owned(), value.into_owned());
                    reapplied.record(key.into_owned(), discarded, Some((p.clone(), v.clone())));
                }
            }
        }
        drop(present);
        self.write_each(
            missing,
            |batch, (priority, key, value)| {
                let (priority, key) = (priority.clone(), key.clone());
                let insert = QueueOperation::InsertIfAbsent(priority, key, value.clone());
                batch.push::<QueueInsertion<Stored<P>, Stored<K>, Stored<V>>>(&insert)
            },
            |(priority, key, value), result| {
                let discarded = (priority.into_owned(), value.into_owned());
                reapplied.record(key.into_owned(), discarded, result.err());
            },
        )
        .await?;
        Ok(reapplied)
    }
}

impl<T: Key> Writer<Set<T>> {
    /// Inserts the [discarded](super::CollectionGenerationChange::discarded) items that are absent,
    /// and returns their number.
    ///
    /// An item that was removed after the contents were discarded is inserted again. This method
    /// can be called on several nodes and retried after an error. O(n log n).
    ///
    /// # Errors
    /// Fails if a batch cannot be [committed](Self::commit). Some items may have been written.
    ///
    /// # Cancel safety
    /// If the future is dropped, some items may have been written.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::SetWriter;
    /// # async fn example(users: SetWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// for change in users.take_generation_changes() {
    ///     if let Some(discarded) = change.discarded()? {
    ///         println!("restored {} users", users.reapply(discarded).await?);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn reapply(&self, discarded: Set<T>) -> Result<u64, WriteError<Set<T>>> {
        let present = self.present().await?;
        let missing = discarded.into_iter().filter(|item| !present.contains(item));
        let missing = missing.collect();
        drop(present);
        let mut count = 0;
        self.write_each(
            missing,
            |batch, item| batch.insert(item.clone()),
            |_, is_new| count += u64::from(is_new),
        )
        .await?;
        Ok(count)
    }
}

impl<T: Value> Writer<Vec<T>> {
    /// Appends the [discarded](super::CollectionGenerationChange::discarded) items that are
    /// missing, in order, and returns their number.
    ///
    /// Items are compared by count. If an item occurs three times in the discarded contents and
    /// once in the vec, it is appended twice. It does not matter which node inserted the existing
    /// occurrences.
    ///
    /// Call this method on only one node, because concurrent calls may both append an item. The
    /// method can be retried after an error. O(n log n).
    ///
    /// # Errors
    /// Fails if a batch cannot be [committed](Self::commit). Some items may have been written.
    ///
    /// # Cancel safety
    /// If the future is dropped, some items may have been written.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::VecWriter;
    /// # async fn example(log: VecWriter<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// for change in log.take_generation_changes() {
    ///     if let Some(discarded) = change.discarded()? {
    ///         println!("appended {} lines", log.reapply(discarded).await?);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn reapply(&self, discarded: Vec<T>) -> Result<u64, WriteError<Vec<T>>> {
        // Items need not implement `Ord`, so group them by their bytes. The bytes are sorted,
        // because equal items may encode a `HashMap` in different orders.
        let sorted_bytes = |item: &AnyValue| {
            let mut bytes = encoded(item.get::<T>())?;
            bytes.sort_unstable();
            Some(bytes)
        };
        let mut present = BTreeMap::<_, List<AnyValue>>::new();
        for item in self.present().await?.contents().into_any() {
            present.entry(sorted_bytes(&item)).or_default().push(item);
        }
        let mut is_missing = |item: &AnyValue| {
            let similar = present.entry(sorted_bytes(item)).or_default();
            let position = similar.iter().position(|other| other.matches(item));
            position
                .map(|position| similar.swap_remove(position))
                .is_none()
        };
        let missing: List<_> = discarded.into_any().filter(&mut is_missing).collect();
        let count = missing.len() as u64;
        self.write_each(
            missing,
            |batch, item| batch.push::<u64>(&VecOperation::PushBack(item.clone())),
            |_, _| {},
        )
        .await?;
        Ok(count)
    }
}

/// Encodes `item` with the local type, which may fail for the value of another version.
fn encoded<T: Serialize>(item: &T) -> Option<BytesMut> {
    let mut bytes = BytesMut::new();
    value::encode(item, &mut bytes).ok().map(|()| bytes)
}

impl<T: Value> Writer<Cell<T>> {
    /// Writes the [discarded](super::CollectionGenerationChange::discarded) value if the cell is
    /// empty.
    ///
    /// If the cell has a different value, that value is retained and the conflict is reported. This
    /// method can be called on several nodes and retried after an error. O(1).
    ///
    /// # Errors
    /// Fails if the write cannot be [committed](Self::commit). The value may have been written.
    ///
    /// # Cancel safety
    /// If the future is dropped, the value may still be written.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::CellWriter;
    /// # async fn example(limit: CellWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
    /// for change in limit.take_generation_changes() {
    ///     if let Some(discarded) = change.discarded()? {
    ///         println!("conflicts: {:?}", limit.reapply(discarded).await?.conflicts);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn reapply(
        &self,
        discarded: Cell<T>,
    ) -> Result<Reapplied<(), T>, WriteError<Cell<T>>> {
        let mut reapplied = Reapplied::new();
        self.write_each(
            discarded.into_any().into_iter().collect(),
            |batch, value| {
                let exchange = MapOperation::CompareExchange {
                    key: AnyKey::UNIT,
                    expected: None,
                    new: Some(value.clone()),
                };
                batch.push::<Result<Option<Stored<T>>, Option<Stored<T>>>>(&exchange)
            },
            |value, result| reapplied.record((), value.into_owned(), result.err().flatten()),
        )
        .await?;
        Ok(reapplied)
    }
}

impl<T: Value> Writer<Once<T>> {
    /// Writes the [discarded](super::CollectionGenerationChange::discarded) value unless a value is
    /// already set.
    ///
    /// If a different value is set, that value is retained and the conflict is reported. This
    /// method can be called on several nodes and retried after an error. O(1).
    ///
    /// # Errors
    /// Fails if the write cannot be [committed](Self::commit). The value may have been written.
    ///
    /// # Cancel safety
    /// If the future is dropped, the value may still be written.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::OnceWriter;
    /// # async fn example(seed: OnceWriter<u64>) -> Result<(), Box<dyn std::error::Error>> {
    /// for change in seed.take_generation_changes() {
    ///     if let Some(discarded) = change.discarded()? {
    ///         println!("conflicts: {:?}", seed.reapply(discarded).await?.conflicts);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn reapply(
        &self,
        discarded: Once<T>,
    ) -> Result<Reapplied<(), T>, WriteError<Once<T>>> {
        let mut reapplied = Reapplied::new();
        self.write_each(
            discarded.into_any().into_iter().collect(),
            |batch, value| {
                let write = MapOperation::InsertIfAbsent(AnyKey::UNIT, value.clone(), None);
                batch.push::<Result<(), Stored<T>>>(&write)
            },
            |value, result| reapplied.record((), value.into_owned(), result.err()),
        )
        .await?;
        Ok(reapplied)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use smalti_base::id::StoreId;

    use super::*;
    use crate::network::isolated_runtime::IsolatedRuntime;

    /// Populates a discarded and a current collection, and reapplies the first to the second twice.
    /// Returns both outcomes and the final contents.
    macro_rules! reapplied {
        ($kind:ty, |$discarded:ident, $present:ident| $write:expr) => {{
            let runtime = Arc::new(IsolatedRuntime::default());
            let network = runtime.node();
            let open = |id: &str| {
                let opened = <$kind>::builder(&network, StoreId::from(id)).online_writer();
                runtime.run(opened).unwrap()
            };
            let ($discarded, $present) = (open("discarded"), open("present"));
            runtime.run($write);
            let contents = || $discarded.view().contents();
            let first = runtime.run($present.reapply(contents())).unwrap();
            let again = runtime.run($present.reapply(contents())).unwrap();
            (first, again, $present.view().contents())
        }};
    }

    fn conflict<K, V>(key: K, discarded: V, present: V) -> Conflict<K, V> {
        Conflict {
            key,
            discarded,
            present,
        }
    }

    #[test]
    fn map_inserts_missing_keys_and_retains_its_values() {
        let (first, again, map) = reapplied!(Map<u32, u64>, |discarded, present| async {
            discarded.extend([(1, 10), (2, 20), (3, 30)]).await.unwrap();
            present.extend([(2, 20), (3, 33), (4, 40)]).await.unwrap();
        });
        let conflicts = vec![conflict(3, 30, 33)];
        assert_eq!((first.written, &first.conflicts), (1, &conflicts));
        assert_eq!((again.written, again.conflicts), (0, conflicts));
        assert!(map.into_iter().eq([(1, 10), (2, 20), (3, 33), (4, 40)]));
    }

    #[test]
    fn map_entries_retain_their_ttl() {
        let ttl = Duration::from_secs(3_600);
        let (_, _, map) = reapplied!(Map<u32, u64>, |discarded, _present| async {
            discarded.insert_with_ttl(1, 10, ttl).await.unwrap();
            discarded.insert(2, 20).await.unwrap();
        });
        assert!(map.into_any().map(|it| it.2).eq([Some(ttl), None]));
    }

    #[test]
    fn large_map_is_written_in_several_batches() {
        let value = vec![7_u8; 300 << 10];
        let (first, again, map) = reapplied!(Map<u32, List<u8>>, |discarded, _present| async {
            for key in 0..40 {
                discarded.insert(key, value.clone()).await.unwrap();
            }
        });
        assert_eq!((first.written, again.written, map.len()), (40, 0, 40));
    }

    #[test]
    fn queue_inserts_missing_keys_and_retains_its_entries() {
        let (first, again, queue) = reapplied!(PriorityQueue<u8, u32, u64>, |discarded, present| async {
            let entries = [(9, 1, 10), (8, 2, 20), (7, 3, 30)];
            discarded.extend(entries).await.unwrap();
            present.extend([(8, 2, 20), (1, 3, 30)]).await.unwrap();
        });
        let conflicts = vec![conflict(3, (7, 30), (1, 30))];
        assert_eq!((first.written, &first.conflicts), (1, &conflicts));
        assert_eq!((again.written, again.conflicts), (0, conflicts));
        assert!(queue.into_iter().eq([(1, 3, 30), (8, 2, 20), (9, 1, 10)]));
    }

    #[test]
    fn set_inserts_missing_items() {
        let (first, again, set) = reapplied!(Set<u32>, |discarded, present| async {
            discarded.extend([1, 2, 3]).await.unwrap();
            present.extend([3, 4]).await.unwrap();
        });
        assert_eq!((first, again), (2, 0));
        assert!(set.into_iter().eq(1..=4));
    }

    #[test]
    fn vec_appends_missing_items_in_order() {
        let (first, again, vec) = reapplied!(Vec<u32>, |discarded, present| async {
            discarded.extend([5, 1, 5, 9, 2]).await.unwrap();
            present.extend([7, 5, 2]).await.unwrap();
        });
        assert_eq!((first, again), (3, 0));
        assert!(vec.into_iter().eq([7, 5, 2, 1, 5, 9]));
    }

    #[test]
    fn value_is_written_only_if_absent() {
        let (first, again, cell) = reapplied!(Cell<u32>, |discarded, _present| async {
            discarded.write(1).await.unwrap();
        });
        assert_eq!(
            (first.written, again.written, cell.read()),
            (1, 0, Some(&1))
        );
        let (first, _, cell) = reapplied!(Cell<u32>, |discarded, present| async {
            discarded.write(1).await.unwrap();
            present.write(2).await.unwrap();
        });
        assert_eq!(
            (first.conflicts, cell.read()),
            (vec![conflict((), 1, 2)], Some(&2))
        );
        let (first, _, once) = reapplied!(Once<u32>, |discarded, present| async {
            discarded.write(1).await.unwrap().unwrap();
            present.write(2).await.unwrap().unwrap();
        });
        assert_eq!(
            (first.conflicts, once.read()),
            (vec![conflict((), 1, 2)], Some(&2))
        );
    }
}
