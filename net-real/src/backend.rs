//! The backends on which a node runs.
//!
//! Nodes run on [`QuicRuntime`] by default, which uses QUIC, the operating system's clocks and
//! randomness, and a data directory. Applications need this module only to run a node on another
//! tokio runtime, or to use a private DHT.
//!
//! # Examples
//! ```no_run
//! use std::sync::Arc;
//!
//! use smalti::Network;
//! use smalti::backend::QuicRuntime;
//!
//! # async fn example(handle: tokio::runtime::Handle) -> Result<(), smalti::Error> {
//! let network = Network::builder("my-app").build_on(Arc::new(QuicRuntime::on(handle))).await?;
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//!
//! Every QUIC connection is encrypted with TLS 1.3, and both ends prove possession of their Ed25519
//! keys in the handshake. Session resumption and 0-RTT data are disabled. One UDP socket carries
//! all of a node's QUIC connections.

pub use smalti_core::Backend;

pub use crate::quic_runtime::QuicRuntime;
