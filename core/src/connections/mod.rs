//! The connection pool, which has one connection per peer and protocol.
//!
//! A connection is dialled on first use, shared while in use, and closed when idle. No protocol
//! receives data from a peer until the handshake has admitted that peer.

mod address_book;
mod error;
pub(crate) mod framed;
mod guard;
mod handshake;
pub(crate) mod link;
mod liveness;
mod lookups;
mod loopback;
mod names;
mod pool;
mod refusals;
mod relay_fallback;
mod requests;
pub(crate) mod scope;
mod serving;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

pub(crate) use address_book::{ADDRESSES_PER_PEER_MAX, AddressBook};
pub use error::LinkError;
pub(crate) use error::describe_attempt;
pub(crate) use guard::ConnectionGuard;
pub(crate) use handshake::LocalIdentity;
use handshake::PeerHello;
pub(crate) use liveness::{Liveness, PeerWatch, Suspects};
use lookups::NameLookups;
use loopback::Loopback;
use pool::{Acquired, ConnectionPool, DialResult, SlotKey};
pub use refusals::RefusalReason;
pub use relay_fallback::PeerPath;
pub(crate) use relay_fallback::RelayRequest;
use requests::Limits;
pub(crate) use requests::Permit;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{
    Alpn, ChannelBinding, CloseCode, HELLO_TIMEOUT, HelloError, HostAddr, PeerAddr,
};
use smalti_consensus::clients::CLIENTS_ALPN;
use smalti_discovery::BootstrapPeer;
use smalti_discovery::Catalog;
use smalti_discovery::connections::SlotInput;
use smalti_discovery::paths::is_synthetic;
use smalti_discovery::relays::RelayUsage;
use smalti_messaging::functions::FUNCTIONS_ALPN;
use smalti_messaging::streams::STREAMS_ALPN;
use tokio::sync::mpsc;
use tracing::Instrument;

use crate::connections::link::{Access, Link, Protocol};
use crate::runtime::{BiStream, Budget, Connection, Endpoint, SourceIp};
use crate::task::Tasks;
use crate::watch;

/// The maximum number of attempts per caller if connections close immediately after admission.
const ATTEMPTS_MAX: usize = 3;

/// The maximum number of incoming streams that wait for a protocol to accept them. A full queue
/// applies backpressure to peers.
const INCOMING_STREAMS_MAX: usize = 64;

/// The number of handshakes by which a subscriber can lag before it misses one.
const HANDSHAKES_MAX: usize = 64;

/// A shared handle to the node's connection pool.
#[derive(Clone)]
pub(crate) struct Connections(Arc<ConnectionsShared>);

struct ConnectionsShared {
    tasks: Tasks,
    endpoint: Arc<dyn Endpoint>,
    /// The addresses that replace those of the endpoint, if any.
    advertised: Vec<SocketAddr>,
    local: LocalIdentity,
    addresses: AddressBook,
    lookups: NameLookups,
    liveness: Liveness,
    pool: Arc<ConnectionPool>,
    relays: Mutex<RelayUsage>,
    protocols: Protocols,
    relay_requests: mpsc::UnboundedSender<RelayRequest>,
    /// Announces each peer that has completed a handshake.
    handshakes: tokio::sync::broadcast::Sender<PeerId>,
}

/// A stream that a peer has opened.
pub(crate) struct IncomingStream {
    guard: ConnectionGuard,
    stream: BiStream,
}

/// A listener for the links that peers open with protocol `P`.
pub(crate) struct Listener<P> {
    incoming: mpsc::Receiver<IncomingStream>,
    limits: Limits,
    protocol: std::marker::PhantomData<fn() -> P>,
}

impl<P: Protocol> Listener<P> {
    /// Returns the next link, or `None` once the node shuts down. Cancel safe.
    ///
    /// The caller must bound the number of links per peer. Protocols that open a link for each
    /// request use [`serve`](Self::serve) instead.
    pub(crate) async fn accept(&mut self) -> Option<Link<P>> {
        let IncomingStream { guard, stream } = self.incoming.recv().await?;
        Some(Link::new(guard, stream))
    }
}

/// The protocols that a node accepts, which are registered before its endpoint is bound.
#[derive(Default)]
pub(crate) struct Protocols {
    listeners: BTreeMap<Alpn, (Access, mpsc::Sender<IncomingStream>)>,
    limits: Limits,
}

