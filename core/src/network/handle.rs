//! A node of a network, as applications see it.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{CloseCode, PeerAddr};
use smalti_consensus::StorageError;
use tokio_util::sync::CancellationToken;

use super::builder::NetworkBuilder;
use crate::admin::inspection;
use crate::admin::inspection::Inspection;
use crate::admin::metrics::Metrics;
use crate::admin::operations::{Client, OperationError, VerifiedMember};
use crate::admin::reads::JsonReader;
use crate::connections::{Connections, LinkError, PeerPath};
use crate::discovery::Discovery;
use crate::discovery::known_peers::KnownPeers;
use crate::functions::Functions;
use crate::groups::{Backup, GroupCredentials, Groups, Operation};
use crate::leases::LeaseTasks;
use crate::network::Build;
use crate::runtime::{BindError, Endpoint};
use crate::store::Store;
use crate::streams::Streams;
use crate::task::Tasks;
use crate::task::clock::Clock;
use crate::task::stopped::Stopped;
use crate::watch;

/// A node of a network: who it is, and what it can do with the others.
///
/// A clone is the same node. When the last clone is dropped the node departs gracefully in the background;
/// [`shutdown`](Self::shutdown) does it at once and waits for it. Handles of subsystems do not keep the node
/// alive.
#[derive(Clone)]
pub struct Network(Arc<Handle>);

/// What dropping the last clone of a [`Network`] drops.
struct Handle {
    network: NetworkId,
    local: Local,
    discovery: Discovery,
    streams: Streams,
    groups: Groups,
    functions: Functions,
    connections: Connections,
    metrics: Metrics,
    leases: LeaseTasks,
    tasks: Tasks,
    depart: CancellationToken,
    departed: watch::Receiver<bool>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.depart.cancel();
    }
}

