//! A simulated NAT in front of a node, for tests and benchmarks on loopback.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use smalti::internal::udp::{RecvMeta, Transmit};
use smalti::internal::{AsyncUdpSocket, UdpPoller};

/// The policy for incoming packets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InboundPolicy {
    /// Accepts packets from addresses to which the node has sent, like most home routers.
    Replies,
    /// Accepts packets only from this address.
    Only(SocketAddr),
}

/// A socket wrapper that filters packets like a NAT. It does not translate addresses, which is
/// unnecessary on loopback.
pub(crate) struct Nat {
    pub(crate) inner: Arc<dyn AsyncUdpSocket>,
    pub(crate) policy: Arc<Mutex<InboundPolicy>>,
    pub(crate) sent_to: Mutex<BTreeSet<SocketAddr>>,
    /// The number of packets received from addresses other than the relay's.
    pub(crate) direct_packets: Arc<AtomicUsize>,
    pub(crate) relay: SocketAddr,
}

impl Nat {
    fn accepts(&self, from: SocketAddr) -> bool {
        match *self.policy.lock().expect("the lock is not poisoned") {
            InboundPolicy::Replies => self
                .sent_to
                .lock()
                .expect("the lock is not poisoned")
                .contains(&from),
            InboundPolicy::Only(address) => from == address,
        }
    }
}

impl fmt::Debug for Nat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Nat")
    }
}

impl AsyncUdpSocket for Nat {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.sent_to
            .lock()
            .expect("the lock is not poisoned")
            .insert(transmit.destination);
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.inner.poll_recv(cx, buffers, metas))?;
        for meta in &mut metas[..count] {
            if !self.accepts(meta.addr) {
                meta.len = 0;
            } else if meta.addr != self.relay {
                self.direct_packets.fetch_add(1, Ordering::Relaxed);
            }
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
