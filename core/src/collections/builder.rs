//! The builder that opens a collection of any kind, a log or a set of leases.

use std::fmt;

use smalti_base::Error;
use smalti_collections::Collection;

use super::access::CollectionAccess;
use super::client::CollectionClient;
use super::config::CollectionConfig;
use super::handle::{Reader, Writer};
use super::name::CollectionName;
use super::opened::{OpenMode, open};
use crate::Network;
use crate::groups::GroupAccess;
use crate::runtime::BoxFuture;

/// A type that a [`CollectionBuilder`] opens: a [`Collection`], a [`Log`](crate::logs::Log) or
/// [`Leases`](crate::leases::Leases). Applications do not implement this trait.
pub trait Replicated: Sized + 'static {
    /// The handle of a member that reads and writes.
    type Writer;

    /// The handle of a client, which has no replica.
    type Client;

    /// The settings that only this type has.
    #[doc(hidden)]
    type Options: Default + Send;

    /// Joins the group, and waits until this node has caught up if `is_online` is set.
    #[doc(hidden)]
    fn join(
        builder: CollectionBuilder<'_, Self>,
        is_online: bool,
    ) -> BoxFuture<'_, Result<Self::Writer, Error>>;

    /// Connects to a member.
    #[doc(hidden)]
    fn connect(builder: CollectionBuilder<'_, Self>) -> BoxFuture<'_, Result<Self::Client, Error>>;
}

impl<C: Collection> Replicated for C {
    type Writer = Writer<C>;
    type Client = CollectionClient<C>;
    type Options = ();

    fn join(
        builder: CollectionBuilder<'_, C>,
        is_online: bool,
    ) -> BoxFuture<'_, Result<Writer<C>, Error>> {
        let mode = if is_online {
            OpenMode::OnlineWriter
        } else {
            OpenMode::Writer
        };
        let opening = open::<C>(builder.network, builder.name, builder.config, mode);
        Box::pin(async move { opening.await.map(Writer::new) })
    }

    fn connect(
        builder: CollectionBuilder<'_, C>,
    ) -> BoxFuture<'_, Result<CollectionClient<C>, Error>> {
        Box::pin(async move {
            let groups = builder.network.groups();
            let config = builder.config;
            let gateway = config
                .group(groups, C::KIND, builder.name)?
                .connect()
                .await?;
            let access = CollectionAccess::new(GroupAccess::client(&gateway), &config, None);
            Ok(Writer::with(access, gateway))
        })
    }
}

/// A builder that opens a collection, a log or a set of leases. The `builder` function of each
/// type, such as [`Map::builder`](super::Map::builder), returns it.
///
/// A collection is identified by its kind, its id and its secrets. Nodes that differ in any of
/// these open different collections.
///
/// # Examples
/// ```
/// use smalti::Network;
/// use smalti::collections::{CollectionConfig, Map, MapWriter};
///
/// async fn open(network: &Network) -> Result<MapWriter<String, u64>, smalti::Error> {
///     Map::builder(network, "prices")
///         .with_config(CollectionConfig::default().without_vote())
///         .online_writer()
///         .await
/// }
/// ```
///
/// # Opening a collection twice
/// All handles of a collection on one node share one replica. Each handle has its own command
/// timeout and `join_only` setting, and can be a reader or a writer. A reader's replica starts to
/// vote when its node opens a writer. The handles of a set of leases also share one session, which
/// uses the command timeout of the first handle.
///
/// The types and all other settings must be equal. Otherwise, opening fails with an error that
/// names both values, and does not affect the replica. `Jwt` and `Tdx` validators are equal if
/// their settings are. Other validators are equal if they have the same type, class and
/// [`settings`](crate::tickets::TicketValidator::settings), and the replica continues to use the
/// first one.
///
/// The first open or [host](crate::Network::host) binds the types and the settings until the
/// replica leaves, fails or is deleted, even if no handle remains. To change them, restart the
/// process, or leave the collection first.
///
/// A [passive](crate::groups::MemberFlags::is_passive) member has no types yet, so it stops while
/// the node tries the key type of the first open. If that fails, the passive member starts again
/// with its previous settings, 0.5 s after the last handle is dropped.
///
/// # Wrong types
/// An empty collection opens with the wrong key type, because there is no key to compare. That
/// member stops at the first write of another node, and loses nothing. Restart the process with the
/// right type. A stopped voter counts as failed, and the restart discards its copy of an in-memory
/// collection.
///
/// A wrong value type looks like an [undecodable value](super::UndecodableValue), so waiting for
/// the collection fails. The node continues to replicate the collection, but cannot read the values
/// until the process restarts with the right type.
#[must_use = "the collection is not opened until a reader or writer is awaited"]
pub struct CollectionBuilder<'a, C: Replicated> {
    pub(crate) network: &'a Network,
    pub(crate) name: CollectionName,
    pub(crate) config: CollectionConfig,
    pub(crate) options: C::Options,
}

