//! What a node needs of the world, as object-safe traits.
//!
//! Core is written against these alone. In production they are QUIC, the machine's clock and the
//! executor's tasks; in the simulator they are a simulated network, clock and scheduler, and the code above
//! them is the same. All methods that wait are cancellation safe unless they say otherwise: dropping the
//! returned future undoes nothing that has happened and loses nothing that was given.

mod budget;
mod disk;
pub mod limits;
mod nearby;
mod stores;
mod transport;
mod variation;
mod ways;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

pub use budget::{Budget, Reservation, Source};
pub use disk::{Disk, DiskFile};
pub(crate) use nearby::Both;
pub use nearby::{DhtKeys, LocalDiscovery, Presence};
use smalti_base::time::{Instant, WallTime};
use smalti_base::wire::HostAddr;
use smalti_discovery::PeerEntry;
pub use smalti_discovery::paths::{RelayedPath, Route};
pub use stores::{OpenStore, Stores};
use tokio::sync::oneshot;
pub use transport::{
    BiStream, BindError, Connection, ConnectionError, DialError, Endpoint, EndpointConfig,
    RecvStream, SendDatagramError, SendStream, StreamError,
};
pub use variation::Variation;
pub use ways::RelayPaths;

/// A future on the heap. Control operations pay for one; data never does.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Work that may block. What it returns tells of its end, and must not block.
pub type BlockingWork = Box<dyn FnOnce() -> Box<dyn FnOnce() + Send> + Send>;

/// Runs `work` by [`Spawner::blocking`], and gives what it returns; `None` where it does not come to its end. It begins with the
/// call, not with the first poll, and goes on where the future is dropped.
pub fn run_blocking<T: Send + 'static>(
    spawner: &(impl Spawner + ?Sized),
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, Option<T>> {
    let (sender, result) = oneshot::channel();
    let work = Box::new(move || {
        let output = work();
        // Where nobody waits any more, nobody wants it.
        Box::new(move || drop(sender.send(output))) as Box<_>
    });
    spawner.blocking(name, work);
    Box::pin(async { result.await.ok() })
}

/// All that one node needs of the world.
pub trait Runtime: Transport + Clock + Entropy + Spawner + Stores {}

impl<T: Transport + Clock + Entropy + Spawner + Stores + ?Sized> Runtime for T {}

/// Opens the node's one socket, and finds hosts by their names.
pub trait Transport: Send + Sync + 'static {
    /// Binds an endpoint that listens and dials under the key of `config`.
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>>;

    /// Returns the name of this machine, which is part of the default node name. The default
    /// implementation returns `None`.
    fn host_name(&self) -> Option<String> {
        None
    }

    /// Records the name in `entry`, so that logs and errors show it instead of the node's id. The
    /// default implementation does nothing.
    fn record_name(&self, _entry: &PeerEntry) {}

    /// Where `host` is now. Nothing is remembered from one call to the next. A runtime that knows no names, as by default,
    /// gives [`Unsupported`](io::ErrorKind::Unsupported).
    fn resolve(&self, host: HostAddr) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        let error = io::Error::new(
            io::ErrorKind::Unsupported,
            format!("{host} is a name, and the runtime resolves none"),
        );
        Box::pin(std::future::ready(Err(error)))
    }

    /// Looks for nodes of the same network that are near, and shows them `presence`. A runtime that cannot, as by default, gives
    /// [`Unsupported`](io::ErrorKind::Unsupported).
    fn search_mdns(&self, _presence: Presence) -> io::Result<Box<dyn LocalDiscovery>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Looks for nodes of the same network in a public directory, and enters `presence` there. A runtime that cannot, as by default, gives
    /// [`Unsupported`](io::ErrorKind::Unsupported).
    fn search_dht(
        &self,
        _presence: Presence,
        _keys: DhtKeys,
    ) -> io::Result<Box<dyn LocalDiscovery>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The node's clocks.
pub trait Clock: Send + Sync + 'static {
    /// The monotonic clock: never decreases, and starts near [`Instant::ZERO`] with the node.
    fn now(&self) -> Instant;

    /// The wall clock: may jump, either way.
    fn wall(&self) -> WallTime;

    /// Completes at `deadline` or soon after; `reason` is for traces.
    fn sleep_until(&self, deadline: Instant, reason: &'static str) -> BoxFuture<'static, ()>;
}

/// The node's source of randomness.
pub trait Entropy: Send + Sync + 'static {
    /// A seed for the purpose named by `label`.
    ///
    /// In production it is fresh from the operating system at each call. In the simulator it follows from
    /// the simulation's seed, the host, its life, the label and how often the label was asked for.
    fn seed(&self, label: &str) -> [u8; 32];

    /// Returns the replacements for default settings. Only the simulator replaces any.
    ///
    /// All nodes of a network must return the same value.
    fn variation(&self) -> Variation {
        Variation::default()
    }
}

/// Runs tasks.
pub trait Spawner: Send + Sync + 'static {
    /// Runs `task` in the background until it completes. `name` is for traces and panics' reports.
    ///
    /// There is no handle: a task ends by itself once its cancellation token is cancelled.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);

    /// Runs `work`, which may block, where it holds no task up, and then what it returns. `name` is for traces and
    /// reports.
    ///
    /// In production both run on a thread of their own, one right after the other. In the simulator the work is done at
    /// once, and what it returns is called when the time has passed that the host's disk takes for it. Where the work
    /// panics, which is reported, where the host has crashed by then or the runtime has ended, the rest is dropped.
    fn blocking(&self, name: &'static str, work: BlockingWork);
}
