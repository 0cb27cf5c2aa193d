//! Endpoints, connections and streams with the semantics of QUIC (RFC 9000), independent of its
//! wire format.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use smalti_base::id::{PeerId, SecretKey};
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode, HostAddr, Side};

use super::{BoxFuture, RelayPaths, Tuning};

/// The configuration for binding an [`Endpoint`].
#[derive(Clone, Debug)]
pub struct EndpointConfig {
    /// The key with which the node authenticates itself in every handshake.
    pub secret_key: SecretKey,
    /// The addresses to listen on. The first address that can be bound is used. If the list is
    /// empty, the endpoint listens on a free port on all interfaces.
    pub addresses: Vec<SocketAddr>,
    /// The protocols that the endpoint accepts. The handshake fails if a dialer offers none of
    /// them.
    pub protocols: Vec<Alpn>,
    /// The settings that the application has selected.
    pub tuning: Tuning,
}

/// The socket of a node, which accepts and dials connections for all protocols.
pub trait Endpoint: Send + Sync + 'static {
    /// Returns the addresses at which peers may reach this endpoint. An unspecified address is
    /// expanded to the addresses of the machine's interfaces.
    fn addresses(&self) -> Vec<SocketAddr>;

    /// Returns the address for the default node name, which must not depend on the traffic that
    /// has arrived. The default implementation returns the first address.
    #[doc(hidden)]
    fn primary_address(&self) -> Option<SocketAddr> {
        self.addresses().first().copied()
    }

    /// Waits until [`addresses`](Self::addresses) may have changed. Never completes if the
    /// addresses cannot change.
    fn addresses_changed(&self) -> BoxFuture<'_, ()>;

    /// Connects to `peer` at one of `addresses`, using `protocol`. If `peer` is `None`, any node
    /// that responds is accepted.
    ///
    /// Success means that the peer has proved its key and supports the protocol. It does not mean
    /// that the peer has admitted this node, because in TLS 1.3 the dialer completes the handshake
    /// before the acceptor does. If `peer` is `None`, the caller must verify by other means that
    /// the peer belongs to its network.
    ///
    /// # Errors
    /// Returns a [`DialError`] if the peer is unreachable, has another id or rejects the handshake.
    /// If no address responds, the dial fails within the handshake timeout.
    fn dial(
        &self,
        peer: Option<PeerId>,
        addresses: Vec<SocketAddr>,
        protocol: Alpn,
    ) -> BoxFuture<'_, Result<Arc<dyn Connection>, DialError>>;

    /// Waits for the next incoming connection that has completed its handshake. Returns `None` once
    /// the endpoint is closed.
    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>>;

    /// Restricts all later connections until they are [admitted](Connection::admit): the peer may
    /// open one stream and send a few KiB. By default, the transport has no such restriction.
    fn require_admission(&self) {}

    /// Returns how many incomplete handshakes were evicted in favour of newer ones.
    fn evicted_handshakes(&self) -> u64 {
        0
    }

    /// Returns the interface for relayed paths, or `None` if the endpoint does not support relays.
    /// The default implementation returns `None`.
    #[doc(hidden)]
    fn relay_paths(&self) -> Option<Arc<dyn RelayPaths>> {
        None
    }

    /// Closes all connections with `code`, notifies the peers, and waits until the socket is
    /// released.
    fn close(&self, code: CloseCode) -> BoxFuture<'_, ()>;
}

