//! Simulated TCP sockets.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use turmoil_net::shim::tokio::net as stack;

use super::fabric::RECEIVE_BUFFER;
use super::{ToSocketAddrs, resolve, resolve_first};
use crate::cluster::CurrentRun;

/// A simulated TCP socket that listens for connections. See the [module](super) for an example.
#[derive(Debug)]
pub struct TcpListener(stack::TcpListener);

impl TcpListener {
    /// Listens on an address of this host, usually `0.0.0.0:PORT`. Port 0 selects a free port.
    ///
    /// # Errors
    /// Returns `AddrInUse` if a listener or an open connection uses the port, `AddrNotAvailable` if
    /// the address belongs to another host, and the errors of [`lookup_host`](super::lookup_host).
    pub async fn bind(address: impl ToSocketAddrs) -> io::Result<Self> {
        let address = resolve_first(&address)?;
        stack::TcpListener::bind(address).await.map(Self)
    }

    /// Waits for the next connection, and returns it with the address of the peer. Cancel safe.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        std::future::poll_fn(|cx| self.poll_accept(cx)).await
    }

    /// Polls for the next connection. See [`accept`](Self::accept).
    pub fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        let accepted = self.0.poll_accept(cx);
        accepted.map_ok(|(stream, peer)| (TcpStream::new(stream), peer))
    }

    /// Returns the address to which the listener is bound.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// A simulated TCP connection. See the [module](super) for an example.
///
/// Use `tokio::io::split` to read and write in different tasks. Writes wait if the peer does not
/// read; the buffers between the two ends hold at most 192 KiB.
#[derive(Debug)]
pub struct TcpStream(BufReader<stack::TcpStream>);

impl TcpStream {
    fn new(stream: stack::TcpStream) -> Self {
        // Read through a large buffer. `turmoil-net` reopens a closed receive window only if a
        // single read takes half of its receive buffer, and it sends no window probes. Small
        // unbuffered reads would therefore stall the connection.
        Self(BufReader::with_capacity(RECEIVE_BUFFER, stream))
    }

    /// Connects to each address of a name in turn, and returns the first connection that succeeds.
    ///
    /// # Errors
    /// Returns the error of the last address: `ConnectionRefused` if the port has no listener, or
    /// `TimedOut` if the host is unreachable for about two minutes. Also returns the errors of
    /// [`lookup_host`](super::lookup_host).
    pub async fn connect(address: impl ToSocketAddrs) -> io::Result<Self> {
        let mut result = Err(io::ErrorKind::NotFound.into());
        for address in resolve(&address)? {
            result = stack::TcpStream::connect(address).await;
            if result.is_ok() {
                break;
            }
        }
        result.map(Self::new)
    }

    /// Returns the local address of the connection.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.get_ref().local_addr()
    }

    /// Returns the address of the peer.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.0.get_ref().peer_addr()
    }

    /// Sets `TCP_NODELAY`, which has no effect because Nagle's algorithm is not simulated.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.0.get_ref().set_nodelay(nodelay)
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        if let (Ok(local), Ok(peer)) = (self.local_addr(), self.peer_addr())
            && let Some(run) = CurrentRun::get()
            && let Some(fabric) = &mut run.lock().fabric
        {
            fabric.dropped.insert((local, peer));
        }
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
