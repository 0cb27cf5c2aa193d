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
mod loopback;
mod names;
mod refusals;
mod relay_fallback;
mod requests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

pub(crate) use address_book::{ADDRESSES_PER_PEER_MAX, AddressBook};
pub use error::LinkError;
pub(crate) use error::describe_attempt;
use guard::AdmittedConnection;
pub(crate) use guard::ConnectionGuard;
pub(crate) use handshake::LocalIdentity;
use handshake::PeerHello;
pub(crate) use liveness::{Liveness, PeerWatch, Suspects};
use loopback::Loopback;
pub use refusals::RefusalReason;
pub use relay_fallback::PeerPath;
pub(crate) use relay_fallback::RelayRequest;
use requests::Limits;
pub(crate) use requests::Permit;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::sync::IgnorePoison;
use smalti_base::tie_break;
use smalti_base::tie_break::Resolution;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{Alpn, ChannelBinding, CloseCode, HELLO_TIMEOUT, HelloError, PeerAddr};
use smalti_consensus::clients::CLIENTS_ALPN;
use smalti_discovery::BootstrapPeer;
use smalti_discovery::Catalog;
use smalti_discovery::paths::is_synthetic;
use smalti_messaging::functions::FUNCTIONS_ALPN;
use smalti_messaging::streams::STREAMS_ALPN;
use tokio::sync::mpsc;
use tracing::Instrument;

use crate::connections::link::{Access, Link, Protocol};
use crate::runtime::{BiStream, Budget, Connection, ConnectionError, Endpoint, SourceIp};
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
    liveness: Liveness,
    table: Mutex<ConnectionTable>,
    protocols: Protocols,
    violations: Arc<AtomicU64>,
    relay_requests: mpsc::UnboundedSender<RelayRequest>,
    /// Announces each peer that has completed a handshake.
    handshakes: tokio::sync::broadcast::Sender<PeerId>,
}

#[derive(Default)]
struct ConnectionTable {
    relays: smalti_discovery::relays::RelayUsage,
    /// The connection in use for each peer and protocol.
    open: BTreeMap<(PeerId, Alpn), Arc<AdmittedConnection>>,
    /// The dials in progress. All callers that need the same connection share one dial.
    dialing: BTreeMap<(PeerId, Alpn), Dialing>,
}

