//! The public handle of a node.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, mpsc};

use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{CloseCode, PeerAddr};
use tokio_util::sync::CancellationToken;

use super::builder::NetworkBuilder;
use super::drop_wait::DropWait;
use crate::admin::Admin;
use crate::connections::{Connections, PeerPath};
use crate::discovery::Discovery;
use crate::discovery::known_peers::KnownPeers;
use crate::files::Files;
use crate::functions::Functions;
use crate::groups::Groups;
use crate::monitoring::Metrics;
use crate::network::Build;
use crate::store::Store;
use crate::streams::Streams;
use crate::task::SessionTasks;
use crate::task::clock::Clock;
use crate::task::pauses::report_pauses;
use crate::task::stopped::Stopped;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The time that a thread which has waited for the shutdown has to drop its other handles.
const HANDLE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A handle to a running node, and the entry point to discovery, streams, functions and groups.
///
/// Clones refer to the same node. When the last clone is dropped, the node shuts down gracefully.
/// Call [`shutdown`](Self::shutdown) to start the shutdown explicitly and wait for it. Other
/// handles, such as collections, streams and [`Discovery`], do not keep the node alive. The node
/// logs a warning if it was dropped while handles of groups, collections, streams or functions
/// remain, because those stop working.
///
/// # Shutdown on drop
/// If the node runs on a multi-thread tokio runtime, and the last clone is dropped outside any
/// task, the drop blocks until the node has shut down. Returning from `#[tokio::main]`, or a panic
/// in it, therefore delivers the queued messages. The wait lasts at most the [graceful departure
/// window](crate::discovery::ConfigBuilder::with_graceful_departure_window), and ends if the
/// runtime stops. A drop does not wait for a shutdown that `shutdown` has started. If one runtime
/// has several nodes of a network, only the drop of the last one blocks, until all have shut down.
///
/// In all other cases, the shutdown runs in the background and is lost if the runtime ends. Call
/// `shutdown` before `main` returns if the node runs on a current-thread runtime, if a spawned task
/// or a `static` holds a clone, and before you exit the process in another way.
///
/// # Examples
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let network = smalti::Network::builder("shop")
///     .with_network_secret(std::env::var("SMALTI_NETWORK_SECRET")?)
///     .build()
///     .await?;
///
/// let orders = network.streams().consume::<String>();
/// // ...
/// network.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Network(pub(super) Arc<NetworkInner>);

/// The state that all clones of a [`Network`] share. Dropping it starts the shutdown.
pub(super) struct NetworkInner {
    network: NetworkId,
    local: Local,
    discovery: Discovery,
    streams: Streams,
    groups: Groups,
    functions: Functions,
    files: Option<Files>,
    pub(super) connections: Connections,
    metrics: Metrics,
    leases: SessionTasks,
    tasks: Tasks,
    depart: CancellationToken,
    departed: watch::Receiver<bool>,
    /// Set if the drop of this value has started the shutdown.
    dropped: Arc<OnceLock<DropMode>>,
    drop_wait: DropWait,
    departure_window: Duration,
}

/// The behaviour of the thread that has dropped the last [`Network`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum DropMode {
    Waits,
    Continues,
}

impl Drop for NetworkInner {
    fn drop(&mut self) {
        // An application that has stopped waiting for `shutdown` wants to exit immediately.
        let is_running = !self.depart.is_cancelled();
        let shutdowns = self.drop_wait.release(is_running);
        // Safety: after `main` has returned, the runtime ends and discards the queued messages.
        let waits = !shutdowns.is_empty()
            && !mutant!(DropSkipsShutdown)
            && self.tasks.runtime().may_block();
        if is_running {
            let mode = if waits {
                DropMode::Waits
            } else {
                DropMode::Continues
            };
            self.dropped.get_or_init(|| mode);
        }
        self.depart.cancel();
        if waits {
            for ended in shutdowns {
                // After a timeout, the shutdown continues in the background.
                let _ = ended.recv_timeout(self.departure_window);
            }
        }
    }
}

/// The components of a running node.
pub(crate) struct NetworkParts {
    pub(crate) network: NetworkId,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) secret_key: SecretKey,
    /// See [`Local::has_fresh_key`].
    pub(crate) is_key_fresh: bool,
    pub(crate) connections: Connections,
    pub(crate) discovery: Discovery,
    pub(crate) streams: Streams,
    pub(crate) groups: Groups,
    pub(crate) functions: Functions,
    /// `None` if there is no data directory.
    pub(crate) store: Option<Store>,
    /// `None` if there is no data directory.
    pub(crate) files: Option<Files>,
    /// `None` if there is no data directory.
    pub(crate) known_peers: Option<KnownPeers>,
    pub(crate) tasks: Tasks,
    pub(crate) departure_window: Duration,
}

