//! The reader and writer handles.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use smalti_base::Error;
use smalti_base::id::StoreId;
use smalti_collections::{ALL_KEYS, Collection, KeyRange, UndecodableValue, reply};
use smalti_consensus::ids::Version;

use super::access::{CollectionAccess, CommitResult};
use super::error::WriteError;
use super::opened::OpenCollection;
use super::view::CollectionView;
use super::watch::Watch;
use super::when::CollectionConditions;
use crate::collections::kinds::{Batch, ResultIndex, Results};
use crate::groups::{CommandError, Executed, Group, GroupAdmin, QueryError};

/// The result of a write: the resulting version and the output of the operation.
pub(super) type Written<C, R> = Result<Executed<R>, WriteError<C>>;

/// The result of a conditional write.
///
/// The inner result is `Ok` if the write was applied, and otherwise `Err` with the current value.
/// Both contain the version at which the condition was evaluated.
pub(super) type Exchanged<C, R, F> = Result<Result<Executed<R>, Executed<F>>, WriteError<C>>;

/// A read-only handle to this node's replica of a collection.
///
/// A reader has a full copy of the collection and receives every write. A reader does not vote, so
/// it costs the writers only bandwidth. Reads use the local replica and may be stale.
/// [`strong`](Self::strong) provides linearizable reads.
///
/// Clones share the replica. After the last handle is dropped, the node remains a member of a
/// durable collection. It also remains a member of an in-memory collection that it has joined with
/// a writer that may vote, so that no write is lost. Call [`leave`](GroupAdmin::leave) or
/// [`delete`](GroupAdmin::delete) to end such a membership. In all other cases, the node leaves.
/// The collection can always be opened again immediately.
///
/// A reader dereferences to a read-only [`GroupAdmin`], which reports the status of the group.
///
/// An open that fails or is cancelled does not make the node a lasting member. If the last writer
/// of an in-memory collection leaves while readers remain, the collection recovers from a reader in
/// a new generation.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::Map;
///
/// let prices = Map::<String, u64>::reader(&network, "prices").await?;
/// prices.online().await?;
/// println!("bread costs {:?}", prices.get("bread"));
/// # Ok(()) }
/// ```
pub struct Reader<C: Collection> {
    opened: Arc<OpenCollection>,
    /// Read-only unless this is the reader to which a [`Writer`] dereferences.
    admin: GroupAdmin,
    collection: PhantomData<fn() -> C>,
}

/// A read-write handle to a collection. A writer dereferences to a [`Reader`] for reads, and to a
/// [`GroupAdmin`] for operations such as a recovery.
///
/// Writers vote, and writes require a majority of the voters (at most five by default). Each write
/// is applied exactly once, or fails with a [`WriteError`] that reports whether it may have been
/// applied. A write that has returned is committed and visible to reads on this node, unless the
/// collection contains an [undecodable value](UndecodableValue).
///
/// The writes of one handle are applied in the order that [`Group::execute`](crate::Group::execute)
/// guarantees. The exception is a write that must be submitted again, which a later write may
/// overtake. This can happen if a condition expects a value whose bytes differ from the stored
/// ones, to the first writes of a node whose key type has been renamed, and to an
/// [`update`](Self::update) or a [transaction](Self::transact) that is still being awaited.
///
/// Each write is one Raft log entry, so one write with many elements is much cheaper than many
/// writes with one element. Use a [`Batch`] to combine different operations. Concurrent writes
/// share replication work where possible.
///
/// A [`CollectionClient`](super::CollectionClient) is a writer without a replica, and has the same
/// write methods, except those that pop or remove by position.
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
///
/// # Limits
/// - A write or batch has at most 8 MiB when it is encoded, and at most 262,144 operations and
///   elements. Each operation counts once, and so does each element that you pass to an operation
///   such as `extend`. A larger write fails without effect, so split it.
/// - Members apply a write that changes many elements on a blocking thread, so it causes no
///   election. Later writes and strong reads wait for it, and local reads return the previous
///   contents.
/// - If a key's `Ord` panics only for some pairs of keys, the collection stops, and local reads can
///   show a part of the write that failed. Derive `Ord`, or make sure that it cannot panic.
pub struct Writer<C: Collection, A = Reader<C>> {
    /// The reader of a member, or the gateway of a client.
    inner: Arc<A>,
    pub(crate) access: Arc<CollectionAccess>,
    collection: PhantomData<fn() -> C>,
}

