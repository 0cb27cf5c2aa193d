//! The endpoint's UDP socket, which has large buffers for bursts and is released when the endpoint
//! closes.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, RwLock, RwLockReadGuard};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use smalti_base::sync::IgnorePoison;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::Notify;

use super::interfaces::ADDRESSES_MAX;
use super::settings::UDP_PAYLOAD_LEN_MAX;

/// The maximum number of full-size segments that the kernel can coalesce into one message, which is
/// smaller than 64 KiB. Quinn sizes its receive buffers by this number, and would otherwise use 64.
const RECEIVE_SEGMENTS_MAX: usize = (65_535_usize).div_ceil(UDP_PAYLOAD_LEN_MAX as usize);

/// Binds a UDP socket to `address`. An unspecified IPv6 address also accepts IPv4.
///
/// The operating system may grant less than `buffer_len` bytes of buffer, which is not an error.
pub(crate) fn bind(address: SocketAddr, buffer_len: usize) -> io::Result<UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    for granted in [
        socket.set_recv_buffer_size(buffer_len),
        socket.set_send_buffer_size(buffer_len),
    ] {
        if let Err(error) = granted {
            tracing::debug!(%error, buffer_len, "failed to resize the socket buffers");
        }
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// A socket wrapper whose inner socket can be released while connections still reference the
/// wrapper.
///
/// Each quinn connection holds the socket until the application drops its last handle. The port
/// must be free once the endpoint is closed, so connections hold this wrapper instead.
pub(super) struct SharedSocket {
    inner: RwLock<Option<Arc<dyn AsyncUdpSocket>>>,
    local_address: SocketAddr,
    /// The local addresses at which packets have arrived, if the socket is bound to all interfaces.
    in_use: RwLock<Vec<IpAddr>>,
    /// Notified when an address is added to `in_use`.
    pub(super) in_use_changed: Notify,
    may_fragment: bool,
    max_transmit_segments: usize,
    max_receive_segments: usize,
}

impl SharedSocket {
    pub(super) fn new(inner: Arc<dyn AsyncUdpSocket>) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            local_address: inner.local_addr()?,
            may_fragment: inner.may_fragment(),
            max_transmit_segments: inner.max_transmit_segments(),
            max_receive_segments: inner.max_receive_segments().min(RECEIVE_SEGMENTS_MAX),
            inner: RwLock::new(Some(inner)),
            in_use: RwLock::default(),
            in_use_changed: Notify::new(),
        }))
    }

    /// Returns the local addresses at which packets have arrived, in order of first use.
    pub(super) fn in_use(&self) -> Vec<IpAddr> {
        self.in_use.read().ignore_poison().clone()
    }

    /// Removes the addresses that are no longer in `interfaces` from `in_use`.
    pub(super) fn retain_interfaces(&self, interfaces: &[IpAddr]) {
        let mut in_use = self.in_use.write().ignore_poison();
        in_use.retain(|ip| interfaces.contains(ip));
    }

    /// Records the destination addresses of received packets.
    fn record_destinations(&self, packets: &[RecvMeta]) {
        if !self.local_address.ip().is_unspecified() {
            return;
        }
        for ip in packets.iter().filter_map(|packet| packet.dst_ip) {
            let ip = ip.to_canonical();
            let in_use = self.in_use.read().ignore_poison();
            // The address is nearly always known, so check with a read lock first.
            let is_known = in_use.contains(&ip) || in_use.len() >= ADDRESSES_MAX;
            drop(in_use);
            if !is_known && !ip.is_loopback() {
                self.in_use.write().ignore_poison().push(ip);
                self.in_use_changed.notify_one();
            }
        }
    }

    /// Releases the inner socket. No more packets are sent or received.
    pub(super) fn release(&self) {
        *self.inner.write().ignore_poison() = None;
    }

    fn current(&self) -> RwLockReadGuard<'_, Option<Arc<dyn AsyncUdpSocket>>> {
        self.inner.read().ignore_poison()
    }
}

impl fmt::Debug for SharedSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedSocket({})", self.local_address)
    }
}

impl AsyncUdpSocket for SharedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SharedPoller {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match &*self.current() {
            Some(socket) => socket.try_send(transmit),
            // Drop the packet, as if the network had lost it.
            None => Ok(()),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        match &*self.current() {
            Some(socket) => {
                let received = socket.poll_recv(cx, buffers, meta);
                if let Poll::Ready(Ok(count)) = &received {
                    self.record_destinations(&meta[..*count]);
                }
                received
            }
            None => Poll::Pending,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_address)
    }

    fn max_transmit_segments(&self) -> usize {
        // This drops to 1 permanently if the network card turns out not to support segmentation
        // offload.
        match &*self.current() {
            Some(socket) => socket.max_transmit_segments(),
            None => self.max_transmit_segments,
        }
    }

    fn max_receive_segments(&self) -> usize {
        self.max_receive_segments
    }

    fn may_fragment(&self) -> bool {
        self.may_fragment
    }
}

/// Waits until a [`SharedSocket`] is writable. Holds the inner socket only while it waits.
#[derive(Debug)]
struct SharedPoller {
    socket: Arc<SharedSocket>,
    waiting: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for SharedPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.waiting.is_none() {
            let current = self.socket.current().clone();
            self.waiting = current.map(AsyncUdpSocket::create_io_poller);
        }
        let Some(poller) = &mut self.waiting else {
            return Poll::Ready(Ok(()));
        };
        let result = ready!(poller.as_mut().poll_writable(cx));
        self.waiting = None;
        Poll::Ready(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coalesced_message_fits_one_receive_buffer() {
        assert!(RECEIVE_SEGMENTS_MAX * usize::from(UDP_PAYLOAD_LEN_MAX) >= 65_535);
    }

    #[test]
    fn bound_port_cannot_be_bound_again() {
        let first = bind("127.0.0.1:0".parse().unwrap(), 1 << 16).unwrap();
        let again = bind(first.local_addr().unwrap(), 1 << 16);
        assert_eq!(again.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
