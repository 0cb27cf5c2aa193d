//! Quinn's socket on a simulated host.
//!
//! A task of the host owns the socket, so a crash closes the socket even if an endpoint handle
//! still exists. Quinn only holds the send and receive queues.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use tokio::sync::Notify;

use super::super::socket::Socket;
use super::quinn_runtime::HostRuntime;

/// The capacity of the receive queue. Further packets are dropped, as with a full socket buffer.
const INBOX_MAX: usize = 4_096;

pub(super) struct QuicSocket {
    address: SocketAddr,
    queues: Arc<Queues>,
}

#[derive(Default)]
struct Queues {
    state: Mutex<QueueState>,
    work: Notify,
}

#[derive(Default)]
struct QueueState {
    outbox: Vec<(SocketAddr, Bytes)>,
    inbox: VecDeque<(SocketAddr, Bytes)>,
    reader: Option<Waker>,
    released: bool,
}

impl Queues {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().ignore_poison()
    }
}

impl QuicSocket {
    pub(super) fn start(socket: Socket, runtime: &Arc<HostRuntime>) -> Arc<dyn AsyncUdpSocket> {
        let queues = Arc::new(Queues::default());
        // Use the wildcard address, because the address of the host may change.
        let address = SocketAddr::from(([0, 0, 0, 0], socket.port()));
        runtime.spawn_task(Box::pin(forward_packets(socket, queues.clone())));
        Arc::new(Self { address, queues })
    }
}

/// Moves packets between the queues and the socket until quinn drops its handle.
async fn forward_packets(socket: Socket, queues: Arc<Queues>) {
    loop {
        let mut arrived = Vec::new();
        while let Some(packet) = socket.receive() {
            arrived.push(packet);
        }
        let (outbox, reader, released) = {
            let mut state = queues.lock();
            let room = INBOX_MAX.saturating_sub(state.inbox.len());
            state.inbox.extend(arrived.into_iter().take(room));
            let reader = if state.inbox.is_empty() {
                None
            } else {
                state.reader.take()
            };
            (std::mem::take(&mut state.outbox), reader, state.released)
        };
        for (to, packet) in outbox {
            socket.send(to, packet);
        }
        reader.into_iter().for_each(Waker::wake);
        if released {
            return;
        }
        smalti_core::select! {
            () = queues.work.notified() => (),
            () = poll_fn(|cx| socket.poll_readable_until(cx, Instant::FAR_FUTURE)) => (),
        }
    }
}

impl Drop for QuicSocket {
    fn drop(&mut self) {
        self.queues.lock().released = true;
        self.queues.work.notify_one();
    }
}

impl fmt::Debug for QuicSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuicSocket({})", self.address)
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packet = (
            transmit.destination,
            Bytes::copy_from_slice(transmit.contents),
        );
        self.queues.lock().outbox.push(packet);
        self.queues.work.notify_one();
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.queues.lock();
        let mut count = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas) {
            let Some((addr, packet)) = state.inbox.pop_front() else {
                break;
            };
            let len = packet.len().min(buffer.len());
            buffer[..len].copy_from_slice(&packet[..len]);
            *meta = RecvMeta {
                addr,
                len,
                stride: len,
                ecn: None,
                dst_ip: None,
            };
            count += 1;
        }
        if count == 0 {
            state.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// A poller that always reports the socket as writable. Sending never has to wait, because the send
/// queue is unbounded and the network drops excess packets.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
