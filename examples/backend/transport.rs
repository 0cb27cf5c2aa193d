//! Endpoints and connections that consist of channels.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use smalti::backend::{
    Alpn, BiStream, BoxFuture, CloseCode, Connection, ConnectionError, DialError, Endpoint,
    EndpointConfig, SendDatagramError, Side,
};
use smalti::primitives::Bytes;
use smalti::{Digest, PeerId};
use tokio::sync::{Mutex as AsyncMutex, SetOnce, mpsc};

use crate::pipe::Pipe;

/// The number of connections, streams or datagrams that can wait for their receiver.
const BACKLOG: usize = 256;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The node at an address, its protocols, and its queue of incoming connections.
type Listener = (PeerId, Vec<Alpn>, mpsc::Sender<Arc<dyn Connection>>);

/// The network that connects the endpoints. It knows the node at each address, so the connections
/// need no handshake to be authenticated.
#[derive(Default)]
pub(crate) struct Switch {
    listeners: Mutex<BTreeMap<SocketAddr, Listener>>,
    counter: AtomicU64,
}

impl Switch {
    fn next_number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn bind(self: &Arc<Self>, config: EndpointConfig) -> Arc<dyn Endpoint> {
        let ip = std::net::Ipv6Addr::from_bits((0xfd << 120) + u128::from(self.next_number()));
        let id = config.secret_key.peer_id();
        let address = SocketAddr::from((ip, 4400));
        let (sender, incoming) = mpsc::channel(BACKLOG);
        lock(&self.listeners).insert(address, (id, config.protocols, sender));
        Arc::new(Port {
            switch: self.clone(),
            id,
            address,
            incoming: incoming.into(),
            connections: Mutex::default(),
        })
    }
}

struct Port {
    switch: Arc<Switch>,
    id: PeerId,
    address: SocketAddr,
    incoming: AsyncMutex<mpsc::Receiver<Arc<dyn Connection>>>,
    connections: Mutex<Vec<Weak<dyn Connection>>>,
}

impl Port {
    /// Records a connection, so that closing the endpoint closes it.
    fn track(&self, connection: &Arc<dyn Connection>) {
        let mut connections = lock(&self.connections);
        connections.retain(|it| it.strong_count() > 0);
        connections.push(Arc::downgrade(connection));
    }
}

impl Endpoint for Port {
    fn addresses(&self) -> Vec<SocketAddr> {
        vec![self.address]
    }

    fn addresses_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn dial(
        &self,
        peer: Option<PeerId>,
        addresses: Vec<SocketAddr>,
        protocol: Alpn,
    ) -> BoxFuture<'_, Result<Arc<dyn Connection>, DialError>> {
        let connect = |address: &SocketAddr| {
            let (id, protocols, incoming) = lock(&self.switch.listeners).get(address)?.clone();
            if peer.is_some_and(|peer| peer != id) || !protocols.contains(&protocol) {
                return None;
            }
            let ends = [(self.id, self.address), (id, *address)];
            let [dialer, acceptor] = Link::pair(self.switch.next_number(), protocol, ends);
            incoming.try_send(acceptor).ok().map(|()| dialer)
        };
        let connection = addresses
            .iter()
            .find_map(connect)
            .inspect(|it| self.track(it));
        Box::pin(async move { connection.ok_or(DialError::Unreachable { peer, addresses }) })
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        Box::pin(async {
            self.incoming
                .lock()
                .await
                .recv()
                .await
                .inspect(|it| self.track(it))
        })
    }

    fn close(&self, code: CloseCode) -> BoxFuture<'_, ()> {
        lock(&self.switch.listeners).remove(&self.address);
        let connections = std::mem::take(&mut *lock(&self.connections));
        connections
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|it| it.close(code, ""));
        Box::pin(async {})
    }
}

/// The way in which a connection was closed.
#[derive(Clone)]
struct Close {
    side: Side,
    code: CloseCode,
    reason: Arc<str>,
}

/// The state that both ends of a connection share.
struct Shared {
    number: u64,
    protocol: Alpn,
    closed: SetOnce<Close>,
    pipes: Mutex<Vec<Weak<Pipe>>>,
}

/// One end of a connection.
struct Link {
    shared: Arc<Shared>,
    side: Side,
    remote: (PeerId, SocketAddr),
    streams: Duplex<BiStream>,
    datagrams: Duplex<Bytes>,
    received: AtomicU64,
}

/// A sender to the other end, and the receiver of this end.
struct Duplex<T>(mpsc::Sender<T>, AsyncMutex<mpsc::Receiver<T>>);

