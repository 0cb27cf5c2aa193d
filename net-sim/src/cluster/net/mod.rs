//! Simulated TCP and UDP sockets for applications.
//!
//! These types replace those of `tokio::net` in a [`Simulation`](crate::Simulation). Their packets
//! pass through the same fault layer as the traffic of Smalti's nodes, so they experience the same
//! partitions, delays and loss. The socket stack is that of the `turmoil-net` crate.
//!
//! # Examples
//! ```
//! use smalti_sim::Simulation;
//! use smalti_sim::net::{TcpListener, TcpStream};
//! use tokio::io::{AsyncReadExt, AsyncWriteExt};
//!
//! let simulation = Simulation::new(7)
//!     .service("server", |_network| async {
//!         let listener = TcpListener::bind("0.0.0.0:80").await?;
//!         loop {
//!             let (mut stream, _) = listener.accept().await?;
//!             let number = stream.read_u32().await?;
//!             stream.write_u32(number + 1).await?;
//!         }
//!     })
//!     .client("user", || async {
//!         let mut stream = TcpStream::connect("server:80").await?;
//!         stream.write_u32(41).await?;
//!         assert_eq!(stream.read_u32().await?, 42);
//!         Ok(())
//!     });
//! simulation.run().unwrap();
//! ```
//!
//! # Guarantees
//!
//! - A TCP connection delivers its bytes in order and without duplicates, or fails.
//! - A UDP datagram arrives intact or not at all, but may be duplicated or reordered.
//! - No packet reaches the real network, and the seed determines all delays and losses.
//!
//! # Cargo features
//!
//! | Feature | Effect |
//! | --- | --- |
//! | `axum` | `axum::serve` accepts a [`TcpListener`] |
//! | `hyper` | Adds `Connector` for the clients of hyper-util and tonic |
//! | `tonic` | Enables `hyper`; tonic's `serve_with_incoming` accepts a [`TcpListener`] |
//!
//! # Behaviour under faults
//!
//! - **Loss and partitions** delay TCP segments. A lost segment is retransmitted after 200 ms, and
//!   the interval doubles up to 6.4 s. A connection fails with `TimedOut` if its data has not been
//!   acknowledged for about two minutes. UDP datagrams are lost, duplicated and reordered.
//!   Corrupted packets count as lost, because their checksum would not match.
//! - **A crash** is a power loss, so peers are not notified. A peer's connection is reset if the
//!   peer sends data after the host has restarted. A peer that only reads never notices the crash,
//!   so it needs its own timeout.
//! - **A pause** stops the application, but the host still accepts connections and buffers data.
//!
//! # Limits
//!
//! A socket must stay on the host that created it. Hosts have one IPv4 address and loopback.
//! Packets leave and arrive between the steps of the simulation, which adds up to 20 ms to their
//! latency. Application ports are separate from the port of the host's Smalti node.
//!
//! Broadcast and multicast are not simulated.
//!
//! # Differences from Linux
//!
//! One table of TCP scenarios runs on both Linux and the simulator. These differences are known:
//!
//! - A reset discards the data that the peer has not read yet, which Linux still delivers. If a
//!   server responds and closes the connection without reading the whole request, the client can
//!   lose the response. Read the request to its end before closing.
//! - If the peer has closed the connection and the application has not read the end of the stream,
//!   a write fails with `ConnectionReset`. On Linux, it fails with `BrokenPipe`. On loopback, such
//!   writes do not fail in the simulator, and block when the buffers are full.
//! - A listener cannot bind a port that an open connection still uses. On Linux, tokio permits this
//!   with `SO_REUSEADDR`.
//! - A replica that exits or is killed does not close its open connections, so its peers see a
//!   power loss. Linux closes the sockets of a process when the process ends.

mod fabric;
#[cfg(any(feature = "axum", feature = "hyper"))]
mod http;
mod tcp;
mod udp;

use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub(super) use self::fabric::Fabric;
#[cfg(feature = "hyper")]
#[cfg_attr(docsrs, doc(cfg(feature = "hyper")))]
pub use self::http::Connector;
pub use self::tcp::{TcpListener, TcpStream};
pub use self::udp::UdpSocket;
use super::{CurrentRun, deployment};

/// A socket address, or a host name with a port.
///
/// A name can be a host name, the name of a [`Deployment`](crate::Deployment), a name that was set
/// with [`Control::point_dns`](crate::Control::point_dns), or `localhost`.
pub trait ToSocketAddrs {
    /// Returns the address in the form `host:port`.
    fn to_authority(&self) -> String;
}

impl ToSocketAddrs for SocketAddr {
    fn to_authority(&self) -> String {
        self.to_string()
    }
}

impl ToSocketAddrs for str {
    fn to_authority(&self) -> String {
        self.to_owned()
    }
}

impl ToSocketAddrs for String {
    fn to_authority(&self) -> String {
        self.clone()
    }
}

impl<H: Display> ToSocketAddrs for (H, u16) {
    fn to_authority(&self) -> String {
        format!("{}:{}", self.0, self.1)
    }
}

impl<T: ToSocketAddrs + ?Sized> ToSocketAddrs for &T {
    fn to_authority(&self) -> String {
        T::to_authority(self)
    }
}

/// Resolves a name with the simulated DNS, and returns at least one address.
///
/// # Errors
/// Returns `InvalidInput` if the port is missing, `NotFound` if the name has no address, and
/// `Unsupported` if the caller does not run on a simulated host.
#[expect(clippy::unused_async, reason = "the signature matches tokio")]
pub async fn lookup_host(
    address: impl ToSocketAddrs,
) -> io::Result<impl Iterator<Item = SocketAddr>> {
    resolve(&address).map(Vec::into_iter)
}

/// Resolves an address, and ensures that the calling host has a socket stack.
fn resolve(address: &impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
    let authority = address.to_authority();
    let error =
        |kind, reason| io::Error::new(kind, format!("failed to resolve {authority}: {reason}"));
    let outside = || {
        let reason = "simulated sockets work only on the hosts of a simulation";
        error(io::ErrorKind::Unsupported, reason)
    };
    let run = CurrentRun::get().ok_or_else(outside)?;
    let mut state = run.lock();
    let node = state.current_host().ok_or_else(outside)?;
    state.install_sockets(node);

    let parts = authority.rsplit_once(':');
    let parts = parts.and_then(|(name, port)| Some((name, port.parse::<u16>().ok()?)));
    let (name, port) =
        parts.ok_or_else(|| error(io::ErrorKind::InvalidInput, "expected host:port"))?;
    let ips = match name.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => vec![ip],
        Err(_) if name == "localhost" => vec![Ipv4Addr::LOCALHOST.into()],
        Err(_) => {
            let boot = state.boot_of(node);
            deployment::resolve(&mut state, boot, name)
        }
    };
    if ips.is_empty() {
        return Err(error(io::ErrorKind::NotFound, "the name has no address"));
    }
    Ok(ips.into_iter().map(|ip| (ip, port).into()).collect())
}

/// Returns the first address that [`resolve`] finds.
fn resolve_first(address: &impl ToSocketAddrs) -> io::Result<SocketAddr> {
    resolve(address).map(|addresses| addresses[0])
}
