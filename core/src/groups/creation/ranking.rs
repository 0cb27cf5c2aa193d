//! Ranks the nodes that act as bootstrap peers for a node that has no bootstrap list, or whose only
//! bootstrap peer has failed.
//!
//! Each eligible node marks its catalog entry when it starts. A node that searches with mDNS or the
//! DHT waits before it ranks the nodes, so that nodes which start together choose the same peers.
//! The wait is twice the time that two nodes need to discover each other.

use std::collections::BTreeSet;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::PeerAddr;
use smalti_consensus::creation::{Eligibility, Input, Ranking};
use smalti_discovery::{Catalog, LocalChange, PeerEntry};

use super::Creation;
use crate::discovery::Discovery;
use crate::runtime::LocalDiscovery;
use crate::task::Tasks;

/// The catalog extension that contains a node's eligibility.
const EXTENSION: u16 = 2;
/// The maximum number of ranked nodes of each eligibility. Spare nodes are needed because a crashed
/// node stays in the catalog for minutes. The state machine skips nodes that it cannot reach.
const RANKED_MAX: usize = 32;

pub(super) fn start(
    tasks: &Tasks,
    discovery: &Discovery,
    local_discovery: Option<Box<dyn LocalDiscovery>>,
    eligibility: Option<Eligibility>,
    creation: Creation,
) {
    // Advertise at the start, and not only once the node falls back. Nodes that lose the same
    // bootstrap peer fall back simultaneously, and must already know of each other by then.
    if let Some(eligibility) = eligibility {
        let value = Bytes::from_static(encode(eligibility));
        // Fails only if the node shuts down.
        let _ = discovery.change(LocalChange::SetExtension(EXTENSION, value));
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
    let discovery = discovery.clone();
    let runtime = tasks.runtime().clone();
    tasks.spawn("rank bootstrap peers", async move {
        if !search.is_zero() {
            runtime
                .sleep_until(runtime.now() + search, "search for nodes")
                .await;
        }
        rank(&discovery, &creation).await;
    });
}

/// Returns the value of the catalog extension.
const fn encode(eligibility: Eligibility) -> &'static [u8] {
    match eligibility {
        Eligibility::Unlisted => &[],
        Eligibility::Fallback => &[1],
    }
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

/// The nodes that have one eligibility, ordered by age.
struct EligibleNodes {
    eligibility: Eligibility,
    nodes: BTreeSet<(u64, PeerId)>,
}

impl EligibleNodes {
    const fn new(eligibility: Eligibility) -> Self {
        Self {
            eligibility,
            nodes: BTreeSet::new(),
        }
    }

    /// Applies a change of a catalog entry.
    fn update(&mut self, old: Option<&PeerEntry>, new: Option<&PeerEntry>) {
        let expected = encode(self.eligibility);
        let is_eligible = |entry: &&PeerEntry| {
            let value = entry.extensions().get(&EXTENSION);
            value.is_some_and(|value| value[..] == *expected)
        };
        if let Some(old) = old.filter(is_eligible) {
            self.nodes.remove(&age(old));
        }
        self.nodes.extend(new.filter(is_eligible).map(age));
    }

    /// Returns the oldest nodes. The limit applies to the local node too. Otherwise, each younger
    /// node would rank only itself if all of the oldest nodes have crashed.
    fn oldest(&self) -> Vec<PeerId> {
        let oldest = self.nodes.iter().take(RANKED_MAX);
        oldest.map(|(_, peer)| *peer).collect()
    }
}

/// Reports each change of the ranking, and the nodes that depart.
async fn rank(discovery: &Discovery, creation: &Creation) {
    let mut watch = discovery.catalog_watch();
    let mut unlisted = EligibleNodes::new(Eligibility::Unlisted);
    let mut fallback = EligibleNodes::new(Eligibility::Fallback);
    let mut before = Catalog::default();
    let mut reported = Ranking::default();
    let mut is_synced = false;
    loop {
        let catalog = watch.current();
        for peer in catalog.touched_since(&before) {
            unlisted.update(before.get(&peer), catalog.get(&peer));
            fallback.update(before.get(&peer), catalog.get(&peer));
            if let Some(incarnation) = catalog.departure_of(&peer) {
                creation.input(Input::Departed(peer, incarnation));
            }
        }
        if !is_synced && catalog.peers_count() > 0 {
            is_synced = true;
            creation.input(Input::CatalogSynced);
        }
        before = catalog;
        let ranking = Ranking {
            unlisted: unlisted.oldest(),
            fallback: fallback.oldest(),
        };
        if ranking != reported {
            reported.clone_from(&ranking);
            creation.input(Input::Ranking(ranking));
        }
        if watch.changed().await.is_err() {
            return;
        }
    }
}
