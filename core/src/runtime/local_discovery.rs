//! Discovery of nodes without a known address, using mDNS or the DHT.

use std::net::SocketAddr;

use smalti_base::id::{NetworkId, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::PeerAddr;
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::BoxFuture;

/// The record that a node publishes with mDNS or in the DHT.
#[derive(Clone, Debug)]
pub struct Presence {
    /// The id of the network. Nodes of other networks do not discover this node.
    pub network: NetworkId,
    /// The id of the node.
    pub peer: PeerId,
    /// The addresses on which the node listens.
    pub addresses: Vec<SocketAddr>,
    /// The addresses that replace `addresses` beyond the local link, if any.
    pub advertised: Vec<SocketAddr>,
    /// Whether the node listens on all interfaces, including those that are added later. If not,
    /// discovery uses only the interfaces of `addresses`.
    pub uses_all_interfaces: bool,
    /// Whether the node must send no packet on any interface except loopback.
    pub is_protected: bool,
}

/// The keys that protect a network's records in the DHT.
///
/// The keys are derived from the network's id and secret. Reading or writing the records requires
/// both.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct DhtKeys {
    /// The key that signs the records. They are stored under its public key.
    pub signing: [u8; 32],
    /// The key that encrypts the records, so that the DHT nodes that store them cannot read them.
    pub sealing: [u8; 32],
}

impl std::fmt::Debug for DhtKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DhtKeys").finish_non_exhaustive()
    }
}

/// A running search for nodes of the same network. Dropping it ends the search.
pub trait LocalDiscovery: Send + Sync + 'static {
    /// Waits until a node is discovered or its addresses change.
    ///
    /// The result is not authenticated, and is only a hint about which address to dial.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    fn next(&mut self) -> BoxFuture<'_, PeerAddr>;

    /// Returns the time that two nodes that start simultaneously need to discover each other.
    fn discovery_delay(&self) -> Duration;
}

/// Merges the results of two searches.
pub(crate) struct MergedDiscovery(
    pub(crate) Box<dyn LocalDiscovery>,
    pub(crate) Box<dyn LocalDiscovery>,
);

impl LocalDiscovery for MergedDiscovery {
    fn next(&mut self) -> BoxFuture<'_, PeerAddr> {
        Box::pin(async {
            crate::select! {
                found = self.0.next() => found,
                found = self.1.next() => found,
            }
        })
    }

    fn discovery_delay(&self) -> Duration {
        self.0.discovery_delay().max(self.1.discovery_delay())
    }
}