/// A node cannot be started.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The socket cannot be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The [node name](NetworkBuilder::with_name) is not valid.
    #[error("invalid node name {0:?}: use 1 to 128 ASCII letters, digits or characters of `-_.:/`")]
    InvalidName(String),
    /// The [network secret](NetworkBuilder::with_network_secret) or an accepted secret is empty.
    #[error("a network secret is empty; generate one with `smalti secret`")]
    EmptySecret,
    /// The [node key](NetworkBuilder::with_secret_key) was derived from an empty string.
    #[error("the node key is empty; generate one with `smalti secret`")]
    EmptyKey,
    /// An [accepted secret](NetworkBuilder::with_accepted_secret) is set without a network secret.
    #[error("an accepted secret has no effect without a network secret; set the network secret")]
    AcceptedSecretWithoutPrimary,
    /// The network is [declared open](NetworkBuilder::with_open_network) but has a secret.
    #[error("the network is declared open but has a secret; remove one of the two settings")]
    OpenNetworkWithSecret,
    /// The configuration of discovery makes no sense.
    #[error("the configuration of discovery: {0}")]
    Discovery(#[from] smalti_discovery::ConfigError),
    /// A bootstrap peer is given without its id, and nothing vouches for whoever answers there.
    #[error(
        "bootstrap peer {0} is given without its id, and the network has no secret by which it could be known: \
         give the id too (ID@{0}), or give the network a secret"
    )]
    BootstrapWithoutId(smalti_discovery::BootstrapPeer),
    /// The configuration of bonds makes no sense.
    #[error("the configuration of bonds: {0}")]
    Bonds(#[from] smalti_consensus::bonds::ConfigError),
    /// The [default consensus settings](super::Config::consensus) are invalid.
    #[error("invalid consensus settings: {0}")]
    Consensus(#[from] smalti_consensus::ConfigError),
    /// The data directory cannot be used.
    #[error("the data directory: {0}")]
    Storage(#[from] StorageError),
    /// The public directory cannot be used.
    #[error("nodes cannot be looked for in the public directory: {0}")]
    Dht(String),
    /// Metrics cannot be served.
    #[error("metrics cannot be served at {address}: {reason}")]
    Metrics {
        /// Where they were to be served.
        address: SocketAddr,
        /// Why not.
        reason: String,
    },
}

/// What a running node is made of.
pub(crate) struct Parts {
    pub(crate) network: NetworkId,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) secret_key: SecretKey,
    /// See [`Local::has_fresh_key`].
    pub(crate) is_key_fresh: bool,
    pub(crate) endpoint: Arc<dyn Endpoint>,
    pub(crate) connections: Connections,
    pub(crate) discovery: Discovery,
    pub(crate) streams: Streams,
    pub(crate) groups: Groups,
    pub(crate) functions: Functions,
    /// `None` where there is no data directory.
    pub(crate) store: Option<Store>,
    /// `None` where there is no data directory.
    pub(crate) known_peers: Option<KnownPeers>,
    pub(crate) tasks: Tasks,
    pub(crate) departure_window: Duration,
}

impl Network {
    /// Starts a node of the network `id` with the default settings.
    ///
    /// The node has a new identity and listens on all interfaces at a free port. The future does
    /// not wait for any peer.
    ///
    /// The network has no secret, so any host that knows or guesses `id` can join, and the node
    /// logs a warning. In production, use [`NetworkBuilder::with_network_secret`].
    ///
    /// # Errors
    /// [`Error::Bind`] where no socket can be opened.
    ///
    /// # Panics
    /// Outside of a tokio runtime whose time and I/O drivers are enabled.
    #[expect(clippy::new_ret_no_self, reason = "the future resolves to the node")]
    pub fn new<B>(id: impl Into<NetworkId>) -> Build<B> {
        NetworkBuilder::new(id).build()
    }

    /// Configures a node of the network `id`, which [`build`](NetworkBuilder::build) starts.
    pub fn builder(id: impl Into<NetworkId>) -> NetworkBuilder {
        NetworkBuilder::new(id)
    }

    /// Makes the handle of a node that runs, and starts what shuts it down.
    pub(crate) fn assemble(parts: Parts) -> Self {
        let depart = CancellationToken::new();
        let (departed_sender, departed) = watch::channel(false);
        let local = Local {
            id: parts.secret_key.peer_id(),
            name: parts.name,
            secret_key: parts.secret_key,
            is_key_fresh: parts.is_key_fresh,
            endpoint: parts.endpoint,
            depart: depart.clone(),
        };
        let metrics = Metrics {
            network: parts.network,
            discovery: parts.discovery.clone(),
            streams: parts.streams.clone(),
            groups: parts.groups.clone(),
            functions: parts.functions.clone(),
            connections: parts.connections.clone(),
            store: parts.store.clone(),
            served_at: Arc::default(),
        };
        let leases = LeaseTasks::new(&parts.tasks);
        let supervisor = Supervisor {
            leases: leases.clone(),
            tasks: parts.tasks.clone(),
            discovery: parts.discovery.clone(),
            streams: parts.streams.clone(),
            groups: parts.groups.clone(),
            functions: parts.functions.clone(),
            connections: parts.connections.clone(),
            store: parts.store,
            known_peers: parts.known_peers,
            departure_window: parts.departure_window,
        };
        let asked = depart.clone();
        // Not among the node's tasks: it ends them and waits for them.
        parts.tasks.runtime().spawn(
            "network",
            Box::pin(async move {
                asked.cancelled().await;
                supervisor.shut_down().await;
                departed_sender.send_replace(true);
            }),
        );
        Self(Arc::new(Handle {
            network: parts.network,
            local,
            discovery: parts.discovery,
            streams: parts.streams,
            groups: parts.groups,
            functions: parts.functions,
            connections: parts.connections,
            metrics,
            leases,
            tasks: parts.tasks,
            depart,
            departed,
        }))
    }

    /// The network that the node is in.
    #[must_use]
    pub fn network_id(&self) -> NetworkId {
        self.0.network
    }

    /// The node itself.
    #[must_use]
    pub fn local(&self) -> &Local {
        &self.0.local
    }

    /// Finds peers.
    #[must_use]
    pub fn discovery(&self) -> &Discovery {
        &self.0.discovery
    }

    /// Produces and consumes streams of messages.
    #[must_use]
    pub fn streams(&self) -> &Streams {
        &self.0.streams
    }

    /// Joins groups, whose members agree on one history of commands.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// Serves functions, and calls those of other nodes.
    #[must_use]
    pub fn functions(&self) -> &Functions {
        &self.0.functions
    }

    /// The node's clock. An application that keeps time by it does the same in each run of a simulation.
    #[must_use]
    pub fn clock(&self) -> Clock {
        Clock::new(self.0.tasks.clone())
    }

    /// Random bytes, to begin a generator of random numbers with. Fresh at each call; in a simulation they follow from its seed, the
    /// host and `purpose`, which tells them from those for other purposes.
    #[must_use]
    pub fn random_seed(&self, purpose: &str) -> [u8; 32] {
        self.0.tasks.runtime().seed(purpose)
    }

    /// What the node counts and measures of itself.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Returns the owner of all tasks that run until the node ends.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    /// Returns the tasks that renew and release the leases of this node.
    pub(crate) fn lease_tasks(&self) -> &LeaseTasks {
        &self.0.leases
    }

    /// Asks a peer what it says of itself: where it stands in its groups, what it has counted of its streams, and which consumers cannot read them; 10,000
    /// lines at most. For operators and tools: nothing that it says is proved.
    ///
    /// Waits for as long as the peer is silent while its connection lives. Cancellation safe.
    ///
    /// # Errors
    /// [`LinkError`] where the peer cannot be reached or does not answer.
    pub async fn inspect(&self, peer: PeerId) -> Result<Inspection, LinkError> {
        inspection::ask(&self.0.connections, peer).await
    }

    /// How this node reaches `peer`; `None` where the two have no connection at present.
    #[must_use]
    pub fn path_to(&self, peer: PeerId) -> Option<PeerPath> {
        self.0.connections.path_to(peer)
    }

    /// Sends an admin command to `peer`, which must be a member of the group.
    ///
    /// This node must be a [named operator](NetworkBuilder::with_operators) of the peer. If the
    /// peer names no operators, this node must have the [credentials](GroupCredentials) of a
    /// writer. `group` is either a `GroupCredentials` or a group id, which uses this node's own
    /// keys if it has joined the group.
    ///
    /// The method returns once the peer has started the operation. Use [`inspect`](Self::inspect)
    /// to observe the result.
    ///
    /// # Errors
    /// - [`OperationError::Refused`] if a credential is missing or the operation does not apply.
    /// - [`OperationError::Unproved`] if the peer does not prove that it is a writer of the group.
    ///   [`Operation::Skip`] affects only the peer, and requires no such proof.
    /// - [`OperationError::Link`] if the connection fails. The operation may have taken effect.
    ///
    /// # Cancel safety
    /// If the future is dropped, the operation may still take effect.
    pub async fn operate(
        &self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
        operation: Operation,
    ) -> Result<(), OperationError> {
        let client = self.admin_client(peer, group.into());
        client.operate(operation).await
    }

    /// Verifies that `peer` is a writer of the group and accepts admin commands from this node.
    ///
    /// The reports of [`inspect`](Self::inspect) are not authenticated. Call this method before
    /// you base a decision on one. It changes nothing, and is cancel safe.
    ///
    /// # Errors
    /// [`OperationError::Refused`] if a [credential](GroupCredentials) is missing or the peer is a
    /// reader, [`OperationError::Unproved`] if the peer's proof is invalid, and
    /// [`OperationError::Link`] if the connection fails.
    pub async fn verify_member(
        &self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
    ) -> Result<VerifiedMember, OperationError> {
        self.admin_client(peer, group.into()).verify().await
    }

    /// Requests a [backup](crate::groups::Groups::backup) of a group from `peer`.
    ///
    /// The request is authorized as for [`operate`](Self::operate). No data is accepted until the
    /// peer has proved that it is a writer of the group. `progress` is called with the number of
    /// bytes received so far. The method is cancel safe.
    ///
    /// # Errors
    /// The errors of [`verify_member`](Self::verify_member), [`OperationError::Backup`] if the peer
    /// cannot take the backup, and [`OperationError::InvalidBackup`] if the data is invalid.
    pub async fn backup(
        &self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
        mut progress: impl FnMut(usize) + Send,
    ) -> Result<Backup, OperationError> {
        let client = self.admin_client(peer, group.into());
        client.backup(&mut progress).await
    }

    /// Sends a backup to `peer`, which [restores](crate::groups::Groups::restore) the group from
    /// it. **Writes since the backup are lost.**
    ///
    /// The request is authorized as for [`operate`](Self::operate). No data is sent until the peer
    /// has proved that it is a writer of the group. `progress` is called with the number of bytes
    /// sent so far.
    ///
    /// # Errors
    /// The errors of [`verify_member`](Self::verify_member), and [`OperationError::Backup`] if the
    /// restore fails. After [`OperationError::Link`], the restore may have taken effect.
    ///
    /// # Cancel safety
    /// If the future is dropped, the restore may still take effect.
    pub async fn restore(
        &self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
        backup: &Backup,
        mut progress: impl FnMut(usize) + Send,
    ) -> Result<(), OperationError> {
        let client = self.admin_client(peer, group.into());
        client.restore(backup, &mut progress).await
    }

    /// Reads a collection from `peer` as JSON, without joining its group or knowing its types.
    ///
    /// The reader receives the peer's current contents. If `watch` is set, it then receives every
    /// change. The read is local to the peer, so it is not linearizable.
    ///
    /// This node must prove what any reader proves: the group key and the group's tickets. It needs
    /// no write key, and being a named operator has no effect. The peer must prove that it could
    /// write to the collection. [`inspect`](Self::inspect) returns the groups of a peer.
    ///
    /// # Errors
    /// [`OperationError::Refused`] if a credential is missing, the group is not a collection or the
    /// peer lacks the write key. [`OperationError::Unproved`] if the peer's proof is invalid, and
    /// [`OperationError::Link`] if the connection fails or the peer does not answer within 10 s.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// use smalti::collections::JsonEvent;
    /// use smalti::groups::{GroupCredentials, OperationError};
    /// use smalti::{Network, PeerId};
    ///
    /// async fn dump(
    ///     node: &Network,
    ///     peer: PeerId,
    ///     collection: GroupCredentials,
    /// ) -> Result<(), OperationError> {
    ///     let mut reader = node.read_json(peer, collection, false).await?;
    ///     while let Some(event) = reader.recv().await? {
    ///         if let JsonEvent::Change(entry) = event {
    ///             println!("{:?} = {:?}", entry.key, entry.value);
    ///         }
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub async fn read_json(
        &self,
        peer: PeerId,
        collection: impl Into<GroupCredentials>,
        watch: bool,
    ) -> Result<JsonReader, OperationError> {
        let (connections, groups) = (&self.0.connections, &self.0.groups);
        JsonReader::open(connections, groups, peer, collection.into(), watch).await
    }

    fn admin_client(&self, peer: PeerId, credentials: GroupCredentials) -> Client<'_> {
        Client::new(&self.0.connections, &self.0.groups, peer, credentials)
    }

    /// How often peers have broken a protocol since the node's start; each time their connection was closed.
    #[must_use]
    pub fn violations(&self) -> u64 {
        self.0.metrics.violations()
    }

    /// Returns the protocols that this node accepts, and the peers that may use each.
    #[must_use]
    pub fn protocols(&self) -> std::collections::BTreeMap<super::Alpn, super::Access> {
        self.0.metrics.connections.protocols()
    }

    /// Departs from the network: tells the peers, closes all connections, and completes when the socket and
    /// all tasks are released. All clones of the handle are of no use from then on. Repeated calls wait for
    /// the same end. It never takes longer than the graceful departure window, the transport's farewell, and
    /// what the disk needs to take what was written, where there is a data directory.
    ///
    /// Cancellation safe: the departure goes on.
    pub async fn shutdown(&self) {
        self.0.depart.cancel();
        let mut departed = self.0.departed.clone();
        // An error means that the runtime has dropped the supervisor: nothing is left to wait for.
        let _ = departed.wait_for(|departed| *departed).await;
    }
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network")
            .field("network", &self.0.network)
            .field("local", &self.0.local.id)
            .finish_non_exhaustive()
    }
}

