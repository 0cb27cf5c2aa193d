//! Takes over the list of a bootstrap peer that can never return.
//!
//! A node without a stable key has another id after each start. If a list names only such an id,
//! that node is merely a *contact*, and must be free to leave. Taking over its list is safe, because
//! the contact counts only together with a quorum of that list anyway.

use smalti_base::id::PeerId;
use smalti_base::mutant;

use super::list::BootstrapList;
use super::seats::{Seats, Surroundings};

#[derive(Debug)]
pub(super) struct Contact {
    pub(super) peer: PeerId,
    /// The list that the node uses. It holds only the contact until that has reported its own.
    pub(super) list: BootstrapList,
}

impl Contact {
    /// Returns the only node of `list` as a contact, if its key changes at each start.
    pub(super) fn of(list: &BootstrapList, around: Surroundings<'_>) -> Option<Self> {
        let peer = list.only_peer()?;
        let entry = around.directory.get(&peer)?;
        // Safety: a peer with a stable key can return, and nodes that start later still list it.
        let is_contact = entry.has_fresh_key || mutant!(around.config, StablePeerReplaced);
        (is_contact && peer != around.config.local).then(|| Self {
            peer,
            list: list.clone(),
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
        // The contact may have ended before it could take over the list of its own contact.
        if !around.links.answers(&self.peer)
            && let Some(next) = Self::of(&self.list, around)
        {
            *self = next;
        }
        None
    }
}
