//! Simulated UDP sockets.

use std::io;
use std::net::SocketAddr;

use turmoil_net::shim::tokio::net as stack;

use super::{ToSocketAddrs, resolve_first};

/// A simulated UDP socket.
///
/// Datagrams are not fragmented, so their payload is limited to 1,472 bytes. All methods are cancel
/// safe.
///
/// ```
/// use smalti_sim::Simulation;
/// use smalti_sim::net::UdpSocket;
///
/// let simulation = Simulation::new(7).client("user", || async {
///     let socket = UdpSocket::bind("0.0.0.0:53").await?;
///     socket.send_to(b"ping", "localhost:53").await?;
///     assert_eq!(socket.recv_from(&mut [0; 16]).await?.0, 4);
///     Ok(())
/// });
/// simulation.run().unwrap();
/// ```
#[derive(Debug)]
pub struct UdpSocket(stack::UdpSocket);

impl UdpSocket {
    /// Binds a socket to an address of this host. Port 0 selects a free port.
    ///
    /// # Errors
    /// Returns `AddrInUse` if another socket uses the port, `AddrNotAvailable` if the address
    /// belongs to another host, and the errors of [`lookup_host`](super::lookup_host).
    pub async fn bind(address: impl ToSocketAddrs) -> io::Result<Self> {
        let address = resolve_first(&address)?;
        stack::UdpSocket::bind(address).await.map(Self)
    }

    /// Returns the address to which the socket is bound.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    /// Sets the destination of [`send`](Self::send), and accepts datagrams only from that address.
    ///
    /// # Errors
    /// Returns the errors of [`lookup_host`](super::lookup_host).
    pub async fn connect(&self, address: impl ToSocketAddrs) -> io::Result<()> {
        self.0.connect(resolve_first(&address)?).await
    }

    /// Sends a datagram to `target`, and returns its length.
    ///
    /// # Errors
    /// Fails if the datagram is too large or `target` cannot be resolved.
    pub async fn send_to(&self, bytes: &[u8], target: impl ToSocketAddrs) -> io::Result<usize> {
        self.0.send_to(bytes, resolve_first(&target)?).await
    }

    /// Sends a datagram to the [connected](Self::connect) address, and returns its length.
    ///
    /// # Errors
    /// Fails if the datagram is too large or the socket is not connected.
    pub async fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send(bytes).await
    }

    /// Waits for a datagram, and returns its length and sender. Excess bytes are discarded.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.0.recv_from(buffer).await
    }

    /// Waits for a datagram, and returns its length. Excess bytes are discarded.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub async fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.recv(buffer).await
    }
}
