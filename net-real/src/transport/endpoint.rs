//! Construction, addresses and shutdown of a QUIC endpoint.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use quinn::{ConnectionId, ConnectionIdGenerator};
use rustls::crypto::{CryptoProvider, SecureRandom};
use rustls::time_provider::TimeProvider;
use smalti_base::id::{Digest, PeerId, SecretKey};
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_core::runtime::flow_control::WindowBudget;
use smalti_core::runtime::limits::CLOSE_WAIT_MAX;
use smalti_core::runtime::{BindError, BoxFuture, Connection, DialError, Endpoint, RelayPaths};
use smalti_discovery::paths::is_synthetic;

use super::accept::Acceptor;
use super::dial;
use super::error::var_int;
use super::identity::{certified_key, pinned_name};
use super::interfaces::reachable;
use super::paths::PathSocket;
use super::settings::{PeerLocation, Settings, UDP_PAYLOAD_LEN_MAX};
use super::socket::SharedSocket;
use super::tls::{ConfigurationError, Tls};

/// The length of a connection id, in bytes. Eight bytes avoid collisions and add little to each
/// packet.
const CONNECTION_ID_LEN: usize = 8;

/// The interval at which the interfaces are polled if the socket is bound to all of them. A poll
/// takes about 50 microseconds.
const INTERFACE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The dependencies of a [`QuicEndpoint`] on its environment.
pub struct EndpointParts {
    /// The ciphers, key exchange and signature algorithms.
    ///
    /// Its `secure_random` is the source of all randomness, including connection ids, tokens and
    /// the order of transport parameters.
    pub crypto: Arc<CryptoProvider>,
    /// The wall clock, which determines when address validation tokens expire.
    pub time: Arc<dyn TimeProvider>,
    /// Timers, tasks, and the monotonic clock of the protocol.
    pub runtime: Arc<dyn quinn::Runtime>,
    /// The bound socket.
    pub socket: Arc<dyn quinn::AsyncUdpSocket>,
    /// Returns the addresses of the host's interfaces. Called only if the socket is bound to all
    /// interfaces.
    pub interfaces: Arc<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
    /// Limits and timeouts.
    pub settings: Settings,
}

impl fmt::Debug for EndpointParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EndpointParts")
            .field("socket", &self.socket)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// A QUIC endpoint, which listens and dials on one socket for all protocols.
pub struct QuicEndpoint {
    /// `None` once the endpoint is closed. The socket is freed when its last reference is dropped.
    quinn: Mutex<Option<quinn::Endpoint>>,
    pub(super) socket: Arc<SharedSocket>,
    /// The layer beneath `socket` that routes packets over relayed and hole-punched paths. `socket`
    /// holds the strong reference while the endpoint is open.
    paths: Weak<PathSocket>,
    pub(super) runtime: Arc<dyn quinn::Runtime>,
    pub(super) interfaces: Arc<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
    pub(super) watch: Mutex<AddressWatch>,
    pub(super) settings: Settings,
    pub(super) window_budget: WindowBudget,
    pub(super) tls: Tls,
    /// The transport settings, keyed by the peer's location and by whether the connection is
    /// restricted until the peer is admitted.
    transports: BTreeMap<(PeerLocation, bool), Arc<quinn::TransportConfig>>,
    /// The server settings, with the same keys as `transports`. Empty if the endpoint only dials.
    servers: BTreeMap<(PeerLocation, bool), Arc<quinn::ServerConfig>>,
    requires_admission: AtomicBool,
    /// The client settings of each protocol that has been dialled.
    clients: Mutex<BTreeMap<Alpn, quinn::ClientConfig>>,
    pub(super) protocols: Vec<Alpn>,
    acceptor: Acceptor,
    /// The code with which the endpoint was closed.
    pub(super) close_code: Arc<OnceLock<CloseCode>>,
    /// Set on close to open the congestion windows of all connections.
    closes: Arc<AtomicBool>,
    /// Held while closing, so that a second call waits for the first.
    closing: tokio::sync::Mutex<()>,
}

/// The state of [`Endpoint::addresses_changed`], stored here so that a cancelled wait misses no
/// change.
#[derive(Debug)]
pub(super) struct AddressWatch {
    known: Vec<SocketAddr>,
    pub(super) next_poll: Instant,
}

