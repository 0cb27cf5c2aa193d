//! The entries that scripts deliver, which real state machines generate once.

use std::sync::LazyLock;

use smalti_base::id::{PeerId, Tag};
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_discovery::testing::{EPOCH, request};
use smalti_discovery::{Aged, Command, LocalChange, VerifiedEntry};

use super::NODES;
use super::nodes::{NETWORK, discovery, key};
use crate::script::Script;

/// The age at which entries are purged, which is the default.
pub(super) const PURGE_AFTER: Duration = Duration::from_secs(300);
/// The time between two entries of one peer.
pub(super) const GAP: Duration = Duration::from_secs(40);
/// The wall clock of every node at its start.
pub(super) const WALL: WallTime = WallTime::from_micros(EPOCH);

/// The number of peers that publish entries.
const PEERS: usize = 3;
/// The number of runs of each peer. Each run ends with a departure.
const RUNS: u32 = 2;
/// The number of entries in one run.
const ENTRIES_PER_RUN: u32 = 4;
/// The number of variants of each entry that have the same version, as when two nodes share a key.
const TWINS: u32 = 2;

pub(super) static POOL: LazyLock<Pool> = LazyLock::new(Pool::new);

/// An entry and its creation time.
#[derive(Clone)]
pub(super) struct TimedEntry {
    pub(super) at: Instant,
    pub(super) entry: VerifiedEntry,
}

impl TimedEntry {
    pub(super) fn has_expired(&self, now: Instant) -> bool {
        now.since(self.at) >= PURGE_AFTER
    }

    /// Returns the entry with its age at `now`, as gossip carries it.
    pub(super) fn aged(&self, now: Instant) -> Aged<VerifiedEntry> {
        let age_ms = now.since(self.at).as_millis();
        Aged {
            entry: self.entry.clone(),
            age_ms: u32::try_from(age_ms).unwrap_or(u32::MAX),
        }
    }
}

pub(super) struct Pool {
    pub(super) peers: Vec<PeerId>,
    pub(super) entries: Vec<TimedEntry>,
    /// An entry of another network, which every node rejects.
    pub(super) refused: VerifiedEntry,
    /// For each node, the entries that another run has published under its key.
    pub(super) own: Vec<Vec<VerifiedEntry>>,
}

impl Pool {
    fn new() -> Self {
        let names: Vec<_> = (0..PEERS).map(|i| format!("peer {i}")).collect();
        let own = |node| {
            // A clock that is ahead by a month.
            let ahead = WALL + Duration::from_secs(30 * 24 * 60 * 60);
            let name = format!("node {node}");
            let mut entries: Vec<_> = run_entries(&name, NETWORK, WALL, 0).collect();
            entries.extend(run_entries(&name, NETWORK, ahead, 0));
            entries.truncate(ENTRIES_PER_RUN as usize + 1);
            entries.into_iter().map(|timed| timed.entry).collect()
        };
        Self {
            peers: names.iter().map(|name| key(name).peer_id()).collect(),
            entries: names.iter().flat_map(|name| peer_entries(name)).collect(),
            refused: first("peer 1", "another network", WALL),
            own: (0..NODES).map(own).collect(),
        }
    }

    /// Returns the entry that the script selects by peer and by index in creation order.
    pub(super) fn choose(&self, script: &mut Script<'_>) -> &TimedEntry {
        let of_peer = self.entries.len() / PEERS;
        &self.entries[script.below(PEERS) * of_peer + script.below(of_peer)]
    }
}

/// Returns all entries of a peer in creation order.
fn peer_entries(name: &str) -> Vec<TimedEntry> {
    let mut peer_entries = Vec::new();
    for run in 0..RUNS {
        let start = GAP * (run * ENTRIES_PER_RUN);
        for twin in 0..TWINS {
            let run_entries = run_entries(name, NETWORK, WALL + start, twin);
            peer_entries.extend(run_entries.map(|timed| TimedEntry {
                at: timed.at + start,
                ..timed
            }));
        }
    }
    peer_entries.sort_by_key(|timed| timed.at);
    peer_entries
}

/// Returns the entries of one run of a peer, from its start to its departure.
fn run_entries(
    name: &str,
    network: &str,
    wall: WallTime,
    twin: u32,
) -> impl Iterator<Item = TimedEntry> {
    let mut driver = discovery(name, network, wall, &format!("twin {twin}"));
    (0..ENTRIES_PER_RUN).map(move |i| {
        let at = Instant::ZERO + GAP * i;
        driver.now = at;
        if i > 0 {
            let command = match i + 1 {
                ENTRIES_PER_RUN => Command::Leave,
                _ => Command::Local(LocalChange::AddTags(vec![Tag::from(format!("change {i}"))])),
            };
            request(&mut driver, command).expect("the command is valid");
        }
        let entry = driver.machine.catalog().local();
        let entry = entry.expect("the catalog has a local entry");
        TimedEntry {
            at,
            entry: entry.clone(),
        }
    })
}

fn first(name: &str, network: &str, wall: WallTime) -> VerifiedEntry {
    let timed = run_entries(name, network, wall, 0).next();
    timed.expect("a run begins with an entry").entry
}