impl<T> Duplex<T> {
    fn pair() -> [Self; 2] {
        let one = mpsc::channel(BACKLOG);
        let other = mpsc::channel(BACKLOG);
        [Self(one.0, other.1.into()), Self(other.0, one.1.into())]
    }
}

impl Link {
    /// Returns the ends of the dialer and the acceptor.
    fn pair(
        number: u64,
        protocol: Alpn,
        ends: [(PeerId, SocketAddr); 2],
    ) -> [Arc<dyn Connection>; 2] {
        let shared = Arc::new(Shared {
            number,
            protocol,
            closed: SetOnce::new(),
            pipes: Mutex::default(),
        });
        let end = |side, remote, streams, datagrams| -> Arc<dyn Connection> {
            Arc::new(Self {
                shared: shared.clone(),
                side,
                remote,
                streams,
                datagrams,
                received: AtomicU64::new(0),
            })
        };
        let [dialer_streams, acceptor_streams] = Duplex::pair();
        let [dialer_datagrams, acceptor_datagrams] = Duplex::pair();
        [
            end(Side::Dialer, ends[1], dialer_streams, dialer_datagrams),
            end(
                Side::Acceptor,
                ends[0],
                acceptor_streams,
                acceptor_datagrams,
            ),
        ]
    }

    async fn receive<T>(&self, from: &Duplex<T>) -> Result<T, ConnectionError> {
        tokio::select! {
            biased;
            Some(item) = async { from.1.lock().await.recv().await } => {
                self.received.fetch_add(1, Ordering::Relaxed);
                Ok(item)
            }
            error = self.closed() => Err(error),
        }
    }

    fn error(&self, close: &Close) -> ConnectionError {
        let Close { side, code, reason } = close.clone();
        if side == self.side {
            ConnectionError::ClosedLocally { code }
        } else {
            ConnectionError::ClosedByPeer { code, reason }
        }
    }
}

impl Connection for Link {
    fn peer(&self) -> PeerId {
        self.remote.0
    }

    fn protocol(&self) -> Alpn {
        self.shared.protocol
    }

    fn side(&self) -> Side {
        self.side
    }

    fn remote_address(&self) -> SocketAddr {
        self.remote.1
    }

    fn rtt(&self) -> Duration {
        Duration::from_micros(100)
    }

    fn received(&self) -> u64 {
        // The failure detector treats a change as a heartbeat. A peer in this process is alive
        // until it closes the connection.
        let is_open = !self.shared.closed.initialized();
        self.received.fetch_add(is_open.into(), Ordering::Relaxed)
    }

    fn open(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>> {
        Box::pin(async {
            let Ok(slot) = self.streams.0.reserve().await else {
                return Err(self.closed().await);
            };
            let mut pipes = lock(&self.shared.pipes);
            self.close_reason().map_or(Ok(()), Err)?;
            let outward = Pipe::open();
            let inward = Pipe::open();
            pipes.retain(|pipe| pipe.strong_count() > 0);
            pipes.extend([outward.2, inward.2]);
            slot.send((inward.0, outward.1));
            Ok((outward.0, inward.1))
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>> {
        Box::pin(self.receive(&self.streams))
    }

    fn send_datagram(&self, datagram: Bytes) -> Result<(), SendDatagramError> {
        // Datagrams may be lost.
        let _ = self.datagrams.0.try_send(datagram);
        Ok(())
    }

    fn read_datagram(&self) -> BoxFuture<'_, Result<Bytes, ConnectionError>> {
        Box::pin(self.receive(&self.datagrams))
    }

    fn export_keying_material(
        &self,
        label: &[u8],
        context: &[u8],
    ) -> Result<[u8; 32], ConnectionError> {
        // On a real network, this must be derived from a secret that only the two ends know.
        let number = self.shared.number.to_le_bytes();
        Ok(*Digest::of("keying material", &[&number, label, context]).as_bytes())
    }

    fn close(&self, code: CloseCode, reason: &str) {
        // Only the first reason counts.
        let _ = self.shared.closed.set(Close {
            side: self.side,
            code,
            reason: reason.into(),
        });
        let pipes = std::mem::take(&mut *lock(&self.shared.pipes));
        pipes
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|it| it.lose());
    }

    fn close_reason(&self) -> Option<ConnectionError> {
        Some(self.error(self.shared.closed.get()?))
    }

    fn closed(&self) -> BoxFuture<'_, ConnectionError> {
        Box::pin(async { self.error(self.shared.closed.wait().await) })
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.close(CloseCode::NONE, "");
    }
}