/// A connection to one peer for one protocol. The connection closes when its last handle is
/// dropped.
pub trait Connection: Send + Sync + 'static {
    /// Returns the authenticated id of the peer.
    fn peer(&self) -> PeerId;

    /// Returns the protocol of the connection.
    fn protocol(&self) -> Alpn;

    /// Returns this node's side of the connection.
    fn side(&self) -> Side;

    /// Returns the current address of the peer, which may change during the connection.
    fn remote_address(&self) -> SocketAddr;

    /// Returns the smoothed round-trip time of the path (RFC 9002, section 5.3).
    fn rtt(&self) -> Duration;

    /// Lifts the restrictions of [`Endpoint::require_admission`].
    fn admit(&self) {}

    /// Returns a counter that increases whenever packets arrive from the peer.
    fn received(&self) -> u64;

    /// Opens a bidirectional stream. Waits while the peer's limit of open streams is reached, which
    /// must allow [`STREAMS_MAX`](super::limits::STREAMS_MAX) streams.
    ///
    /// The peer learns of the stream when it receives the first bytes.
    ///
    /// # Errors
    /// Returns a [`ConnectionError`] if the connection is closed.
    fn open(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>>;

    /// Waits for the next bidirectional stream that the peer opens.
    ///
    /// Streams are returned in the order in which the peer has opened them (RFC 9000, section 3.2).
    /// Otherwise, a call can have an unknown outcome if its connection closes gracefully.
    ///
    /// # Errors
    /// Returns a [`ConnectionError`] if the connection is closed.
    fn accept(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>>;

    /// Sends an unreliable datagram. Delivery is at-most-once and unordered.
    ///
    /// # Errors
    /// Returns a [`SendDatagramError`] if the datagram is too large, the peer does not support
    /// datagrams, or the connection is closed. Nothing was sent.
    fn send_datagram(&self, datagram: Bytes) -> Result<(), SendDatagramError>;

    /// Waits for the next datagram from the peer.
    ///
    /// # Errors
    /// Returns a [`ConnectionError`] if the connection is closed.
    fn read_datagram(&self) -> BoxFuture<'_, Result<Bytes, ConnectionError>>;

    /// Derives 32 bytes of keying material from `label` and `context` (RFC 8446, section 7.5). Only
    /// the two ends of this connection can derive the same bytes.
    ///
    /// # Errors
    /// Returns a [`ConnectionError`] if the TLS session cannot export keying material.
    fn export_keying_material(
        &self,
        label: &[u8],
        context: &[u8],
    ) -> Result<[u8; 32], ConnectionError>;

    /// Closes the connection immediately, and sends `code` and `reason` to the peer.
    ///
    /// Unsent and unread data is lost. This method has no effect if the connection is already
    /// closed.
    fn close(&self, code: CloseCode, reason: &str);

    /// Returns the reason why the connection was closed, or `None` if it is open.
    fn close_reason(&self) -> Option<ConnectionError>;

    /// Waits until the connection is closed for any reason.
    fn closed(&self) -> BoxFuture<'_, ConnectionError>;
}

/// Both halves of a bidirectional stream.
pub type BiStream = (Box<dyn SendStream>, Box<dyn RecvStream>);

/// The sending half of a stream. Dropping it without [`finish`](Self::finish) resets the stream.
pub trait SendStream: Send + 'static {
    /// Writes bytes from the front of `chunks` without copying, and returns their number.
    ///
    /// The written bytes are removed from the chunks, so a chunk that was written completely
    /// becomes empty. At least one byte is written unless the input is empty. Returns
    /// `Poll::Pending` while the peer's flow-control window or the send buffer is full.
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the stream was stopped or closed, or if the connection was
    /// lost.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>>;

    /// Signals the end of the stream. Data that was already written is still delivered. This method
    /// is idempotent.
    fn finish(&mut self);

    /// Aborts the stream. Data that has not been delivered yet may be lost.
    fn reset(&mut self, code: CloseCode);

    /// Polls for the end of the stream.
    ///
    /// Returns `Ok(Some(code))` if the peer has stopped the stream, or `Ok(None)` if the stream is
    /// finished and the peer has received all data.
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the connection is lost first.
    fn poll_stopped(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<CloseCode>, StreamError>>;
}

/// The receiving half of a stream. Dropping it stops the stream, so that the peer's writes fail.
pub trait RecvStream: Send + 'static {
    /// Appends received data to `chunks`, in order and without copying.
    ///
    /// Appends at least one chunk and at most approximately `limit` bytes. Returns the number of
    /// appended bytes, or `None` at the end of the stream.
    ///
    /// Unread data applies backpressure to the peer, because nothing is buffered beyond the
    /// flow-control window.
    ///
    /// A stream that has arrived completely can be read to its end even after the connection has
    /// closed. A sender may therefore close the connection once the stream is acknowledged.
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the stream was reset or closed, or if the connection was lost.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Poll<Result<Option<usize>, StreamError>>;

    /// Requests that the peer stop sending.
    fn stop(&mut self, code: CloseCode);
}

/// The error returned if an endpoint cannot be bound.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// None of the addresses can be bound.
    #[error("cannot listen on {address}: {reason}")]
    Address {
        /// The last address tried.
        address: SocketAddr,
        /// The error message of the operating system.
        reason: Arc<str>,
    },
    /// The configuration is invalid, for example because the TLS provider rejects the key.
    #[error("the endpoint cannot be configured: {0}")]
    Configuration(Arc<str>),
}

