//! The entries that scripts deliver, which real state machines generate once.

use std::sync::LazyLock;

use smalti_base::id::{PeerId, Tag};
use smalti_base::time::{Duration, WallTime};
use smalti_discovery::testing::{EPOCH, request};
use smalti_discovery::{Command, LocalChange, VerifiedEntry};

use super::NODES;
use super::model::EntryFacts;
use super::nodes::{NETWORK, discovery, key};

/// The wall clock of every node at its start.
pub(super) const WALL: WallTime = WallTime::from_micros(EPOCH);
/// The number of peers that publish entries.
pub(super) const PEERS: usize = 2;

/// The number of processes of each peer. Two processes share each run number, as when two nodes
/// have the same key, so their entries have equal versions.
const PROCESSES: u32 = 4;
/// The number of entries of one process. The last one is a tombstone.
const ENTRIES_PER_PROCESS: u32 = 3;

pub(super) static POOL: LazyLock<Pool> = LazyLock::new(Pool::new);

pub(super) struct Pool {
    pub(super) peers: Vec<PeerId>,
    pub(super) entries: Vec<(EntryFacts, VerifiedEntry)>,
    /// An entry of another network, which every node rejects.
    pub(super) foreign: VerifiedEntry,
    /// For each node, the entries that other processes have published under its key.
    pub(super) own: Vec<Vec<VerifiedEntry>>,
}

impl Pool {
    /// Replaces the ids in `text` with names such as `n0` for a node and `p0` for a peer.
    pub(super) fn with_names(&self, mut text: String) -> String {
        let nodes = self.own.iter().map(|entries| *entries[0].id()).collect();
        for (prefix, ids) in [('n', &nodes), ('p', &self.peers)] {
            for (index, id) in ids.iter().enumerate() {
                let name = format!("{prefix}{index}");
                text = text
                    .replace(&id.to_string(), &name)
                    .replace(&id.short(), &name);
            }
        }
        text
    }

    fn new() -> Self {
        let names: Vec<_> = (0..PEERS).map(|peer| format!("peer {peer}")).collect();
        let mut entries = Vec::new();
        for (peer, name) in names.iter().enumerate() {
            for process in 0..PROCESSES {
                for (sequence, entry) in (0..).zip(publish(name, NETWORK, process)) {
                    let facts = EntryFacts {
                        index: entries.len(),
                        peer,
                        version: (process / 2, sequence),
                        process,
                        digest: *entry.digest().as_bytes(),
                        is_tombstone: sequence + 1 == ENTRIES_PER_PROCESS,
                    };
                    entries.push((facts, entry));
                }
            }
        }
        let own = |node| {
            let name = format!("node {node}");
            [0, 2]
                .map(|process| publish(&name, NETWORK, process))
                .concat()
        };
        Self {
            peers: names.iter().map(|name| key(name).peer_id()).collect(),
            entries,
            foreign: publish(&names[0], "another network", 0).remove(0),
            own: (0..NODES).map(own).collect(),
        }
    }
}

/// Returns the entries of one process, from its start to its departure.
fn publish(name: &str, network: &str, process: u32) -> Vec<VerifiedEntry> {
    // The run number is the wall time at the start.
    let wall = WALL + Duration::from_secs(30 * 24 * 60 * 60) * (process / 2);
    let mut driver = discovery(name, network, wall, &format!("process {process}"), None);
    let mut entries = vec![driver.machine.local().clone()];
    for sequence in 1..ENTRIES_PER_PROCESS {
        let command = match sequence + 1 {
            ENTRIES_PER_PROCESS => Command::Leave,
            _ => Command::Local(LocalChange::AddTags(vec![Tag::from(sequence.to_string())])),
        };
        request(&mut driver, command).expect("the command is valid");
        entries.push(driver.machine.local().clone());
    }
    entries
}