impl Network {
    /// Starts a node of the network `id` with the default settings.
    ///
    /// The node has a new identity and listens at a [default port](NetworkBuilder::with_addresses).
    /// The future does not wait for any peer.
    ///
    /// If `id` is a name, the node is [protected](NetworkBuilder::with_open_network), and meets
    /// only the nodes on this machine. If `id` is [generated](NetworkId::is_generated), the node
    /// listens on all interfaces, and admits any host that knows the id. In production, use
    /// [`NetworkBuilder::with_network_secret`].
    ///
    /// # Errors
    /// Fails if no socket can be bound.
    ///
    /// # Panics
    /// Panics if the future is polled outside a tokio runtime with the time and I/O drivers
    /// enabled.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), smalti::Error> {
    /// let network = smalti::Network::new("shop").await?;
    /// # Ok(()) }
    /// ```
    #[expect(clippy::new_ret_no_self, reason = "the future resolves to the node")]
    pub fn new<B>(id: impl Into<NetworkId>) -> Build<B> {
        NetworkBuilder::new(id).build()
    }

    /// Starts an isolated node for a unit test.
    ///
    /// The node listens only on loopback, does not use mDNS, and has a random network id, so tests
    /// that run concurrently never share data. It creates groups immediately. Durable groups,
    /// collections, logs and the application's [files](Self::files) are stored in memory.
    ///
    /// Dropping the last `Network` does not stop this node, so a test needs to hold only the
    /// handles that it uses. The node runs until [`shutdown`](Self::shutdown) is called or the
    /// tokio runtime ends.
    ///
    /// # Errors
    /// Fails if no loopback socket can be bound.
    ///
    /// # Panics
    /// Panics if the future is polled outside a tokio runtime with the time and I/O drivers
    /// enabled.
    ///
    /// # Examples
    /// ```
    /// use smalti::prelude::*;
    ///
    /// collection!(Prices = smalti::collections::Map<String, u64>, "prices");
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let prices = Prices::online_writer(&Network::for_test().await?).await?;
    /// prices.insert("sencha".to_owned(), 310).await?;
    /// # Ok(()) }
    /// ```
    pub fn for_test<B>() -> Build<B> {
        NetworkBuilder::for_test().build()
    }

