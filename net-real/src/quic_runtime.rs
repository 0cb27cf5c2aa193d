//! The runtime of production: QUIC, the machine's clocks and randomness, and tokio's tasks.

use std::future::Future;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::pin::Pin;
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
use smalti_consensus::StorageError;
use smalti_core::discovery::HostAddr;
use smalti_core::monitoring::Metrics;
use smalti_core::network::{Backend, DefaultBackend, Provides};
use smalti_core::runtime::{
    BindError, BlockingWork, BoxFuture, Clock, DhtKeys, Disk, Endpoint, EndpointConfig, Entropy,
    LocalDiscovery, OpenStore, Presence, Spawner, Stores, Transport, run_blocking,
};
use smalti_discovery::PeerEntry;
use tokio::runtime::Handle;

#[cfg(feature = "dht")]
use crate::directory::Directory;
#[cfg(feature = "prometheus")]
use crate::metrics_server;
#[cfg(feature = "mdns")]
use crate::nearby::Mdns;
use crate::storage::{OsDisk, open_directory};
use crate::transport::interfaces::interface_addresses;
use crate::transport::{EndpointParts, QuicEndpoint, Tuning, socket};

/// Runs a node on this machine: over QUIC, on a tokio runtime of either kind, with its data directory in the
/// file system.
///
/// Each node has its own, because a node's clock starts with it.
#[derive(Clone, Debug)]
pub struct QuicRuntime {
    tokio: Handle,
    started: tokio::time::Instant,
    tuning: Tuning,
    between: Between,
    /// The nodes of the public directory to begin with, where not those that everybody knows.
    #[cfg(feature = "dht")]
    dht_nodes: Option<Vec<String>>,
}

/// Puts something between a node and its socket.
#[derive(Clone)]
struct Between(Arc<dyn Fn(AnySocket) -> AnySocket + Send + Sync>);

type AnySocket = Arc<dyn AsyncUdpSocket>;

impl fmt::Debug for Between {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Between(..)")
    }
}

impl QuicRuntime {
    /// A runtime on the tokio runtime that the caller runs on.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it can panic")]
    pub fn new() -> Self {
        Self::on(Handle::current())
    }

    /// A runtime on the tokio runtime of `tokio`, whose time and I/O drivers must be enabled.
    #[must_use]
    pub fn on(tokio: Handle) -> Self {
        Self {
            tokio,
            started: tokio::time::Instant::now(),
            tuning: Tuning::default(),
            between: Between(Arc::new(|socket| socket)),
            #[cfg(feature = "dht")]
            dht_nodes: None,
        }
    }

    /// The same with something between each node that is started from now on and its socket, such as the router that a test makes up.
    #[must_use]
    pub fn with_socket(
        self,
        between: impl Fn(AnySocket) -> AnySocket + Send + Sync + 'static,
    ) -> Self {
        let between = Between(Arc::new(between));
        Self { between, ..self }
    }

    /// The same with other limits and timeouts for the endpoints that it binds from now on.
    #[must_use]
    pub fn with_tuning(self, tuning: Tuning) -> Self {
        Self { tuning, ..self }
    }

    /// The same with another directory in the place of `BitTorrent`'s, reached by these nodes (`IP:PORT`), for [`with_dht`](smalti_core::NetworkBuilder::with_dht). For tests.
    #[cfg(feature = "dht")]
    #[must_use]
    pub fn with_dht_nodes(self, nodes: impl IntoIterator<Item = String>) -> Self {
        let dht_nodes = Some(nodes.into_iter().collect());
        Self { dht_nodes, ..self }
    }

    /// Binds an endpoint, as [`Transport::bind`] does, and gives it with its own type.
    ///
    /// # Errors
    /// [`BindError`] where no address can be bound.
    pub fn bind_quic(&self, config: EndpointConfig) -> Result<Arc<QuicEndpoint>, BindError> {
        let socket = self.bind_socket(config.addresses)?;
        let runtime = Arc::new(QuinnRuntime(self.tokio.clone()));
        let socket = quinn::Runtime::wrap_udp_socket(&*runtime, socket)
            .map_err(|error| BindError::Configuration(error.to_string().into()))?;
        let parts = EndpointParts {
            crypto: Arc::new(crypto_provider()),
            time: Arc::new(DefaultTimeProvider),
            socket: (self.between.0)(socket),
            runtime,
            interfaces: Arc::new(interface_addresses),
            tuning: self.tuning.clone(),
        };
        QuicEndpoint::new(parts, &config.secret_key, config.protocols)
    }