impl Protocols {
    /// Registers protocol `P`. Panics if it is already registered.
    pub(crate) fn listen<P: Protocol>(&mut self) -> Listener<P> {
        let (sender, incoming) = mpsc::channel(INCOMING_STREAMS_MAX);
        let previous = self.listeners.insert(P::ALPN, (P::ACCESS, sender));
        assert!(
            previous.is_none(),
            "protocol {} is registered twice",
            P::ALPN
        );
        Listener {
            incoming,
            limits: self.limits.clone(),
            protocol: std::marker::PhantomData,
        }
    }

    pub(crate) fn names(&self) -> Vec<Alpn> {
        self.listeners.keys().copied().collect()
    }
}

impl Connections {
    /// Starts accepting connections on `endpoint`.
    pub(crate) fn start(
        tasks: Tasks,
        endpoint: Arc<dyn Endpoint>,
        advertised: Vec<SocketAddr>,
        local: LocalIdentity,
        protocols: Protocols,
        relay_requests: mpsc::UnboundedSender<RelayRequest>,
        heartbeat_interval: Duration,
    ) -> Self {
        endpoint.require_admission();
        let connections = Self(Arc::new(ConnectionsShared {
            liveness: Liveness::start(&tasks, local.peer, heartbeat_interval),
            pool: ConnectionPool::new(tasks.clone(), local.peer),
            tasks,
            endpoint,
            advertised,
            local,
            addresses: AddressBook::default(),
            lookups: NameLookups::default(),
            relays: Mutex::default(),
            protocols,
            relay_requests,
            handshakes: tokio::sync::broadcast::channel(HANDSHAKES_MAX).0,
        }));
        connections
            .tasks()
            .spawn("accept connections", connections.clone().accept());
        connections
    }

    pub(crate) fn addresses(&self) -> &AddressBook {
        &self.0.addresses
    }

    /// Returns the addresses at which other nodes dial this node.
    pub(crate) fn local_addresses(&self) -> Vec<SocketAddr> {
        if self.0.advertised.is_empty() {
            self.0.endpoint.addresses()
        } else {
            self.0.advertised.clone()
        }
    }

    /// Returns `peer` with the addresses and host names at which this node dials it directly.
    pub(crate) fn dialled_addr(&self, peer: PeerId) -> PeerAddr {
        let known = self.0.addresses.addresses(peer).into_iter();
        let mut dialled = PeerAddr::new(peer, known.filter(|it| !is_synthetic(it)));
        dialled.hosts = self.0.addresses.hosts(peer);
        dialled
    }

    /// Returns a receiver of the peers that complete a handshake from now on.
    pub(crate) fn handshakes(&self) -> tokio::sync::broadcast::Receiver<PeerId> {
        self.0.handshakes.subscribe()
    }

    /// Returns the failure detector.
    pub(crate) fn liveness(&self) -> &Liveness {
        &self.0.liveness
    }

    /// Returns the number of protocol violations by peers since the node started.
    pub(crate) fn violations(&self) -> u64 {
        self.0.pool.violations.load(Ordering::Relaxed)
    }

    /// Returns the number of refused connections and requests since the node's start.
    pub(crate) fn refusals(&self) -> BTreeMap<RefusalReason, u64> {
        let mut counts = self.0.protocols.limits.refusals.counts();
        *counts.entry(RefusalReason::ConnectionEvicted).or_default() +=
            self.0.endpoint.evicted_handshakes();
        counts
    }

    /// Returns the protocols that the node accepts, with the access rule of each.
    pub(crate) fn protocols(&self) -> BTreeMap<Alpn, Access> {
        let listeners = self.0.protocols.listeners.iter();
        listeners.map(|(name, it)| (*name, it.0)).collect()
    }

    /// Opens a link of protocol `P` to `peer`, and dials the peer if there is no connection.
    ///
    /// Cancel safe. A dial in progress continues for other callers.
    pub(crate) async fn open<P: Protocol>(&self, peer: PeerId) -> Result<Link<P>, LinkError> {
        self.guard(peer, P::ALPN).await?.open().await
    }

    /// Dials the addresses of `at`, and returns the id and address of the node that responds. That
    /// node may be this one.
    ///
    /// Only the network secret authenticates the responder, so this fails if the network has no
    /// secret.
    pub(crate) async fn identify(
        &self,
        at: &BootstrapPeer,
        protocol: Alpn,
    ) -> Result<PeerAddr, LinkError> {
        if !self.has_secret() {
            return Err(LinkError::Unauthenticated);
        }
        let addresses = at.addresses.clone();
        let connection = self.connect(None, addresses, &at.hosts, protocol).await?;
        let peer = connection.peer();
        let found = PeerAddr::new(peer, [connection.remote_address()]);
        if peer == self.0.local.peer {
            connection.close(CloseCode::CANCELLED, "a node has dialled itself");
        } else {
            self.admit(connection).await?;
            self.addresses().learn(&at.with_id(peer));
        }
        Ok(found)
    }