/// The error returned if a peer is unreachable or rejects a connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DialError {
    /// No address of the peer is known.
    #[error("no address of {} is known", describe_target(peer.as_ref()))]
    NoAddress {
        /// The dialed peer, or `None` if any peer was acceptable.
        peer: Option<PeerId>,
    },
    /// The peer's host name cannot be resolved, and no other address of the peer is known.
    #[error("the host name of {host} cannot be resolved: {reason}")]
    Unresolved {
        /// The host and port.
        host: HostAddr,
        /// The error message of the resolver.
        reason: Arc<str>,
    },
    /// None of the peer's addresses responded.
    #[error("{} does not answer at {addresses:?}", describe_target(peer.as_ref()))]
    Unreachable {
        /// The dialed peer, or `None` if any peer was acceptable.
        peer: Option<PeerId>,
        /// The addresses that were tried.
        addresses: Vec<SocketAddr>,
    },
    /// A node with a different id responded.
    #[error("the node at {address} is not peer {}", peer.short())]
    WrongPeer {
        /// The dialed peer.
        peer: PeerId,
        /// The address at which the other node responded.
        address: SocketAddr,
    },
    /// The peer does not support the protocol (close code 100, or the TLS alert
    /// `no_application_protocol`).
    #[error("{} does not support protocol {protocol}", describe_target(peer.as_ref()))]
    WrongAlpn {
        /// The dialed peer, or `None` if any peer was acceptable.
        peer: Option<PeerId>,
        /// The protocol that was offered.
        protocol: Alpn,
    },
    /// The connection ended during the handshake.
    #[error("the handshake with {} failed: {error}", describe_target(peer.as_ref()))]
    Handshake {
        /// The dialed peer, or `None` if any peer was acceptable.
        peer: Option<PeerId>,
        /// The reason why the connection ended.
        error: ConnectionError,
    },
    /// The local endpoint is closed.
    #[error("this node's endpoint is closed")]
    EndpointClosed,
}

/// Describes the target of a dial for an error message.
fn describe_target(peer: Option<&PeerId>) -> String {
    peer.map_or_else(
        || "the peer".to_owned(),
        |peer| format!("peer {}", peer.short()),
    )
}

/// The reason why a connection ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// The peer closed the connection.
    #[error("closed by the peer: {code}{}{reason}", if reason.is_empty() { "" } else { ": " })]
    ClosedByPeer {
        /// The peer's close code.
        code: CloseCode,
        /// The peer's reason, which has at most a few hundred bytes.
        reason: Arc<str>,
    },
    /// This node closed the connection.
    #[error("closed by this node: {code}")]
    ClosedLocally {
        /// The code that was sent to the peer, if it is known.
        code: CloseCode,
    },
    /// No packet arrived from the peer within the idle timeout.
    #[error("no packet received from the peer within the idle timeout")]
    TimedOut,
    /// The peer has restarted and does not know the connection.
    #[error("the peer has lost the connection's state, as after a restart")]
    Reset,
    /// The peer or the network violated the transport protocol.
    #[error("transport error: {0}")]
    Transport(Arc<str>),
}

/// The error returned if a stream can no longer be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The peer has stopped reading the stream.
    #[error("stopped by the peer: {0}")]
    Stopped(CloseCode),
    /// The peer has aborted the stream.
    #[error("reset by the peer: {0}")]
    Reset(CloseCode),
    /// This node has finished, reset or stopped the stream.
    #[error("the stream is closed on this side")]
    Closed,
    /// The connection was lost.
    #[error("connection lost: {0}")]
    Connection(#[from] ConnectionError),
}

/// The error returned if a datagram cannot be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendDatagramError {
    /// The datagram exceeds the current maximum size of the path.
    #[error("a datagram of {len} bytes exceeds the path's maximum of {max} bytes")]
    TooLarge {
        /// The length of the datagram in bytes.
        len: usize,
        /// The current maximum length in bytes.
        max: usize,
    },
    /// The peer does not support datagrams.
    #[error("the peer does not support datagrams")]
    Unsupported,
    /// The connection is closed.
    #[error("connection lost: {0}")]
    Connection(#[from] ConnectionError),
}
