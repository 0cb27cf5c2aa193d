//! A router before a node, for tests and benchmarks on loopback.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use smalti::backend::udp::{RecvMeta, Transmit};
use smalti::backend::{AsyncUdpSocket, UdpPoller};

/// Whose packets a router lets in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lets {
    /// Those of addresses that some went out to, as most routers at home do.
    Answers,
    /// Those of this address alone.
    Only(SocketAddr),
}

/// A router before a node. It has no address of its own: on loopback nothing needs to be translated.
pub(crate) struct Router {
    pub(crate) inner: Arc<dyn AsyncUdpSocket>,
    pub(crate) lets: Arc<Mutex<Lets>>,
    pub(crate) sent_to: Mutex<BTreeSet<SocketAddr>>,
    /// How many packets came from others than the relay.
    pub(crate) straight: Arc<AtomicUsize>,
    pub(crate) relay: SocketAddr,
}

impl Router {
    fn lets_in(&self, from: SocketAddr) -> bool {
        match *self.lets.lock().expect("nobody panics") {
            Lets::Answers => self.sent_to.lock().expect("nobody panics").contains(&from),
            Lets::Only(address) => from == address,
        }
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Router")
    }
}

impl AsyncUdpSocket for Router {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.sent_to
            .lock()
            .expect("nobody panics")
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
            if !self.lets_in(meta.addr) {
                meta.len = 0;
            } else if meta.addr != self.relay {
                self.straight.fetch_add(1, Ordering::Relaxed);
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
