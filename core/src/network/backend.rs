//! The backends that a node can run on.

use std::marker::PhantomData;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use super::{Error, Network, NetworkBuilder};
use crate::monitoring::Metrics;
use crate::runtime::{BoxFuture, Runtime};

/// The environment on which a node runs: its transport, clocks, tasks and storage.
///
/// `QuicRuntime` and the hosts of `smalti-sim` implement this trait. To write another backend,
/// implement the other traits in `smalti::backend`.
pub trait Backend: Runtime {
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

/// The future that [`NetworkBuilder::build`] and [`Network::new`] return. It resolves to
/// `Result<Network, Error>`.
///
/// `B` is the default backend, `QuicRuntime`, which the compiler infers.
#[must_use = "the node does not start unless this future is awaited"]
pub struct Build<B> {
    builder: Option<Box<NetworkBuilder>>,
    starting: Option<BoxFuture<'static, Result<Network, Error>>>,
    backend: PhantomData<fn() -> B>,
}

impl<B> Build<B> {
    pub(super) fn new(builder: NetworkBuilder) -> Self {
        Self {
            builder: Some(Box::new(builder)),
            starting: None,
            backend: PhantomData,
        }
    }
}

#[doc(hidden)]
impl<B: Backend> Future for Build<B>
where
    DefaultBackend: Provides<B>,
{
    type Output = Result<Network, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // The backend requires a tokio runtime, which may not exist before the first poll.
        if let Some(builder) = self.builder.take() {
            let backend = Arc::new(DefaultBackend::runtime());
            self.starting = Some(Box::pin(builder.build_on(backend)));
        }
        let starting = self.starting.as_mut();
        starting.map_or(Poll::Pending, |it| it.as_mut().poll(cx))
    }
}

impl<B> fmt::Debug for Build<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Build").finish_non_exhaustive()
    }
}

/// Selects the default backend through its [`Provides`] implementation.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum DefaultBackend {}

/// Creates the backend for [`NetworkBuilder::build`].
///
/// This crate cannot name the QUIC backend, because the backend's crate depends on this one.
/// Instead, the `smalti` crate provides the only implementation of this trait for
/// [`DefaultBackend`], from which the compiler infers `R`.
#[doc(hidden)]
pub trait Provides<R: Backend> {
    /// Creates the backend of a new node.
    fn runtime() -> R;
}
