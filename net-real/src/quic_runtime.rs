//! The production runtime, which uses QUIC, tokio, and the operating system's clocks and
//! randomness.

use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use std::{fmt, io};

use futures_util::FutureExt;
use quinn::{AsyncTimer, AsyncUdpSocket};
use ring::rand::SecureRandom;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self as cryptography, cipher_suite, kx_group};
use rustls::time_provider::DefaultTimeProvider;
use smalti_base::id::{NetworkId, SecretKey, record_node_name};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Instant, WallTime};
use smalti_consensus::storage::StorageError;
use smalti_core::discovery::HostAddr;
use smalti_core::monitoring::Metrics;
use smalti_core::runtime::{
    BindError, BlockingWork, BoxFuture, DhtKeys, Disk, Endpoint, EndpointConfig, Entropy,
    LocalDiscovery, OpenStore, Presence, Spawner, Stores, TimeSource, Transport, run_blocking,
};
use smalti_core::{Backend, DefaultBackend, Provides, Wal, WalOptions};
use smalti_discovery::PeerEntry;
use tokio::runtime::{Handle, RuntimeFlavor};

#[cfg(feature = "dht")]
use crate::dht::DhtDiscovery;
#[cfg(feature = "mdns")]
use crate::mdns::Mdns;
#[cfg(feature = "prometheus")]
use crate::metrics_server;
use crate::os_disk::OsDisk;
use crate::transport::interfaces::interface_addresses;
use crate::transport::{EndpointParts, QuicEndpoint, Settings, batching, socket};

/// The production backend, which uses QUIC for networking and the file system for storage.
///
/// Both current-thread and multi-thread tokio runtimes are supported. Create one `QuicRuntime` per
/// node, because the node's monotonic clock starts when the runtime is created.
///
/// # Examples
/// ```no_run
/// use std::sync::Arc;
///
/// use smalti::Network;
/// use smalti::backend::QuicRuntime;
///
/// # async fn example(handle: tokio::runtime::Handle) -> Result<(), smalti::Error> {
/// // Runs the node's tasks on another tokio runtime.
/// let runtime = Arc::new(QuicRuntime::on(handle));
/// let network = Network::builder("my-app").build_on(runtime).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct QuicRuntime {
    tokio: Handle,
    started: tokio::time::Instant,
    between: SocketWrapper,
    /// The DHT bootstrap nodes, or `None` for the default ones.
    #[cfg(feature = "dht")]
    dht_nodes: Option<Vec<String>>,
}

/// A function that wraps a node's UDP socket.
#[derive(Clone)]
struct SocketWrapper(Arc<dyn Fn(AnySocket) -> AnySocket + Send + Sync>);

pub(crate) type AnySocket = Arc<dyn AsyncUdpSocket>;

impl fmt::Debug for SocketWrapper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Between(..)")
    }
}

impl QuicRuntime {
    /// Creates a backend on the current tokio runtime.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::sync::Arc;
    /// use smalti::backend::QuicRuntime;
    ///
    /// let runtime = QuicRuntime::new();
    /// let network = smalti::Network::builder("my-app").build_on(Arc::new(runtime)).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it can panic")]
    pub fn new() -> Self {
        Self::on(Handle::current())
    }

