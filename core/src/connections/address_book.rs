//! The last known addresses of peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::{HostAddr, PeerAddr};
use tokio::sync::Notify;

/// The maximum number of announced addresses that are stored per peer.
pub(crate) const ADDRESSES_PER_PEER_MAX: usize = 8;

/// The maximum number of peers. If the book is full, each new peer evicts another one, if possible
/// one that has never connected or has announced no address.
const PEERS_MAX: usize = 65_536;

/// The last known addresses of peers, both announced and observed.
#[derive(Default)]
pub(crate) struct AddressBook {
    peers: Mutex<BTreeMap<PeerId, KnownAddresses>>,
    /// The notifications of the peers for which a task waits. Each peer has its own, because any
    /// member can cause thousands of dials and of changes.
    awaited: Mutex<BTreeMap<PeerId, AwaitedPeer>>,
}

#[derive(Default)]
struct AwaitedPeer {
    changed: Arc<Notify>,
    waiters: usize,
}

/// Unregisters a waiter when it is dropped.
struct AddressWaiter<'a> {
    book: &'a AddressBook,
    peer: PeerId,
    changed: Arc<Notify>,
}

impl Drop for AddressWaiter<'_> {
    fn drop(&mut self) {
        let mut all = self.book.awaited.lock().ignore_poison();
        let awaited = all.entry(self.peer).or_default();
        awaited.waiters -= 1;
        if awaited.waiters == 0 {
            all.remove(&self.peer);
        }
    }
}

#[derive(Default)]
struct KnownAddresses {
    /// The source address of an authenticated connection, which is the most likely to work.
    observed: Option<SocketAddr>,
    /// The addresses that the application or the peer has provided.
    announced: Vec<SocketAddr>,
    /// The peer's public address, as observed by its relays.
    public: Option<SocketAddr>,
    /// The host names that the application has provided.
    hosts: Vec<HostAddr>,
}

impl AddressBook {
    /// Stores the addresses and host names of `peer`. An empty list leaves the stored list
    /// unchanged.
    pub(crate) fn learn(&self, peer: &PeerAddr) {
        if !peer.addresses.is_empty() {
            self.set_announced(peer.id, &peer.addresses);
        }
        if !peer.hosts.is_empty() {
            self.with(peer.id, |known| known.hosts.clone_from(&peer.hosts));
        }
    }

    /// Replaces the announced addresses of `peer`.
    pub(crate) fn set_announced(&self, peer: PeerId, addresses: &[SocketAddr]) {
        self.with(peer, |known| {
            known.announced.clear();
            known
                .announced
                .extend(addresses.iter().take(ADDRESSES_PER_PEER_MAX));
        });
    }

    /// Sets the public address of `peer`, as observed by its relays.
    pub(crate) fn set_public(&self, peer: PeerId, address: Option<SocketAddr>) {
        self.with(peer, |known| known.public = address);
    }

    /// Records the source address of an authenticated connection from `peer`.
    pub(crate) fn observe(&self, peer: PeerId, address: SocketAddr) {
        self.with(peer, |known| known.observed = Some(address));
    }

    /// Removes all addresses of `peer`.
    pub(crate) fn forget(&self, peer: PeerId) {
        self.lock().remove(&peer);
    }

    /// Returns the addresses of `peer`, ordered from most to least likely to work.
    pub(crate) fn addresses(&self, peer: PeerId) -> Vec<SocketAddr> {
        let book = self.lock();
        let Some(known) = book.get(&peer) else {
            return Vec::new();
        };
        let mut addresses: Vec<_> = known.observed.into_iter().collect();
        addresses.extend(
            known
                .announced
                .iter()
                .filter(|announced| Some(**announced) != known.observed),
        );
        // Try the public address last, because a NAT without hairpinning does not route it from
        // inside the same network.
        addresses.extend(known.public.filter(|public| !addresses.contains(public)));
        addresses
    }

    /// Waits until `peer` has addresses for which `is_new` holds, and returns them.
    pub(crate) async fn new_addresses(
        &self,
        peer: PeerId,
        is_new: impl Fn(&SocketAddr) -> bool,
    ) -> Vec<SocketAddr> {
        let found = || {
            let mut addresses = self.addresses(peer);
            addresses.retain(&is_new);
            (!addresses.is_empty()).then_some(addresses)
        };
        self.wait_for(peer, found).await
    }

    /// Returns whether the book has the source address of a connection from `peer`.
    pub(super) fn is_observed(&self, peer: &PeerId) -> bool {
        let book = self.lock();
        book.get(peer).is_some_and(|known| known.observed.is_some())
    }

