//! Opens a set of leases and acquires keys.

use std::borrow::Borrow;
use std::fmt;
use std::ops::{Deref, RangeBounds};
use std::sync::Arc;

use futures_util::future::{OptionFuture, join};
use serde::Serialize;
use smalti_base::error::{Error, ErrorKind};
use smalti_base::time::Duration;
use smalti_collections::contents::{Probe, comparator};
use smalti_collections::leases::Settings;
use smalti_collections::{AnyKey, AnyValue, Key, Value};

use super::driver::{LeaseTaskHandle, failure};
use super::lease::Lease;
use crate::Network;
use crate::collections::CollectionFeature;
use crate::collections::kinds::TypedLeases;
use crate::collections::{
    CollectionBuilder, CollectionConditions, CollectionName, KeyBounds, MapChange, Reader,
    Replicated, Version, Watch, erased,
};
use crate::groups::{Gateway, GroupAdmin, Queried, QueryError};
use crate::runtime::BoxFuture;
use crate::task::warn_limited;

const TTL_DEFAULT: Duration = Duration::from_secs(10);
const TTL_MIN: Duration = Duration::from_millis(100);

/// The delay after which a request that could not be committed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The behaviour of a request whose key is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IfHeld {
    /// Waits in the queue of the key.
    Wait,
    /// Returns without a lease.
    Return,
}

/// A set of keys, each of which is held by at most one node at a time. See the [module](super).
///
/// Clones share their state. The set is closed when the last clone and the last lease have been
/// dropped, and can then be opened again immediately. If the set is durable, the node remains a
/// member of its group until it calls [`leave`](Self::leave).
///
/// The handle dereferences to a [`GroupAdmin`], which monitors, recovers and deletes the group.
///
/// A [client](CollectionBuilder::client) has the type `Leases<K, V, Gateway>`, and dereferences to
/// its [`Gateway`]. It renews its leases itself, so they survive the failure of the gateway if the
/// client reaches another member within two thirds of the TTL.
///
/// The requests of one handle run one after another. Dropping the last handle releases the leases
/// in the background, and opening the set again waits for that release.
///
/// A client of an in-memory set cannot acquire keys, but can list, watch and revoke leases. The
/// storage setting of the members counts, and not that of the client.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::leases::Leases;
///
/// let locks = Leases::<String>::builder(&network, "shop.locks").online_writer().await?;
/// let lease = locks.lock("report".to_owned()).await?;
/// println!("holding the lock with fencing token {}", lease.token());
/// lease.release().await;
/// # Ok(()) }
/// ```
#[doc(alias("lock", "mutex", "election"))]
pub struct Leases<K: Key, V: Value = (), A = GroupAdmin> {
    /// The administration of a member, or the gateway of a client.
    inner: Arc<A>,
    /// The replica of a member.
    replica: Option<Reader<TypedLeases<K, V>>>,
    task: Arc<LeaseTaskHandle>,
}

impl<K: Key, V: Value> Replicated for Leases<K, V> {
    type Writer = Self;
    type Client = Leases<K, V, Gateway>;
    /// The TTL and the minimum token.
    type Options = (Option<Duration>, u64);

    fn join(
        builder: CollectionBuilder<'_, Self>,
        is_online: bool,
    ) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let tasks = builder.network.session_tasks();
            let settings = builder.settings();
            let table = builder.table().writer().await?;
            let group = table.group();
            let task = group.feature_of::<CollectionFeature>().lease_task(|| {
                let in_use = Some(group.closing_guard());
                tasks.start_leases(builder.name.id, table.access.clone(), settings, in_use)
            });
            if task.settings != settings {
                let describe = |Settings { ttl, min_token, .. }| {
                    format!("a TTL of {ttl:?} and the minimum token {min_token}")
                };
                let message = format!(
                    "failed to open '{}': this node uses it with {}, but {} were requested",
                    builder.name.id.label(),
                    describe(task.settings),
                    describe(settings)
                );
                return Err(Error::new(ErrorKind::AlreadyExists, message));
            }
            if is_online {
                table.online().await?;
            }
            Ok(Self {
                inner: Arc::new(table.share(true)),
                replica: Some(table.reader()),
                task,
            })
        })
    }

    fn connect(builder: CollectionBuilder<'_, Self>) -> BoxFuture<'_, Result<Self::Client, Error>> {
        Box::pin(async move {
            let table = builder.table().client().await?;
            let tasks = builder.network.session_tasks();
            let access = table.access.clone();
            Ok(Leases {
                inner: Arc::new(Gateway::clone(&table)),
                replica: None,
                task: tasks.start_leases(builder.name.id, access, builder.settings(), None),
            })
        })
    }
}