impl QuicEndpoint {
    /// Creates an endpoint that authenticates with `secret_key` and accepts connections for
    /// `protocols`.
    ///
    /// If `protocols` is empty, the endpoint only dials.
    ///
    /// # Errors
    /// Returns [`BindError::Configuration`] if the parts are unusable, for example because the
    /// crypto provider lacks a required algorithm or a [`Settings`] value is out of range.
    pub fn new(
        parts: EndpointParts,
        secret_key: &SecretKey,
        protocols: Vec<Alpn>,
    ) -> Result<Arc<Self>, BindError> {
        Self::assemble(parts, secret_key, protocols)
            .map_err(|error| BindError::Configuration(error.to_string().into()))
    }

    fn assemble(
        parts: EndpointParts,
        secret_key: &SecretKey,
        protocols: Vec<Alpn>,
    ) -> Result<Arc<Self>, ConfigurationError> {
        let closes = Arc::new(AtomicBool::new(false));
        let mut transports = BTreeMap::new();
        for location in PeerLocation::ALL {
            for is_restricted in [false, true] {
                let transport = parts
                    .settings
                    .transport(location, is_restricted, closes.clone());
                transports.insert((location, is_restricted), transport?);
            }
        }
        let tls = Tls {
            key: certified_key(&parts.crypto, secret_key)?,
            crypto: parts.crypto,
            time: parts.time,
        };
        let server = if protocols.is_empty() {
            None
        } else {
            let mut token_key = [0; 64];
            fill(tls.crypto.secure_random, &mut token_key);
            let token_key = ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, &[]).extract(&token_key);
            let mut server = quinn::ServerConfig::new(tls.server(&protocols)?, Arc::new(token_key));
            server
                .transport_config(transports[&(PeerLocation::Local, false)].clone())
                .time_source(Arc::new(TokenClock(tls.time.clone())))
                .max_incoming(super::accept::INCOMING_MAX)
                .incoming_buffer_size(super::accept::INCOMING_BYTES_MAX)
                // A client whose address changes keeps its connections.
                .migration(true);
            Some(server)
        };
        let mut servers = BTreeMap::new();
        for (location, transport) in &transports {
            if let Some(mut server) = server.clone() {
                server.transport_config(transport.clone());
                servers.insert(*location, Arc::new(server));
            }
        }
        let paths = PathSocket::new(parts.socket, &parts.runtime, tls.crypto.secure_random)?;
        let socket = SharedSocket::new(paths.clone())?;
        let quinn = quinn::Endpoint::new_with_abstract_socket(
            endpoint_config(&tls, secret_key)?,
            server,
            socket.clone(),
            parts.runtime.clone(),
        )?;
        let bound = socket_address(&socket);
        Ok(Arc::new(Self {
            quinn: Mutex::new(Some(quinn)),
            watch: Mutex::new(AddressWatch {
                known: reachable(bound, &interfaces_of(bound, &parts.interfaces), &[]),
                next_poll: parts.runtime.now() + INTERFACE_POLL_INTERVAL,
            }),
            socket,
            paths: Arc::downgrade(&paths),
            runtime: parts.runtime,
            interfaces: parts.interfaces,
            window_budget: WindowBudget::new(
                parts.settings.tuning.window_budget,
                parts.settings.stream_window.into(),
            ),
            settings: parts.settings,
            tls,
            transports,
            servers,
            requires_admission: AtomicBool::new(false),
            clients: Mutex::default(),
            protocols,
            acceptor: Acceptor::default(),
            close_code: Arc::default(),
            closes,
            closing: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns the underlying quinn endpoint, or `None` if this endpoint is closed.
    ///
    /// This is intended for benchmarks against raw quinn. The socket stays open while the returned
    /// value is held.
    #[must_use]
    pub fn quinn(&self) -> Option<quinn::Endpoint> {
        lock(&self.quinn).clone()
    }

    /// Starts a raw quinn connection with this endpoint's settings, for benchmarks.
    ///
    /// # Errors
    /// Fails if quinn cannot start the attempt, or if this endpoint is closed.
    pub fn connect_quinn(
        &self,
        peer: PeerId,
        address: SocketAddr,
        protocol: Alpn,
    ) -> Result<quinn::Connecting, quinn::ConnectError> {
        let quinn = self.quinn().ok_or(quinn::ConnectError::EndpointStopping)?;
        let client = self
            .client(protocol)
            .map_err(|_| quinn::ConnectError::NoDefaultClientConfig)?;
        self.connect(&quinn, &client, address, &pinned_name(Some(peer)))
    }

    /// Starts a connection using `client` and the MTU limit for `address`.
    pub(super) fn connect(
        &self,
        quinn: &quinn::Endpoint,
        client: &quinn::ClientConfig,
        address: SocketAddr,
        name: &str,
    ) -> Result<quinn::Connecting, quinn::ConnectError> {
        let mut client = client.clone();
        client.transport_config(self.transports[&self.settings_for(address)].clone());
        quinn.connect_with(client, address, name)
    }

    /// Accepts a dialer, using the MTU limit for its address.
    pub(super) fn accept_incoming(
        &self,
        incoming: quinn::Incoming,
    ) -> Result<quinn::Connecting, quinn::ConnectionError> {
        match self
            .servers
            .get(&self.settings_for(incoming.remote_address()))
        {
            Some(server) => incoming.accept_with(server.clone()),
            None => incoming.accept(),
        }
    }

    /// Returns the key of the transport settings for a peer at `address`.
    fn settings_for(&self, address: SocketAddr) -> (PeerLocation, bool) {
        (self.location_of(address), self.is_restricted())
    }

    /// Returns whether new connections are restricted until their admission.
    pub(super) fn is_restricted(&self) -> bool {
        self.requires_admission.load(Ordering::Relaxed)
    }

    /// Classifies `address`. The operating system routes packets to any of the host's own addresses
    /// over loopback.
    fn location_of(&self, address: SocketAddr) -> PeerLocation {
        if is_synthetic(&address) {
            return PeerLocation::Relayed;
        }
        let ip = address.ip().to_canonical();
        let is_local_address = || lock(&self.watch).known.iter().any(|own| own.ip() == ip);
        if ip.is_loopback() || is_local_address() {
            PeerLocation::Local
        } else {
            PeerLocation::Remote
        }
    }

    /// Returns the client settings for `protocol`.
    pub(super) fn client(&self, protocol: Alpn) -> Result<quinn::ClientConfig, ConfigurationError> {
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(&protocol) {
            return Ok(client.clone());
        }
        let mut client = quinn::ClientConfig::new(self.tls.client(protocol)?);
        let random = self.tls.crypto.secure_random;
        client.initial_dst_cid_provider(Arc::new(move || connection_id(random)));
        clients.insert(protocol, client.clone());
        Ok(client)
    }

    /// Completes after `duration` on the endpoint's clock.
    pub(super) fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        self.sleep_until(self.runtime.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Send + 'static {
        let mut timer: Pin<Box<dyn quinn::AsyncTimer>> = self.runtime.new_timer(deadline);
        std::future::poll_fn(move |cx| timer.as_mut().poll(cx))
    }

    /// Updates the known addresses, and returns whether they changed.
    fn refresh_addresses(&self) -> bool {
        let addresses = self.addresses();
        let mut watch = lock(&self.watch);
        watch.next_poll = self.runtime.now() + INTERFACE_POLL_INTERVAL;
        if watch.known == addresses {
            return false;
        }
        tracing::debug!(?addresses, "local addresses changed");
        watch.known = addresses;
        true
    }
}

impl fmt::Debug for QuicEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicEndpoint")
            .field("socket", &self.socket)
            .field("protocols", &self.protocols)
            .finish_non_exhaustive()
    }
}

impl Endpoint for QuicEndpoint {
    fn addresses(&self) -> Vec<SocketAddr> {
        let bound = socket_address(&self.socket);
        let interfaces = interfaces_of(bound, &self.interfaces);
        self.socket.retain_interfaces(&interfaces);
        reachable(bound, &interfaces, &self.socket.in_use())
    }