/// A receiver for the result of a dial.
type Dialing = watch::Receiver<Option<Result<(), LinkError>>>;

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
            tasks,
            endpoint,
            advertised,
            local,
            addresses: AddressBook::default(),
            table: Mutex::default(),
            protocols,
            violations: Arc::default(),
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
        self.0.violations.load(Ordering::Relaxed)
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
        let table = self.table();
        let of_peer = table.open.iter().filter(|((of, _), _)| *of == peer);
        of_peer
            .map(|(_, admitted)| admitted.connection().rtt())
            .min()
    }

    /// Returns a guard for the connection to `peer` for `protocol`, and dials the peer if there is
    /// no connection.
    pub(crate) async fn guard(
        &self,
        peer: PeerId,
        protocol: Alpn,
    ) -> Result<ConnectionGuard, LinkError> {
        let key = (peer, protocol);
        if peer == self.0.local.peer {
            return self.loopback(protocol);
        }
        for _ in 0..ATTEMPTS_MAX {
            let mut dialing = {
                let mut table = self.table();
                if let Some(admitted) = table.usable(key) {
                    return Ok(admitted.guard());
                }
                match table.dialing.get(&key) {
                    Some(dialing) => dialing.clone(),
                    None => {
                        let (outcome, dialing) = watch::channel(None);
                        table.dialing.insert(key, dialing.clone());
                        let dial = self.clone().dial(peer, protocol, outcome);
                        self.tasks().spawn("dial", dial);
                        dialing
                    }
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

    /// Returns the connection of this node to itself, for streams, functions and group events.
    fn loopback(&self, protocol: Alpn) -> Result<ConnectionGuard, LinkError> {
        if ![STREAMS_ALPN, FUNCTIONS_ALPN, CLIENTS_ALPN].contains(&protocol) {
            return Err(LinkError::LocalPeer);
        }
        let LocalIdentity {
            peer, incarnation, ..
        } = self.0.local;
        let mut table = self.table();
        if let Some(admitted) = table.usable((peer, protocol)) {
            return Ok(admitted.guard());
        }
        let connection = Arc::new(Loopback::new(peer, protocol));
        let violations = self.0.violations.clone();
        let tasks = self.tasks().clone();
        // The connection has no keys, and its proofs never leave the process.
        let binding = ChannelBinding {
            local: peer,
            peer,
            exporter: [0; 32],
        };
        let hello = PeerHello {
            incarnation,
            binding,
        };
        let admitted = AdmittedConnection::new(connection, hello, violations, tasks);
        table.open.insert((peer, protocol), admitted.clone());
        drop(table);
        let guard = admitted.guard();
        self.tasks()
            .spawn("connection", self.clone().run_connection(admitted));
        Ok(guard)
    }

    /// Closes all connections with `code` and releases the socket.
    pub(crate) async fn close(&self, code: CloseCode) {
        self.0.endpoint.close(code).await;
    }

    fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    fn table(&self) -> MutexGuard<'_, ConnectionTable> {
        // A panic cannot leave the table partially updated, so poisoning is ignored.
        self.0.table.lock().ignore_poison()
    }

    async fn dial(
        self,
        peer: PeerId,
        protocol: Alpn,
        outcome: watch::Sender<Option<Result<(), LinkError>>>,
    ) {
        let span = tracing::debug_span!("connect", peer = %peer.short(), %protocol);
        let result = self.dial_and_admit(peer, protocol).instrument(span).await;
        if let Err(error) = &result {
            tracing::debug!(peer = %peer.short(), %protocol, %error, "dial failed");
        }
        self.table().dialing.remove(&(peer, protocol));
        outcome.send_replace(Some(result));
    }

    async fn dial_and_admit(&self, peer: PeerId, protocol: Alpn) -> Result<(), LinkError> {
        let connection = self.connect_to_current_address(peer, protocol).await?;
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
        let hellos = handshake::exchange(&connection, &self.0.local);
        let result = match self.tasks().timeout(HELLO_TIMEOUT, "hello", hellos).await {
            Some(result) => result,
            None => Err(LinkError::HelloTimeout { peer }),
        };
        match result {
            Ok(peer_hello) => {
                self.0.addresses.observe(peer, connection.remote_address());
                self.close_if_relay_has_stopped(&*connection);
                let violations = self.0.violations.clone();
                let tasks = self.tasks().clone();
                self.install(&AdmittedConnection::new(
                    connection, peer_hello, violations, tasks,
                ));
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

    fn install(&self, new: &Arc<AdmittedConnection>) {
        let key = (new.connection().peer(), new.connection().protocol());
        let mut table = self.table();
        let decision = table.usable(key).map(|old| {
            (
                tie_break::decide(self.0.local.peer, key.0, old.candidate(), new.candidate()),
                old,
            )
        });
        match decision {
            None => drop(table.open.insert(key, new.clone())),
            Some((Resolution::RetireOld, old)) => {
                table.open.insert(key, new.clone());
                old.retire();
            }
            Some((Resolution::RetireNew, _)) => new.retire(),
            Some((Resolution::CloseOld, old)) => {
                table.open.insert(key, new.clone());
                old.connection()
                    .close(CloseCode::REPLACED, "the peer has restarted");
            }
        }
        drop(table);
        self.tasks()
            .spawn("connection", self.clone().run_connection(new.clone()));
    }

    /// Dispatches the peer's streams to their protocol until the connection is closed or idle.
    async fn run_connection(self, admitted: Arc<AdmittedConnection>) {
        let connection = admitted.connection().clone();
        let key = (connection.peer(), connection.protocol());
        let listener = self
            .0
            .protocols
            .listeners
            .get(&key.1)
            .map(|it| it.1.clone());
        let incarnation = admitted.candidate().incarnation;
        let mut monitor = std::pin::pin!(self.0.liveness.monitor(connection.clone(), incarnation));
        loop {
            crate::select! {
                () = monitor.as_mut() => (),
                incoming = dispatch_stream(&admitted, listener.as_ref()) => if incoming.is_err() {
                    self.table().remove(key, &admitted);
                    return;
                },
                code = admitted.unused(self.tasks()) => {
                    let mut table = self.table();
                    // The lock prevents a new guard from being created between the check and the
                    // removal.
                    if !admitted.is_used() {
                        table.remove(key, &admitted);
                        connection.close(code, "");
                        return;
                    }
                },
            }
        }
    }
}

/// Accepts one stream from the peer and dispatches it to its protocol.
async fn dispatch_stream(
    admitted: &Arc<AdmittedConnection>,
    listener: Option<&mpsc::Sender<IncomingStream>>,
) -> Result<(), ConnectionError> {
    let stream = admitted.connection().accept().await?;
    let incoming = IncomingStream {
        guard: admitted.guard(),
        stream,
    };
    if let Some(listener) = listener {
        // Sending fails only if the protocol has stopped because the node is shutting down. The
        // stream is then reset.
        let _ = listener.send(incoming).await;
    }
    Ok(())
}

impl ConnectionTable {
    /// Returns the current connection, unless it is closed.
    fn usable(&self, key: (PeerId, Alpn)) -> Option<Arc<AdmittedConnection>> {
        let admitted = self.open.get(&key)?;
        admitted
            .connection()
            .close_reason()
            .is_none()
            .then(|| admitted.clone())
    }

    /// Removes `admitted` if it is still the current connection.
    fn remove(&mut self, key: (PeerId, Alpn), admitted: &Arc<AdmittedConnection>) {
        if self
            .open
            .get(&key)
            .is_some_and(|open| Arc::ptr_eq(open, admitted))
        {
            self.open.remove(&key);
        }
    }
}
