//! The backends that a node can run on.

use std::io;
use std::net::SocketAddr;

use crate::admin::metrics::Metrics;
use crate::runtime::{BoxFuture, Runtime};

/// A [`Runtime`] that can host a whole node, including its optional metrics server.
pub trait Backend: Runtime {
    /// Returns whether the network is simulated, so that no real host can reach the node.
    ///
    /// Simulated nodes do not warn about a missing or short network secret. The default is `false`.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Binds an HTTP server for `metrics` to `address`.
    ///
    /// Returns the bound address and a future that serves requests for as long as it is polled.
    ///
    /// # Errors
    /// Fails if the address cannot be bound. The default implementation always fails with
    /// [`Unsupported`](io::ErrorKind::Unsupported).
    fn serve_metrics(
        &self,
        _address: SocketAddr,
        _metrics: Metrics,
    ) -> BoxFuture<'_, io::Result<(SocketAddr, BoxFuture<'static, ()>)>> {
        let error = io::Error::new(
            io::ErrorKind::Unsupported,
            "this backend has no metrics server; use Network::metrics instead",
        );
        Box::pin(std::future::ready(Err(error)))
    }
}

/// Selects the default backend through its [`Provides`] implementation.
#[derive(Clone, Copy, Debug)]
pub enum World {}

/// Creates the backend for [`NetworkBuilder::build`](crate::NetworkBuilder::build).
///
/// Only the `smalti` crate implements this trait for [`World`], so the compiler infers `R`.
pub trait Provides<R: Backend> {
    /// Creates the backend of a new node.
    fn runtime() -> R;
}
