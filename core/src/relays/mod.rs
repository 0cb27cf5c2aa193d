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

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire::Alpn;
use smalti_discovery::paths::{RELAY_ALPN, Route};

pub(super) use self::client::Relays;
pub(super) use self::server::serve;
use crate::connections::link::Protocol;

/// The protocol between relays and the nodes that they relay for.
pub(crate) struct Relaying;

impl Protocol for Relaying {
    const ALPN: Alpn = RELAY_ALPN;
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
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
