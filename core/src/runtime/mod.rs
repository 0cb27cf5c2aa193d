//! Object-safe traits for the network, clocks, randomness, tasks and storage of a node.
//!
//! A node accesses its environment only through these traits. In production, they are implemented
//! with QUIC, the system clock and the async executor. The simulator implements them with a
//! simulated network, clock and scheduler, and runs the same code on top. This module is for
//! authors of backends, who find its traits in `smalti::backend`.
//!
//! # Examples
//! ```
//! use smalti_core::runtime::TimeSource;
//! use smalti::primitives::Duration;
//!
//! async fn pause(clock: &dyn TimeSource) {
//!     clock.sleep_until(clock.now() + Duration::from_secs(1), "pause").await;
//! }
//! ```
//!
//! # Guarantees
//! A node relies on the following properties, which every backend must provide.
//!
//! - **Authentication:** [`Connection::peer`] is the id whose key the peer has proved.
//! - **Reliable streams:** a stream delivers its bytes in order and without gaps, or fails.
//!   Datagrams may be lost or reordered.
//! - **Monotonic time:** the monotonic clock never decreases. The wall clock may jump.
//! - **Durability:** the writes to a [`DiskFile`] survive a crash once they have been synced.
//!
//! # Cancel safety
//! All async methods must be cancel safe unless their documentation states otherwise. Dropping a
//! future does not undo completed work and does not lose data.

mod budget;
pub(crate) mod coop;
mod disk;
pub mod flow_control;
pub mod limits;
mod local_discovery;
pub(crate) mod oneshot;
mod relay_paths;
mod stores;
mod stream_limit;
mod transport;
mod tuning;
mod variation;

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

pub use budget::{Budget, Reservation, SourceIp};
pub use disk::{Disk, DiskFile, DiskSpace};
pub(crate) use local_discovery::MergedDiscovery;
pub use local_discovery::{DhtKeys, LocalDiscovery, Presence};
pub use relay_paths::RelayPaths;
use smalti_base::time::{Instant, WallTime};
use smalti_base::wire::HostAddr;
pub use smalti_consensus::storage::StorageError;
pub use smalti_discovery::ListingChange;
use smalti_discovery::PeerEntry;
pub use smalti_discovery::paths::{RelayedPath, Route};
pub use stores::{OpenStore, Stores};
pub use stream_limit::{BlockedReports, StreamLimit};
pub use transport::{
    BiStream, BindError, Connection, ConnectionError, DialError, Endpoint, EndpointConfig,
    RecvStream, SendDatagramError, SendStream, StreamError,
};
pub use tuning::{CongestionControl, Tuning};
pub use variation::Variation;

/// A boxed future. Only control operations use one, so the data path does not allocate futures.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A job that may block. It returns a completion callback, which must not block.
pub type BlockingWork = Box<dyn FnOnce() -> Box<dyn FnOnce() + Send> + Send>;

/// Runs `work` with [`Spawner::blocking`] and returns its result, or `None` if the work did not
/// complete.
///
/// # Cancel safety
/// The work starts when this function is called, not when the future is first polled. It continues
/// if the future is dropped, and its result is discarded.
pub fn run_blocking<T: Send + 'static>(
    spawner: &(impl Spawner + ?Sized),
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, Option<T>> {
    let (sender, result) = oneshot::channel();
    let work = Box::new(move || {
        let output = work();
        // Discard the result if the caller has dropped the future.
        Box::new(move || drop(sender.send(output))) as Box<_>
    });
    spawner.blocking(name, work);
    Box::pin(async { result.await.ok() })
}

/// The complete environment of a node. It is implemented for every type that has all the
/// supertraits.
pub trait Runtime: Transport + TimeSource + Entropy + Spawner + Stores {}

impl<T: Transport + TimeSource + Entropy + Spawner + Stores + ?Sized> Runtime for T {}