    /// Calls `result` now and after each change of the addresses of `peer`, until it returns a
    /// value.
    pub(super) async fn wait_for<T>(&self, peer: PeerId, result: impl Fn() -> Option<T>) -> T {
        let waiter = self.register_waiter(peer);
        loop {
            let changed = waiter.changed.notified();
            if let Some(result) = result() {
                return result;
            }
            changed.await;
        }
    }

    fn register_waiter(&self, peer: PeerId) -> AddressWaiter<'_> {
        let mut all = self.awaited.lock().ignore_poison();
        let awaited = all.entry(peer).or_default();
        awaited.waiters += 1;
        AddressWaiter {
            book: self,
            peer,
            changed: awaited.changed.clone(),
        }
    }

    /// Returns the host names of `peer`.
    pub(crate) fn hosts(&self, peer: PeerId) -> Vec<HostAddr> {
        let book = self.lock();
        book.get(&peer)
            .map_or_else(Vec::new, |known| known.hosts.clone())
    }

    fn with(&self, peer: PeerId, change: impl FnOnce(&mut KnownAddresses)) {
        let mut book = self.lock();
        if book.len() >= PEERS_MAX && !book.contains_key(&peer) {
            // Made-up peers must not evict the addresses of a peer that is in use.
            let is_unused = |it: &KnownAddresses| it.observed.is_none() || it.announced.is_empty();
            let unused = book.iter().find(|(_, known)| is_unused(known));
            match unused.map(|(peer, _)| *peer) {
                Some(evicted) => drop(book.remove(&evicted)),
                None => drop(book.pop_first()),
            }
        }
        change(book.entry(peer).or_default());
        drop(book);
        if let Some(awaited) = self.awaited.lock().ignore_poison().get(&peer) {
            awaited.changed.notify_waiters();
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PeerId, KnownAddresses>> {
        self.peers.lock().ignore_poison()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;

    use super::*;

    const PEER: PeerId = PeerId::from_bytes([1; 32]);

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn observed_address_comes_first_and_is_not_duplicated() {
        let book = AddressBook::default();
        book.set_announced(PEER, &[address(1), address(2)]);
        assert_eq!(book.addresses(PEER), [address(1), address(2)]);
        book.observe(PEER, address(2));
        assert_eq!(book.addresses(PEER), [address(2), address(1)]);
        book.set_announced(PEER, &[address(3)]);
        assert_eq!(book.addresses(PEER), [address(2), address(3)]);
        book.forget(PEER);
        assert_eq!(book.addresses(PEER), []);
    }

    #[test]
    fn full_book_accepts_new_peers_and_retains_those_that_have_connected() {
        let book = AddressBook::default();
        let peer = |n: u32| {
            let mut id = [0; 32];
            id[..4].copy_from_slice(&n.to_be_bytes());
            PeerId::from_bytes(id)
        };
        let many = u32::try_from(PEERS_MAX).unwrap() + 10;
        book.observe(peer(0), address(1));
        book.set_announced(peer(0), &[address(1)]);
        // Peers that connect without an entry must not make the new entries evict each other.
        (1..many - 2).for_each(|n| book.observe(peer(n), address(1)));
        (many - 2..many).for_each(|n| book.set_announced(peer(n), &[address(1)]));
        assert_eq!(book.addresses(peer(many - 2)), [address(1)]);
        assert_eq!(book.addresses(peer(0)), [address(1)]);
        assert_eq!(book.addresses(peer(many - 1)), [address(1)]);
        assert_eq!(book.lock().len(), PEERS_MAX);
    }

    #[test]
    fn a_waiter_is_woken_only_by_its_own_peer() {
        let book = AddressBook::default();
        let checks = Cell::new(0);
        let mut waiting = Box::pin(book.wait_for(PEER, || {
            checks.set(checks.get() + 1);
            book.is_observed(&PEER).then_some(())
        }));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        book.observe(PeerId::from_bytes([2; 32]), address(1));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        assert_eq!(checks.get(), 1);
        book.observe(PEER, address(1));
        assert_eq!(waiting.now_or_never(), Some(()));
        assert!(book.awaited.lock().unwrap().is_empty());
    }

    #[test]
    fn a_peer_cannot_fill_the_book_with_addresses() {
        let book = AddressBook::default();
        let many: Vec<_> = (0..1_000).map(address).collect();
        book.set_announced(PEER, &many);
        assert_eq!(book.addresses(PEER).len(), ADDRESSES_PER_PEER_MAX);
    }
}
