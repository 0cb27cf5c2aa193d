//! The production backend, and the traits that a backend implements.
//!
//! Nodes run on [`QuicRuntime`] by default. It implements the [`runtime`] traits with QUIC, the
//! operating system's clocks and randomness, and a data directory. Applications need this module
//! only to change the transport's [`Tuning`] or to provide their own socket.
//!
//! # Examples
//! ```no_run
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use smalti::Network;
//! use smalti::backend::{QuicRuntime, Tuning};
//!
//! # async fn example() -> Result<(), smalti::Error> {
//! let mut tuning = Tuning::default();
//! tuning.idle_timeout = Duration::from_secs(30);
//! let runtime = Arc::new(QuicRuntime::new().with_tuning(tuning));
//! let network = Network::builder("my-app").build_on(runtime).await?;
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//!
//! Every QUIC connection is encrypted with TLS 1.3, and both ends prove possession of their Ed25519
//! keys in the handshake. Session resumption and 0-RTT data are disabled. One UDP socket carries
//! all of a node's QUIC connections.

pub use smalti_core::network::Backend;
pub use smalti_core::runtime;

#[doc(hidden)]
pub use crate::os_disk::OsDisk;
pub use crate::quic_runtime::QuicRuntime;
#[doc(no_inline)]
pub use crate::transport::{AsyncUdpSocket, UdpPoller, udp};
pub use crate::transport::{CongestionControl, EndpointParts, QuicEndpoint, Tuning};
