//! Falls back to a relayed path if a peer cannot be dialled directly.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_discovery::paths::{RELAY_ALPN, is_synthetic};
use smalti_discovery::relays::RelayUsage;

use super::{Connections, LinkError};
use crate::runtime::{Connection, oneshot};

/// The delay after which a dial also tries the peer's relays. If that fails, the relays are retried
/// with exponential backoff.
const RELAY_AFTER: Duration = Duration::from_millis(500);

/// A request for a relayed path to `peer`. The result is a synthetic address, which is not a real
/// network address but stands for that path.
pub(crate) struct RelayRequest {
    pub(crate) peer: PeerId,
    pub(crate) reply: oneshot::Sender<Option<SocketAddr>>,
}

/// The network path of a connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerPath {
    /// A direct path to this address.
    Direct(SocketAddr),
    /// A path through a relay, which is used until hole punching establishes a direct path.
    Relayed,
}

impl Connections {
    /// Returns the path to `peer`, or `None` if there is no connection.
    pub(crate) fn path_to(&self, peer: PeerId) -> Option<PeerPath> {
        let address = {
            let table = self.table();
            let mut of_peer = table.open.iter().filter(|((of, _), _)| *of == peer);
            of_peer.next()?.1.connection().remote_address()
        };
        if !is_synthetic(&address) {
            return Some(PeerPath::Direct(address));
        }
        let direct = self.0.endpoint.relay_paths()?.direct_address(address);
        Some(direct.map_or(PeerPath::Relayed, PeerPath::Direct))
    }

    /// Passes an input to the [`RelayUsage`]. If it returns that a relay has stopped, closes the
    /// connections through that relay.
    pub(crate) fn update_relays(&self, input: impl FnOnce(&mut RelayUsage) -> bool) {
        let mut table = self.table();
        if input(&mut table.relays) {
            let open = Vec::from_iter(table.open.values().map(|it| it.connection().clone()));
            drop(table);
            open.iter()
                .for_each(|it| self.close_if_relay_has_stopped(&**it));
        }
    }

    /// Records that `relay` has provided a path.
    pub(crate) fn record_relayed_path(&self, relay: PeerId, address: SocketAddr) {
        self.table().relays.path_opened(relay, address);
    }

    pub(super) fn close_if_relay_has_stopped(&self, connection: &dyn Connection) {
        if self.uses_stopped_relay(connection.remote_address()) {
            connection.close(CloseCode::CANCELLED, "the relay has stopped");
        }
    }

    fn uses_stopped_relay(&self, address: SocketAddr) -> bool {
        let paths = self
            .0
            .endpoint
            .relay_paths()
            .filter(|_| is_synthetic(&address));
        let relay = paths.and_then(|paths| paths.relay_address(address));
        relay.is_some_and(|relay| self.table().relays.has_stopped(relay))
    }

    /// Dials `peer` at its known addresses. If new addresses of the peer become known during the
    /// dial, starts one more dial to those addresses.
    ///
    /// The new addresses matter because all callers share one dial. If the peer has restarted at a
    /// new address, no caller could otherwise reach it until the dial to its old address has timed
    /// out.
    pub(super) async fn connect_to_current_address(
        &self,
        peer: PeerId,
        protocol: Alpn,
    ) -> Result<Arc<dyn Connection>, LinkError> {
        let known = self.0.addresses.addresses(peer);
        let is_new = |address: &SocketAddr| !known.contains(address) && !is_synthetic(address);
        let mut first = pin!(self.connect_by_any_path(peer, protocol));
        let moved = crate::select! {
            connected = first.as_mut() => return connected,
            moved = self.0.addresses.new_addresses(peer, is_new) => moved,
        };
        let mut second = pin!(self.connect(Some(peer), moved, &[], protocol));
        crate::select! {
            connected = first.as_mut() => match connected {
                Err(_) => second.await,
                connected => connected,
            },
            connected = second.as_mut() => match connected {
                Err(_) => first.await,
                connected => connected,
            },
        }
    }

    /// Dials `peer` directly, and also through a relay if the direct dial is slow or fails.
    async fn connect_by_any_path(
        &self,
        peer: PeerId,
        protocol: Alpn,
    ) -> Result<Arc<dyn Connection>, LinkError> {
        let mut addresses = self.0.addresses.addresses(peer);
        addresses.retain(|address| !self.uses_stopped_relay(*address));
        let hosts = self.0.addresses.hosts(peer);
        if protocol == RELAY_ALPN {
            // A node must connect to a relay directly, because the relay reports the node's source
            // address to other nodes.
            addresses.retain(|address| !is_synthetic(address));
            return self.connect(Some(peer), addresses, &hosts, protocol).await;
        }
        let mut direct = pin!(self.connect(Some(peer), addresses, &hosts, protocol));
        let runtime = self.tasks().runtime();
        let mut delay = RELAY_AFTER;
        let mut has_tried_relay = false;
        // A peer that has just started may announce its relays later, so retry them while the
        // direct dial is in progress.
        loop {
            crate::select! {
                connected = direct.as_mut() => return match connected {
                    Err(error) if !has_tried_relay => self.connect_by_relay(peer, protocol).await.ok_or(error),
                    connected => connected,
                },
                () = runtime.sleep_until(runtime.now() + delay, "dial") => {}
            }
            let mut relayed = pin!(self.connect_by_relay(peer, protocol));
            crate::select! {
                connected = direct.as_mut() => return match connected {
                    // The direct dial has failed. Wait for the relay attempt in progress, unless an
                    // earlier relay attempt has already failed.
                    Err(error) if !has_tried_relay => relayed.await.ok_or(error),
                    connected => connected,
                },
                connected = relayed.as_mut() => if let Some(connection) = connected {
                    return Ok(connection);
                },
            }
            if std::mem::replace(&mut has_tried_relay, true) {
                delay = Backoff::exponential(RELAY_AFTER, Duration::MAX).after(delay);
            }
        }
    }

    /// Dials `peer` through a relay. Returns `None` if none of its relays responds, or if the peer
    /// does not respond through the relay.
    async fn connect_by_relay(&self, peer: PeerId, protocol: Alpn) -> Option<Arc<dyn Connection>> {
        let (reply, address) = oneshot::channel();
        self.0
            .relay_requests
            .send(RelayRequest { peer, reply })
            .ok()?;
        let address = address.await.ok()??;
        let connected = self.connect(Some(peer), vec![address], &[], protocol);
        connected.await.ok()
    }
}
