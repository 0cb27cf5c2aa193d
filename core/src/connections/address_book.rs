//! Where peers were last known to be.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};

use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::{HostAddr, PeerAddr};
use tokio::sync::Notify;

/// Addresses kept for one peer of each origin.
const ADDRESSES_PER_PEER_MAX: usize = 8;

/// Peers kept. Beyond it some peer is forgotten for each new one; a later dial of it names its addresses again.
const PEERS_MAX: usize = 65_536;

/// Where peers were last known to be, by what they say and by what was seen.
#[derive(Default)]
pub(crate) struct AddressBook {
    peers: Mutex<BTreeMap<PeerId, Known>>,
    changed: Notify,
}

#[derive(Default)]
struct Known {
    /// Where an authenticated connection came from: the likeliest to work.
    observed: Option<SocketAddr>,
    /// What users and peers have named.
    named: Vec<SocketAddr>,
    /// Where relays see it.
    seen: Option<SocketAddr>,
    /// The names of hosts that users have given.
    hosts: Vec<HostAddr>,
}

impl AddressBook {
    /// Takes note of what `peer` names. What it does not name stays.
    pub(crate) fn learn(&self, peer: &PeerAddr) {
        if !peer.addresses.is_empty() {
            self.name(peer.id, &peer.addresses);
        }
        if !peer.hosts.is_empty() {
            self.with(peer.id, |known| known.hosts.clone_from(&peer.hosts));
        }
    }

    /// Replaces the addresses that are named of `peer`.
    pub(crate) fn name(&self, peer: PeerId, addresses: &[SocketAddr]) {
        self.with(peer, |known| {
            known.named.clear();
            known
                .named
                .extend(addresses.iter().take(ADDRESSES_PER_PEER_MAX));
        });
    }

    /// Notes where the relays of `peer` see it.
    pub(crate) fn seen_at(&self, peer: PeerId, address: Option<SocketAddr>) {
        self.with(peer, |known| known.seen = address);
    }

    /// Notes where an authenticated connection of `peer` came from.
    pub(crate) fn observe(&self, peer: PeerId, address: SocketAddr) {
        self.with(peer, |known| known.observed = Some(address));
    }

    /// Drops what is known of `peer`.
    pub(crate) fn forget(&self, peer: PeerId) {
        self.lock().remove(&peer);
    }

    /// Where to try to reach `peer`, the likeliest first.
    pub(crate) fn addresses(&self, peer: PeerId) -> Vec<SocketAddr> {
        let book = self.lock();
        let Some(known) = book.get(&peer) else {
            return Vec::new();
        };
        let mut addresses: Vec<_> = known.observed.into_iter().collect();
        addresses.extend(
            known
                .named
                .iter()
                .filter(|named| Some(**named) != known.observed),
        );
        // Last: where the peer is in this node's own network its router may not lead there.
        addresses.extend(known.seen.filter(|seen| !addresses.contains(seen)));
        addresses
    }

    /// Waits until `peer` has addresses for which `is_new` holds, and returns them.
    pub(crate) async fn new_addresses(
        &self,
        peer: PeerId,
        is_new: impl Fn(&SocketAddr) -> bool,
    ) -> Vec<SocketAddr> {
        loop {
            let changed = self.changed.notified();
            let mut addresses = self.addresses(peer);
            addresses.retain(&is_new);
            if !addresses.is_empty() {
                return addresses;
            }
            changed.await;
        }
    }

    /// The names of hosts where `peer` may be too.
    pub(crate) fn hosts(&self, peer: PeerId) -> Vec<HostAddr> {
        let book = self.lock();
        book.get(&peer)
            .map_or_else(Vec::new, |known| known.hosts.clone())
    }

    fn with(&self, peer: PeerId, change: impl FnOnce(&mut Known)) {
        let mut book = self.lock();
        if book.len() >= PEERS_MAX && !book.contains_key(&peer) {
            // Ids are random, so the first is as good as any.
            book.pop_first();
        }
        change(book.entry(peer).or_default());
        drop(book);
        self.changed.notify_waiters();
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PeerId, Known>> {
        self.peers.lock().ignore_poison()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: PeerId = PeerId::from_bytes([1; 32]);

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn what_was_seen_comes_before_what_was_said_and_once() {
        let book = AddressBook::default();
        book.name(PEER, &[address(1), address(2)]);
        assert_eq!(book.addresses(PEER), [address(1), address(2)]);
        book.observe(PEER, address(2));
        assert_eq!(book.addresses(PEER), [address(2), address(1)]);
        book.name(PEER, &[address(3)]);
        assert_eq!(book.addresses(PEER), [address(2), address(3)]);
        book.forget(PEER);
        assert_eq!(book.addresses(PEER), []);
    }

    #[test]
    fn a_full_book_still_takes_newcomers() {
        let book = AddressBook::default();
        let peer = |n: u32| {
            let mut id = [0; 32];
            id[..4].copy_from_slice(&n.to_be_bytes());
            PeerId::from_bytes(id)
        };
        let many = u32::try_from(PEERS_MAX).unwrap() + 10;
        (0..many).for_each(|n| book.observe(peer(n), address(1)));
        assert_eq!(book.addresses(peer(many - 1)), [address(1)]);
        assert_eq!(book.lock().len(), PEERS_MAX);
    }

    #[test]
    fn a_peer_cannot_fill_the_book_with_addresses() {
        let book = AddressBook::default();
        let many: Vec<_> = (0..1_000).map(address).collect();
        book.name(PEER, &many);
        assert_eq!(book.addresses(PEER).len(), ADDRESSES_PER_PEER_MAX);
    }
}
