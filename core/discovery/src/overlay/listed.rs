//! The peers that mDNS or the DHT lists, which a node dials for as long as they are listed and
//! absent from its catalog.

use std::collections::BTreeMap;

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::super::context::Context;
use super::super::io::ListingChange;

/// The maximum number of listed peers. Further peers replace those that were reported first.
const LISTED_MAX: usize = 1_024;
/// The maximum number of unknown peers that are dialled at the same time. Listings are not
/// authenticated, so they must not occupy all of the overlay's links.
const DIALS_MAX: usize = 64;
/// The minimum interval between two checks. A check redials only one peer, because the DHT lists a
/// node for two hours after it has stopped.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum backoff, before a jitter of up to 50 %.
///
/// Liveness: two peers behind NATs meet only if one dials while the other's NAT remembers a dial in
/// the opposite direction. Linux forgets an unanswered UDP flow after 30 s.
const BACKOFF_MAX: Duration = Duration::from_secs(15);
const BACKOFF: Backoff = Backoff::exponential(CHECK_INTERVAL, BACKOFF_MAX);

pub(super) struct ListedPeers {
    peers: BTreeMap<PeerId, ListedPeer>,
    check_at: Instant,
}

struct ListedPeer {
    address: PeerAddr,
    reported_at: Instant,
    next_at: Instant,
    /// The delay after the latest dial, or zero if the next dial is the first.
    backoff: Duration,
}

impl ListedPeers {
    pub(super) const fn new() -> Self {
        Self {
            peers: BTreeMap::new(),
            check_at: Instant::FAR_FUTURE,
        }
    }

    /// Adds or removes a peer. A peer that is reported again is due immediately.
    pub(super) fn change(&mut self, now: Instant, change: ListingChange) {
        let address = match change {
            ListingChange::Listed(address) => address,
            ListingChange::Unlisted(peer) => {
                self.peers.remove(&peer);
                return;
            }
        };
        if self.peers.len() == LISTED_MAX && !self.peers.contains_key(&address.id) {
            let oldest = self.peers.values().min_by_key(|peer| peer.reported_at);
            if let Some(oldest) = oldest.map(|peer| peer.address.id) {
                self.peers.remove(&oldest);
            }
        }
        let peer = ListedPeer {
            address,
            reported_at: now,
            next_at: now,
            backoff: Duration::ZERO,
        };
        self.peers.insert(peer.address.id, peer);
        self.check_at = self.check_at.min(now);
    }

    pub(super) const fn deadline(&self) -> (Instant, &'static str) {
        (self.check_at, "listed")
    }

    /// Returns the peers to dial now. `is_linked` includes the dials in progress.
    pub(super) fn due(
        &mut self,
        ctx: &mut Context<'_>,
        is_linked: impl Fn(&PeerId) -> bool,
    ) -> Vec<PeerAddr> {
        if self.check_at > ctx.now {
            return Vec::new();
        }
        let mut room = DIALS_MAX;
        let mut due = Vec::new();
        let mut redials = Vec::new();
        for (id, peer) in &mut self.peers {
            let record = ctx.records.catalog().record(id);
            if record.is_some_and(|record| !record.entry.is_departed()) {
                peer.next_at = ctx.now + BACKOFF_MAX;
                peer.backoff = Duration::ZERO;
            } else if is_linked(id) {
                room = room.saturating_sub(1);
            } else if peer.backoff.is_zero() {
                due.push(*id);
            } else if peer.next_at <= ctx.now {
                redials.push(*id);
            }
        }
        // Liveness: in a fixed order, two nodes that list many stopped peers could always dial each
        // other at different times.
        due.extend(ctx.choose(&redials));
        due.truncate(room);
        let mut addresses = Vec::new();
        for id in due {
            let peer = self.peers.get_mut(&id).expect("a due peer is listed");
            peer.backoff = BACKOFF.after(peer.backoff);
            peer.next_at = ctx.now + ctx.jittered(peer.backoff, 0.5);
            addresses.push(peer.address.clone());
        }
        let next_at = self.peers.values().map(|peer| peer.next_at).min();
        self.check_at = next_at.map_or(Instant::FAR_FUTURE, |at| at.max(ctx.now + CHECK_INTERVAL));
        addresses
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.peers.len() <= LISTED_MAX, "too many listed peers");
    }
}
