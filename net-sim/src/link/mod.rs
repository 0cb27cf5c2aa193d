//! A transport in QUIC's shape, as a machine: connections, streams and datagrams over packets that may be
//! lost, duplicated, reordered or corrupted.
//!
//! It stands in for QUIC where whole nodes are simulated without TLS. What an application can tell is the
//! same: a connection belongs to one peer and one protocol; streams are reliable and each in its own order,
//! with none between streams; credit holds a sender back whose reader does not read; loss shows as delay
//! and at last, after [`IDLE_TIMEOUT`] of silence, as a closed connection whose unread tail is gone; a peer
//! that has started again answers with a reset; closing carries a code. Nothing is encrypted and keys are
//! named, not proved: nobody in a simulation lies about them.
//!
//! [`Endpoint`] is driven as every machine is: hand it packets ([`Endpoint::handle_packet`]), requests, and
//! the passing of time ([`Endpoint::handle_timeout`]), then drain [`Endpoint::poll_event`] and
//! [`Endpoint::poll_transmit`], and wait until [`Endpoint::poll_timeout`].
//!
//! Loss is detected and round trips are measured after RFC 9002, sections 5 and 6. There is no congestion
//! control. Flow control and timeouts use the same [`limits`] as the QUIC transport.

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
const STREAM_WINDOW: u64 = limits::STREAM_WINDOW as u64;
const CONNECTION_WINDOW: u64 = limits::CONNECTION_WINDOW as u64;
const SEND_WINDOW: u64 = limits::SEND_WINDOW as u64;
/// Like quinn, a receiver grants new credit once it has freed this fraction of a limit.
const CREDIT_FRACTION: u64 = 8;
/// Datagrams that wait to be sent, or to be read, at most; the oldest goes.
const DATAGRAMS_MAX: usize = 256;
/// Connections of an endpoint, at most; dialers beyond hear nothing.
const CONNECTIONS_MAX: usize = 4_096;
