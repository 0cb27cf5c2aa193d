//! Fuzzes catalog merging by delivering the entries of a few peers to a few nodes in any order, by
//! any route and at any time.
//!
//! The input is a script of deliveries, synchronizations, removals and clock advances. It runs on
//! the discovery state machines and on a small reference model. After each action, every catalog
//! must match the model, which captures the merge laws:
//!
//! - The entry with the highest precedence wins, regardless of order and repetition.
//! - A catalog never regresses.
//! - A peer that departed, was removed or reached the purge age does not return, unless it
//!   publishes a newer entry.

mod nodes;
mod pool;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use nodes::CatalogNode;
use pool::{GAP, POOL, PURGE_AFTER, TimedEntry};
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_discovery::{Command, EntryRefusal, RequestError, Status, SyncMessage, VerifiedEntry};

use crate::Seed;
use crate::script::Script;

/// The number of nodes whose catalogs are checked.
const NODES: usize = 3;
/// The maximum number of actions of one script. The rest of the input is ignored.
const ACTIONS_MAX: usize = 64;
/// The maximum transit time of an entry. The age that gossip reports for an entry excludes this
/// time.
const TRANSIT_MAX: Duration = Duration::from_secs(10);
/// The maximum number of entries in one gossip message.
const BATCH_MAX: usize = 4;
/// The durations by which one action can advance the clock. They are whole seconds, so that ages
/// are exact on the wire.
const STEPS: [Duration; 5] = [
    Duration::from_secs(1),
    GAP,
    Duration::from_secs(100),
    PURGE_AFTER.saturating_sub(Duration::from_secs(1)),
    PURGE_AFTER,
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if a merge law is violated.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let mut stage = CatalogCluster::new();
    for _ in 0..ACTIONS_MAX {
        if script.is_empty() {
            break;
        }
        stage.act(&mut script);
        stage.check();
    }
    stage.deliver_all();
}

/// The nodes and their reference models.
struct CatalogCluster {
    now: Instant,
    nodes: Vec<CatalogNode>,
    models: Vec<Model>,
}

/// The expected catalog of one node.
#[derive(Clone, Default)]
struct Model {
    held: BTreeMap<PeerId, TimedEntry>,
    /// The removed or purged entries. An entry with the same or a lower version is rejected, unless
    /// it is from a later run.
    floor: BTreeMap<PeerId, TimedEntry>,
}

impl Model {
    fn accept(&mut self, now: Instant, timed: &TimedEntry) -> Result<(), EntryRefusal> {
        let peer = *timed.entry.id();
        if let Some(held) = self.held.get(&peer) {
            match timed.entry.precedence(&held.entry) {
                Ordering::Less => return Err(EntryRefusal::LowerPrecedence),
                Ordering::Equal => return Ok(()),
                Ordering::Greater => {}
            }
        }
        let floor = self.floor.get(&peer);
        let is_barred = |floor: &TimedEntry| {
            let is_later_run = timed.entry.incarnation() != floor.entry.incarnation()
                && timed.at > floor.at + TRANSIT_MAX;
            timed.entry.version() <= floor.entry.version() && !is_later_run
        };
        if timed.has_expired(now) || floor.is_some_and(is_barred) {
            return Err(EntryRefusal::Stale);
        }
        self.held.insert(peer, timed.clone());
        Ok(())
    }

    fn remove(&mut self, peer: &PeerId) {
        if let Some(timed) = self.held.remove(peer) {
            self.floor.insert(*peer, timed);
        }
    }

    fn purge(&mut self, now: Instant) {
        let expired = |timed: &&TimedEntry| timed.has_expired(now);
        let expired = self.held.values().filter(expired);
        for peer in expired.map(|timed| *timed.entry.id()).collect::<Vec<_>>() {
            self.remove(&peer);
        }
    }

