//! The UDP socket of a node, which sends its packets through the fault layer.

use std::fmt;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use smalti_core::runtime::BindError;

use super::state::{BootId, Run, RunState};
use crate::NodeIndex;
use crate::faults::layer::Copies;
use crate::hasher::TraceHasher;
use crate::trace::EventKind;

/// An open port of a host. A crash of the host closes the port, even if the socket still exists.
pub(super) struct Socket {
    run: Run,
    boot: BootId,
    port: u16,
}

impl Socket {
    /// Binds the first of `addresses` whose port is free, or any free port if `addresses` is empty.
    pub(super) fn bind_first(
        run: &Run,
        boot: BootId,
        addresses: &[SocketAddr],
    ) -> Result<Self, BindError> {
        let mut state = run.lock();
        let now = state.sim_time(boot);
        let any = [SocketAddr::from(([0, 0, 0, 0], 0))];
        let wanted = if addresses.is_empty() {
            &any
        } else {
            addresses
        };
        let mut ports = wanted.iter().map(SocketAddr::port);
        let port = ports.find_map(|port| state.wire.open(boot.node, port, now));
        drop(state);
        match port {
            Some(port) => Ok(Self {
                run: run.clone(),
                boot,
                port,
            }),
            None => Err(BindError::Address {
                address: wanted[wanted.len() - 1],
                reason: "address in use".into(),
            }),
        }
    }

    pub(super) const fn port(&self) -> u16 {
        self.port
    }

    /// Sends a packet, which the network may lose, duplicate, delay or corrupt.
    pub(super) fn send(&self, to: SocketAddr, bytes: Bytes) {
        let mut state = self.run.lock();
        let digest = digest_of(&bytes, to);
        let Some(route) = state.route(self.boot, self.port, to, bytes.len(), digest) else {
            return;
        };
        let now = state.sim_time(self.boot);
        let copies = route.copies;
        let packet = match copies.corrupt {
            Some((offset, mask)) => corrupted(&bytes, offset, mask),
            None => bytes,
        };
        let port = (route.target, route.port);
        for at in [copies.second, copies.first].into_iter().flatten() {
            state.wire.send(now, port, at, (route.from, packet.clone()));
        }
    }

    /// Returns the next packet that has arrived, with its source address.
    pub(super) fn receive(&self) -> Option<(SocketAddr, Bytes)> {
        let mut state = self.run.lock();
        let now = state.sim_time(self.boot);
        let node = self.boot.node;
        let (from, packet) = state.wire.receive((node, self.port), now)?;
        let digest = digest_of(&packet, from);
        state
            .trace
            .record(now, node, EventKind::PacketReceived, digest, || {
                format!("from {from}, {} bytes", packet.len())
            });
        Some((from, packet))
    }

    /// Returns `Ready` when a packet has arrived.
    pub(super) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.run.lock();
        let now = state.sim_time(self.boot);
        state
            .wire
            .poll_arrival(cx, (self.boot.node, self.port), now)
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket({}, {})", self.boot.node, self.port)
    }
}

/// The path of a packet after address translation, and its fate in the fault layer.
pub(super) struct Route {
    /// The source address that the receiver sees.
    pub(super) from: SocketAddr,
    pub(super) target: NodeIndex,
    pub(super) port: u16,
    pub(super) copies: Copies,
}

impl RunState {
    /// Passes a packet of `len` bytes through the fault layer and the NATs, and traces it.
    ///
    /// Returns `None` if the sender has crashed, no host has the address, or a NAT drops the
    /// packet.
    pub(super) fn route(
        &mut self,
        sender: BootId,
        port: u16,
        to: SocketAddr,
        len: usize,
        digest: u64,
    ) -> Option<Route> {
        let target = self.addresses.host_at(to.ip(), self.hosts.len())?;
        if !self.is_live(sender) {
            return None;
        }
        let now = self.sim_time(sender);
        let node = sender.node;
        self.host_mut(node).bytes_sent += len as u64;
        let copies = self.faults.packet(now, node, target, len);
        let kind = match copies.first {
            Some(_) => EventKind::PacketSent,
            None => EventKind::PacketLost,
        };
        if copies.first.is_none() || copies.second.is_some() || copies.corrupt.is_some() {
            self.effects.packet(node, target, &self.faults);
        }
        let describe = || format!("to {target}, {len} bytes, {copies:?}");
        self.trace.record(now, node, kind, digest, describe);
        let mut from = SocketAddr::new(self.addresses.address_of(node), port);
        if let Some(router) = self.routers.get_mut(&node) {
            from.set_port(router.send(port, to));
        }
        let port = match self.routers.get(&target) {
            Some(router) => router.receive(to.port(), from)?,
            None => to.port(),
        };
        Some(Route {
            from,
            target,
            port,
            copies,
        })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut state = self.run.lock();
        // After a crash, a later boot may have opened the same port.
        if state.is_live(self.boot) {
            state.wire.close((self.boot.node, self.port));
        }
    }
}

/// Returns a copy of the packet in which the byte at `offset`, modulo the length, is XORed with
/// `mask`.
fn corrupted(bytes: &Bytes, offset: u64, mask: u8) -> Bytes {
    let mut corrupted = BytesMut::from(&bytes[..]);
    if !corrupted.is_empty() {
        // The remainder is below the length, so it fits in a `usize`.
        let offset = (offset % corrupted.len() as u64) as usize;
        corrupted[offset] ^= mask;
    }
    corrupted.freeze()
}

fn digest_of(bytes: &[u8], peer: SocketAddr) -> u64 {
    use std::hash::Hasher;
    let mut hasher = TraceHasher::new();
    if let SocketAddr::V4(peer) = peer {
        hasher.write_u32(peer.ip().to_bits());
        hasher.write_u16(peer.port());
    }
    // A QUIC packet ends with a 16-byte authentication tag, which depends on all of its contents.
    hasher.write_usize(bytes.len());
    hasher.write(&bytes[bytes.len().saturating_sub(16)..]);
    hasher.finish()
}