impl<'a, K: Key, V: Value> CollectionBuilder<'a, Leases<K, V>> {
    fn table(&self) -> CollectionBuilder<'a, TypedLeases<K, V>> {
        CollectionBuilder::new(self.network, self.name.clone()).with_config(self.config.clone())
    }

    fn settings(&self) -> Settings {
        let (ttl, min_token) = self.options;
        Settings {
            local: self.network.local().id(),
            ttl: ttl.unwrap_or(TTL_DEFAULT),
            min_token,
        }
    }

    /// Sets the time for which this node's leases remain valid without a renewal.
    ///
    /// A node renews its leases three times per TTL, so the TTL should exceed the duration of a
    /// leader election. Nodes may use different values. The default is 10 s. The value is clamped
    /// to between 100 ms and one year.
    pub fn with_time_to_live(mut self, time_to_live: Duration) -> Self {
        self.options.0 = Some(time_to_live.clamp(TTL_MIN, smalti_consensus::config::TIME_MAX));
        self
    }

    /// Sets the lowest fencing token that this node's requests can receive.
    ///
    /// If all nodes have lost their state, tokens restart at the current wall time in microseconds.
    /// New tokens can then be lower than earlier ones, if a clock was ahead or has been set back.
    /// In that case, pass a value above the highest token that your storage system has seen. The
    /// maximum is 2^63.
    pub const fn with_min_token(mut self, token: u64) -> Self {
        self.options.1 = token;
        self
    }
}

impl<K: Key, V: Value, A> Leases<K, V, A> {
    /// Acquires `key`, and publishes `value` for as long as the lease is held.
    ///
    /// If the key is held, the request waits in a FIFO queue without a time limit. A waiter moves
    /// to the end of the queue only if its node has been unreachable for longer than the TTL. Locks
    /// are not reentrant, so a second request of the same node also waits.
    ///
    /// A request is granted only while at least a third of the TTL remains, and otherwise after the
    /// next renewal. A process that crashes and restarts with the same node key waits until its
    /// previous lease has expired.
    ///
    /// # Errors
    /// Fails if the key or the value cannot be stored, if 65,536 requests of this node are already
    /// waiting, or if the leases stop on this node. A client of an in-memory set fails with
    /// [`FailedPrecondition`](ErrorKind::FailedPrecondition). While the group has no quorum, the
    /// request waits, and logs a warning after each command timeout.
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
    pub async fn acquire(&self, key: K, value: V) -> Result<Lease<K, V>, Error> {
        let access = &self.task.table.access;
        let lease = loop {
            match self.request(key.clone(), value.clone(), IfHeld::Wait).await {
                Err(error) if error.is_retryable() => {
                    let tasks = &access.commands.tasks;
                    let leases = &access.commands.name;
                    warn_limited!(tasks, %leases, %error, "still waiting for a lease");
                    access
                        .groups
                        .tasks()
                        .sleep(RETRY_DELAY, "retry of a lease")
                        .await;
                }
                result => break result?,
            }
        };
        lease.ok_or_else(|| {
            failure(
                ErrorKind::FailedPrecondition,
                "the group has denied the request",
            )
        })
    }

    /// Acquires `key` if it is free, and otherwise returns `None`.
    ///
    /// # Errors
    /// Fails like [`acquire`](Self::acquire), and also if the request is not committed. A request
    /// follows the handle's previous command, and each of the two commands takes at most two
    /// command timeouts.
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
    pub async fn try_acquire(&self, key: K, value: V) -> Result<Option<Lease<K, V>>, Error> {
        self.request(key, value, IfHeld::Return).await
    }