/// Ends a node.
struct Supervisor {
    leases: LeaseTasks,
    tasks: Tasks,
    discovery: Discovery,
    streams: Streams,
    groups: Groups,
    functions: Functions,
    connections: Connections,
    store: Option<Store>,
    known_peers: Option<KnownPeers>,
    departure_window: Duration,
}

impl Supervisor {
    async fn shut_down(self) {
        // Streams and calls end first, because their consumers must receive everything before they
        // learn of the departure, and running calls may still use leases and groups. Each step has
        // a deadline, so that an unresponsive peer cannot prevent the later steps.
        let begun = self.tasks.runtime().now();
        let at = |fifteenths| begun + self.departure_window * fifteenths / 15;
        let after =
            |fifteenths| self.tasks.runtime().now() + self.departure_window * fifteenths / 15;
        if let Some(known_peers) = &self.known_peers {
            // Before the others leave too, as where a whole network is stopped.
            known_peers.close();
        }
        let streams = self.until(at(5), "end of streams", self.streams.shut_down());
        let calls = async {
            self.until(at(12), "end of calls", self.functions.drain())
                .await;
            self.functions.close();
            self.until(after(1), "release of leases", self.leases.shut_down())
                .await;
        };
        futures_util::future::join(streams, calls).await;
        self.until(
            at(10).max(after(1)),
            "end of groups",
            self.groups.shut_down(),
        )
        .await;
        self.until(at(15), "departure", self.discovery.leave())
            .await;
        self.connections.close(CloseCode::GRACEFUL_SHUTDOWN).await;
        self.tasks.cancel();
        if let Some(known_peers) = &self.known_peers {
            known_peers.closed().await;
        }
        // Last, so that whatever the others have still written is in it.
        if let Some(store) = &self.store {
            store.close().await;
        }
        self.tasks.ended().await;
        self.streams.close_disk();
        self.groups.close_disk().await;
    }