impl<C: Collection> Reader<C> {
    /// Creates a reader. `opened` must have been opened as a `C`.
    pub(super) fn new(opened: Arc<OpenCollection>) -> Self {
        Self::with_access(opened, false)
    }

    fn with_access(opened: Arc<OpenCollection>, may_write: bool) -> Self {
        Self {
            admin: opened.group.share(may_write),
            opened,
            collection: PhantomData,
        }
    }

    /// Returns the id of the collection.
    #[must_use]
    pub fn id(&self) -> StoreId {
        self.opened.id
    }

    /// Returns a snapshot of the local replica.
    ///
    /// The snapshot is never older than an earlier result of [`strong`](Self::strong) on this node.
    /// This method is O(1), but can block while this node is applying writes. If a view of the
    /// state before those writes already exists, the method returns that view. Otherwise it blocks
    /// until the writes are applied.
    ///
    /// While the collection contains an [undecodable value](UndecodableValue), the snapshot has the
    /// last contents that this node could decode completely.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// // Both reads see the same version.
    /// let view = prices.view();
    /// let total = view.get("bread").unwrap_or(&0) + view.get("milk").unwrap_or(&0);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn view(&self) -> CollectionView<C> {
        CollectionView::of(self.opened.view())
    }

    /// Returns the version of the local replica, or `None` if it has no writes yet. O(1).
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.opened.version()
    }

    /// Performs a linearizable read, and returns a snapshot that includes every write that was
    /// acknowledged on any node before the call.
    ///
    /// The read takes one round trip on the leader and two on other nodes, regardless of the size
    /// of the collection.
    ///
    /// # Errors
    /// Fails if a majority of the voters is not reachable before the timeout, if the collection
    /// contains an [undecodable value](UndecodableValue), or if it has stopped on this node.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let view = prices.strong().await?;
    /// println!("bread costs {:?}", view.get("bread"));
    /// # Ok(()) }
    /// ```
    pub async fn strong(&self) -> Result<CollectionView<C>, QueryError> {
        self.opened.strong().await.map(CollectionView::of)
    }

    /// Returns a factory for conditions on the collection.
    #[must_use]
    pub fn when(&self) -> CollectionConditions {
        CollectionConditions::new(&self.opened)
    }

    /// Waits until local reads see every write that was acknowledged on any node before the call.
    ///
    /// This requires a majority of the voters, and takes two round trips plus the time to catch up.
    ///
    /// # Errors
    /// Fails if the local types are incompatible with the collection, or if the collection has
    /// stopped on this node.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let reader = prices.reader();
    /// reader.online().await?;
    /// # Ok(()) }
    /// ```
    pub async fn online(&self) -> Result<(), Error> {
        self.opened.online().await
    }

    /// Returns a [`Watch`] of the changes after the version `since`, or from the beginning if
    /// `since` is `None`.
    ///
    /// To resume a watch on any node, pass the version of the last item that you have processed.
    ///
    /// # Examples
    /// See [`Watch`].
    pub fn watch(&self, since: impl Into<Option<Version>>) -> Watch<C::Change> {
        self.watch_keys(ALL_KEYS, since.into())
    }

    pub(crate) fn watch_keys(&self, keys: KeyRange, since: Option<Version>) -> Watch<C::Change> {
        Watch::of_member(self.opened.watch(keys, since), C::change)
    }
}

impl<C: Collection> Writer<C> {
    /// Creates a writer. `opened` must have been opened for writing as a `C`.
    pub(super) fn new(opened: Arc<OpenCollection>) -> Self {
        Self::with(opened.access.clone(), Reader::with_access(opened, true))
    }

