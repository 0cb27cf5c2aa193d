//! Holds leases without joining their group.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::Serialize;
use smalti_base::Error;
use smalti_base::id::StoreId;
use smalti_collections::{Key, Value};

use super::driver::LeaseTaskHandle;
use super::{Lease, LeaseConfig, Leases};
use crate::Network;
use crate::collections::kinds::TypedLeases;
use crate::collections::{CollectionBuilder, CollectionClient};
use crate::groups::{Gateway, QueryError, ReadMode};

/// A client of a set of [`Leases`], which holds keys without a disk, a vote or a replica.
///
/// The client renews its leases itself, so they survive the failure of its [`Gateway`] if it
/// reaches another member within two thirds of the TTL. The members expire the leases of a failed
/// client.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// use smalti::leases::{LeaseConfig, Leases};
///
/// let locks = Leases::<String>::client(&network, "locks", LeaseConfig::default()).await?;
/// let lease = locks.lock("nightly report".into()).await?;
/// lease.release().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct LeaseClient<K: Key, V: Value = ()> {
    table: CollectionClient<TypedLeases<K, V>>,
    task: Arc<LeaseTaskHandle>,
}

impl<K: Key, V: Value> Leases<K, V> {
    /// Connects to the leases `id` as a client. Another node must have opened them.
    ///
    /// # Errors
    /// Fails like [`CollectionBuilder::client`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// use smalti::leases::{LeaseConfig, Leases};
    ///
    /// let locks = Leases::<String>::client(&network, "locks", LeaseConfig::default()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn client(
        network: &Network,
        id: impl Into<StoreId>,
        config: LeaseConfig,
    ) -> Result<LeaseClient<K, V>, Error> {
        let (id, settings) = (id.into(), config.settings(network));
        let table = CollectionBuilder::new(network, id)
            .with_config(config.collection)
            .client()
            .await?;
        let task = network
            .session_tasks()
            .start_leases((id, table.access.clone()), settings, None);
        Ok(LeaseClient { table, task })
    }
}

impl<K: Key, V: Value> LeaseClient<K, V> {
    /// Acquires `key` and publishes `value`, waiting in a FIFO queue like [`Leases::acquire`].
    ///
    /// # Errors
    /// Fails like [`Leases::acquire`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the request is withdrawn.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(locks: smalti::leases::LeaseClient<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let lease = locks.acquire("leader".into(), ()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn acquire(&self, key: K, value: V) -> Result<Lease<K>, Error> {
        self.task.wait_for(key, value).await
    }

    /// Acquires `key` if it is free, and otherwise returns `None`.
    ///
    /// # Errors
    /// Fails like [`Leases::acquire`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the request is withdrawn.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(locks: smalti::leases::LeaseClient<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let lease = locks.try_acquire("leader".into(), ()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn try_acquire(&self, key: K, value: V) -> Result<Option<Lease<K>>, Error> {
        self.task.request(key, value, false).await
    }

    /// Returns the value of the holder of `key`, or `None` if the key is free. The read is
    /// linearizable.
    ///
    /// # Errors
    /// Fails if no member answers within the command timeout, or if the value cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(locks: smalti::leases::LeaseClient<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let is_held = locks.get("leader").await?.is_some();
    /// # Ok(()) }
    /// ```
    pub async fn get<Q: Serialize + ?Sized>(&self, key: &Q) -> Result<Option<V>, QueryError>
    where
        K: Borrow<Q>,
    {
        self.table.access.value(ReadMode::Strong, key).await
    }
}

impl<K: Key> LeaseClient<K> {
    /// Acquires `key` without a value, and waits while another holder has it.
    ///
    /// # Errors
    /// Fails like [`Leases::acquire`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the request is withdrawn.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(locks: smalti::leases::LeaseClient<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let lease = locks.lock("migration".into()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn lock(&self, key: K) -> Result<Lease<K>, Error> {
        self.acquire(key, ()).await
    }

    /// Acquires `key` without a value if it is free, and otherwise returns `None`.
    ///
    /// # Errors
    /// Fails like [`Leases::acquire`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the request is withdrawn.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(locks: smalti::leases::LeaseClient<String>)
    /// #     -> Result<(), smalti::Error> {
    /// let lease = locks.try_lock("migration".into()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn try_lock(&self, key: K) -> Result<Option<Lease<K>>, Error> {
        self.try_acquire(key, ()).await
    }
}

impl<K: Key, V: Value> Deref for LeaseClient<K, V> {
    type Target = Gateway;

    fn deref(&self) -> &Gateway {
        &self.table
    }
}

impl<K: Key, V: Value> fmt::Debug for LeaseClient<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LeaseClient").field(&**self).finish()
    }
}