    /// Creates a backend on the given tokio runtime, whose time and I/O drivers must be enabled.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(handle: tokio::runtime::Handle)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// use std::sync::Arc;
    /// use smalti::backend::QuicRuntime;
    ///
    /// // `handle` belongs to a tokio runtime that is dedicated to networking.
    /// let runtime = QuicRuntime::on(handle);
    /// let network = smalti::Network::builder("my-app").build_on(Arc::new(runtime)).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn on(tokio: Handle) -> Self {
        Self {
            tokio,
            started: tokio::time::Instant::now(),
            between: SocketWrapper(Arc::new(|socket| socket)),
            #[cfg(feature = "dht")]
            dht_nodes: None,
        }
    }

    /// Sets a function that wraps the UDP socket of each endpoint that is bound afterwards.
    pub(crate) fn with_socket(
        self,
        between: impl Fn(AnySocket) -> AnySocket + Send + Sync + 'static,
    ) -> Self {
        let between = SocketWrapper(Arc::new(between));
        Self { between, ..self }
    }

    /// Sets the DHT bootstrap nodes (`IP:PORT`) for
    /// [`with_dht`](smalti_core::NetworkBuilder::with_dht).
    ///
    /// This lets tests use a private DHT instead of `BitTorrent`'s.
    #[cfg(feature = "dht")]
    #[must_use]
    pub fn with_dht_nodes(self, nodes: impl IntoIterator<Item = String>) -> Self {
        let dht_nodes = Some(nodes.into_iter().collect());
        Self { dht_nodes, ..self }
    }

    /// Binds an endpoint like [`Transport::bind`], but returns the concrete type.
    pub(crate) fn bind_quic(&self, config: EndpointConfig) -> Result<Arc<QuicEndpoint>, BindError> {
        let settings = config.tuning.into();
        self.bind_with(config, settings)
    }

    /// Binds an endpoint with `settings` instead of the tuning in `config`.
    pub(crate) fn bind_with(
        &self,
        config: EndpointConfig,
        settings: Settings,
    ) -> Result<Arc<QuicEndpoint>, BindError> {
        let socket = Self::bind_socket(config.addresses, settings.socket_buffer_len)?;
        let runtime = Arc::new(QuinnRuntime {
            tokio: self.tokio.clone(),
            has_endpoint: AtomicBool::new(false),
        });
        let socket = quinn::Runtime::wrap_udp_socket(&*runtime, socket)
            .map_err(|error| BindError::Configuration(error.to_string().into()))?;
        let parts = EndpointParts {
            crypto: Arc::new(crypto_provider()),
            time: Arc::new(DefaultTimeProvider),
            socket: (self.between.0)(socket),
            runtime,
            interfaces: Arc::new(interface_addresses),
            settings,
        };
        QuicEndpoint::new(parts, &config.secret_key, config.protocols)
    }

    /// Binds the first available address in `addresses`, or all interfaces if the list is empty.
    fn bind_socket(addresses: Vec<SocketAddr>, buffer_len: usize) -> Result<UdpSocket, BindError> {
        let addresses = if addresses.is_empty() {
            vec![
                SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
                // A fallback for hosts without IPv6.
                SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            ]
        } else {
            addresses
        };
        let mut failure = BindError::Configuration("no address to listen on".into());
        for address in addresses {
            match socket::bind(address, buffer_len) {
                Ok(socket) => return Ok(socket),
                Err(error) => {
                    failure = BindError::Address {
                        address,
                        reason: error.to_string().into(),
                    };
                }
            }
        }
        Err(failure)
    }
}

impl Provides<QuicRuntime> for DefaultBackend {
    fn runtime() -> QuicRuntime {
        QuicRuntime::new()
    }
}

impl Transport for QuicRuntime {
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        Box::pin(async {
            let endpoint = self.bind_quic(config)?;
            Ok(endpoint as Arc<dyn Endpoint>)
        })
    }

    #[cfg(unix)]
    fn host_name(&self) -> Option<String> {
        let system = rustix::system::uname();
        Some(system.nodename().to_str().ok()?.to_owned())
    }

    #[cfg(windows)]
    fn host_name(&self) -> Option<String> {
        std::env::var("COMPUTERNAME").ok()
    }

    fn executable_name(&self) -> Option<String> {
        // The path is unknown in a container without `/proc`. The ports then depend only on the
        // network.
        let path = std::env::current_exe().unwrap_or_default();
        let name = path.file_name().unwrap_or_default();
        Some(name.to_string_lossy().into_owned())
    }

    fn is_own_address(&self, ip: IpAddr) -> bool {
        interface_addresses().contains(&ip.to_canonical())
    }

    fn record_name(&self, entry: &PeerEntry) {
        if let Some(name) = entry.name() {
            record_node_name(*entry.id(), name, entry.started_at());
        }
    }

    fn resolve(&self, host: HostAddr) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        // The system resolver blocks a thread, so the lookup runs on the node's tokio runtime
        // regardless of which executor polls this future.
        let resolving = self.tokio.spawn(async move {
            let found = tokio::net::lookup_host((host.name(), host.port())).await?;
            Ok(found.collect())
        });
        Box::pin(async { resolving.await.unwrap_or_else(|ended| Err(ended.into())) })
    }

    #[cfg(feature = "mdns")]
    fn search_mdns(&self, presence: Presence) -> io::Result<Box<dyn LocalDiscovery>> {
        Ok(Box::new(Mdns::start(&self.tokio, presence)?))
    }

    #[cfg(not(feature = "mdns"))]
    fn search_mdns(&self, _: Presence) -> io::Result<Box<dyn LocalDiscovery>> {
        // Local discovery is on by default, so the builder ignores this error and starts the node.
        let error = feature_disabled("mdns");
        tracing::warn!(%error, "local discovery is unavailable");
        Err(error)
    }

    #[cfg(feature = "dht")]
    fn search_dht(&self, presence: Presence, keys: DhtKeys) -> io::Result<Box<dyn LocalDiscovery>> {
        let nodes = self.dht_nodes.clone();
        let directory = DhtDiscovery::start(&self.tokio, nodes, presence, &keys);
        Ok(Box::new(directory))
    }

    #[cfg(not(feature = "dht"))]
    fn search_dht(&self, _: Presence, _: DhtKeys) -> io::Result<Box<dyn LocalDiscovery>> {
        Err(feature_disabled("dht"))
    }
}