/// Binds the node's socket and resolves host names.
pub trait Transport: Send + Sync + 'static {
    /// Binds an endpoint that accepts and dials connections with the key in `config`.
    ///
    /// # Errors
    /// Returns a [`BindError`] if no address can be bound or the configuration is invalid.
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>>;

    /// Returns the name of this machine, which is part of the default node name. The default
    /// implementation returns `None`.
    fn host_name(&self) -> Option<String> {
        None
    }

    /// Returns the file name of the running executable, from which the node derives its
    /// [default ports](crate::NetworkBuilder::with_addresses).
    ///
    /// The default implementation returns `None`. A node without a fixed port then takes any free
    /// port, and has no default name.
    fn executable_name(&self) -> Option<String> {
        None
    }

    /// Returns whether `ip` belongs to an interface of this machine. The default implementation
    /// returns `false`.
    #[doc(hidden)]
    fn is_own_address(&self, _ip: IpAddr) -> bool {
        false
    }

    /// Records the name in `entry`, so that logs and errors show it instead of the node's id. The
    /// default implementation does nothing.
    #[doc(hidden)]
    fn record_name(&self, _entry: &PeerEntry) {}

    /// Resolves `host` to its current addresses, without caching.
    ///
    /// # Errors
    /// Fails if the lookup fails. The default implementation always returns
    /// [`Unsupported`](io::ErrorKind::Unsupported).
    fn resolve(&self, host: HostAddr) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        let error = io::Error::new(
            io::ErrorKind::Unsupported,
            format!("failed to resolve {host}: the runtime does not support host names"),
        );
        Box::pin(std::future::ready(Err(error)))
    }

    /// Announces `presence` with mDNS, and starts to discover nodes of the same network on the
    /// local link.
    ///
    /// # Errors
    /// Fails if mDNS cannot be started. The default implementation always returns
    /// [`Unsupported`](io::ErrorKind::Unsupported).
    #[doc(hidden)]
    fn search_mdns(&self, _presence: Presence) -> io::Result<Box<dyn LocalDiscovery>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Publishes `presence` in the DHT, and starts to look up nodes of the same network.
    ///
    /// # Errors
    /// Fails if the DHT client cannot be started. The default implementation always returns
    /// [`Unsupported`](io::ErrorKind::Unsupported).
    #[doc(hidden)]
    fn search_dht(
        &self,
        _presence: Presence,
        _keys: DhtKeys,
    ) -> io::Result<Box<dyn LocalDiscovery>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The node's clocks.
pub trait TimeSource: Send + Sync + 'static {
    /// Returns the monotonic time, which never decreases and is close to [`Instant::ZERO`] when the
    /// node starts.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time, which may jump forwards or backwards.
    fn wall(&self) -> WallTime;

    /// Waits until `deadline` or shortly afterwards. `reason` appears in traces.
    fn sleep_until(&self, deadline: Instant, reason: &'static str) -> BoxFuture<'static, ()>;
}

/// The node's source of randomness.
pub trait Entropy: Send + Sync + 'static {
    /// Returns a random seed for the purpose that `label` names.
    ///
    /// In production, each call returns fresh entropy from the operating system. In the simulator,
    /// the result is derived from the simulation's seed, the host, its boot count, the label and
    /// the number of previous calls with that label.
    fn seed(&self, label: &str) -> [u8; 32];

    /// Returns the replacements for default settings. Only the simulator replaces any.
    ///
    /// All nodes of a network must return the same value.
    #[doc(hidden)]
    fn variation(&self) -> Variation {
        Variation::default()
    }

    /// Returns whether the node runs in a simulation. A simulated node needs no secret to span
    /// hosts, and checks that all its messages can be decoded. The default is `false`.
    #[doc(hidden)]
    fn is_simulated(&self) -> bool {
        false
    }
}

/// Runs async tasks and blocking work.
pub trait Spawner: Send + Sync + 'static {
    /// Runs `task` in the background until it completes. `name` appears in traces and panic
    /// reports.
    ///
    /// There is no join handle. A task exits when its cancellation token is cancelled.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);

    /// Runs `work` without blocking any async task, and then calls the callback that it returns.
    /// `name` appears in traces and panic reports.
    ///
    /// In production, both run consecutively on a separate thread. The simulator runs the work
    /// immediately, and calls the callback after the simulated disk latency.
    ///
    /// The callback is not called if the work panics (the panic is reported), if the host has
    /// crashed, or if the runtime has shut down.
    fn blocking(&self, name: &'static str, work: BlockingWork);

    /// Returns whether the calling thread may block while other threads run the node's tasks.
    ///
    /// If it may, dropping the last [`Network`](crate::Network) waits for the shutdown. The default
    /// implementation returns `false`.
    fn may_block(&self) -> bool {
        false
    }

    /// Returns an id that is equal for the nodes whose tasks run on one executor. Of those in one
    /// network, only the last drop [blocks](Self::may_block). The default is `None`.
    fn executor_id(&self) -> Option<String> {
        None
    }
}
