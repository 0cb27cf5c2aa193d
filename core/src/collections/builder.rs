//! The builder that opens a collection of any kind.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use smalti_base::Error;
use smalti_base::id::StoreId;
use smalti_collections::Collection;

use super::access::CollectionAccess;
use super::client::CollectionClient;
use super::config::CollectionConfig;
use super::handle::{Reader, Writer};
use super::opened::{OpenCollection, OpenMode, open};
use crate::Network;
use crate::groups::GroupAccess;
use crate::runtime::BoxFuture;

/// A builder that opens a collection, returned by [`Map::builder`](super::Map::builder) and by the
/// same function of the other collections.
///
/// A node opens each collection once. To share it between tasks, clone the handle.
///
/// # Examples
/// ```
/// use smalti::Network;
/// use smalti::collections::{CollectionConfig, Map, MapWriter};
/// use smalti::groups::Storage;
///
/// async fn open(network: &Network) -> Result<MapWriter<String, u64>, smalti::Error> {
///     Map::builder(network, "prices")
///         .with_config(CollectionConfig::default().with_storage(Storage::Durable))
///         .online_writer()
///         .await
/// }
/// ```
#[must_use = "the collection is not opened until a reader or writer is awaited"]
pub struct CollectionBuilder<'a, C> {
    network: &'a Network,
    id: StoreId,
    config: CollectionConfig,
    collection: PhantomData<fn() -> C>,
}

impl<'a, C: Collection> CollectionBuilder<'a, C> {
    pub(crate) fn new(network: &'a Network, id: StoreId) -> Self {
        Self {
            network,
            id,
            config: CollectionConfig::default(),
            collection: PhantomData,
        }
    }

    /// Sets the storage, secrets and consensus settings. By default, the collection is stored in
    /// memory and every node of the network can write to it.
    pub fn with_config(mut self, config: CollectionConfig) -> Self {
        self.config = config;
        self
    }

    /// Opens the collection for reading and writing, without waiting for other nodes.
    ///
    /// The contents may be incomplete until the writer is
    /// [online](super::CollectionConditions::online).
    ///
    /// # Errors
    /// Fails if this node already has the collection open, if the configuration is invalid or
    /// permits only reading, or if the stored data cannot be loaded.
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::collections::Map;
    ///
    /// let prices = Map::<String, u64>::builder(&network, "prices").writer().await?;
    /// prices.insert("bread".to_owned(), 310).await?;
    /// # Ok(()) }
    /// ```
    pub async fn writer(self) -> Result<Writer<C>, Error> {
        self.open(OpenMode::Writer).await.map(Writer::new)
    }

    /// Opens the collection for reading and writing, and waits until this node has every write that
    /// was acknowledged before the call.
    ///
    /// # Errors
    /// Fails under the same conditions as [`writer`](Self::writer), and if the collection has
    /// incompatible element types or stops before this node has caught up.
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::collections::Map;
    ///
    /// let prices = Map::<String, u64>::builder(&network, "prices").online_writer().await?;
    /// println!("caught up with {} prices", prices.len());
    /// # Ok(()) }
    /// ```
    pub async fn online_writer(self) -> Result<Writer<C>, Error> {
        self.open(OpenMode::OnlineWriter).await.map(Writer::new)
    }

    /// Opens the collection for reading, without waiting for other nodes. A reader never votes.
    ///
    /// The contents may be incomplete until the reader is
    /// [online](super::CollectionConditions::online).
    ///
    /// # Errors
    /// Fails if this node already has the collection open, if the configuration is invalid, or if
    /// the stored data cannot be loaded.
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::collections::Map;
    ///
    /// let prices = Map::<String, u64>::builder(&network, "prices").reader().await?;
    /// // Start serving immediately, with a fallback until the replica has caught up.
    /// let price = prices.get("bread").unwrap_or(300);
    /// # Ok(()) }
    /// ```
    pub async fn reader(self) -> Result<Reader<C>, Error> {
        self.open(OpenMode::Reader).await.map(Reader::new)
    }

    /// Opens the collection for reading, and waits until this node has every write that was
    /// acknowledged before the call. This requires a running writer.
    ///
    /// # Errors
    /// Fails under the same conditions as [`reader`](Self::reader), and if the collection has
    /// incompatible element types or stops before this node has caught up.
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::collections::Map;
    ///
    /// let prices = Map::<String, u64>::builder(&network, "prices").online_reader().await?;
    /// println!("bread costs {:?}", prices.get("bread"));
    /// # Ok(()) }
    /// ```
    pub async fn online_reader(self) -> Result<Reader<C>, Error> {
        self.open(OpenMode::OnlineReader).await.map(Reader::new)
    }

    /// Connects to the collection as a client, which has no disk, no vote and no replica.
    ///
    /// Use a client in short-lived processes, and in processes that need only a small part of the
    /// collection. The client uses the secrets, the required tickets, the version and the command
    /// timeout of the configuration, and ignores its storage. It never creates the collection.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if no member with a leader
    /// is found within the command timeout, and
    /// [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if all members refuse
    /// this node's credentials.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// use smalti::collections::Map;
    ///
    /// let prices = Map::<String, u64>::builder(&network, "prices").client().await?;
    /// prices.insert("bread".into(), 310).await?;
    /// # Ok(()) }
    /// ```
    pub async fn client(self) -> Result<CollectionClient<C>, Error> {
        let gateway = self
            .config
            .group(self.network.groups(), C::KIND, self.id)?
            .connect()
            .await?;
        let access =
            CollectionAccess::new(GroupAccess::client(&gateway), self.config.version, None);
        Ok(Writer::with(access, gateway))
    }

    fn open(self, role: OpenMode) -> BoxFuture<'a, Result<Arc<OpenCollection>, Error>> {
        open::<C>(self.network, self.id, self.config, role)
    }
}

impl<C> fmt::Debug for CollectionBuilder<'_, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CollectionBuilder")
            .field("id", &self.id)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
