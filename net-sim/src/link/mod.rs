//! A sans-IO transport modelled on QUIC.
//!
//! The transport provides connections, streams and datagrams over packets that may be lost,
//! duplicated, reordered or corrupted. It replaces QUIC when whole nodes are simulated without TLS.
//!
//! # Guarantees
//!
//! Applications observe the same behaviour as with QUIC:
//!
//! - A connection belongs to one peer and one protocol.
//! - Each stream is reliable and ordered. There is no ordering between streams.
//! - Flow control applies backpressure to the sender if the receiver does not read.
//! - Packet loss appears as delay. If nothing is received for [`IDLE_TIMEOUT`], the connection
//!   closes and the unread data of incomplete streams is lost.
//! - A peer that has restarted responds with a reset.
//! - Closing a connection sends a close code to the peer.
//!
//! Nothing is encrypted and identities are not authenticated, because simulated nodes do not forge
//! them. Loss detection and RTT estimation follow RFC 9002, sections 5 and 6. There is no
//! congestion control. Flow control and timeouts use the same [`limits`] as the QUIC transport.
//!
//! # Driving an endpoint
//!
//! 1. Pass packets to [`Endpoint::handle_packet`], call [`Endpoint::handle_timeout`] when a timer
//!    expires, or call a method such as [`Endpoint::dial`].
//! 2. Drain [`Endpoint::poll_event`] and [`Endpoint::poll_transmit`].
//! 3. Wait for the next input or for the deadline from [`Endpoint::poll_timeout`].
//!
//! # Examples
//! ```
//! use std::net::SocketAddr;
//!
//! use smalti::primitives::{Instant, SecretKey};
//! use smalti_sim::link::Endpoint;
//! use smalti_sim::rng::Streams;
//!
//! let id = SecretKey::from("alice").peer_id();
//! let mut alice = Endpoint::new(id, Vec::new(), Streams::new(7).stream("link"));
//! let bob = SocketAddr::from(([10, 0, 0, 2], 4433));
//! alice.dial(Instant::ZERO, None, vec![bob], "echo".into());
//!
//! // The endpoint performs no I/O. The caller delivers each packet to its destination.
//! let packet = alice.poll_transmit(Instant::ZERO).expect("a dial sends a packet");
//! assert_eq!(packet.to, bob);
//! ```

mod connection;
mod endpoint;
mod packet;
mod ranges;
mod stream;
#[cfg(test)]
mod tests;

pub use endpoint::{DialFailure, Endpoint, Event, Handle, Transmit};
pub use packet::{ConnectionId, DATAGRAM_LEN_MAX, PACKET_LEN_MAX};
use smalti_core::runtime::limits::{self, HANDSHAKE_TIMEOUT, IDLE_TIMEOUT, KEEP_ALIVE_INTERVAL};

const STREAMS_MAX: u64 = limits::STREAMS_MAX as u64;
const CONNECTION_WINDOW: u64 = limits::CONNECTION_WINDOW as u64;
const SEND_WINDOW: u64 = limits::SEND_WINDOW as u64;
/// Like quinn, a receiver raises a limit of the connection once it has freed this fraction of it.
const CREDIT_FRACTION: u64 = 8;
/// The maximum number of queued datagrams in each direction. The oldest is dropped on overflow.
const DATAGRAMS_MAX: usize = 256;
/// The maximum number of connections per endpoint. Further incoming dials are ignored.
const CONNECTIONS_MAX: usize = 4_096;
