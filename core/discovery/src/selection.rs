//! The few peers of a catalog that a part of the node cares about.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;

use super::{Catalog, PeerEntry};

/// The peers whose entries meet a condition, kept up with a catalog.
///
/// A catalog of `n` peers changes `n` times in each interval of announcements. A node that read all of it after each change would do work that grows
/// with the square of the network. This reads what has changed.
#[derive(Default)]
pub struct Selection {
    catalog: Catalog,
    selected: BTreeSet<PeerId>,
}

impl Selection {
    /// Takes in what has changed since the last call. `is_wanted` is asked about changed entries alone: a condition that wants more than
    /// before takes a new selection.
    pub fn update(&mut self, catalog: &Catalog, is_wanted: impl Fn(&PeerEntry) -> bool) {
        for peer in catalog.touched_since(&self.catalog) {
            if !catalog.is_local(&peer) && catalog.get(&peer).is_some_and(&is_wanted) {
                self.selected.insert(peer);
            } else {
                self.selected.remove(&peer);
            }
        }
        self.catalog = catalog.clone();
    }

    /// The entries of the selected peers, in the order of their ids. This node is never among them.
    pub fn peers(&self) -> impl Iterator<Item = &PeerEntry> {
        self.selected
            .iter()
            .filter_map(|peer| self.catalog.get(peer))
    }
}
