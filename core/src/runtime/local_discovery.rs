//! Discovery of nodes without a known address, using mDNS or the DHT.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::FutureExt;
use futures_util::future::join;
use smalti_base::id::{NetworkId, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::PeerAddr;
use smalti_discovery::ListingChange;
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
    /// Waits until a node is discovered, changes its record, or is no longer listed.
    ///
    /// The result is not authenticated, and is only a hint about which address to dial.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    fn next(&mut self) -> BoxFuture<'_, ListingChange>;

    /// Waits until the search can discover nodes. The default implementation returns immediately.
    fn bootstrapped(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the time that two nodes need to discover each other once both have
    /// [bootstrapped](Self::bootstrapped).
    fn discovery_delay(&self) -> Duration;
}

/// Merges the results of two searches. A node is listed while either search lists it.
pub(crate) struct MergedDiscovery {
    first: Box<dyn LocalDiscovery>,
    second: Box<dyn LocalDiscovery>,
    /// The nodes that each of the two searches lists.
    listed: [BTreeMap<PeerId, PeerAddr>; 2],
}

impl MergedDiscovery {
    pub(crate) fn new(first: Box<dyn LocalDiscovery>, second: Box<dyn LocalDiscovery>) -> Self {
        Self {
            first,
            second,
            listed: Default::default(),
        }
    }

    /// Records a change in the search with the index `source`, and returns the combined change.
    fn merge(&mut self, source: usize, change: ListingChange) -> ListingChange {
        let peer = change.peer();
        match change {
            ListingChange::Listed(address) => self.listed[source].insert(peer, address),
            ListingChange::Unlisted(_) => self.listed[source].remove(&peer),
        };
        // Only the first addresses are dialled, so those of the latest record come first.
        let records = [source, 1 - source].map(|source| self.listed[source].get(&peer));
        let mut addresses = Vec::new();
        for address in records.into_iter().flatten().flat_map(|it| &it.addresses) {
            if !addresses.contains(address) {
                addresses.push(*address);
            }
        }
        if addresses.is_empty() {
            ListingChange::Unlisted(peer)
        } else {
            ListingChange::Listed(PeerAddr::new(peer, addresses))
        }
    }
}

impl LocalDiscovery for MergedDiscovery {
    fn next(&mut self) -> BoxFuture<'_, ListingChange> {
        Box::pin(async {
            let (source, change) = crate::select! {
                change = self.first.next() => (0, change),
                change = self.second.next() => (1, change),
            };
            self.merge(source, change)
        })
    }

    fn bootstrapped(&self) -> BoxFuture<'static, ()> {
        Box::pin(join(self.first.bootstrapped(), self.second.bootstrapped()).map(drop))
    }

    fn discovery_delay(&self) -> Duration {
        let first = self.first.discovery_delay();
        first.max(self.second.discovery_delay())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct IdleSearch;

    impl LocalDiscovery for IdleSearch {
        fn next(&mut self) -> BoxFuture<'_, ListingChange> {
            Box::pin(std::future::pending())
        }

        fn discovery_delay(&self) -> Duration {
            Duration::ZERO
        }
    }

    #[test]
    fn a_node_is_listed_until_both_searches_have_unlisted_it() {
        let peer = PeerId::from_bytes([1; 32]);
        let at = |ports: &[u16]| {
            let addresses = ports.iter().map(|port| ([192, 0, 2, 1], *port).into());
            ListingChange::Listed(PeerAddr::new(peer, addresses))
        };
        let unlisted = ListingChange::Unlisted(peer);
        let mut merged = MergedDiscovery::new(Box::new(IdleSearch), Box::new(IdleSearch));
        assert_eq!(merged.merge(0, at(&[1, 2])), at(&[1, 2]));
        assert_eq!(merged.merge(1, at(&[3, 2])), at(&[3, 2, 1]));
        assert_eq!(merged.merge(0, unlisted.clone()), at(&[3, 2]));
        assert_eq!(merged.merge(1, unlisted.clone()), unlisted);
    }
}
