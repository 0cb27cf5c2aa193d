//! Simulated TCP sockets.

use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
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
/// read; the buffers between the two ends hold at most 128 KiB.
///
/// Dropping a stream that has unread data resets the connection. The first read or write that
/// notices a reset fails with `ConnectionReset`. Later reads return the end of the stream, and
/// later writes fail with `BrokenPipe`.
pub struct TcpStream {
    stream: stack::TcpStream,
    /// A copy of the first bytes of the stack's receive buffer.
    ///
    /// `turmoil-net` reopens a closed receive window only if a single read takes half of that
    /// buffer, and it sends no window probes, so small reads would stall the connection. The bytes
    /// stay in the stack until the application has read the whole copy, because the stack resets
    /// the connection only if it has unread data when it is closed.
    peeked: Box<[u8]>,
    /// The part of `peeked` that the application has not read.
    unread: Range<usize>,
    /// Whether the application has seen the end of the stream or a reset.
    has_ended: bool,
}

impl fmt::Debug for TcpStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpStream")
            .field("stream", &self.stream)
            .finish_non_exhaustive()
    }
}

impl TcpStream {
    fn new(stream: stack::TcpStream) -> Self {
        Self {
            stream,
            peeked: vec![0; RECEIVE_BUFFER].into(),
            unread: 0..0,
            has_ended: false,
        }
    }

    /// Records a reset, and returns whether the application already knew that the connection has
    /// ended. The stack reports a reset on every call, but Linux reports it at most once.
    fn is_repeated_reset(&mut self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::ConnectionReset
            && std::mem::replace(&mut self.has_ended, true)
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
        self.stream.local_addr()
    }

    /// Returns the address of the peer.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.peer_addr()
    }

    /// Sets `TCP_NODELAY`, which has no effect because Nagle's algorithm is not simulated.
    ///
    /// # Errors
    /// This method does not fail. The `Result` matches the signature in tokio.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.stream.set_nodelay(nodelay)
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
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unread.is_empty() {
            let mut peeked = ReadBuf::new(&mut this.peeked);
            match ready!(this.stream.poll_peek(cx, &mut peeked)) {
                Ok(0) => {
                    this.has_ended = true;
                    return Poll::Ready(Ok(()));
                }
                Ok(count) => this.unread = 0..count,
                Err(error) if this.is_repeated_reset(&error) => return Poll::Ready(Ok(())),
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        let count = this.unread.len().min(buffer.remaining());
        buffer.put_slice(&this.peeked[this.unread.start..][..count]);
        this.unread.start += count;
        if this.unread.is_empty() {
            // If the connection has failed since the bytes were copied, the next read reports it.
            let _ = this.stream.try_read(&mut this.peeked[..this.unread.end]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        Poll::Ready(match result {
            Err(error) if self.is_repeated_reset(&error) => Err(io::ErrorKind::BrokenPipe.into()),
            result => result,
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_shutdown(cx)) {
            // Linux reports that the socket is not connected, which tokio ignores.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(()),
            result => result,
        })
    }
}
