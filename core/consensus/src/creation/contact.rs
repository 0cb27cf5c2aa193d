//! Takes over the list of a bootstrap peer that can never return.
//!
//! A node without a stable key has another id after each start. If a list names only such an id,
//! that node is merely a *contact*, and must be free to leave. Taking over its list is safe,
//! because the contact counts only together with a quorum of that list anyway.

use smalti_base::id::PeerId;
use smalti_base::mutant;

use super::list::BootstrapList;
use super::messages::LastIds;
use super::seats::{Seats, Surroundings};

#[derive(Debug)]
pub(super) struct Contact {
    pub(super) peer: PeerId,
    /// The list that the node uses. It holds only the contact until that has reported its own.
    pub(super) list: BootstrapList,
}

impl Contact {
    /// Returns `peer` as a contact, if its key changes at each start.
    pub(super) fn of(peer: PeerId, around: Surroundings<'_>) -> Option<Self> {
        let entry = around.directory.get(&peer)?;
        // Safety: a peer with a stable key can return, and nodes that start later still list it.
        let is_contact = entry.has_fresh_key || mutant!(around.config, StablePeerReplaced);
        (is_contact && peer != around.config.local).then(|| Self {
            peer,
            list: BootstrapList::of([peer]),
        })
    }

    /// Follows the contact's list. Returns the node's first seats if the contact uses seats.
    pub(super) fn update(&mut self, around: Surroundings<'_>) -> Option<Seats> {
        let entry = around.directory.get(&self.peer);
        if entry.is_some_and(|it| it.is_ranked) {
            return Some(Seats::starting_with(self.peer, around.directory));
        }
        let list_of = |peer: PeerId| {
            let list = &around.links.status(&peer)?.list;
            (!list.is_fallback && list.peers().next().is_some()).then_some(list)
        };
        // The contact may have listed nodes by address, whose ids change when they restart. Without
        // the contact, the listed nodes report the current ids. The lowest id makes this converge.
        let lists_itself =
            |peer: &PeerId| list_of(*peer).is_some_and(|list| list.peers().any(|it| it == *peer));
        let listed = || self.list.peers().filter(lists_itself).min();
        if let Some(list) = list_of(self.peer).or_else(|| list_of(listed()?)) {
            self.list.clone_from(list);
        }
        // The contact may have ended before it could take over its contact's list.
        if !around.links.answers(&self.peer)
            && let Some(next) = self.list.only_peer().and_then(|it| Self::of(it, around))
        {
            *self = next;
        }
        None
    }
}

/// The keys under which a node stores a takeover. They cannot be DNS names, which have a port.
const CONTACT_KEY: &str = "contact";
const SEAT_KEY: &str = "seat";
const LISTED_KEY: &str = "listed";

/// The list that has replaced a contact. A node with a data directory stores it, because its
/// configuration still names the contact when it restarts.
pub(super) enum Takeover {
    List(Contact),
    Seats(Seats),
}

impl Takeover {
    pub(super) fn store_list(contact: PeerId, list: &BootstrapList) -> LastIds {
        let entries = list.peers().map(|it| (format!("{LISTED_KEY} {it}"), it));
        entries.chain([(CONTACT_KEY.to_owned(), contact)]).collect()
    }

    pub(super) fn store_seats(contact: PeerId, seats: &Seats) -> LastIds {
        let key = |peer| match seats.name_of(&peer) {
            Some(name) => format!("{SEAT_KEY} {peer} {name}"),
            None => format!("{SEAT_KEY} {peer}"),
        };
        let entries = seats.peers().map(|it| (key(it), it));
        entries.chain([(CONTACT_KEY.to_owned(), contact)]).collect()
    }

    /// Returns the takeover of an earlier run that listed the same `contact`.
    pub(super) fn load(contact: PeerId, stored: &LastIds) -> Option<Self> {
        stored.get(CONTACT_KEY).filter(|it| **it == contact)?;
        let with = |kind| stored.iter().filter(move |(key, _)| key.starts_with(kind));
        if with(LISTED_KEY).next().is_some() {
            return Some(Self::List(Contact {
                peer: contact,
                list: BootstrapList::of(with(LISTED_KEY).map(|(_, peer)| *peer)),
            }));
        }
        let seats =
            with(SEAT_KEY).map(|(key, peer)| (*peer, key.split(' ').nth(2).map(Into::into)));
        Some(Self::Seats(Seats::restored(seats)))
    }
}
