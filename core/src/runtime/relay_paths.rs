//! Relayed paths to peers that cannot be dialed directly.
//!
//! A peer behind a NAT can be reached through a *relay*, which is a node that both peers are
//! connected to and that forwards their packets. The transport assigns such a peer a virtual
//! address, which is dialed like any other address. The transport then attempts hole punching to
//! find a direct path, and falls back to the relay if the direct path stops responding.

use std::net::SocketAddr;

use smalti_discovery::paths::{RelayedPath, Route};

/// A transport that can connect through relays and act as a relay.
pub trait RelayPaths: Send + Sync {
    /// Registers a relayed path, and returns the virtual address of the peer. The address remains
    /// valid while the nodes are connected, and for one minute afterwards.
    fn open(&self, path: RelayedPath) -> SocketAddr;

    /// Forwards packets between two addresses until they have been idle for one minute.
    ///
    /// Packets on the first route are forwarded from the first address to the second, and packets
    /// on the second route in the opposite direction. Returns `false` if the relay is at capacity.
    fn relay(&self, routes: [Route; 2], ends: [SocketAddr; 2]) -> bool;

    /// Returns the direct address of the peer with the virtual address `address`, or `None` while
    /// its packets are relayed.
    fn direct_address(&self, address: SocketAddr) -> Option<SocketAddr>;

    /// Returns the relay of the virtual address `address`, or `None` while the path is direct.
    fn relay_address(&self, address: SocketAddr) -> Option<SocketAddr>;

    /// Updates the address of a node whose packets this node relays.
    fn moved(&self, from: SocketAddr, to: SocketAddr);
}