impl<'a, C: Replicated> CollectionBuilder<'a, C> {
    pub(crate) fn new(network: &'a Network, name: CollectionName) -> Self {
        Self {
            network,
            name,
            config: CollectionConfig::default(),
            options: C::Options::default(),
        }
    }

    /// Sets the storage, secrets and consensus settings. By default, the collection is durable if
    /// the node has a data directory, and every node of the network can write to it.
    pub fn with_config(mut self, config: CollectionConfig) -> Self {
        self.config = config;
        self
    }

    /// Opens the collection for reading and writing, without waiting for other nodes.
    ///
    /// The contents may be incomplete until the writer is
    /// [online](crate::groups::GroupConditions::online).
    ///
    /// # Errors
    /// Fails if this node uses the collection with other types or settings, if the configuration is
    /// invalid or has a write verifier without the write secret, if the name has more than 100
    /// bytes, or if the stored data cannot be loaded.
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
    pub async fn writer(self) -> Result<C::Writer, Error> {
        C::join(self, false).await
    }

    /// Opens the collection for reading and writing, and waits until this node has every write that
    /// was acknowledged before the call.
    ///
    /// A log then has all retained messages, except for those that its status lists in
    /// [`missing_events`](crate::groups::GroupStatus::missing_events).
    ///
    /// # Errors
    /// Fails under the same conditions as [`writer`](Self::writer), if the collection has
    /// incompatible element types or another [storage](CollectionConfig::with_storage) on the other
    /// nodes, or if it stops before this node has caught up.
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
    pub async fn online_writer(self) -> Result<C::Writer, Error> {
        C::join(self, true).await
    }

    /// Connects to the collection as a client, which has no disk, no vote and no replica.
    ///
    /// Use a client in short-lived processes, and in processes that need only a small part of the
    /// collection. The client uses the secrets, the required tickets, the version and the command
    /// timeout of the configuration, and ignores its storage. It never creates the collection.
    ///
    /// # Errors
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if no member with a leader is found within
    ///   the command timeout.
    /// - [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if all members refuse this node's
    ///   credentials.
    /// - [`LimitExceeded`](crate::ErrorKind::LimitExceeded) if this node already has 320 clients.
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
    pub async fn client(self) -> Result<C::Client, Error> {
        C::connect(self).await
    }
}

impl<C: Collection> CollectionBuilder<'_, C> {
    /// Opens the collection for reading, without waiting for other nodes. A reader never votes.
    ///
    /// The contents may be incomplete until the reader is
    /// [online](crate::groups::GroupConditions::online).
    ///
    /// # Errors
    /// Fails if this node uses the collection with other types or settings, if the
    /// configuration is invalid, or if the stored data cannot be loaded.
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
        let opening = open::<C>(self.network, self.name, self.config, OpenMode::Reader);
        opening.await.map(Reader::new)
    }

    /// Opens the collection for reading, and waits until this node has every write that was
    /// acknowledged before the call. This requires a running writer.
    ///
    /// # Errors
    /// Fails under the same conditions as [`reader`](Self::reader), if the collection has
    /// incompatible element types or another [storage](CollectionConfig::with_storage) on the other
    /// nodes, or if it stops before this node has caught up.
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
        let opening = open::<C>(self.network, self.name, self.config, OpenMode::OnlineReader);
        opening.await.map(Reader::new)
    }
}

impl<C: Replicated> fmt::Debug for CollectionBuilder<'_, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CollectionBuilder")
            .field("name", &self.name)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
