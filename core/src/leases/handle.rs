//! Acquires keys.

use std::borrow::Borrow;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

use smalti_base::id::{PeerId, StoreId};
use smalti_base::time::Duration;
use smalti_collections::{Key, MapChange, Value};
use tokio_util::sync::DropGuard;

use super::expiry::Expiry;
use super::lease::{Keeper, Lease};
use super::slot::Slot;
use crate::Network;
use crate::collections::kinds::Map;
use crate::collections::{CollectionConfig, MapWriter, OpenError, WriteError};
use crate::groups::{CommandError, Stopped};
use crate::observer::{self, Event};
use crate::task::Tasks;
use crate::task::clock::Clock;

/// The shortest time to live.
const TIME_TO_LIVE_MIN: Duration = Duration::from_millis(100);

/// Keys of which each belongs to one node at a time. See the [module](crate::leases).
///
/// A clone is the same. When the last clone is dropped, and the last lease is released, the node leaves the map.
/// The leases can then be opened again immediately, which waits until the node has left.
#[doc(alias("lock", "mutex", "election"))]
pub struct Leases<K: Key, V: Value = ()>(
    Arc<Shared<K, V>>,
    /// Held only by the application's handles, whereas background tasks also hold the map.
    Arc<DropGuard>,
);

struct Shared<K: Key, V: Value> {
    map: MapWriter<K, Slot<V>>,
    local: PeerId,
    clock: Clock,
    /// Those of the node: a lease outlives the handle that it came from.
    tasks: Tasks,
    /// The task that frees the keys of others.
    expiring: Tasks,
    time_to_live: Duration,
}

impl<K: Key, V: Value> Drop for Shared<K, V> {
    fn drop(&mut self) {
        self.expiring.cancel();
    }
}

/// How leases are kept. What is not set keeps its default.
#[derive(Clone, Debug)]
pub struct LeaseConfig {
    time_to_live: Duration,
    collection: CollectionConfig,
}

impl Default for LeaseConfig {
    fn default() -> Self {
        Self {
            time_to_live: Duration::from_secs(10),
            collection: CollectionConfig::default(),
        }
    }
}

impl LeaseConfig {
    /// How long a key stays with a node that does not renew its lease. It is renewed three times as often, so this should be longer than
    /// the group takes to elect another leader. Nodes may differ. 100 ms at least. Default: 10 s.
    #[must_use]
    pub fn with_time_to_live(mut self, time_to_live: Duration) -> Self {
        self.time_to_live = time_to_live.max(TIME_TO_LIVE_MIN);
        self
    }

    /// How the map is kept. Default: in memory.
    ///
    /// Where all nodes stop at once, a map in memory forgets its tokens. New ones are higher all the same, unless the nodes' clocks have gone
    /// back; `Storage::Durable` keeps them.
    #[must_use]
    pub fn with_collection_config(mut self, config: CollectionConfig) -> Self {
        self.collection = config;
        self
    }
}

/// A key was not acquired.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseError {
    /// The map's group has not taken the entry, or cannot tell. Where it has, the key is free again after the time to live.
    #[error("the key was not acquired: {0}")]
    Command(Box<CommandError<()>>),
    /// The key or the value cannot be written.
    #[error("the key was not acquired: {0}")]
    Refused(String),
}

impl<C> From<WriteError<C>> for LeaseError {
    fn from(error: WriteError<C>) -> Self {
        match error {
            WriteError::Command(error) => Self::Command(Box::new(error.map(|_| ()))),
            other => Self::Refused(other.to_string()),
        }
    }
}

impl<K: Key, V: Value> Leases<K, V> {
    /// Opens the leases `id` with all defaults, and waits until this node has caught up with them.
    ///
    /// # Errors
    /// [`OpenError`], for example where this node has them open already: clone the handle.
    ///
    /// # Cancel safety
    /// If the future is dropped, the leases are closed and can be opened again immediately.
    pub async fn open(network: &Network, id: impl Into<StoreId>) -> Result<Self, OpenError> {
        Self::open_with_config(network, id, LeaseConfig::default()).await
    }

    /// [`open`](Self::open) with another configuration than the default one.
    ///
    /// # Errors
    /// [`OpenError`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the leases are closed and can be opened again immediately.
    pub async fn open_with_config(
        network: &Network,
        id: impl Into<StoreId>,
        config: LeaseConfig,
    ) -> Result<Self, OpenError> {
        let map = Map::builder(network, id)
            .with_config(config.collection)
            .online_writer()
            .await?;
        let (clock, tasks) = (network.clock(), network.tasks().clone());
        let expiring = tasks.child();
        expiring.spawn("expire leases", expire(map.clone(), clock.clone()));
        let in_use = Arc::new(map.release_guard());
        let shared = Arc::new(Shared {
            map,
            local: network.local().id(),
            clock,
            tasks,
            expiring,
            time_to_live: config.time_to_live,
        });
        Ok(Self(shared, in_use))
    }

    /// Acquires a key, and puts `value` there for others to see. Waits while another holds it, in no particular order. Where it is dropped
    /// before it ends, the key may be taken until the time to live is over.
    ///
    /// # Errors
    /// [`LeaseError`], for example where no majority of the writers can be reached.
    pub async fn acquire(&self, key: K, value: V) -> Result<Lease<K>, LeaseError> {
        let map = &self.0.map;
        loop {
            // Before the look at the key, so that no change falls between the two.
            let updated = map.when().updated();
            let present = map.get(&key);
            if present.as_ref().is_none_or(|slot| slot.value.is_none()) {
                let acquired = self.take(key.clone(), present, value.clone());
                if let Some(lease) = acquired.await? {
                    return Ok(lease);
                }
            } else if updated.await.is_err() {
                // It says why nothing is written any more.
                map.commit(map.batch()).await?;
            }
        }
    }