    /// Returns a builder that configures and starts a node of the network `id`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), smalti::Error> {
    /// let network = smalti::Network::builder("shop").with_data_dir("data").build().await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(id: impl Into<NetworkId>) -> NetworkBuilder {
        NetworkBuilder::new(id)
    }

    /// Creates the handle of a running node, and spawns the task that shuts the node down.
    pub(crate) fn assemble(parts: NetworkParts) -> Self {
        let depart = CancellationToken::new();
        let (departed_sender, departed) = watch::channel(false);
        let local = Local {
            id: parts.secret_key.peer_id(),
            name: parts.name,
            secret_key: parts.secret_key,
            is_key_fresh: parts.is_key_fresh,
            connections: parts.connections.clone(),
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
            pauses: Arc::default(),
            orphaned_handles: Arc::default(),
        };
        let pauses = metrics.pauses.clone();
        let connections = parts.connections.clone();
        let reporting = report_pauses(parts.tasks.clone(), move |duration| {
            pauses.record(duration, 1);
            connections.notice_pause();
        });
        parts.tasks.spawn("report pauses", reporting);
        let leases = SessionTasks::new(&parts.tasks);
        let supervisor = Supervisor {
            leases: leases.clone(),
            tasks: parts.tasks.clone(),
            discovery: parts.discovery.clone(),
            streams: parts.streams.clone(),
            groups: parts.groups.clone(),
            functions: parts.functions.clone(),
            connections: parts.connections.clone(),
            store: parts.store,
            files: parts.files.clone(),
            known_peers: parts.known_peers,
            departure_window: parts.departure_window,
        };
        let requested = depart.clone();
        let dropped = Arc::<OnceLock<DropMode>>::default();
        let drop_mode = dropped.clone();
        let (ending, ended) = mpsc::channel();
        let executor = parts.tasks.runtime().executor_id();
        let drop_wait = DropWait::register(executor, parts.network, ended);
        let orphaned = metrics.orphaned_handles.clone();
        let tasks = parts.tasks.clone();
        // The supervisor is not one of the node's tasks, because it cancels them and waits for
        // them.
        parts.tasks.runtime().spawn(
            "network",
            Box::pin(async move {
                requested.cancelled().await;
                supervisor.shut_down().await;
                drop(ending);
                if drop_mode.get() == Some(&DropMode::Waits) {
                    let deadline = tasks.runtime().now() + HANDLE_GRACE_PERIOD;
                    tasks.runtime().sleep_until(deadline, "handles").await;
                }
                // The tasks have ended, so the remaining handles belong to the application. It has
                // also had the time to drop those that it owned together with the `Network`.
                let handles = tasks.open_handles();
                if drop_mode.get().is_some() && handles > 0 {
                    orphaned.store(handles, Ordering::Relaxed);
                    warn_limited!(
                        tasks,
                        handles,
                        "the last `Network` was dropped while handles remain; the node has shut \
                         down, so they receive no updates"
                    );
                }
                departed_sender.send_replace(true);
            }),
        );
        Self(Arc::new(NetworkInner {
            network: parts.network,
            local,
            discovery: parts.discovery,
            streams: parts.streams,
            groups: parts.groups,
            functions: parts.functions,
            files: parts.files,
            connections: parts.connections,
            metrics,
            leases,
            tasks: parts.tasks,
            depart,
            departed,
            dropped,
            drop_wait,
            departure_window: parts.departure_window,
        }))
    }

    /// Returns the id of the node's network.
    #[must_use]
    pub fn network_id(&self) -> NetworkId {
        self.0.network
    }

    /// Returns the node's identity and addresses.
    #[must_use]
    pub fn local(&self) -> &Local {
        &self.0.local
    }

    /// Returns the handle for peer discovery, tags and tickets.
    #[must_use]
    pub fn discovery(&self) -> &Discovery {
        &self.0.discovery
    }

    /// Returns the handle for producing and consuming pub/sub streams.
    #[must_use]
    pub fn streams(&self) -> &Streams {
        &self.0.streams
    }

    /// Returns the handle for joining Raft groups.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// Returns the handle for serving and calling functions (RPC).
    #[must_use]
    pub fn functions(&self) -> &Functions {
        &self.0.functions
    }

    /// Returns the handle for the application's own [files](crate::files) on this node.
    ///
    /// # Errors
    /// Fails with [`Unsupported`](io::ErrorKind::Unsupported) if the node has no
    /// [data directory](NetworkBuilder::with_data_dir).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let network = smalti::Network::builder("shop").with_data_dir("data").build().await?;
    /// network.files()?.write("motto", "fresh tea").await?;
    /// # Ok(()) }
    /// ```
    pub fn files(&self) -> io::Result<Files> {
        let cause = "the node has no data directory for files; set one with `with_data_dir`";
        let files = self.0.files.clone();
        files.ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, cause))
    }

    /// Returns the node's clock.
    ///
    /// In a simulation, this clock uses simulated time, so application code that uses it remains
    /// deterministic.
    #[must_use]
    pub fn clock(&self) -> Clock {
        Clock::new(self.0.tasks.clone())
    }

    /// Returns a new seed for a random number generator.
    ///
    /// Each call returns different bytes. In a simulation, they are derived deterministically from
    /// the simulation's seed, the host and `purpose`. Pass a different `purpose` for each
    /// component, so that the components' seeds are independent.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) {
    /// use rand::{Rng, SeedableRng};
    ///
    /// // A simulation replays the same delays.
    /// let mut rng = rand_chacha::ChaCha8Rng::from_seed(network.random_seed("retry jitter"));
    /// let jitter = std::time::Duration::from_millis(rng.next_u64() % 100);
    /// # }
    /// ```
    #[must_use]
    pub fn random_seed(&self, purpose: &str) -> [u8; 32] {
        self.0.tasks.runtime().seed(purpose)
    }

    /// Returns the node's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Returns the owner of all tasks that run until the node ends.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    /// Returns the tasks that renew and end the sessions of this node.
    pub(crate) fn session_tasks(&self) -> &SessionTasks {
        &self.0.leases
    }

    /// Returns whether the connection to `peer` is direct or relayed, or `None` if there is
    /// currently no connection.
    pub(crate) fn path_to(&self, peer: PeerId) -> Option<PeerPath> {
        self.0.connections.path_to(peer)
    }

    /// Returns the handle for inspections, admin commands, backups and restores.
    #[must_use]
    pub fn admin(&self) -> Admin<'_> {
        Admin::new(&self.0.connections, &self.0.groups)
    }

    /// Shuts the node down gracefully, and waits until its socket and tasks are released.
    ///
    /// The node drains its streams and calls, releases its leases and deliveries, transfers
    /// leadership, announces its departure and closes all connections. Afterwards, no clone of the
    /// handle is usable. Repeated calls wait for the same shutdown.
    ///
    /// The shutdown takes at most the [graceful departure
    /// window](crate::discovery::ConfigBuilder::with_graceful_departure_window), which is 15 s by
    /// default, plus the time to close the connections and to flush pending writes to the data
    /// directory.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Once the future has been polled, the shutdown continues even if
    /// the future is dropped.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) {
    /// network.shutdown().await;
    /// assert!(network.local().online().await.is_err());
    /// # }
    /// ```
    pub async fn shutdown(&self) {
        self.0.depart.cancel();
        let mut departed = self.0.departed.clone();
        // An error means that the runtime has dropped the supervisor, so there is nothing to wait
        // for.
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

/// Performs the graceful shutdown of a node.
struct Supervisor {
    leases: SessionTasks,
    tasks: Tasks,
    discovery: Discovery,
    streams: Streams,
    groups: Groups,
    functions: Functions,
    connections: Connections,
    store: Option<Store>,
    files: Option<Files>,
    known_peers: Option<KnownPeers>,
    departure_window: Duration,
}

impl Supervisor {
    async fn shut_down(self) {
        // Streams and calls end first. Consumers must receive all queued messages before they learn
        // of the departure, and running calls may still use leases and groups. Each step has a
        // deadline, so that an unresponsive peer cannot prevent the later steps.
        let begun = self.tasks.runtime().now();
        self.leases.draining.cancel();
        let at = |fifteenths| begun + self.departure_window * fifteenths / 15;
        let after =
            |fifteenths| self.tasks.runtime().now() + self.departure_window * fifteenths / 15;
        if let Some(known_peers) = &self.known_peers {
            // Save the list of known peers now. If the whole network is being stopped, the peers
            // are about to leave the catalog too.
            known_peers.close();
        }
        let streams = async {
            self.until(at(5), "end of streams", self.streams.shut_down())
                .await;
            self.streams.abort();
        };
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
        if let Some(files) = &self.files {
            files.close().await;
        }
        // Close the store last, so that it includes the final writes of the other components.
        if let Some(store) = &self.store {
            store.close().await;
        }
        self.tasks.ended().await;
        self.groups.context().close_disk().await;
    }

    /// Runs one step of the shutdown until it completes or `deadline` passes.
    async fn until(&self, deadline: Instant, name: &'static str, step: impl Future<Output = ()>) {
        let left = deadline.since(self.tasks.runtime().now());
        if self.tasks.timeout(left, name, step).await.is_none() {
            tracing::debug!(step = name, "shutdown step timed out");
        }
    }
}

/// The identity and addresses of the local node, returned by [`Network::local`].
///
/// # Examples
/// ```no_run
/// # fn example(network: smalti::Network) {
/// // Other nodes can use this string as a bootstrap peer.
/// println!("{}", network.local().addr());
/// # }
/// ```
pub struct Local {
    id: PeerId,
    name: Option<Arc<str>>,
    secret_key: SecretKey,
    is_key_fresh: bool,
    connections: Connections,
    depart: CancellationToken,
}

impl Local {
    /// Returns the node's id, which is its public key.
    #[must_use]
    pub const fn id(&self) -> PeerId {
        self.id
    }

    /// Returns the node's [name](NetworkBuilder::with_name), if it has one.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns the node's id and addresses. Other nodes can use the result, or its string form, as
    /// a bootstrap peer.
    #[must_use]
    pub fn addr(&self) -> PeerAddr {
        PeerAddr::new(self.id, self.addresses())
    }

    /// Returns the addresses at which the node can be reached. These are the
    /// [advertised addresses](NetworkBuilder::with_advertised_addresses), if there are any.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.connections.local_addresses()
    }

    /// Waits until the node accepts connections.
    ///
    /// A node listens as soon as it is built, so this resolves immediately. It does not wait for
    /// peers.
    ///
    /// # Errors
    /// Returns [`Stopped::ShutDown`] if the node has started to shut down.
    pub fn online(&self) -> std::future::Ready<Result<(), Stopped>> {
        std::future::ready(if self.depart.is_cancelled() {
            Err(Stopped::ShutDown)
        } else {
            Ok(())
        })
    }

    /// Returns the node's secret key. Any process that has this key can impersonate the node.
    #[must_use]
    pub const fn secret_key(&self) -> &SecretKey {
        &self.secret_key
    }

    /// Returns `true` if the key was generated at startup and exists only in memory.
    pub(crate) const fn has_fresh_key(&self) -> bool {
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

#[cfg(test)]
mod tests {
    use std::any::Any;
    use std::pin::pin;

    use smalti_base::{Mutant, assert_noticed};

    use super::*;
    use crate::GroupKey;
    use crate::network::isolated_runtime::{IsolatedRuntime, poll};

    /// Drops a node whose application retains the result of `open`, and returns the number of
    /// handles that the node reports.
    fn orphaned_by(open: impl AsyncFnOnce(&Network) -> Box<dyn Any>) -> usize {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node();
        let _retained = runtime.run(open(&network));
        let metrics = network.metrics().clone();
        let mut departed = network.0.departed.clone();
        drop(network);
        runtime.run(departed.wait_for(|it| *it)).unwrap();
        metrics.read().orphaned_handles
    }

    /// Returns one handle of each kind that a single node can open.
    async fn open_all(network: &Network) -> Box<dyn Any> {
        let group = network.groups().with_key(GroupKey::named("group")).join();
        let leases = crate::leases::Leases::<u8>::builder(network, "locks");
        let log = crate::logs::Log::<u8>::builder(network, "log");
        let map = || crate::collections::Map::<u8, u8>::builder(network, "map");
        let functions = network.functions();
        let handler = functions.handler::<u8, u8, ()>("echo");
        let handles: [Box<dyn Any>; 9] = [
            Box::new(group.await.unwrap()),
            Box::new(leases.online_writer().await.unwrap()),
            Box::new(log.online_writer().await.unwrap()),
            Box::new(map().online_writer().await.unwrap()),
            Box::new(map().client().await.unwrap()),
            Box::new(network.streams().produce::<u8>()),
            Box::new(network.streams().consume::<u8>()),
            Box::new(handler.serve(async |it, _| Ok(it)).unwrap()),
            Box::new(functions.caller::<u8, u8, ()>("echo").build()),
        ];
        Box::new(handles)
    }

    #[test]
    fn a_dropped_node_reports_only_the_handles_that_remain() {
        assert_eq!(orphaned_by(open_all), 9);
        let drops_handles = async |network: &Network| {
            drop(open_all(network).await);
            Box::new(()) as Box<dyn Any>
        };
        assert_eq!(orphaned_by(drops_handles), 0);
        let shuts_down = async |network: &Network| {
            let handles = open_all(network).await;
            network.shutdown().await;
            handles
        };
        assert_eq!(orphaned_by(shuts_down), 0);
    }

    #[test]
    fn a_drop_that_may_block_waits_for_the_shutdown() {
        let (blocked, has_blocked) = mpsc::channel();
        let runtime = Arc::new(IsolatedRuntime::with_blocking(blocked.clone()));
        let network = runtime.node();
        let tasks = network.tasks().clone();
        let mut departed = network.0.departed.clone();
        let has_ended = std::thread::scope(|scope| {
            // No task runs before the drop has decided to wait, or has returned.
            scope.spawn(move || {
                has_blocked.recv().unwrap();
                while runtime
                    .run_without("", departed.wait_for(|it| *it))
                    .is_none()
                {}
            });
            drop(network);
            let has_ended = poll(pin!(tasks.ended())).is_ready();
            let _ = blocked.send(());
            has_ended
        });
        assert!(has_ended, "the drop has returned before the shutdown");
    }

    #[test]
    fn a_drop_that_skips_the_shutdown_is_detected() {
        let test: fn(()) = |()| a_drop_that_may_block_waits_for_the_shutdown();
        assert_noticed(
            &[(Mutant::DropSkipsShutdown, test, "before the shutdown")],
            |mutant| Mutant::enable_on_thread(Some(mutant)),
        );
        Mutant::enable_on_thread(None);
    }
}
