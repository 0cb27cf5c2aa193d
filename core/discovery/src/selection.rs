//! An incrementally updated subset of the catalog.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;

use super::{Catalog, PeerEntry};

/// The peers whose entries satisfy a predicate, updated incrementally from the catalog.
///
/// A catalog of `n` peers changes `n` times per announce interval, so a full scan after each change
/// would take quadratic time. A selection reads only the entries that have changed.
#[derive(Default)]
pub struct Selection {
    catalog: Catalog,
    selected: BTreeSet<PeerId>,
}

impl Selection {
    /// Applies the changes to the catalog since the last call.
    ///
    /// `is_wanted` is evaluated only for changed entries, so a broader predicate requires a new
    /// selection.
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

    /// Returns the entries of the selected peers, ordered by id. The local node is never included.
    pub fn peers(&self) -> impl Iterator<Item = &PeerEntry> {
        self.selected
            .iter()
            .filter_map(|peer| self.catalog.get(peer))
    }
}