impl Backend for QuicRuntime {
    #[cfg(feature = "prometheus")]
    fn serve_metrics(
        &self,
        address: SocketAddr,
        metrics: Metrics,
    ) -> BoxFuture<'_, io::Result<(SocketAddr, BoxFuture<'static, ()>)>> {
        let listening = self.tokio.spawn(metrics_server::listen(address));
        Box::pin(async {
            let listener = listening.await.unwrap_or_else(|ended| Err(ended.into()))?;
            let address = listener.local_addr()?;
            let serving: BoxFuture<'static, ()> =
                Box::pin(metrics_server::serve(listener, metrics));
            Ok((address, serving))
        })
    }

    #[cfg(not(feature = "prometheus"))]
    fn serve_metrics(
        &self,
        _: SocketAddr,
        _: Metrics,
    ) -> BoxFuture<'_, io::Result<(SocketAddr, BoxFuture<'static, ()>)>> {
        Box::pin(std::future::ready(Err(feature_disabled("prometheus"))))
    }
}

/// Returns the error for an option that requires a disabled Cargo feature.
#[cfg(not(all(feature = "dht", feature = "mdns", feature = "prometheus")))]
fn feature_disabled(feature: &str) -> io::Error {
    let reason = format!("not compiled in; enable the `{feature}` feature of the `smalti` package");
    io::Error::new(io::ErrorKind::Unsupported, reason)
}

impl TimeSource for QuicRuntime {
    fn now(&self) -> Instant {
        let nanos = self.started.elapsed().as_nanos();
        Instant::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    fn wall(&self) -> WallTime {
        let since_epoch = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        WallTime::default() + since_epoch
    }

    fn sleep_until(&self, deadline: Instant, _reason: &'static str) -> BoxFuture<'static, ()> {
        match self.started.checked_add(deadline.since(Instant::ZERO)) {
            Some(deadline) => {
                let _context = self.tokio.enter();
                Box::pin(tokio::time::sleep_until(deadline))
            }
            None => Box::pin(std::future::pending()),
        }
    }
}

impl Entropy for QuicRuntime {
    /// # Panics
    /// Panics if the operating system's random number generator fails, because the node cannot
    /// continue securely.
    fn seed(&self, _label: &str) -> [u8; 32] {
        random_bytes()
    }
}

impl Spawner for QuicRuntime {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.tokio.spawn(async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err() {
                tracing::error!(task = name, "task panicked");
            }
        });
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        let run = move || {
            if catch_unwind(AssertUnwindSafe(|| work()())).is_err() {
                tracing::error!(task = name, "blocking task panicked");
            }
        };
        let spawn = |run| drop(self.tokio.spawn_blocking(run));
        if !try_spawn(Box::new(run), spawn) {
            tracing::error!(task = name, "failed to start a blocking task");
        }
    }

