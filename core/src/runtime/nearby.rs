//! Nodes that find each other without an address: in their local network, or by a public directory.

use std::net::SocketAddr;

use smalti_base::id::{NetworkId, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::PeerAddr;
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::BoxFuture;

/// The entry that a node shows to others.
#[derive(Clone, Debug)]
pub struct Presence {
    /// The network. Nodes of other networks do not see this one.
    pub network: NetworkId,
    /// The node.
    pub peer: PeerId,
    /// Where it listens.
    pub addresses: Vec<SocketAddr>,
    /// Whether it listens on all interfaces, also on those that are still to come. Otherwise the search goes out only where the addresses are.
    pub is_everywhere: bool,
}

/// By what nodes of one network know their entries in a public directory. It follows from the network's id and secret: whoever knows both writes and reads them, and
/// nobody else.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct DhtKeys {
    /// The entries are signed by it, and lie under its public key.
    pub signing: [u8; 32],
    /// What is in them is encrypted by it, as those read them who store them.
    pub sealing: [u8; 32],
}

impl std::fmt::Debug for DhtKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DhtKeys").finish_non_exhaustive()
    }
}

/// A search for nodes of the same network. Dropping it ends the search.
pub trait LocalDiscovery: Send + Sync + 'static {
    /// The next node that is seen, or that is seen at other addresses. Nothing is proved: it is only a hint of whom to dial. Cancellation safe.
    fn next(&mut self) -> BoxFuture<'_, PeerAddr>;

    /// How long it takes until two nodes see each other that start together.
    fn discovery_delay(&self) -> Duration;
}

/// Two searches at a time.
pub(crate) struct Both(
    pub(crate) Box<dyn LocalDiscovery>,
    pub(crate) Box<dyn LocalDiscovery>,
);

impl LocalDiscovery for Both {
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