    /// Revokes the lease that holds `key` with the fencing token `token`, on any node.
    ///
    /// Returns `false` without effect if the key is free or has another holder. Otherwise, the
    /// lease is [lost](Lease::lost) at its holder's next renewal, and is never extended again. The
    /// key passes on once the holder has confirmed that, or 1.25 times its TTL after the
    /// revocation. This method does not wait for that. The holder's other leases are not affected.
    ///
    /// # Errors
    /// Fails if this node lacks the write key, or if the revocation is not committed in time. After
    /// a timeout, the lease may have been revoked. Repeating the call is safe.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lease may still be revoked.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(locks: Leases<String>, token: u64) -> Result<(), smalti::Error> {
    /// // The task that holds the lock with this token has stopped making progress.
    /// locks.revoke("report".to_owned(), token).await?;
    /// let lease = locks.lock("report".to_owned()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn revoke(&self, key: K, token: u64) -> Result<bool, Error> {
        self.task.revoke(AnyKey::new(key), token).await
    }

    /// Returns a [`Watch`] of the holders after the version `since`, or from the beginning if
    /// `since` is `None`.
    ///
    /// The watch treats the leases as a map from the held keys to their values. A key is inserted
    /// when it has a new holder or a new value, and is removed when it becomes free. Renewals and
    /// waiters cause no change.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Leases;
    /// # async fn example(shards: Leases<u32, String>) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = shards.watch(shards.version());
    /// while let Some(changed) = watch.next().await {
    ///     println!("{:?}", changed?.changes);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn watch(&self, since: impl Into<Option<Version>>) -> Watch<MapChange<K, V>> {
        self.watch_range(.., since)
    }

    /// Returns a [watch](Self::watch) of the holder of `key`.
    ///
    /// # Examples
    /// See [`watch`](Self::watch).
    pub fn watch_key(&self, key: K, since: impl Into<Option<Version>>) -> Watch<MapChange<K, V>> {
        self.watch_range(key.clone()..=key, since)
    }

    /// Returns a [watch](Self::watch) of the holders of the keys in `range`.
    ///
    /// # Examples
    /// See [`watch`](Self::watch).
    pub fn watch_range(
        &self,
        range: impl KeyBounds<K>,
        since: impl Into<Option<Version>>,
    ) -> Watch<MapChange<K, V>> {
        match &self.replica {
            Some(replica) => replica.watch_keys(erased(range), since.into()),
            None => self.task.table.watch_entries(range, since.into()),
        }
    }

    async fn request(
        &self,
        key: K,
        value: V,
        if_held: IfHeld,
    ) -> Result<Option<Lease<K, V>>, Error> {
        let may_wait = if_held == IfHeld::Wait;
        let any_key = AnyKey::new(key.clone());
        let value = AnyValue::new(value);
        let access = &self.task.table.access;
        let granted = match self.task.acquire(any_key, value, may_wait).await {
            // The gateway of an in-memory set refuses the request as invalid.
            Err(error)
                if error.kind() == ErrorKind::InvalidInput
                    && access.is_client_of_in_memory_group() =>
            {
                return Err(failure(
                    ErrorKind::FailedPrecondition,
                    "a client can acquire only durable leases; give the set's members a data \
                     directory and do not set Storage::InMemory, or join it as a writer",
                ));
            }
            granted => granted?,
        };
        Ok(granted.map(|(grant, claim)| Lease::new(key, grant, claim)))
    }
}

impl<K: Key, V: Value> Leases<K, V, Gateway> {
    /// Returns the value of the holder of `key`, or `None` if the key is free. The read is
    /// linearizable.
    ///
    /// # Errors
    /// Fails if no member answers within the command timeout, or if the value cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::prelude::*;
    ///
    /// collection!(Locks = smalti::leases::Leases<String>, "locks", durable);
    ///
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let locks = Locks::client(&network).await?;
    /// let is_held = locks.get("leader").await?.is_some();
    /// # Ok(()) }
    /// ```
    pub async fn get<Q: Serialize + ?Sized>(&self, key: &Q) -> Result<Option<V>, QueryError>
    where
        K: Borrow<Q>,
    {
        self.task.table.value(key).await
    }

