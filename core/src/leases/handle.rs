//! Opens a set of leases and acquires keys.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use smalti_base::error::{Error, ErrorKind};
use smalti_base::id::StoreId;
use smalti_base::time::Duration;
use smalti_collections::contents::{Probe, comparator};
use smalti_collections::leases::Settings;
use smalti_collections::{AnyKey, AnyValue, Key, Value};

use super::driver::LeaseTaskHandle;
use super::lease::Lease;
use crate::Network;
use crate::collections::kinds::TypedLeases;
use crate::collections::{CollectionBuilder, CollectionConfig, Writer};
use crate::groups::{Condition, GroupAdmin};

const TTL_MIN: Duration = Duration::from_millis(100);

/// A set of keys, each of which is held by at most one node at a time. See the [module](super).
///
/// Clones share their state. The set is closed when the last clone and the last lease have been
/// dropped, and can then be opened again immediately. If the set is durable, the node remains a
/// member of its group until it calls [`leave`](Self::leave).
///
/// The handle dereferences to a [`GroupAdmin`], which monitors, recovers and deletes the group.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::leases::Leases;
///
/// let locks: Leases<String> = Leases::open(&network, "shop.locks").await?;
/// let lease = locks.lock("report".to_owned()).await?;
/// println!("holding the lock with fencing token {}", lease.token());
/// lease.release().await;
/// # Ok(()) }
/// ```
#[doc(alias("lock", "mutex", "election"))]
#[derive(Clone)]
pub struct Leases<K: Key, V: Value = ()> {
    table: Writer<TypedLeases<K, V>>,
    task: Arc<LeaseTaskHandle>,
}

/// The settings of one node for a set of leases.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti::leases::LeaseConfig;
///
/// let config = LeaseConfig::default().with_time_to_live(Duration::from_secs(30));
/// ```
#[derive(Clone, Debug)]
pub struct LeaseConfig {
    time_to_live: Duration,
    min_token: u64,
    pub(super) collection: CollectionConfig,
}

impl Default for LeaseConfig {
    fn default() -> Self {
        Self {
            time_to_live: Duration::from_secs(10),
            min_token: 0,
            collection: CollectionConfig::default(),
        }
    }
}

impl LeaseConfig {
    pub(super) fn settings(&self, network: &Network) -> Settings {
        Settings {
            local: network.local().id(),
            ttl: self.time_to_live,
            min_token: self.min_token,
        }
    }

    /// Sets the time for which this node's leases remain valid without a renewal.
    ///
    /// A node renews its leases three times per TTL, so the TTL should exceed the duration of a
    /// leader election. Nodes may use different values. The default is 10 s, and the minimum is
    /// 100 ms.
    #[must_use]
    pub fn with_time_to_live(mut self, time_to_live: Duration) -> Self {
        self.time_to_live = time_to_live.max(TTL_MIN);
        self
    }

    /// Sets the lowest fencing token that this node's requests can receive.
    ///
    /// If all nodes have lost their state, tokens restart at the current wall time in microseconds.
    /// New tokens can then be lower than earlier ones, if a clock was ahead or has been set back.
    /// In that case, pass a value above the highest token that your storage system has seen. The
    /// maximum is 2^63.
    #[must_use]
    pub const fn with_min_token(mut self, token: u64) -> Self {
        self.min_token = token;
        self
    }

    /// Sets the configuration of the underlying group, which is in memory by default.
    ///
    /// With `Storage::Durable`, leases and tokens survive a simultaneous restart of all nodes.
    #[must_use]
    pub fn with_collection_config(mut self, config: CollectionConfig) -> Self {
        self.collection = config;
        self
    }
}

impl<K: Key, V: Value> Leases<K, V> {
    /// Opens the leases `id` with the default settings, and waits until this node has caught up.
    ///
    /// # Errors
    /// Fails if this node already has the leases open, has other key types than the group, or has
    /// shut down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the leases are closed and can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::leases::Leases;
    ///
    /// let shards: Leases<u32, String> = Leases::open(&network, "shards").await?;
    /// # Ok(()) }
    /// ```
    pub async fn open(network: &Network, id: impl Into<StoreId>) -> Result<Self, Error> {
        Self::open_with_config(network, id, LeaseConfig::default()).await
    }

    /// Opens the leases `id` with `config`, and waits until this node has caught up.
    ///
    /// # Errors
    /// Fails like [`open`](Self::open), or if the configuration is invalid.
    ///
    /// # Cancel safety
    /// If the future is dropped, the leases are closed and can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// use smalti::leases::{LeaseConfig, Leases};
    ///
    /// let config = LeaseConfig::default().with_time_to_live(Duration::from_secs(30));
    /// let locks: Leases<String> = Leases::open_with_config(&network, "locks", config).await?;
    /// # Ok(()) }
    /// ```
    pub async fn open_with_config(
        network: &Network,
        id: impl Into<StoreId>,
        config: LeaseConfig,
    ) -> Result<Self, Error> {
        let (id, settings) = (id.into(), config.settings(network));
        let builder = CollectionBuilder::new(network, id);
        let table = builder
            .with_config(config.collection)
            .online_writer()
            .await?;
        let (access, in_use) = (table.access.clone(), table.release_guard());
        let task = network
            .session_tasks()
            .start_leases((id, access), settings, Some(in_use));
        Ok(Self { table, task })
    }

