//! A socket layer beneath QUIC that reaches peers that cannot be dialled directly.
//!
//! QUIC sends to a synthetic address, and [`smalti_discovery::paths`] routes the packets through a
//! relay or, after hole punching, directly. The QUIC connection and its streams are unaffected when
//! the path changes.

use std::collections::VecDeque;
use std::fmt;
use std::future::{pending, poll_fn};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rustls::crypto::SecureRandom;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_core::runtime::RelayPaths;
use smalti_discovery::paths::{
    HEADER_LEN, OutgoingPacket, PacketAction, PathTable, QUIC_BIT, RelayedPath, Route, is_synthetic,
};
use tokio::sync::Notify;

use super::connection::canonical;

/// The maximum number of received packets queued for QUIC. Further packets are dropped.
const QUEUED_MAX: usize = 4_096;

/// The number of received batches without a QUIC packet after which the task yields.
const BATCHES_MAX: usize = 32;

/// A wrapper around `inner` that routes packets over relayed and hole-punched paths.
pub(super) struct PathSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// Whether the socket is an IPv6 socket, which represents IPv4 addresses as IPv4-mapped
    /// addresses.
    is_v6: bool,
    runtime: Arc<dyn quinn::Runtime>,
    /// The epoch of the table's timestamps.
    started: std::time::Instant,
    random: &'static dyn SecureRandom,
    /// Whether a path has ever been opened or relayed. Until then, received packets are not
    /// inspected.
    is_used: AtomicBool,
    table: Mutex<PathTable>,
    queue: Mutex<VecDeque<Packet>>,
    /// Notified when a path is added and when the socket is dropped.
    changed: Arc<Notify>,
}

/// A received QUIC packet, without its path header.
struct Packet {
    from: SocketAddr,
    contents: Vec<u8>,
}

impl PathSocket {
    pub(super) fn new(
        inner: Arc<dyn AsyncUdpSocket>,
        runtime: &Arc<dyn quinn::Runtime>,
        random: &'static dyn SecureRandom,
    ) -> io::Result<Arc<Self>> {
        let changed = Arc::new(Notify::new());
        let socket = Arc::new(Self {
            is_v6: inner.local_addr()?.is_ipv6(),
            inner,
            runtime: runtime.clone(),
            started: runtime.now(),
            random,
            is_used: AtomicBool::new(false),
            table: Mutex::default(),
            queue: Mutex::default(),
            changed: changed.clone(),
        });
        let maintenance = maintain_paths(Arc::downgrade(&socket), runtime.clone(), changed);
        runtime.spawn(Box::pin(maintenance));
        Ok(socket)
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.runtime.now().saturating_duration_since(self.started)
    }

    /// Converts `address` to the socket's address family.
    const fn to_socket_family(&self, address: SocketAddr) -> SocketAddr {
        match address {
            SocketAddr::V4(v4) if self.is_v6 => {
                SocketAddr::new(IpAddr::V6(v4.ip().to_ipv6_mapped()), v4.port())
            }
            address => address,
        }
    }

    fn table(&self) -> MutexGuard<'_, PathTable> {
        self.table.lock().ignore_poison()
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<Packet>> {
        self.queue.lock().ignore_poison()
    }

    fn random_number(&self) -> u64 {
        let mut bytes = [0; 8];
        // The number is the nonce of a hole punching probe. If the generator fails, the nonce is
        // predictable, which is acceptable. An attacker still cannot forge a probe response,
        // because the response carries an HMAC keyed with the path's secret. At worst, the attacker
        // replays a recorded response and disrupts the path.
        let _ = self.random.fill(&mut bytes);
        u64::from_be_bytes(bytes)
    }

    /// Sends without waiting. If the socket's buffer is full, the packet is dropped.
    fn send(&self, destination: SocketAddr, contents: &[u8], src_ip: Option<IpAddr>) {
        let _ = self.inner.try_send(&Transmit {
            destination: self.to_socket_family(destination),
            ecn: None,
            contents,
            segment_size: None,
            src_ip,
        });
    }

    fn send_all(&self, outgoing: Vec<OutgoingPacket>) {
        for (to, packet, len) in outgoing {
            self.send(to, &packet[..len], None);
        }
    }

    /// Processes the path packets in a received buffer. A buffer with only QUIC packets is left
    /// unchanged. Otherwise, its QUIC packets are moved to the queue.
    fn demultiplex(&self, buffer: &mut [u8], meta: &mut RecvMeta) {
        let received = &buffer[..meta.len];
        let stride = meta.stride.max(1);
        let is_quic = |packet: &[u8]| packet.first().is_none_or(|byte| byte & QUIC_BIT != 0);
        if received.chunks(stride).all(is_quic) {
            return;
        }
        let now = self.now();
        let mut outgoing = Vec::new();
        let mut found = Vec::new();
        let from = canonical(meta.addr);
        let mut table = self.table();
        for packet in received.chunks(stride) {
            if is_quic(packet) {
                // The kernel coalesces packets from one sender, so a buffer may mix path packets
                // and plain QUIC packets.
                found.push(Packet {
                    from: meta.addr,
                    contents: packet.to_vec(),
                });
                continue;
            }
            match table.take(
                now,
                from,
                packet,
                meta.dst_ip,
                || self.random_number(),
                &mut outgoing,
            ) {
                PacketAction::Quic(peer) => found.push(Packet {
                    from: self.to_socket_family(peer),
                    contents: packet[HEADER_LEN..].to_vec(),
                }),
                PacketAction::Forward(to, src_ip) => self.send(to, packet, src_ip),
                PacketAction::Done => {}
            }
        }
        drop(table);
        self.send_all(outgoing);
        meta.len = 0;
        let mut queue = self.queue();
        found.truncate(QUEUED_MAX.saturating_sub(queue.len()));
        queue.extend(found);
    }

