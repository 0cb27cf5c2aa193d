//! The peer that a node without bootstrap peers points at: one like it, that was found without an address.
//!
//! Nodes that start together must have one decider, else each lets the same group be created. So those without bootstrap peers say so in their entries, and each points
//! at the one among them that has started first. They agree on it as soon as they know each other, whichever way they have met: before a node decides anything itself, it
//! searches for twice as long as two nodes take to see each other.
//!
//! Where the first one leaves, or an earlier one is met later, they point at another. What the former decider has let be created is then known to the members of those groups alone, and the
//! new one [listens](smalti_consensus::creation::Input::SoughtAnew) for them first.
//!
//! A node with a data directory points at nobody: what it has decided is on its disk, and no other may decide in its place. Nor does one that does not search. The others prefer such nodes.
//!
//! A node that was killed keeps its place until the catalogs forget it, after 300 s: it may as well be cut off, and go on deciding for others. New groups wait for it meanwhile.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_base::wire::PeerAddr;
use smalti_discovery::{Catalog, LocalChange, PeerEntry};

use super::EXTENSION;
use crate::discovery::Discovery;
use crate::runtime::Nearby;
use crate::task::Tasks;
use crate::watch;

/// How far the search has come.
#[derive(Clone, Debug)]
pub(in crate::groups) enum Search {
    /// It goes on.
    Begun,
    /// The node points at this one, or at nobody.
    Ended {
        at: Option<PeerAddr>,
        /// When it has turned away from another one.
        turned_at: Option<Instant>,
    },
}

pub(super) struct Searcher {
    pub(super) tasks: Tasks,
    pub(super) discovery: Discovery,
    pub(super) nearby: Box<dyn Nearby>,
}

/// The order in which nodes without bootstrap peers are pointed at, the first first: those that follow nobody, and those that have started earlier. Everybody sees the same, also where
/// clocks are wrong.
fn rank(entry: &PeerEntry) -> Option<(bool, u64, PeerId)> {
    let said = entry.extensions().get(&EXTENSION)?;
    let follows = said.first() == Some(&1);
    Some((follows, entry.version().run, *entry.id()))
}

/// The [ranks](rank) of all nodes in a catalog. All nodes of a large network may have one, so that only those are read that have changed.
#[derive(Default)]
struct Ranking {
    catalog: Catalog,
    ranks: BTreeSet<(bool, u64, PeerId)>,
}

impl Ranking {
    fn update(&mut self, catalog: Catalog) {
        for peer in catalog.touched_since(&self.catalog) {
            if let Some(former) = self.catalog.get(&peer).and_then(rank) {
                self.ranks.remove(&former);
            }
            self.ranks.extend(catalog.get(&peer).and_then(rank));
        }
        self.catalog = catalog;
    }

    /// The peer that the node of `me` points at.
    fn first(&self, me: &PeerEntry) -> Option<&PeerEntry> {
        let first @ (.., peer) = self.ranks.iter().find(|(.., peer)| peer != me.id())?;
        let is_me = rank(me).is_some_and(|own| own <= *first);
        self.catalog.get(peer).filter(|_| !is_me)
    }
}

impl Searcher {
    /// Says that the node has no bootstrap peer, and may decide for others like it; and whether it `follows` one of them itself.
    pub(super) async fn say_free(discovery: &Discovery, follows: bool) {
        let change = LocalChange::SetExtension(EXTENSION, vec![u8::from(follows)].into());
        // Fails only where the node shuts down.
        let _ = discovery.change(change).await;
    }

    /// Joins the network through all nodes that are found, for as long as this one runs: parts of a network that have found each other stay together.
    pub(super) async fn meet_all(mut self) {
        loop {
            let found = self.nearby.next().await;
            self.meet(found).await;
        }
    }

    async fn meet(&self, found: PeerAddr) {
        // A hint is not proved, and must not take the place of addresses that a peer has signed.
        if self.discovery.catalog().get(&found.id).is_some() {
            return;
        }
        // Fails only where the node shuts down.
        let _ = self.discovery.dial(found).await;
    }

    /// The same, and says at whom the node points.
    pub(super) async fn run(mut self, search: watch::Sender<Search>) {
        let runtime = self.tasks.runtime().clone();
        let ends = runtime.now() + 2 * self.nearby.sees_within();
        let mut ends = runtime.sleep_until(ends, "search for nodes");
        loop {
            crate::select! {
                found = self.nearby.next() => self.meet(found).await,
                () = &mut ends => break,
            }
        }
        let mut catalog = self.discovery.catalog_watch();
        let mut ranking = Ranking::default();
        let mut pointed_at = None;
        loop {
            ranking.update(catalog.current());
            let first = ranking.first(&self.discovery.me());
            let id = first.map(|entry| *entry.id());
            if pointed_at != Some(id) {
                let at = first
                    .map(|entry| PeerAddr::new(*entry.id(), entry.addresses().iter().copied()));
                let turned_at = pointed_at.is_some().then(|| runtime.now());
                tracing::debug!(
                    peer = id.map(|id| id.short()),
                    "this node follows another in creating groups"
                );
                search.send_replace(Search::Ended { at, turned_at });
                pointed_at = Some(id);
            }
            crate::select! {
                found = self.nearby.next() => self.meet(found).await,
                // Fails only where the node shuts down.
                changed = catalog.changed() => if changed.is_err() { return },
            }
        }
    }
}