    fn primary_address(&self) -> Option<SocketAddr> {
        let bound = socket_address(&self.socket);
        let interfaces = interfaces_of(bound, &self.interfaces);
        reachable(bound, &interfaces, &[]).first().copied()
    }

    fn addresses_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if !socket_address(&self.socket).ip().is_unspecified() {
                return std::future::pending().await;
            }
            loop {
                let next_poll = lock(&self.watch).next_poll;
                smalti_core::select! {
                    () = self.socket.in_use_changed.notified() => (),
                    () = self.sleep_until(next_poll) => (),
                }
                if self.refresh_addresses() {
                    return;
                }
            }
        })
    }

    fn dial(
        &self,
        peer: Option<PeerId>,
        addresses: Vec<SocketAddr>,
        protocol: Alpn,
    ) -> BoxFuture<'_, Result<Arc<dyn Connection>, DialError>> {
        Box::pin(dial::dial(self, peer, addresses, protocol))
    }

    fn require_admission(&self) {
        self.requires_admission.store(true, Ordering::Relaxed);
    }

    fn evicted_handshakes(&self) -> u64 {
        self.acceptor.evicted()
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        Box::pin(self.acceptor.next(self))
    }

    fn relay_paths(&self) -> Option<Arc<dyn RelayPaths>> {
        let paths = self.paths.upgrade()?;
        Some(paths)
    }

    fn close(&self, code: CloseCode) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _closing = self.closing.lock().await;
            let Some(quinn) = lock(&self.quinn).take() else {
                return;
            };
            // Releases the socket even if this future is cancelled while it waits.
            let _release = ReleaseOnDrop(&self.socket);
            let _ = self.close_code.set(code);
            self.closes.store(true, Ordering::Relaxed);
            quinn.close(var_int(code), b"");
            smalti_core::select! {
                () = quinn.wait_idle() => (),
                () = self.sleep(CLOSE_WAIT_MAX) => (),
            }
        })
    }
}