    /// Returns this node's incarnation.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.0.local.incarnation
    }

    /// Returns whether the network has a secret.
    pub(crate) fn has_secret(&self) -> bool {
        !self.0.local.secrets.is_empty()
    }

    /// Returns whether `peer` has probably failed, because its announcement is overdue and there is
    /// no connection to it.
    pub(crate) fn is_stale(&self, catalog: &Catalog, now: Instant, peer: &PeerId) -> bool {
        catalog.is_overdue(now, peer) && !self.liveness().is_connected(peer)
    }

    /// Returns whether `peer` is this node, or has completed a handshake with it. Any other peer
    /// may not exist, because every member can announce catalog entries.
    pub(crate) fn is_reached(&self, peer: &PeerId) -> bool {
        *peer == self.0.local.peer
            || self.0.addresses.is_observed(peer)
            || self.liveness().is_connected(peer)
    }

    /// Waits until `peer` [is reached](Self::is_reached), without dialling it. Cancel safe.
    pub(crate) async fn reached(&self, peer: PeerId) {
        let is_reached = || self.is_reached(&peer).then_some(());
        self.0.addresses.wait_for(peer, is_reached).await;
    }

    /// Returns the lowest smoothed round-trip time of the open connections to `peer`.
    pub(crate) fn rtt(&self, peer: PeerId) -> Option<Duration> {
        let connections = self.0.pool.current(|it| it == peer);
        connections.iter().map(|it| it.rtt()).min()
    }

    /// Returns a guard for the connection to `peer` for `protocol`, and dials the peer if there is
    /// no connection.
    pub(crate) async fn guard(
        &self,
        peer: PeerId,
        protocol: Alpn,
    ) -> Result<ConnectionGuard, LinkError> {
        let key = SlotKey { peer, protocol };
        if peer == self.0.local.peer
            && ![STREAMS_ALPN, FUNCTIONS_ALPN, CLIENTS_ALPN].contains(&protocol)
        {
            return Err(LinkError::LocalPeer);
        }
        for _ in 0..ATTEMPTS_MAX {
            let mut dialing = match self.0.pool.acquire(key)? {
                Acquired::Guard(guard) => return Ok(guard),
                Acquired::Wait(dialing) => dialing,
                Acquired::Dial(outcome) => {
                    let dialing = outcome.subscribe();
                    if peer == self.0.local.peer {
                        self.connect_to_self(protocol);
                        self.end_dial(key, &outcome, Ok(()));
                    } else {
                        self.tasks().spawn("dial", self.clone().dial(key, outcome));
                    }
                    dialing
                }
            };
            // The sender is dropped without a result only if the node is shutting down.
            let Ok(outcome) = dialing.wait_for(Option::is_some).await else {
                return Err(LinkError::ShuttingDown);
            };
            if let Some(Err(error)) = &*outcome {
                return Err(error.clone());
            }
        }
        Err(LinkError::Unstable { peer })
    }

    /// Creates the connection of this node to itself, for streams, functions and group events.
    fn connect_to_self(&self, protocol: Alpn) {
        let LocalIdentity {
            peer,
            incarnation,
            wire_version,
            ..
        } = self.0.local;
        // The connection has no keys, and its proofs never leave the process.
        let binding = ChannelBinding {
            local: peer,
            peer,
            exporter: [0; 32],
        };
        let hello = PeerHello {
            incarnation,
            binding,
            wire_version,
        };
        self.install(Arc::new(Loopback::new(peer, protocol)), hello);
    }

    /// Closes the connections to peers if this node has just been paused for so long that the peers
    /// have closed them.
    pub(crate) fn notice_pause(&self) {
        self.0.pool.notice_pause();
    }

    /// Sends `GOAWAY` on the connections for calls, and waits until every call of a peer has been
    /// answered. No such connection can be opened afterwards.
    pub(crate) async fn drain_calls(&self) {
        self.0.pool.drain().await;
    }

    /// Closes all connections with `code` and releases the socket.
    pub(crate) async fn close(&self, code: CloseCode) {
        self.0.endpoint.close(code).await;
    }

    fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    fn relays(&self) -> MutexGuard<'_, RelayUsage> {
        self.0.relays.lock().ignore_poison()
    }

    async fn dial(self, key: SlotKey, outcome: watch::Sender<DialResult>) {
        let SlotKey { peer, protocol } = key;
        let span = tracing::debug_span!("connect", peer = %peer.short(), %protocol);
        let result = self.dial_and_admit(peer, protocol).instrument(span).await;
        if let Err(error) = &result {
            tracing::debug!(peer = %peer.short(), %protocol, %error, "dial failed");
        }
        self.end_dial(key, &outcome, result);
    }

    fn end_dial(
        &self,
        key: SlotKey,
        outcome: &watch::Sender<DialResult>,
        result: Result<(), LinkError>,
    ) {
        self.0.pool.handle(key, SlotInput::DialEnded);
        outcome.send_replace(Some(result));
    }

    async fn dial_and_admit(&self, peer: PeerId, protocol: Alpn) -> Result<(), LinkError> {
        let connection = self.connect_by_any_route(peer, protocol).await?;
        self.admit(connection).await
    }

    async fn accept(self) {
        // Limit the connections that await admission by source address. The address cannot be
        // spoofed, because the TLS handshake has validated it.
        let unadmitted = Budget::new(SourceIp::PENDING_MAX, SourceIp::ALL_PENDING_MAX);
        while let Some(connection) = self.0.endpoint.accept().await {
            let address = connection.remote_address();
            let reservation = unadmitted.reserve(SourceIp::from(address), 1);
            let this = self.clone();
            self.tasks().spawn("admit", async move {
                let refusal = crate::select! {
                    admitted = this.admit(connection.clone()) => admitted.err().and_then(|error| {
                        tracing::debug!(%address, %error, "a peer was not admitted");
                        RefusalReason::of(&error)
                    }),
                    () = reservation.evicted() => {
                        connection.close(CloseCode::TOO_MANY, "");
                        Some(RefusalReason::ConnectionEvicted)
                    },
                };
                if let Some(reason) = refusal {
                    this.0
                        .protocols
                        .limits
                        .refusals
                        .record(this.tasks(), reason, address);
                }
            });
        }
    }

    /// Exchanges hellos, and then uses or closes the connection.
    async fn admit(&self, connection: Arc<dyn Connection>) -> Result<(), LinkError> {
        let peer = connection.peer();
        let handshake = self.0.pool.begin_handshake(SlotKey::of(&*connection));
        let _handshake = handshake.inspect_err(|error| connection.close(error.close_code(), ""))?;
        let hellos = handshake::exchange(&connection, &self.0.local);
        let runtime = self.tasks().runtime();
        let started = runtime.now();
        let result = self.tasks().timeout(HELLO_TIMEOUT, "hello", hellos).await;
        // Safety: after a pause, the peer's hello can still be in the socket's buffer although the
        // peer has closed the connection. A call on it would have an unknown outcome.
        let is_in_time =
            runtime.now().since(started) <= HELLO_TIMEOUT || mutant!(PausedConnectionUsed);
        let result = result.filter(|_| is_in_time);
        let result = result.unwrap_or(Err(LinkError::HelloTimeout { peer }));
        match result {
            Ok(peer_hello) => {
                self.0.addresses.observe(peer, connection.remote_address());
                self.close_if_relay_has_stopped(&*connection);
                self.install(connection, peer_hello);
                // Sending fails only if there is no subscriber.
                let _ = self.0.handshakes.send(peer);
                Ok(())
            }
            Err(error) => {
                // A peer that has not proved that it belongs to the network receives the close code
                // but not the reason.
                let reason = match &error {
                    LinkError::Hello { error, .. }
                        if matches!(**error, HelloError::WrongVersion { .. }) =>
                    {
                        error.to_string()
                    }
                    _ => String::new(),
                };
                connection.close(error.close_code(), &reason);
                Err(error)
            }
        }
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.0.local.scope == scope::Scope::Protected
    }

    /// Returns whether this node may dial `address`.
    ///
    /// A process that listens on all interfaces, such as a CLI command, announces no loopback
    /// address. Packets to the machine's other addresses also use the loopback interface.
    fn may_dial(&self, address: &SocketAddr) -> bool {
        let is_own = || self.tasks().runtime().is_own_address(address.ip());
        !self.is_protected() || scope::is_loopback(address) || is_own()
    }

    /// Fails if a peer has addresses or host names, but this node may dial none of them.
    pub(crate) fn check_scope(
        &self,
        addresses: &[SocketAddr],
        hosts: &[HostAddr],
    ) -> Result<(), LinkError> {
        if !self.is_protected()
            || addresses.iter().any(|it| self.may_dial(it))
            || hosts
                .iter()
                .any(|it| scope::resolve_localhost(it).is_some())
        {
            return Ok(());
        }
        let address = addresses.first().map(ToString::to_string);
        let address = address.or_else(|| hosts.first().map(ToString::to_string));
        address.map_or(Ok(()), |address| Err(LinkError::OtherMachine { address }))
    }
}