    /// [`acquire`](Self::acquire), unless another holds the key: `None` then.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub async fn try_acquire(&self, key: K, value: V) -> Result<Option<Lease<K>>, LeaseError> {
        let map = &self.0.map;
        let mut present = map.get(&key);
        loop {
            if present.as_ref().is_some_and(|slot| slot.value.is_some()) {
                // Whether that is still so, the exchange tells.
                let exchange = map.compare_exchange(key.clone(), present.clone(), present);
                match exchange.await? {
                    Ok(_) => return Ok(None),
                    Err(found) => present = found.output,
                }
                continue;
            }
            let lease = self.take(key.clone(), present, value.clone()).await?;
            if lease.is_some() {
                return Ok(lease);
            }
            present = map.get(&key);
        }
    }

    /// Takes a key that is free, as far as this node knows.
    async fn take(
        &self,
        key: K,
        free: Option<Slot<V>>,
        value: V,
    ) -> Result<Option<Lease<K>>, LeaseError> {
        let Shared {
            map,
            clock,
            tasks,
            time_to_live,
            ..
        } = &*self.0;
        let asked = clock.now();
        let slot = Slot::held(
            free.as_ref(),
            self.0.local,
            clock.wall(),
            *time_to_live,
            value,
        );
        let exchange = map.compare_exchange(key.clone(), free, Some(slot.clone()));
        if exchange.await?.is_err() {
            return Ok(None);
        }
        let (keeper, lease) =
            Keeper::new(map.clone(), clock.clone(), key, slot, asked, self.1.clone());
        // As long as a key is held, this node frees those of others, too.
        let shared = self.0.clone();
        tasks.spawn("keep a lease", async move {
            keeper.run().await;
            drop(shared);
        });
        // Where it has taken longer than the lease lasts, others may have it by now.
        Ok(lease.is_held().then_some(lease))
    }

    /// The value that the holder of a key has put there; `None` where the key is free, as far as this node knows. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.0.map.get(key).and_then(|slot| slot.value)
    }

    /// All keys that are held, as far as this node knows, by ascending key.
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> + use<K, V> {
        let entries = self.0.map.iter();
        entries.filter_map(|(key, slot)| slot.value.map(|value| (key, value)))
    }

    /// Waits until a key is acquired, renewed or released after this call.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the underlying map has stopped on this node.
    pub fn updated(&self) -> impl Future<Output = Result<(), Stopped>> + Clone + use<K, V> {
        self.0.map.when().updated()
    }
}

impl<K: Key> Leases<K> {
    /// Acquires a key, as a lock. See [`acquire`](Self::acquire).
    ///
    /// # Errors
    /// [`LeaseError`].
    pub async fn lock(&self, key: K) -> Result<Lease<K>, LeaseError> {
        self.acquire(key, ()).await
    }

    /// [`lock`](Self::lock), unless another holds the key: `None` then.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub async fn try_lock(&self, key: K) -> Result<Option<Lease<K>>, LeaseError> {
        self.try_acquire(key, ()).await
    }
}

impl<K: Key, V: Value> Clone for Leases<K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.clone())
    }
}

impl<K: Key, V: Value> fmt::Debug for Leases<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leases")
            .field("id", &self.0.map.id())
            .field("time_to_live", &self.0.time_to_live)
            .finish_non_exhaustive()
    }
}

/// Frees the keys whose holders do not renew them, and in the end removes those that nobody holds.
async fn expire<K: Key, V: Value>(map: MapWriter<K, Slot<V>>, clock: Clock) {
    let mut expiry = Expiry::default();
    let mut changes = map.changes(None);
    loop {
        let next = async {
            match expiry.next() {
                Some(due) => clock.sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        let changed = crate::select! {
            changed = changes.next() => changed,
            () = next => {
                let leads = map.status().is_leader();
                let mut batch = map.batch();
                for (key, slot) in expiry.given_up(clock.now(), leads) {
                    let freed = slot.value.is_some().then(|| slot.clone().freed());
                    if freed.is_some() {
                        observer::report(Event::LeaseExpired(map.id()));
                    }
                    batch.compare_exchange(key, Some(slot), freed);
                }
                if !batch.is_empty() && let Err(error) = map.commit(batch).await {
                    tracing::debug!(%error, "leases that have expired are not freed yet");
                }
                continue;
            }
        };
        let now = clock.now();
        match changed {
            None => return,
            Some(Ok(changed)) => match changed.change {
                MapChange::Inserted(key, slot) => expiry.see(now, key, slot),
                MapChange::Removed(key) => expiry.forget(&key),
                MapChange::Cleared => expiry.retain(|_| false),
                _ => unreachable!("a new kind of change must update the expiry times"),
            },
            Some(Err(lagged)) => {
                expiry.retain(|key| lagged.view.contains_key(key));
                for (key, slot) in lagged.view.iter() {
                    expiry.see(now, key.clone(), slot.clone());
                }
            }
        }
    }
}