    fn may_block(&self) -> bool {
        // A task that blocks could occupy the only worker. Tokio also reports a task's id while it
        // drops that task, and inside `spawn_blocking`.
        self.tokio.runtime_flavor() == RuntimeFlavor::MultiThread && tokio::task::try_id().is_none()
    }

    fn executor_id(&self) -> Option<String> {
        Some(self.tokio.id().to_string())
    }
}

impl Stores for QuicRuntime {
    fn open_store(
        &self,
        directory: PathBuf,
        network: NetworkId,
        provided: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        if cfg!(windows) {
            tracing::warn!(
                directory = %directory.display(),
                "on Windows, a node has no disk reserve and may lose writes in a power failure"
            );
        }
        let opening = run_blocking(self, "open the store", move || {
            open_store(directory, &network, provided.as_ref())
        });
        Box::pin(async move {
            opening.await.unwrap_or_else(|| {
                Err(StorageError::Disk {
                    operation: "opening the store",
                    cause: "the task that opens the store panicked".to_owned(),
                })
            })
        })
    }
}

type BlockingJob = Box<dyn FnOnce() + Send>;

/// Passes `run` to `spawn`, and returns whether spawning succeeded.
///
/// If no thread can be created, tokio panics but retains the closure. In that case `run` is
/// dropped, so that its waiters learn that it will never complete.
fn try_spawn(run: BlockingJob, spawn: impl FnOnce(BlockingJob)) -> bool {
    let slot = Arc::new(Mutex::new(Some(run)));
    let take = |slot: &Mutex<Option<BlockingJob>>| slot.lock().ignore_poison().take();
    let provided = slot.clone();
    let run = Box::new(move || {
        if let Some(run) = take(&provided) {
            run();
        }
    });
    let is_spawned = catch_unwind(AssertUnwindSafe(|| spawn(run))).is_ok();
    if !is_spawned {
        drop(take(&slot));
    }
    is_spawned
}

fn open_store(
    directory: PathBuf,
    network: &NetworkId,
    provided: Option<&SecretKey>,
) -> Result<OpenStore, StorageError> {
    let disk: Arc<dyn Disk> = Arc::new(OsDisk::open(directory)?);
    smalti_core::check_access(&*disk)?;
    let options = WalOptions::new(*network, provided.cloned());
    let new_key = || SecretKey::from_bytes(random_bytes());
    Wal::open(disk, &options, new_key).map(OpenStore::from)
}

/// Returns 32 bytes from the operating system's random number generator.
pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    ring::rand::SystemRandom::new()
        .fill(&mut bytes)
        .expect("the operating system provides randomness");
    bytes
}

/// Returns ring's crypto provider, restricted to the algorithms that nodes use.
///
/// AES is preferred because most CPUs accelerate it. ChaCha20 is offered for those that do not.
#[allow(
    deprecated,
    reason = "later rustls versions deprecate this provider because it lacks post-quantum key \
         exchange; the key exchange is set explicitly here"
)]
pub(crate) fn crypto_provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![kx_group::X25519],
        ..cryptography::default_provider()
    }
}

/// A quinn runtime bound to a tokio handle, so that a node can also be used from threads outside
/// that tokio runtime.
#[derive(Debug)]
struct QuinnRuntime {
    tokio: Handle,
    /// Whether the first task has been spawned, which drives the endpoint and receives its packets.
    has_endpoint: AtomicBool,
}

impl quinn::Runtime for QuinnRuntime {
    fn new_timer(&self, deadline: std::time::Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _context = self.tokio.enter();
        quinn::TokioRuntime.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        if self.has_endpoint.swap(true, Ordering::Relaxed) {
            self.tokio.spawn(batching::after_ready_tasks(future));
        } else {
            self.tokio.spawn(future);
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _context = self.tokio.enter();
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> std::time::Instant {
        quinn::TokioRuntime.now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_dropped_and_never_runs_if_no_thread_can_be_spawned() {
        let held = Arc::new(());
        let mut stored = None;
        let work = held.clone();
        let run = Box::new(move || panic!("{work:?} ran although spawning failed"));
        let is_spawned = try_spawn(run, |run| {
            stored = Some(run);
            panic!("no thread");
        });
        assert!(!is_spawned);
        assert_eq!(Arc::strong_count(&held), 1);
        stored.unwrap()();
    }
}
