//! The nodes in the catalog, as far as group creation needs to know them.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use super::io::CatalogNode;

#[derive(Debug)]
struct KnownNode {
    entry: CatalogNode,
    /// When the node appeared in the catalog.
    since: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    nodes: BTreeMap<PeerId, KnownNode>,
    /// The ranked nodes by their start time. All nodes compute the same order, even if clocks are
    /// wrong.
    ranking: BTreeSet<(u64, PeerId)>,
    /// Whether the search for other nodes has ended.
    pub(super) has_searched: bool,
}

impl Directory {
    pub(super) fn update(&mut self, now: Instant, peer: PeerId, entry: Option<CatalogNode>) {
        let old = self.nodes.remove(&peer);
        if let Some(old) = &old {
            self.ranking.remove(&(old.entry.started, peer));
        }
        if let Some(entry) = entry {
            if entry.is_ranked {
                self.ranking.insert((entry.started, peer));
            }
            let since = old.map_or(now, |it| it.since);
            self.nodes.insert(peer, KnownNode { entry, since });
        }
    }

    pub(super) fn get(&self, peer: &PeerId) -> Option<&CatalogNode> {
        self.nodes.get(peer).map(|it| &it.entry)
    }

    /// Returns the nodes that can hold a seat, oldest first.
    pub(super) fn ranked(&self) -> impl Iterator<Item = PeerId> {
        self.ranking.iter().map(|(_, peer)| *peer)
    }

    /// Returns the nodes with this name, each with the time at which it appeared.
    pub(super) fn holders_of(&self, name: &str) -> impl Iterator<Item = (PeerId, Instant)> {
        let nodes = self.nodes.iter();
        let holders = nodes.filter(move |(_, it)| it.entry.name.as_deref() == Some(name));
        holders.map(|(peer, it)| (*peer, it.since))
    }
}