    /// Acquires `key`, and publishes `value` for as long as the lease is held.
    ///
    /// If the key is held, the request waits in a FIFO queue without a time limit. A waiter moves
    /// to the end of the queue only if its node has been unreachable for longer than the TTL. Locks
    /// are not reentrant, so a second request of the same node also waits.
    ///
    /// # Errors
    /// Fails if the request is not committed, if the key or the value cannot be stored, or if the
    /// node shuts down. A request follows the handle's previous command, so it fails after at most
    /// two command timeouts.
    ///
    /// # Cancel safety
    /// If the future is dropped, the request leaves the queue.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(shards: Leases<u32, String>) -> Result<(), Box<dyn std::error::Error>> {
    /// let lease = shards.acquire(7, "10.0.0.5:8080".to_owned()).await?;
    /// // Serve shard 7 until the lease is lost.
    /// lease.lost().await;
    /// # Ok(()) }
    /// ```
    pub async fn acquire(&self, key: K, value: V) -> Result<Lease<K>, Error> {
        self.task.wait_for(key, value).await
    }

    /// Acquires `key` if it is free, and otherwise returns `None`.
    ///
    /// # Errors
    /// Fails like [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    /// If the future is dropped, the key is released.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(shards: Leases<u32, String>) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut owned = Vec::new();
    /// for shard in 0..16 {
    ///     owned.extend(shards.try_acquire(shard, "10.0.0.5:8080".to_owned()).await?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn try_acquire(&self, key: K, value: V) -> Result<Option<Lease<K>>, Error> {
        self.task.request(key, value, false).await
    }

    /// Returns the value of the holder of `key`, or `None` if the key is free.
    ///
    /// This method reads the local replica, which can be stale.
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let view = self.table.view();
        let value = view.table().get(&Probe::new(&comparator::<K, Q>(key)));
        value.map(|value| value.get::<V>().clone())
    }

    /// Returns the held keys of the local replica in ascending order, with their values.
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> + use<K, V> {
        let entries = self.table.view().table().clone().into_entries();
        entries.map(|(key, value)| (key.into_owned(), value.into_owned()))
    }

    /// Waits until a key is requested, renewed or released after this call.
    ///
    /// # Errors
    /// Returns [`Stopped`](crate::groups::Stopped) if the underlying group has stopped on this
    /// node.
    ///
    /// # Cancel safety
    /// The returned future is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(shards: Leases<u32, String>) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut updated = shards.updated();
    /// while shards.get(&7).is_none() {
    ///     (&mut updated).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn updated(&self) -> Condition {
        self.table.when().updated()
    }

    /// Releases this node's leases, leaves the underlying group permanently, and deletes this
    /// node's copy. All handles on this node stop working.
    ///
    /// [`GroupAdmin::leave`] does not release the leases, which then expire after their TTL.
    ///
    /// # Errors
    /// Fails if this node has the last durable copy, or if the remaining voters would lack a
    /// reachable majority. The leases are released in any case, and the call can be repeated.
    ///
    /// # Cancel safety
    /// If the future is dropped, the leases are still released. Call `leave` again to make sure
    /// that the node leaves the group.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(locks: Leases<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// // This node is being decommissioned.
    /// locks.leave().await?;
    /// # Ok(()) }
    /// ```
    pub async fn leave(&self) -> Result<(), Error> {
        self.task.close().await;
        self.table.leave().await
    }
}

impl<K: Key> Leases<K> {
    /// Acquires `key` without a value. See [`acquire`](Self::acquire).
    ///
    /// # Errors
    /// Fails like [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    /// If the future is dropped, the request leaves the queue.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(locks: Leases<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// let lease = locks.lock("report".to_owned()).await?;
    /// // Write the report, passing `lease.token()` to the storage system.
    /// lease.release().await;
    /// # Ok(()) }
    /// ```
    pub async fn lock(&self, key: K) -> Result<Lease<K>, Error> {
        self.acquire(key, ()).await
    }

    /// Acquires `key` without a value if it is free, and otherwise returns `None`.
    ///
    /// # Errors
    /// Fails like [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    /// If the future is dropped, the key is released.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(locks: Leases<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// match locks.try_lock("report".to_owned()).await? {
    ///     Some(lease) => println!("acquired with token {}", lease.token()),
    ///     None => println!("the lock is already held"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn try_lock(&self, key: K) -> Result<Option<Lease<K>>, Error> {
        self.try_acquire(key, ()).await
    }
}

impl<K: Key, V: Value> Deref for Leases<K, V> {
    type Target = GroupAdmin;

    fn deref(&self) -> &GroupAdmin {
        &self.table
    }
}

impl<K: Key, V: Value> fmt::Debug for Leases<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leases")
            .field("id", &self.table.id())
            .finish_non_exhaustive()
    }
}

impl LeaseTaskHandle {
    /// Requests `key`, and waits until it is granted.
    pub(super) async fn wait_for<K: Key, V: Value>(
        self: &Arc<Self>,
        key: K,
        value: V,
    ) -> Result<Lease<K>, Error> {
        let lease = self.request(key, value, true).await?;
        lease.ok_or_else(|| {
            super::driver::failure(
                ErrorKind::FailedPrecondition,
                "the group has denied the request",
            )
        })
    }

    pub(super) async fn request<K: Key, V: Value>(
        self: &Arc<Self>,
        key: K,
        value: V,
        may_wait: bool,
    ) -> Result<Option<Lease<K>>, Error> {
        let granted = self.acquire(AnyKey::new(key.clone()), AnyValue::new(value), may_wait);
        Ok(granted
            .await?
            .map(|(grant, claim)| Lease::new(key, grant, claim)))
    }
}
