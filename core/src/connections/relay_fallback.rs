//! Falls back to a relayed path if a peer cannot be dialled directly.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_discovery::connections::{DialAction, DialRace, DialRoute};
use smalti_discovery::paths::{RELAY_ALPN, is_synthetic};
use smalti_discovery::relays::RelayUsage;

use super::{Connections, LinkError};
use crate::runtime::{Connection, DialError, oneshot};
use crate::task::future_set::FutureSet;
use crate::task::optional;
use crate::task::timer::Timer;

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
        let address = self
            .0
            .pool
            .current(|it| it == peer)
            .first()?
            .remote_address();
        if !is_synthetic(&address) {
            return Some(PeerPath::Direct(address));
        }
        let direct = self.0.endpoint.relay_paths()?.direct_address(address);
        Some(direct.map_or(PeerPath::Relayed, PeerPath::Direct))
    }

    /// Passes an input to the [`RelayUsage`]. If it returns that a relay has stopped, closes the
    /// connections through that relay.
    pub(crate) fn update_relays(&self, input: impl FnOnce(&mut RelayUsage) -> bool) {
        let has_stopped = input(&mut self.relays());
        if has_stopped {
            for connection in self.0.pool.current(|_| true) {
                self.close_if_relay_has_stopped(&*connection);
            }
        }
    }

    /// Records that `relay` has provided a path.
    pub(crate) fn record_relayed_path(&self, relay: PeerId, address: SocketAddr) {
        self.relays().path_opened(relay, address);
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
        relay.is_some_and(|relay| self.relays().has_stopped(relay))
    }

    /// Runs the attempts of a [`DialRace`], and returns the first connection.
    pub(super) async fn connect_by_any_route(
        &self,
        peer: PeerId,
        protocol: Alpn,
    ) -> Result<Arc<dyn Connection>, LinkError> {
        let runtime = self.tasks().runtime();
        let known = self.0.addresses.addresses(peer);
        let hosts = self.0.addresses.hosts(peer);
        let mut addresses = known.clone();
        addresses.retain(|address| !self.uses_stopped_relay(*address));
        let mut race = if protocol == RELAY_ALPN {
            // A node must connect to a relay directly, because the relay reports the node's source
            // address to other nodes.
            addresses.retain(|address| !is_synthetic(address));
            DialRace::without_relays()
        } else {
            DialRace::new(runtime.now())
        };
        let is_new = |address: &SocketAddr| !known.contains(address) && !is_synthetic(address);
        let mut moved = pin!(self.0.addresses.new_addresses(peer, is_new));
        let mut timer = Timer::new(runtime.clone());
        let mut attempts = FutureSet::default();
        let mut error = LinkError::Dial(DialError::NoAddress { peer: Some(peer) });
        loop {
            while let Some(action) = race.poll_action() {
                let DialAction::Start(route) = action else {
                    return Err(error);
                };
                let addresses = addresses.clone();
                let hosts = &hosts;
                attempts.push(Box::pin(async move {
                    let direct = |hosts| self.connect(Some(peer), addresses, hosts, protocol);
                    let result = match route {
                        DialRoute::Direct => direct(hosts).await.map_err(Some),
                        DialRoute::Moved => direct(&[]).await.map_err(Some),
                        // The error of a direct attempt is more useful.
                        DialRoute::Relayed => {
                            self.connect_by_relay(peer, protocol).await.ok_or(None)
                        }
                    };
                    (route, result)
                }));
            }
            crate::select! {
                ended = attempts.next() => match ended {
                    (_, Ok(connection)) => return Ok(connection),
                    (route, Err(cause)) => {
                        error = cause.unwrap_or(error);
                        race.failed(runtime.now(), route);
                    }
                },
                new = optional(race.awaits_addresses().then_some(moved.as_mut())) => {
                    addresses = new;
                    race.moved();
                },
                _ = timer.until(race.timeout().map(|at| (at, "dial"))) => {
                    race.expire(runtime.now());
                },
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