    fn visible(&self, peer: &PeerId) -> Option<&VerifiedEntry> {
        let entry = &self.held.get(peer)?.entry;
        (entry.status() == Status::Alive).then_some(entry)
    }
}

impl CatalogCluster {
    fn new() -> Self {
        Self {
            now: Instant::ZERO,
            nodes: (0..NODES).map(CatalogNode::new).collect(),
            models: vec![Model::default(); NODES],
        }
    }

    fn act(&mut self, script: &mut Script<'_>) {
        let act = script.byte() % 8;
        let node = script.below(NODES);
        match act {
            0..=2 => {
                let count = 1 + script.below(BATCH_MAX);
                let batch: Vec<_> = (0..count).map(|_| POOL.choose(script)).collect();
                self.gossip(node, &batch);
            }
            3 => self.feed(node, POOL.choose(script)),
            4 => self.advance(STEPS[script.below(STEPS.len())]),
            5 => self.synchronise(node, (node + 1 + script.below(NODES - 1)) % NODES),
            6 => {
                let peer = *POOL.choose(script).entry.id();
                let done = self.nodes[node].request(Command::Remove(peer));
                assert_eq!(done, Ok(()));
                self.models[node].remove(&peer);
            }
            _ => self.deliver_invalid_entries(node, script),
        }
    }

    /// Delivers the entries of `batch` that already exist, with their current age.
    fn gossip(&mut self, node: usize, batch: &[&TimedEntry]) {
        let timed: Vec<_> = batch.iter().filter(|timed| timed.at <= self.now).collect();
        let records = timed.iter().map(|timed| timed.aged(self.now)).collect();
        self.nodes[node].gossip(records);
        for timed in timed {
            // A rejected entry changes nothing, which `check` verifies.
            let _refused = self.models[node].accept(self.now, timed);
        }
    }

    /// Feeds an entry manually if its age is zero, and otherwise delivers it by gossip.
    fn feed(&mut self, node: usize, timed: &TimedEntry) {
        if timed.at != self.now {
            return self.gossip(node, &[timed]);
        }
        let done = self.nodes[node].request(Command::Feed(timed.entry.clone()));
        let expected = self.models[node].accept(self.now, timed);
        assert_eq!(done, expected.map_err(RequestError::Refused));
    }

    /// Advances the clock of all nodes.
    fn advance(&mut self, step: Duration) {
        self.now += step;
        for (node, model) in self.nodes.iter_mut().zip(&mut self.models) {
            node.driver.advance(step);
            model.purge(self.now);
        }
    }

    /// Exchanges the catalogs of two nodes.
    fn synchronise(&mut self, dialer: usize, acceptor: usize) {
        let [a, b] = self
            .nodes
            .get_disjoint_mut([dialer, acceptor])
            .expect("the nodes are distinct");
        nodes::synchronise(a, b);
        assert!(a.catalog().get_signed(&b.id).is_some());
        assert!(b.catalog().get_signed(&a.id).is_some());
        let before = self.models.clone();
        for (to, from) in [(dialer, acceptor), (acceptor, dialer)] {
            for timed in before[from].held.values() {
                let _refused = self.models[to].accept(self.now, timed);
            }
        }
    }

    /// Delivers an entry that every node must reject, and an entry from another run of the node
    /// itself.
    fn deliver_invalid_entries(&mut self, node: usize, script: &mut Script<'_>) {
        let done = self.nodes[node].request(Command::Feed(POOL.refused.clone()));
        // Accept any reason for the rejection. The entry belongs to another network, but it may be
        // rejected first because a known entry has higher precedence.
        assert!(matches!(done, Err(RequestError::Refused(_))), "{done:?}");
        let own = &POOL.own[node][script.below(POOL.own[node].len())];
        self.nodes[node].receive_own_entry(own);
    }

