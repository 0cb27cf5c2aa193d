//! A bootstrap list as node ids, and its quorum.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire::bounded_list::{self, BoundedVec};

/// The maximum number of addresses of one IP family that are used for a name.
pub(super) const ADDRESSES_MAX: usize = 32;

/// The maximum number of seats of a list. A node's configuration has at most 64 entries.
pub(super) const SEATS_MAX: usize = 64 * ADDRESSES_MAX;

/// The entries of a bootstrap list. A *seat* stands for one node. A DNS name has one seat per
/// address, and any other entry has a single seat. An empty list has no quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BootstrapList {
    #[serde(deserialize_with = "decode_entries")]
    pub(super) entries: Vec<Vec<Seat>>,
    /// Set only by peers with wire version 17, which replace an unreachable bootstrap peer with any
    /// nodes that they reach. Such a list has no quorum.
    pub(super) is_fallback: bool,
}

fn decode_entries<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Vec<Seat>>, D::Error> {
    let len = |seats: &BoundedVec<Seat, ADDRESSES_MAX>| seats.0.len();
    let entries = bounded_list::nested(from, SEATS_MAX, len)?;
    Ok(entries.into_iter().map(|seats| seats.0).collect())
}

/// One node of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Seat {
    /// The node's id, unless no node answers at the address.
    pub(super) peer: Option<PeerId>,
    /// Whether the node has been unreachable for the failure timeout.
    pub(super) has_failed: bool,
}

impl BootstrapList {
    /// Returns a list with one entry for each of `peers`.
    pub(super) fn of(peers: impl IntoIterator<Item = PeerId>) -> Self {
        let seat = |peer| Seat {
            peer: Some(peer),
            has_failed: false,
        };
        Self {
            entries: peers.into_iter().map(|peer| vec![seat(peer)]).collect(),
            is_fallback: false,
        }
    }

    /// Returns the id of the listed node, if the list has one seat.
    pub(super) fn only_peer(&self) -> Option<PeerId> {
        let mut seats = self.entries.iter().flatten();
        seats.next().filter(|_| seats.next().is_none())?.peer
    }

    /// Returns the ids of the listed nodes.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.entries.iter().flatten().filter_map(|seat| seat.peer)
    }

    /// Returns whether every seat is held by a node that `agrees`.
    pub(super) fn is_unanimous(&self, agrees: impl Fn(&PeerId) -> bool) -> bool {
        let mut seats = self.entries.iter().flatten();
        !self.entries.is_empty() && seats.all(|seat| seat.peer.as_ref().is_some_and(&agrees))
    }

    /// Returns whether the nodes in `agreeing` are a majority of the entries.
    ///
    /// An entry that is a DNS name counts only if the nodes at all of its addresses agree. A
    /// majority of the addresses is normally not enough, because the set of addresses can grow, and
    /// majorities of two different sets need not intersect. A majority does suffice if the
    /// remaining addresses have failed, or if `is_overdue` is set.
    pub(super) fn has_quorum(&self, agreeing: &BTreeSet<PeerId>, is_overdue: bool) -> bool {
        let agrees = |seat: &Seat| seat.peer.is_some_and(|peer| agreeing.contains(&peer));
        let entry_agrees = |seats: &&Vec<Seat>| {
            let is_excused = |seat: &Seat| agrees(seat) || seat.has_failed || is_overdue;
            2 * seats.iter().filter(|seat| agrees(seat)).count() > seats.len()
                && seats.iter().all(is_excused)
        };
        let agreeing_entries = self.entries.iter().filter(entry_agrees).count();
        !self.is_fallback && 2 * agreeing_entries > self.entries.len()
    }

    /// Removes seats and entries that repeat a node, so that no node counts twice.
    pub(super) fn deduplicate(&mut self) {
        for seats in &mut self.entries {
            let mut seen = BTreeSet::new();
            seats.retain(|seat| seat.peer.is_none_or(|peer| seen.insert(peer)));
        }
        let mut seen = BTreeSet::new();
        self.entries.retain(|seats| {
            let peers: Option<BTreeSet<_>> = seats.iter().map(|seat| seat.peer).collect();
            peers.is_none_or(|peers| seen.insert(peers))
        });
    }
}