/// Releases the socket when dropped.
struct ReleaseOnDrop<'a>(&'a SharedSocket);

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

fn socket_address(socket: &SharedSocket) -> SocketAddr {
    use quinn::AsyncUdpSocket;
    socket
        .local_addr()
        .expect("a shared socket keeps its address")
}

fn interfaces_of(
    bound: SocketAddr,
    interfaces: &Arc<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
) -> Vec<IpAddr> {
    if bound.ip().is_unspecified() {
        interfaces()
    } else {
        Vec::new()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

fn endpoint_config(
    tls: &Tls,
    secret_key: &SecretKey,
) -> Result<quinn::EndpointConfig, quinn::ConfigError> {
    // The stateless reset key is derived from the node's identity, so a restarted node can reset
    // the connections of its previous run. Its peers then detect the restart immediately instead of
    // at the idle timeout.
    let reset_key = Digest::of("quic stateless reset", &[secret_key.as_bytes()]);
    let reset_key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, reset_key.as_bytes());
    let random = tls.crypto.secure_random;
    let mut seed = [0; 32];
    fill(random, &mut seed);
    let mut config = quinn::EndpointConfig::new(Arc::new(reset_key));
    config
        .rng_seed(Some(seed))
        .cid_generator(move || Box::new(ConnectionIds(random)))
        // Do not randomize QUIC's fixed bit, because it distinguishes QUIC packets from the packets
        // of relayed paths.
        .grease_quic_bit(false)
        .max_udp_payload_size(UDP_PAYLOAD_LEN_MAX)?;
    Ok(config)
}

/// Fills `bytes` with random data.
///
/// # Panics
/// Panics if the random number generator fails, because the node cannot continue securely.
fn fill(random: &dyn SecureRandom, bytes: &mut [u8]) {
    random
        .fill(bytes)
        .expect("the operating system provides randomness");
}

fn connection_id(random: &dyn SecureRandom) -> ConnectionId {
    let mut bytes = [0; CONNECTION_ID_LEN];
    fill(random, &mut bytes);
    ConnectionId::new(&bytes)
}

/// Generates connection ids using the crypto provider. Quinn's own generators use the operating
/// system directly.
struct ConnectionIds(&'static dyn SecureRandom);

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        connection_id(self.0)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The wall clock for address validation tokens.
struct TokenClock(Arc<dyn TimeProvider>);

impl quinn::TimeSource for TokenClock {
    fn now(&self) -> SystemTime {
        let seconds = self.0.current_time().map_or(0, |time| time.as_secs());
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }
}