    /// Moves queued packets into QUIC's buffers, and returns their number.
    fn take_queued(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let mut queue = self.queue();
        let mut count = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas) {
            let Some(packet) = queue.pop_front() else {
                break;
            };
            let len = packet.contents.len().min(buffer.len());
            buffer[..len].copy_from_slice(&packet.contents[..len]);
            *meta = RecvMeta {
                addr: packet.from,
                len,
                stride: len,
                ecn: None,
                dst_ip: None,
            };
            count += 1;
        }
        count
    }
}

impl RelayPaths for PathSocket {
    fn open(&self, path: RelayedPath) -> SocketAddr {
        let address = self.table().open(self.now(), path);
        self.is_used.store(true, Ordering::Relaxed);
        self.changed.notify_one();
        address
    }

    fn relay(&self, routes: [Route; 2], ends: [SocketAddr; 2]) -> bool {
        let has_room = self.table().relay(self.now(), routes, ends);
        self.is_used.store(true, Ordering::Relaxed);
        self.changed.notify_one();
        has_room
    }

    fn direct_address(&self, address: SocketAddr) -> Option<SocketAddr> {
        self.table().direct_address(&address)
    }

    fn relay_address(&self, address: SocketAddr) -> Option<SocketAddr> {
        self.table().relay_address(&address)
    }

    fn moved(&self, from: SocketAddr, to: SocketAddr) {
        self.table().moved(from, to);
    }
}

/// Probes for direct paths and expires unused paths until the socket is dropped.
async fn maintain_paths(
    socket: Weak<PathSocket>,
    runtime: Arc<dyn quinn::Runtime>,
    changed: Arc<Notify>,
) {
    loop {
        let Some(strong) = socket.upgrade() else {
            return;
        };
        let now = strong.now();
        let (outgoing, next) = {
            let mut table = strong.table();
            let outgoing = table.due(now, || strong.random_number());
            let next = (!table.is_empty()).then(|| table.next_due(now));
            let next = next.map(|next| strong.started + next.since(Instant::ZERO));
            (outgoing, next)
        };
        strong.send_all(outgoing);
        drop(strong);
        let timer = async {
            let Some(next) = next else {
                return pending().await;
            };
            let mut timer = runtime.new_timer(next);
            poll_fn(|cx| timer.as_mut().poll(cx)).await;
        };
        smalti_core::select! {
            () = changed.notified() => {},
            () = timer => {},
        }
    }
}

impl Drop for PathSocket {
    fn drop(&mut self) {
        self.changed.notify_one();
    }
}

impl fmt::Debug for PathSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PathSocket({:?})", self.inner)
    }
}

impl AsyncUdpSocket for PathSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !is_synthetic(&transmit.destination) {
            return self.inner.try_send(transmit);
        }
        let peer = canonical(transmit.destination);
        let path = self.table().send(self.now(), &peer);
        // Drop the packet, as if the network had lost it.
        let Some((destination, header)) = path else {
            return Ok(());
        };
        let segment = transmit
            .segment_size
            .unwrap_or(transmit.contents.len())
            .max(1);
        let segments = transmit.contents.len().div_ceil(segment);
        let mut contents = Vec::with_capacity(transmit.contents.len() + segments * HEADER_LEN);
        for packet in transmit.contents.chunks(segment) {
            contents.extend_from_slice(&header);
            contents.extend_from_slice(packet);
        }
        self.inner.try_send(&Transmit {
            destination: self.to_socket_family(destination),
            ecn: transmit.ecn,
            contents: &contents,
            segment_size: transmit.segment_size.map(|len| len + HEADER_LEN),
            src_ip: None,
        })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        for _ in 0..BATCHES_MAX {
            let is_used = self.is_used.load(Ordering::Relaxed);
            if is_used {
                let queued = self.take_queued(buffers, metas);
                if queued > 0 {
                    return Poll::Ready(Ok(queued));
                }
            }
            let received = std::task::ready!(self.inner.poll_recv(cx, buffers, metas))?;
            if !is_used {
                return Poll::Ready(Ok(received));
            }
            for (buffer, meta) in buffers.iter_mut().zip(metas.iter_mut()).take(received) {
                self.demultiplex(buffer, meta);
            }
            if metas[..received].iter().any(|meta| meta.len > 0) {
                return Poll::Ready(Ok(received));
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
