//! The relay information that a node announces in its catalog entry.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire;
use smalti_base::wire::Alpn;

use crate::PeerEntry;

/// The protocol between relays and their clients.
pub const RELAY_ALPN: Alpn = Alpn::new("/smalti/relay/1");

/// How a node can be reached, as its entry says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reachable {
    /// It relays for others.
    pub relays: bool,
    /// It can be reached through these.
    pub through: BTreeSet<PeerId>,
    /// All of them see it here, which is none of its own addresses: some routers and clouds lead others from there to the node.
    pub seen: Option<SocketAddr>,
}

impl Reachable {
    /// The number of the catalog entry extension that holds this value.
    pub const EXTENSION: u16 = 1;

    /// What `entry` says; nothing where it cannot be read.
    pub fn of(entry: &PeerEntry) -> Self {
        entry.extension(Self::EXTENSION)
    }

    /// Encodes the value for the catalog entry extension [`EXTENSION`](Self::EXTENSION).
    pub fn to_bytes(&self) -> Bytes {
        let bytes = wire::encode(self);
        bytes.expect("ids can always be encoded").into()
    }
}
