//! Connects group creation to the catalog, and searches for other nodes.
//!
//! A node that searches with mDNS or the DHT gives itself no seat until the search has ended, so
//! that nodes which start together choose the same seats. The search lasts twice the time that two
//! nodes need to discover each other, and begins after the DHT's bootstrap.

use bytes::Bytes;
use smalti_base::wire::PeerAddr;
use smalti_consensus::creation::{CatalogNode, Input};
use smalti_discovery::{Catalog, LocalChange, PeerEntry};

use super::Creation;
use crate::discovery::{Discovery, search_for_peers};
use crate::runtime::LocalDiscovery;
use crate::task::Tasks;

/// A catalog extension with an empty value.
#[derive(Clone, Copy)]
pub(super) enum CatalogMark {
    /// See [`CatalogNode::is_ranked`]. Nodes with wire version 17 and a list of one peer set this
    /// extension to another value.
    Ranked = 2,
    /// See [`CatalogNode::has_fresh_key`].
    FreshKey = 6,
}

impl CatalogMark {
    /// Adds the mark to the local node's entry.
    pub(super) fn set(self, discovery: &Discovery) {
        // Fails only if the node shuts down.
        let _ = discovery.change(LocalChange::SetExtension(self as u16, Bytes::new()));
    }

    fn is_on(self, entry: &PeerEntry) -> bool {
        let value = entry.extensions().get(&(self as u16));
        value.is_some_and(Bytes::is_empty)
    }
}

pub(super) fn start(
    tasks: &Tasks,
    discovery: &Discovery,
    local_discovery: Option<Box<dyn LocalDiscovery>>,
    creation: &Creation,
) {
    if let Some(local_discovery) = local_discovery {
        let search = search_for_peers(tasks, discovery, local_discovery);
        let searcher = creation.clone();
        tasks.spawn("end the search for nodes", async move {
            search.await;
            searcher.input(Input::Searched);
        });
    } else {
        creation.input(Input::Searched);
    }
    let reporting = report_changes(discovery.clone(), creation.clone());
    tasks.spawn("report the catalog to group creation", reporting);
}

/// Joins the network of `found`, unless the catalog already lists that node.
pub(super) async fn dial_if_unknown(discovery: &Discovery, found: PeerAddr) {
    // An unsigned address must not replace the addresses that the peer has signed.
    if found.id != discovery.local_id() && discovery.catalog().get(&found.id).is_none() {
        // Fails only if the node shuts down.
        let _ = discovery.dial(found).await;
    }
}

fn node_of(entry: &PeerEntry) -> CatalogNode {
    CatalogNode {
        started: entry.version().run,
        name: entry.name().map(Into::into),
        is_ranked: CatalogMark::Ranked.is_on(entry),
        has_fresh_key: CatalogMark::FreshKey.is_on(entry),
    }
}

/// Reports the changes of the catalog that concern group creation, and the nodes that depart.
async fn report_changes(discovery: Discovery, creation: Creation) {
    let mut watch = discovery.catalog_watch();
    let mut before = Catalog::default();
    loop {
        let catalog = watch.current();
        let touched = catalog.touched_since(&before);
        let changes = Vec::from_iter(touched.iter().filter_map(|peer| {
            let node = catalog.get(peer).map(node_of);
            (node != before.get(peer).map(node_of)).then_some((*peer, node))
        }));
        if !changes.is_empty() {
            creation.input(Input::Catalog(changes));
        }
        for peer in touched {
            if let Some(incarnation) = catalog.departure_of(&peer) {
                creation.input(Input::Departed(peer, incarnation));
            }
        }
        before = catalog;
        if watch.changed().await.is_err() {
            return;
        }
    }
}
