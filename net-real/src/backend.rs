//! The backends on which a node runs.
//!
//! Nodes run on [`QuicRuntime`] by default, which uses QUIC, the operating system's clocks and
//! randomness, and a data directory. Applications need this module only to run a node on another
//! tokio runtime, to use a private DHT, or to write a backend.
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
//! # Writing a backend
//!
//! A [`Backend`] implements [`Transport`], [`TimeSource`], [`Entropy`], [`Spawner`] and [`Stores`],
//! and can delegate any of them to a `QuicRuntime`. The repository's example `backend` connects
//! nodes through memory. A node relies on these properties:
//!
//! - [`Connection::peer`] is the id whose key the peer has proved.
//! - A stream delivers its bytes in order and without gaps, or fails. Datagrams may be lost.
//! - The monotonic clock never decreases.
//! - All async methods are cancel safe, unless their documentation states otherwise.
//!
//! # Guarantees
//!
//! With `QuicRuntime`, every connection is encrypted with TLS 1.3, and both ends prove possession
//! of their Ed25519 keys in the handshake. Session resumption and 0-RTT data are disabled. One UDP
//! socket carries all of a node's QUIC connections.

pub use smalti_base::wire::{Alpn, CloseCode, Side};
pub use smalti_core::Backend;
pub use smalti_core::runtime::{
    BiStream, BindError, BlockingWork, BoxFuture, Connection, ConnectionError, DialError, Endpoint,
    EndpointConfig, Entropy, OpenStore, RecvStream, Runtime, SendDatagramError, SendStream,
    Spawner, StorageError, Stores, StreamError, TimeSource, Transport,
};

pub use crate::quic_runtime::QuicRuntime;