    pub(crate) fn group(&self) -> &Group {
        &self.inner.opened.group
    }

    /// Returns a reader that shares this writer's replica.
    #[must_use]
    pub fn reader(&self) -> Reader<C> {
        Reader::clone(&self.inner)
    }
}

impl<C: Collection, A> Writer<C, A> {
    pub(super) fn with(access: Arc<CollectionAccess>, inner: A) -> Self {
        Self {
            inner: Arc::new(inner),
            access,
            collection: PhantomData,
        }
    }

    /// Creates an empty batch for [`commit`](Self::commit).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let mut batch = prices.batch();
    /// batch.remove("rye".to_owned());
    /// batch.insert("bread".to_owned(), 310);
    /// prices.commit(batch).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn batch(&self) -> Batch<C> {
        Batch::new()
    }

    /// Applies all operations of a batch atomically.
    ///
    /// No other write is interleaved, and no reader sees a partial batch, unless a key's `Ord`
    /// panics and stops the collection. The batch takes one log entry, and applying it costs as
    /// much as applying its operations individually. The timeout is that of
    /// [`Group::execute`](crate::Group::execute).
    ///
    /// # Errors
    /// Fails without effect if a condition does not hold, an index is out of bounds, the batch or
    /// its results are too large, an element cannot be encoded or ordered, or a compared value has
    /// [unknown fields](WriteError::UnknownFields). After a timeout or a stop, the batch may have
    /// been applied. [`WriteError::may_have_applied`] distinguishes these cases.
    ///
    /// # Cancel safety
    /// If the future is dropped, the whole batch may still be applied, at most once.
    ///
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
    pub async fn commit(&self, batch: Batch<C>) -> Written<C, Results> {
        let committed = self.access.commit("commit", batch.operations).await;
        committed.map_err(WriteError::typed)
    }
}

/// Extracts the result of the only operation of a committed batch.
pub(super) fn only<C, R>(committed: CommitResult, index: &ResultIndex<R>) -> Written<C, R> {
    let Executed { version, output } = committed.map_err(WriteError::typed)?;
    let result = output.get(index);
    let output = result.map_err(CommandError::Undecodable)?;
    Ok(Executed { version, output })
}

/// Extracts the result of the only operation of a committed batch, which is conditional.
pub(super) fn exchanged<C, R, F>(
    committed: CommitResult,
    index: &ResultIndex<Result<R, F>>,
) -> Exchanged<C, R, F> {
    let Executed { version, output } = committed.map_err(WriteError::typed)?;
    let output = output.get(index).map_err(|cause| {
        if reply::is_failure(output.reply(index)) {
            WriteError::Undecodable(UndecodableValue::new(None, cause))
        } else {
            CommandError::Undecodable(cause).into()
        }
    })?;
    Ok(match output {
        Ok(output) => Ok(Executed { version, output }),
        Err(output) => Err(Executed { version, output }),
    })
}

impl<C: Collection, A> Deref for Writer<C, A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.inner
    }
}

impl<C: Collection> Deref for Reader<C> {
    type Target = GroupAdmin;

    fn deref(&self) -> &GroupAdmin {
        &self.admin
    }
}

impl<C: Collection> Clone for Reader<C> {
    fn clone(&self) -> Self {
        Self::new(self.opened.clone())
    }
}

impl<C: Collection, A> Clone for Writer<C, A> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            access: self.access.clone(),
            collection: PhantomData,
        }
    }
}

impl<C: Collection> fmt::Debug for Reader<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_handle("Reader", self, f)
    }
}

impl<C: Collection> fmt::Debug for Writer<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_handle("Writer", self, f)
    }
}

fn fmt_handle<C: Collection>(
    name: &str,
    reader: &Reader<C>,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    f.debug_struct(name)
        .field("kind", &C::KIND)
        .field("id", &reader.opened.id)
        .finish_non_exhaustive()
}
