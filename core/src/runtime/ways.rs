//! Ways to peers that cannot be dialled at an address of theirs.
//!
//! A peer behind a router that translates addresses (NAT) can be reached through a *relay*: a node that both ends have reached, and that sends their packets on. The
//! transport gives such a peer a made-up address, by which connections are made as ever. Beneath them it looks for a straight way, and takes the one through the
//! relay again where that goes silent.

use std::net::SocketAddr;

use smalti_discovery::paths::{RelayedPath, Route};

/// A transport that can reach peers through relays, and relay.
pub trait RelayPaths: Send + Sync {
    /// Takes note of a way. Gives the made-up address that stands for the peer for as long as the two are connected, and a minute longer.
    fn open(&self, way: RelayedPath) -> SocketAddr;

    /// Relays between two addresses, until nothing has come for a minute: packets of the first route go from the first to the second, and those of the
    /// second back. Gives whether there is room for that.
    fn relay(&self, routes: [Route; 2], ends: [SocketAddr; 2]) -> bool;

    /// Where the peer is reached straight that `address` stands for; `None` while that goes through the relay.
    fn direct_address(&self, address: SocketAddr) -> Option<SocketAddr>;

    /// A node that was relayed for has moved from one address to another.
    fn moved(&self, from: SocketAddr, to: SocketAddr);
}
