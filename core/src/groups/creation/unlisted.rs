//! Chooses bootstrap peers for nodes that have no bootstrap list. The oldest of these nodes act as
//! the bootstrap peers for all of them.
//!
//! Each node without a list marks its catalog entry. A node that searches with mDNS or the DHT
//! waits before it chooses, so that nodes which start together choose the same peers. The wait is
//! twice the time that two nodes need to discover each other.

use std::collections::BTreeSet;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::PeerAddr;
use smalti_consensus::creation::Input;
use smalti_discovery::{Catalog, LocalChange, PeerEntry};

use super::Creation;
use crate::discovery::Discovery;
use crate::runtime::LocalDiscovery;
use crate::task::Tasks;

/// The catalog extension that marks a node without a list.
const EXTENSION: u16 = 2;
/// The maximum number of candidates for the bootstrap list. Spare candidates are needed because a
/// crashed node stays in the catalog for minutes. The state machine skips candidates that it cannot
/// reach.
const CANDIDATES_MAX: usize = 32;

pub(super) fn start(
    tasks: &Tasks,
    discovery: &Discovery,
    local_discovery: Option<Box<dyn LocalDiscovery>>,
    is_unlisted: bool,
    creation: Creation,
) {
    if is_unlisted {
        advertise(discovery, true);
    }
    let search = local_discovery
        .as_ref()
        .map_or(Duration::ZERO, |it| 2 * it.discovery_delay());
    if let Some(mut local_discovery) = local_discovery {
        let discovery = discovery.clone();
        tasks.spawn("search for nodes", async move {
            loop {
                dial_if_unknown(&discovery, local_discovery.next().await).await;
            }
        });
    }
    let (discovery, runtime) = (discovery.clone(), tasks.runtime().clone());
    tasks.spawn("rank nodes without a list", async move {
        if !search.is_zero() {
            runtime
                .sleep_until(runtime.now() + search, "search for nodes")
                .await;
        }
        rank(&discovery, &creation).await;
    });
}

pub(super) fn advertise(discovery: &Discovery, is_unlisted: bool) {
    let change = match is_unlisted {
        true => LocalChange::SetExtension(EXTENSION, Bytes::new()),
        false => LocalChange::RemoveExtension(EXTENSION),
    };
    // Fails only if the node shuts down.
    let _ = discovery.change(change);
}

/// Joins the network of `found`, unless the catalog already lists that node.
pub(super) async fn dial_if_unknown(discovery: &Discovery, found: PeerAddr) {
    // An unsigned address must not replace the addresses that the peer has signed.
    if found.id != discovery.local_id() && discovery.catalog().get(&found.id).is_none() {
        // Fails only if the node shuts down.
        let _ = discovery.dial(found).await;
    }
}

/// Orders nodes by their start time. All nodes compute the same order, even if clocks are wrong.
fn age(entry: &PeerEntry) -> (u64, PeerId) {
    (entry.version().run, *entry.id())
}

/// Reports the oldest nodes without a list, including this node, and the nodes that depart.
async fn rank(discovery: &Discovery, creation: &Creation) {
    let mut watch = discovery.catalog_watch();
    let (mut before, mut ranked) = (Catalog::default(), BTreeSet::new());
    let (mut reported, mut is_synced) = (Vec::new(), false);
    let marked = |entry: &PeerEntry| {
        entry
            .extensions()
            .contains_key(&EXTENSION)
            .then(|| age(entry))
    };
    loop {
        let catalog = watch.current();
        for peer in catalog.touched_since(&before) {
            if let Some(old) = before.get(&peer).and_then(marked) {
                ranked.remove(&old);
            }
            ranked.extend(catalog.get(&peer).and_then(marked));
            if let Some(incarnation) = catalog.departure_of(&peer) {
                creation.input(Input::Departed(peer, incarnation));
            }
        }
        if !is_synced && catalog.peers_count() > 0 {
            is_synced = true;
            creation.input(Input::CatalogSynced);
        }
        before = catalog;
        let others = ranked
            .iter()
            .filter(|(_, peer)| *peer != discovery.local_id());
        let mut oldest: BTreeSet<_> = others.take(CANDIDATES_MAX).copied().collect();
        oldest.insert(age(&discovery.me()));
        let oldest: Vec<PeerId> = oldest.into_iter().map(|(_, peer)| peer).collect();
        if oldest != reported {
            reported.clone_from(&oldest);
            creation.input(Input::Unlisted(oldest));
        }
        if watch.changed().await.is_err() {
            return;
        }
    }
}