    /// The first of `addresses` that can be bound; all interfaces where none is given.
    fn bind_socket(&self, addresses: Vec<SocketAddr>) -> Result<UdpSocket, BindError> {
        let addresses = if addresses.is_empty() {
            vec![
                SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
                // Machines without IPv6 exist.
                SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            ]
        } else {
            addresses
        };
        let mut failure = BindError::Configuration("no address to listen on".into());
        for address in addresses {
            match socket::bind(address, self.tuning.socket_buffer_len) {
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

    /// Reads the kernel's host name on Linux, and `COMPUTERNAME` or `HOSTNAME` on other systems.
    fn host_name(&self) -> Option<String> {
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname")
            .or_else(|_| std::env::var("COMPUTERNAME"))
            .or_else(|_| std::env::var("HOSTNAME"));
        Some(name.ok()?.trim().to_owned())
    }

    fn record_name(&self, entry: &PeerEntry) {
        if let Some(name) = entry.name() {
            record_node_name(*entry.id(), name, entry.started_at());
        }
    }

    fn resolve(&self, host: HostAddr) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        // On the node's own tokio runtime, whatever polls: it needs a thread for the system's resolver, which blocks.
        let resolving = self.tokio.spawn(async move {
            let found = tokio::net::lookup_host((host.name(), host.port())).await?;
            Ok(found.collect())
        });
        Box::pin(async { resolving.await.unwrap_or_else(|ended| Err(ended.into())) })
    }

    #[cfg(feature = "mdns")]
    fn search_mdns(&self, presence: Presence) -> io::Result<Box<dyn LocalDiscovery>> {
        Ok(Box::new(Mdns::start(&presence)?))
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
        let directory = Directory::start(&self.tokio, nodes, presence, &keys);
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

impl Clock for QuicRuntime {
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
    /// Where the operating system gives no randomness: nothing secure can go on then.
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
        if !hand_over(Box::new(run), spawn) {
            tracing::error!(task = name, "failed to start a blocking task");
        }
    }
}

impl Stores for QuicRuntime {
    fn open_store(
        &self,
        directory: PathBuf,
        network: NetworkId,
        given: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        let opening = run_blocking(self, "open the store", move || {
            open_store(directory, &network, given.as_ref())
        });
        Box::pin(async move {
            opening.await.unwrap_or_else(|| {
                Err(StorageError::Disk {
                    doing: "opening the store",
                    cause: "the code that opens it has panicked".to_owned(),
                })
            })
        })
    }
}

type Run = Box<dyn FnOnce() + Send>;

/// Gives `run` to `spawn`. Where no thread can be had tokio panics, and keeps what it was given: then `run` is dropped, so that
/// those who wait for it learn that it never comes to its end.
fn hand_over(run: Run, spawn: impl FnOnce(Run)) -> bool {
    let slot = Arc::new(Mutex::new(Some(run)));
    let take = |slot: &Mutex<Option<Run>>| slot.lock().ignore_poison().take();
    let given = slot.clone();
    let run = Box::new(move || {
        if let Some(run) = take(&given) {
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
    given: Option<&SecretKey>,
) -> Result<OpenStore, StorageError> {
    let disk: Arc<dyn Disk> = Arc::new(OsDisk::open(directory)?);
    let fresh = || SecretKey::from_bytes(random_bytes());
    open_directory(&disk, network, given, fresh)
}

/// 32 bytes from the operating system.
pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    ring::rand::SystemRandom::new()
        .fill(&mut bytes)
        .expect("the operating system has randomness");
    bytes
}

/// ring's cryptography, reduced to what two nodes of ours use with each other. AES goes first, which
/// processors compute; where one does not, ChaCha20 is offered.
#[allow(
    deprecated,
    reason = "later versions of rustls advise against it, since it lacks key exchanges that withstand quantum computers; ours is given"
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

/// Quinn's runtime on a given tokio runtime, so that a node may also be used from threads outside of it.
#[derive(Debug)]
struct QuinnRuntime(Handle);

impl quinn::Runtime for QuinnRuntime {
    fn new_timer(&self, deadline: std::time::Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _context = self.0.enter();
        quinn::TokioRuntime.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _context = self.0.enter();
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
    fn work_for_which_there_is_no_thread_is_dropped_and_not_done_later() {
        let (held, mut kept) = (Arc::new(()), None);
        let work = held.clone();
        let run = Box::new(move || panic!("{work:?} is done after all"));
        let is_spawned = hand_over(run, |run| {
            kept = Some(run);
            panic!("no thread");
        });
        assert!(!is_spawned);
        assert_eq!(Arc::strong_count(&held), 1);
        kept.unwrap()();
    }
}
