//! Reaching peers through other nodes where they cannot be dialled, as behind a router that translates addresses.
//!
//! | file | what it does |
//! | --- | --- |
//! | `client` | keeps this node within reach of relays, and asks them for ways to others |
//! | `server` | relays for others |
//!
//! Relays are ordinary nodes that are told to be. Each says so in its entry of the catalog, and every other node keeps a link to two of them and says to which. The
//! node that dials a peer in vain asks one of the peer's relays for a way. The packets themselves are carried by the [transport](crate::runtime::Ways): they stay
//! encrypted from end to end.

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
use crate::connections::{Connections, Detour, Listener};
use crate::discovery::Discovery;
use crate::runtime::Endpoint;
use crate::task::Tasks;

/// The protocol between relays and the nodes that they relay for.
pub(crate) struct Relaying;

impl Protocol for Relaying {
    const ALPN: Alpn = RELAY_ALPN;
    const ACCESS: Access = Access::Network;
    const MESSAGE_LEN_MAX: usize = 1 << 10;
    type Message = Message;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The node can be reached through the relay for as long as the link lives.
    Stay,
    /// The node asks for a way to this peer.
    Reach(PeerId),
    /// The way between the node and this peer, told to both.
    Way(PeerId, Box<Told>),
    /// The peer has no link with the relay, or there are too many ways.
    NoWay(PeerId),
    /// The relay sees the node here. Told to those that stay, at once and when it changes.
    Seen(SocketAddr),
}

/// One end's part of a way.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Told {
    to_peer: Route,
    from_peer: Route,
    secret: [u8; 32],
    /// Where the relay sees the peer.
    seen: SocketAddr,
}

/// Which relays a node uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RelayMode {
    /// All nodes that relay.
    #[default]
    Auto,
    /// These alone.
    Only(BTreeSet<PeerId>),
    /// None: the node reaches others, and is reached, at its addresses alone.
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
    listener: Option<Listener<Relaying>>,
    unreachable: mpsc::UnboundedReceiver<Detour>,
) {
    let relays = Relays::new(
        tasks.clone(),
        connections.clone(),
        discovery.clone(),
        endpoint.clone(),
        (mode, listener.is_some()),
    );
    tasks.spawn("find relays", relays.clone().answer(unreachable));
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
