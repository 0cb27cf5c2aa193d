//! Reaching a peer through a relay where it cannot be dialled.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;
use smalti_discovery::paths::{RELAY_ALPN, is_made_up};
use tokio::sync::oneshot;

use super::{Connections, LinkError};
use crate::runtime::Connection;

/// How long a peer is dialled before a relay is asked too. Where none leads to it, they are asked again each time that the time has doubled.
const RELAY_AFTER: Duration = Duration::from_millis(500);

/// Asks for an address by which `peer` can be reached through a relay.
pub(crate) struct Detour {
    pub(crate) peer: PeerId,
    pub(crate) answer: oneshot::Sender<Option<SocketAddr>>,
}

/// How a peer is reached that this node is connected with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerPath {
    /// Straight, at this address.
    Direct(SocketAddr),
    /// Through a relay, until there is a straight way.
    Relayed,
}

impl Connections {
    /// How `peer` is reached; `None` where there is no connection.
    pub(crate) fn path_to(&self, peer: PeerId) -> Option<PeerPath> {
        let address = {
            let table = self.table();
            let mut of_peer = table.open.iter().filter(|((of, _), _)| *of == peer);
            of_peer.next()?.1.connection().remote_address()
        };
        if !is_made_up(&address) {
            return Some(PeerPath::Direct(address));
        }
        let straight = self.0.endpoint.relay_paths()?.direct_address(address);
        Some(straight.map_or(PeerPath::Relayed, PeerPath::Direct))
    }

    /// Dials `peer` at its known addresses, and also at the first ones that become known meanwhile.
    ///
    /// All callers share one dial. Without the second part, a peer that has restarted at a new
    /// address would be unreachable until the dial to its old address has timed out.
    pub(super) async fn connect_to_current_address(
        &self,
        peer: PeerId,
        protocol: Alpn,
    ) -> Result<Arc<dyn Connection>, LinkError> {
        let known = self.0.addresses.addresses(peer);
        let is_new = |address: &SocketAddr| !known.contains(address) && !is_made_up(address);
        let mut first = pin!(self.connect_by_any_way(peer, protocol));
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

    /// Dials `peer` where it is, and through a relay where that takes long or fails.
    async fn connect_by_any_way(
        &self,
        peer: PeerId,
        protocol: Alpn,
    ) -> Result<Arc<dyn Connection>, LinkError> {
        let mut addresses = self.0.addresses.addresses(peer);
        let hosts = self.0.addresses.hosts(peer);
        if protocol == RELAY_ALPN {
            // A relay tells others where it sees its nodes, so they must come to it straight.
            addresses.retain(|address| !is_made_up(address));
            return self.connect(Some(peer), addresses, &hosts, protocol).await;
        }
        let mut straight = pin!(self.connect(Some(peer), addresses, &hosts, protocol));
        let runtime = self.tasks().runtime();
        let mut patience = RELAY_AFTER;
        let mut has_asked = false;
        // A peer that has just started may name its relays only later, so they are asked for again while it is dialled.
        loop {
            crate::select! {
                connected = straight.as_mut() => return match connected {
                    Err(error) if !has_asked => self.connect_by_relay(peer, protocol).await.ok_or(error),
                    connected => connected,
                },
                () = runtime.sleep_until(runtime.now() + patience, "dial") => {}
            }
            let mut relayed = pin!(self.connect_by_relay(peer, protocol));
            crate::select! {
                connected = straight.as_mut() => return match connected {
                    // Later tries do not make the dial last longer.
                    Err(error) if !has_asked => relayed.await.ok_or(error),
                    connected => connected,
                },
                connected = relayed.as_mut() => if let Some(connection) = connected {
                    return Ok(connection);
                },
            }
            if std::mem::replace(&mut has_asked, true) {
                patience = Backoff::exponential(RELAY_AFTER, Duration::MAX).after(patience);
            }
        }
    }

    /// `None` where no relay of the peer answers, or the peer does not answer there.
    async fn connect_by_relay(&self, peer: PeerId, protocol: Alpn) -> Option<Arc<dyn Connection>> {
        let (answer, address) = oneshot::channel();
        self.0.detours.send(Detour { peer, answer }).ok()?;
        let address = address.await.ok()??;
        let connected = self.connect(Some(peer), vec![address], &[], protocol);
        connected.await.ok()
    }
}
