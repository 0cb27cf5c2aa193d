//! Relayed paths to peers behind NATs. As in production, the transport sends to a synthetic
//! address, and this layer translates it.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use rand::Rng as _;
use rand_chacha::ChaCha8Rng;
use smalti_base::time::Instant;
use smalti_core::runtime::RelayPaths;
use smalti_discovery::paths::{
    HEADER_LEN, OutgoingPacket, PacketAction, PathTable, RelayedPath, Route, is_synthetic,
};

use super::{EndpointShared, EndpointState};
use crate::link::Transmit;

/// The relayed paths of one endpoint.
pub(super) struct EndpointPaths {
    table: PathTable,
    rng: ChaCha8Rng,
}

impl EndpointPaths {
    pub(super) fn new(rng: ChaCha8Rng) -> Self {
        Self {
            table: PathTable::default(),
            rng,
        }
    }

    /// Handles the timers that are due, and appends the resulting packets to `transmits`.
    pub(super) fn due(&mut self, now: Instant, transmits: &mut Vec<Transmit>) {
        if !self.table.is_empty() {
            let outgoing = self.table.due(now, || self.rng.next_u64());
            transmits.extend(outgoing.into_iter().map(transmit));
        }
    }

    /// Returns the next deadline.
    pub(super) fn next_due(&self, now: Instant) -> Instant {
        match self.table.is_empty() {
            true => Instant::FAR_FUTURE,
            false => self.table.next_due(now),
        }
    }

    /// Translates an outgoing packet. Returns `None` if its path no longer exists.
    pub(super) fn send(&mut self, now: Instant, packet: Transmit) -> Option<Transmit> {
        if !is_synthetic(&packet.to) {
            return Some(packet);
        }
        let (to, header) = self.table.send(now, &packet.to)?;
        let bytes = [&header[..], &packet.bytes].concat().into();
        Some(Transmit { to, bytes })
    }
}

impl EndpointState {
    /// Handles an incoming packet, which may have arrived on a relayed path.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        (from, packet): (SocketAddr, Bytes),
        transmits: &mut Vec<Transmit>,
    ) {
        let EndpointPaths { table, rng } = &mut self.paths;
        if table.is_empty() || !table.knows(&packet) {
            return self.machine.handle_packet(now, from, &packet);
        }
        let mut outgoing = Vec::new();
        match table.take(now, from, &packet, None, || rng.next_u64(), &mut outgoing) {
            PacketAction::Quic(peer) => {
                self.machine.handle_packet(now, peer, &packet[HEADER_LEN..]);
            }
            PacketAction::Forward(to, _) => transmits.push(Transmit { to, bytes: packet }),
            PacketAction::Done => {}
        }
        transmits.extend(outgoing.into_iter().map(transmit));
    }
}

fn transmit((to, packet, len): OutgoingPacket) -> Transmit {
    let bytes = Bytes::copy_from_slice(&packet[..len]);
    Transmit { to, bytes }
}

/// The handle through which a node manages the relayed paths of its endpoint.
pub(super) struct SimRelayPaths(pub(super) Arc<EndpointShared>);

impl RelayPaths for SimRelayPaths {
    fn open(&self, path: RelayedPath) -> SocketAddr {
        let now = self.0.now();
        let address = self.0.lock().paths.table.open(now, path);
        self.0.lock().wake_driver();
        address
    }

    fn relay(&self, routes: [Route; 2], ends: [SocketAddr; 2]) -> bool {
        let now = self.0.now();
        let has_room = self.0.lock().paths.table.relay(now, routes, ends);
        self.0.lock().wake_driver();
        has_room
    }

    fn direct_address(&self, address: SocketAddr) -> Option<SocketAddr> {
        self.0.lock().paths.table.direct_address(&address)
    }

    fn moved(&self, from: SocketAddr, to: SocketAddr) {
        self.0.lock().paths.table.moved(from, to);
    }
}