    /// Runs one step of the shutdown until it completes or `deadline` passes.
    async fn until(&self, deadline: Instant, name: &'static str, step: impl Future<Output = ()>) {
        let left = deadline.since(self.tasks.runtime().now());
        if self.tasks.timeout(left, name, step).await.is_none() {
            tracing::debug!(step = name, "shutdown step timed out");
        }
    }
}

/// The node itself: its identity and where it is.
pub struct Local {
    id: PeerId,
    name: Option<Arc<str>>,
    secret_key: SecretKey,
    is_key_fresh: bool,
    endpoint: Arc<dyn Endpoint>,
    depart: CancellationToken,
}

impl Local {
    /// The node's id: its public key.
    #[must_use]
    pub const fn id(&self) -> PeerId {
        self.id
    }

    /// Returns the node's [name](NetworkBuilder::with_name), if it has one.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// The node's id and where it can be reached; in text, what another node takes as its bootstrap peer.
    #[must_use]
    pub fn addr(&self) -> PeerAddr {
        PeerAddr::new(self.id, self.addresses())
    }

    /// Where the node can be reached.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.endpoint.addresses()
    }

    /// Waits until the node accepts connections.
    ///
    /// A node listens as soon as it is built, so this resolves immediately. It does not wait for
    /// peers.
    ///
    /// # Errors
    /// Returns [`Stopped::ShutDown`] if the node has started to shut down.
    pub fn online(&self) -> std::future::Ready<Result<(), Stopped>> {
        std::future::ready(match self.depart.is_cancelled() {
            true => Err(Stopped::ShutDown),
            false => Ok(()),
        })
    }

    /// The node's secret key. Anybody who has it can be the node.
    #[must_use]
    pub const fn secret_key(&self) -> &SecretKey {
        &self.secret_key
    }

    /// Whether the key was drawn when the node started, and is nowhere but in its memory.
    #[must_use]
    pub const fn has_fresh_key(&self) -> bool {
        self.is_key_fresh
    }
}

impl std::fmt::Debug for Local {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Local")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
