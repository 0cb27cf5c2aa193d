//! The relay information that a node announces in its catalog entry.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire;
use smalti_base::wire::{Alpn, bounded_list};

use crate::PeerEntry;
use crate::relays::RELAYS_MAX;

/// The protocol between relays and their clients.
pub const RELAY_ALPN: Alpn = Alpn::new("/smalti/relay/1");

/// The relay information in a node's catalog entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reachability {
    /// Whether the node is a relay.
    pub is_relay: bool,
    /// The relays through which the node can be reached.
    #[serde(deserialize_with = "bounded_list::set::<_, _, RELAYS_MAX>")]
    pub via_relays: BTreeSet<PeerId>,
    /// The node's public address, if all its relays observe the same address and the node does not
    /// listen on it. Some NATs and clouds forward packets from that address to the node.
    pub public_address: Option<SocketAddr>,
}

impl Reachability {
    /// The number of the catalog entry extension that holds this value.
    pub const EXTENSION: u16 = 1;

    /// Decodes the value from `entry`. Returns the default if it is missing or cannot be decoded.
    pub fn of(entry: &PeerEntry) -> Self {
        entry.extension(Self::EXTENSION)
    }

    /// Encodes the value for the catalog entry extension [`EXTENSION`](Self::EXTENSION).
    pub fn to_bytes(&self) -> Bytes {
        let bytes = wire::encode(self);
        bytes.expect("ids can always be encoded").into()
    }
}
