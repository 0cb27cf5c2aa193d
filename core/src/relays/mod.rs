//! NAT traversal through relays, for peers that cannot be dialled directly.
//!
//! | File | Purpose |
//! | --- | --- |
//! | `client` | Registers this node with relays, and requests paths to peers |
//! | `server` | Relays packets for other nodes |
//!
//! A relay is an ordinary node that is configured to relay, and announces this in its catalog
//! entry. Every other node registers with two relays and lists them in its own entry. If a direct
//! dial does not succeed, the dialer requests a path from one of the peer's relays. The
//! [transport](crate::runtime::RelayPaths) carries the packets, which remain encrypted end to end.

mod client;
mod server;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire::Alpn;
use smalti_discovery::paths::{RELAY_ALPN, Route};
use tokio::sync::mpsc;

use self::client::Relays;
use crate::connections::link::{Access, Protocol};
use crate::connections::{Connections, Listener, RelayRequest};
use crate::discovery::Discovery;
use crate::runtime::Endpoint;
use crate::task::Tasks;

/// The protocol between relays and their clients.
pub(crate) struct RelayProtocol;

impl Protocol for RelayProtocol {
    const ALPN: Alpn = RELAY_ALPN;
    const ACCESS: Access = Access::Network;
    const MESSAGE_LEN_MAX: usize = 1 << 10;
    type Message = RelayMessage;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RelayMessage {
    /// Registers the client, which is reachable through the relay while the link is open.
    Register,
    /// Requests a path to this peer.
    RequestPath(PeerId),
    /// Provides the path between the client and this peer. The relay sends it to both ends.
    Path(PeerId, Box<PathParameters>),
    /// Reports that the peer is not registered with the relay, or that the relay has too many
    /// paths.
    NoPath(PeerId),
    /// Reports the client's address as the relay observes it, on registration and after each
    /// change.
    ObservedAddress(SocketAddr),
}

/// The parameters of a path for one of its ends.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PathParameters {
    to_peer: Route,
    from_peer: Route,
    secret: [u8; 32],
    /// The peer's address as the relay observes it.
    observed: SocketAddr,
}

/// The relays that a node may use. See
/// [`NetworkBuilder::with_relay_mode`](crate::NetworkBuilder::with_relay_mode).
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RelayMode {
    /// Any node that is a relay. This is the default.
    #[default]
    Auto,
    /// Only the listed relays.
    Only(BTreeSet<PeerId>),
    /// No relays. All connections to and from the node are direct.
    Disabled,
}

impl RelayMode {
    fn allows(&self, relay: &PeerId) -> bool {
        match self {
            Self::Auto => true,
            Self::Only(relays) => relays.contains(relay),
            Self::Disabled => false,
        }
    }
}

/// Starts the relay client and, if there is a `listener`, the relay server.
pub(crate) fn start(
    tasks: &Tasks,
    connections: &Connections,
    discovery: &Discovery,
    endpoint: &Arc<dyn Endpoint>,
    mode: RelayMode,
    listener: Option<Listener<RelayProtocol>>,
    requests: mpsc::UnboundedReceiver<RelayRequest>,
) {
    let relays = Relays::new(
        tasks.clone(),
        connections.clone(),
        discovery.clone(),
        endpoint.clone(),
        mode,
        listener.is_some(),
    );
    tasks.spawn("find relays", relays.clone().serve_requests(requests));
    if endpoint.relay_paths().is_some() {
        tasks.spawn("relays", relays.run());
    }
    if let Some(listener) = listener {
        tasks.spawn(
            "relay",
            server::serve(tasks.clone(), endpoint.clone(), listener),
        );
    }
}
