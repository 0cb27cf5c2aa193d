//! The QUIC transport (RFC 9000), which uses one UDP socket for listening, dialling and all
//! protocols.
//!
//! Both ends of a connection prove their Ed25519 keys in the TLS 1.3 handshake, as raw public keys
//! (RFC 7250). There are no certificates, certificate authorities or host names. A connection
//! carries one protocol, negotiated with ALPN (RFC 7301). [`Settings`] holds its limits.
//!
//! An endpoint is built from [`EndpointParts`]. In production,
//! [`QuicRuntime`](crate::backend::QuicRuntime) provides ring's cryptography, the system clock and
//! a UDP socket. The simulator replaces these parts and runs the same code above them.

mod accept;
pub(crate) mod batching;
mod congestion;
mod connection;
mod credits;
mod dial;
mod endpoint;
mod error;
#[cfg(test)]
mod ethernet;
mod identity;
pub(crate) mod interfaces;
mod paths;
mod reassembly;
mod settings;
pub(crate) mod socket;
mod stream;
#[cfg(test)]
mod tests;
mod tls;

pub use endpoint::{EndpointParts, QuicEndpoint};
pub use settings::Settings;