    /// Delivers all entries to all nodes, in a different order for each node.
    fn deliver_all(&mut self) {
        for node in 0..NODES {
            let mut all: Vec<_> = POOL.entries.iter().collect();
            match node {
                0 => {}
                1 => all.reverse(),
                _ => all.sort_by_key(|timed| *timed.entry.digest()),
            }
            for timed in all {
                self.gossip(node, &[timed]);
            }
            self.check();
        }
        self.synchronise(0, 1);
        self.check();
        // A node may have received an entry under its own id that has higher precedence than its
        // current entry. Wait long enough for the node to publish an entry that replaces it.
        self.advance(nodes::RAISE_TIME_MAX);
        self.check();
        self.nodes
            .iter()
            .for_each(CatalogNode::check_own_entry_wins);
    }

    fn check(&self) {
        for (node, model) in self.nodes.iter().zip(&self.models) {
            assert!(node.catalog().get_signed(&node.id).is_some());
            for peer in &POOL.peers {
                let shown = node.catalog().get_signed(peer);
                assert_eq!(
                    shown,
                    model.visible(peer),
                    "entry of {peer} at {}",
                    self.now
                );
            }
        }
    }
}

/// Returns the messages of a synchronization between two nodes with many differences.
pub(crate) fn session() -> Vec<SyncMessage> {
    let mut nodes = [CatalogNode::new(0), CatalogNode::new(1)];
    for (i, newcomer) in (NODES..NODES + 40).enumerate() {
        let entry = CatalogNode::new(newcomer).own().clone();
        for (_, node) in nodes.iter_mut().enumerate().filter(|(n, _)| i % 20 != *n) {
            let done = node.request(Command::Feed(entry.clone()));
            assert_eq!(done, Ok(()));
        }
    }
    let [a, b] = &mut nodes;
    nodes::synchronise(a, b)
}

/// Returns scripts that cover every kind of action.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    // Each row is one action: its kind, the node, and its arguments. An entry is identified by its
    // peer and its index among that peer's entries. Each version has two entries. The entries at
    // indexes 6 and 7 announce the peer's departure.
    let scripts: [(&str, &[&[u8]]); 6] = [
        (
            "deliver",
            &[
                &[0, 0, 3, 0, 0, 0, 1, 1, 0, 2, 1],
                &[4, 0, 1],
                &[0, 1, 1, 0, 2, 0, 0],
                &[0, 2, 0, 1, 3],
            ],
        ),
        (
            "feed-at-birth",
            &[
                &[3, 0, 0, 0],
                &[4, 0, 1],
                &[3, 1, 0, 2],
                &[3, 1, 0, 3],
                &[3, 2, 2, 0],
            ],
        ),
        (
            "departure-meets-stale-peer",
            &[
                &[0, 0, 0, 0, 0],
                &[0, 1, 0, 0, 0],
                &[4, 0, 1],
                &[4, 0, 1],
                &[4, 0, 1],
                &[0, 0, 0, 0, 6],
                &[5, 0, 0],
                &[0, 1, 0, 0, 4],
                &[5, 1, 0],
                &[0, 2, 0, 0, 0],
            ],
        ),
        (
            "purge-then-stale-gossip",
            &[
                &[0, 0, 0, 0, 0],
                &[4, 0, 3],
                &[0, 1, 0, 0, 0],
                &[4, 0, 0],
                &[0, 2, 0, 0, 0],
                &[5, 0, 1],
            ],
        ),
        (
            "remove-then-sync",
            &[
                &[0, 0, 0, 1, 0],
                &[5, 0, 0],
                &[6, 0, 1, 0],
                &[5, 0, 0],
                &[4, 0, 1],
                &[0, 1, 0, 1, 2],
                &[5, 1, 1],
            ],
        ),
        (
            "refused-and-outbid",
            &[&[7, 0, 0], &[7, 1, 1], &[7, 2, 4], &[4, 0, 0], &[5, 0, 0]],
        ),
    ];
    let seed = |(name, acts): &(&str, &[&[u8]])| ((*name).to_owned(), acts.concat());
    scripts.iter().map(seed).collect()
}