    /// Returns the first `limit` held keys in `range` with their values, in ascending order, and
    /// the version at which a watch continues. The read is linearizable.
    ///
    /// # Errors
    /// Fails like [`get`](Self::get).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::{collections::Prefix, groups::Gateway, leases::Leases};
    /// # async fn example(services: Leases<String, String, Gateway>) -> Result<(), smalti::Error> {
    /// let instances = services.range(Prefix("billing/"), usize::MAX).await?;
    /// let mut watch = services.watch_range(Prefix("billing/"), instances.version);
    /// # Ok(()) }
    /// ```
    pub async fn range(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
    ) -> Result<Queried<Vec<(K, V)>>, QueryError> {
        self.task.table.entries(range, limit).await
    }
}

impl<K: Key, V: Value> Leases<K, V> {
    /// Returns a builder for the leases `id`.
    ///
    /// With durable [storage](crate::collections::CollectionConfig::with_storage), which is the
    /// default on a node with a data directory, leases and tokens survive a simultaneous restart of
    /// all nodes.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// let builder = smalti::leases::Leases::<String>::builder(&network, "locks");
    /// let locks = builder.with_time_to_live(Duration::from_secs(30)).online_writer().await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(
        network: &Network,
        id: impl Into<CollectionName>,
    ) -> CollectionBuilder<'_, Self> {
        CollectionBuilder::new(network, id.into())
    }

    fn replica(&self) -> &Reader<TypedLeases<K, V>> {
        self.replica.as_ref().expect("a member has a replica")
    }

    /// Returns the value of the holder of `key`, or `None` if the key is free.
    ///
    /// This method reads the local replica, which can be stale.
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let view = self.replica().view();
        let value = view.table().get(&Probe::new(&comparator::<K, Q>(key)));
        value.map(|value| value.get::<V>().clone())
    }

    /// Returns the held keys of the local replica in ascending order, with their values.
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> + use<K, V> {
        let entries = self.replica().view().table().clone().into_entries();
        entries.map(|(key, value)| (key.into_owned(), value.into_owned()))
    }

    /// Like [`iter`](Self::iter), but returns only the keys in `range`.
    pub fn range<R: KeyBounds<K>>(&self, range: R) -> impl Iterator<Item = (K, V)> + use<K, V, R> {
        let range = range.into_key_bounds();
        self.iter().filter(move |(key, _)| range.contains(key))
    }

    /// Returns the version of the local replica, or `None` if it has no writes yet.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.replica().version()
    }

    /// Returns a factory for conditions. Each request, renewal and release counts as an
    /// [update](CollectionConditions::updated).
    #[must_use]
    pub fn when(&self) -> CollectionConditions {
        self.replica().when()
    }

    /// Releases this node's leases, leaves the underlying group permanently, and deletes this
    /// node's copy. All handles on this node stop working.
    ///
    /// [`GroupAdmin::leave`] does not release the leases, which then expire after their TTL.
    ///
    /// # Errors
    /// Fails if this node has the last durable copy, or if the remaining voters would lack a
    /// reachable majority. The leases are released in any case, and the call can be repeated.
    /// To acquire keys after an error, open the leases again.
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
        // The node may remain a member, so a later open must not share a closed session. Such an
        // open may also have started the current session after an earlier attempt to leave.
        let feature = self.inner.feature_of::<CollectionFeature>();
        let current = feature.take_lease_task::<LeaseTaskHandle>();
        let close_current = OptionFuture::from(current.as_deref().map(LeaseTaskHandle::close));
        join(self.task.close(), close_current).await;
        self.inner.leave().await
    }
}

impl<K: Key, A> Leases<K, (), A> {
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
    /// Fails like [`try_acquire`](Self::try_acquire).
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

impl<K: Key, V: Value, A> Deref for Leases<K, V, A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.inner
    }
}

impl<K: Key, V: Value, A> Clone for Leases<K, V, A> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            replica: self.replica.clone(),
            task: self.task.clone(),
        }
    }
}

impl<K: Key, V: Value, A> fmt::Debug for Leases<K, V, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leases")
            .field("name", &self.task.table.access.commands.name)
            .finish_non_exhaustive()
    }
}
