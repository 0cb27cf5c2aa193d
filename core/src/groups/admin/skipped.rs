//! Persists the log entries that an operator has told this node to skip. See
//! [`GroupBuilder::skip_entry`](crate::groups::GroupBuilder::skip_entry).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_consensus::ids::{Generation, Position};
use tokio::sync::Mutex;

use crate::runtime::{Disk, Runtime};
use crate::store::files;

/// The scope of a skipped entry. Another generation has different entries at the same positions.
type SkipScope = (GroupId, Generation);

/// The name of the file. Each line contains a group, a generation and an entry.
const NAME: &str = files::SKIPPED_NAME;

/// The skipped entries of all groups, backed by a file in the data directory.
pub(crate) struct SkippedEntries {
    runtime: Arc<dyn Runtime>,
    /// Locked while the file is written, which serializes concurrent updates.
    state: Mutex<SkippedState>,
}

struct SkippedState {
    /// `None` if the node has no data directory or has released it.
    disk: Option<Arc<dyn Disk>>,
    all: BTreeMap<SkipScope, BTreeSet<Position>>,
}

impl SkippedEntries {
    /// Loads the entries from the file.
    pub(crate) async fn read(runtime: Arc<dyn Runtime>, disk: Option<Arc<dyn Disk>>) -> Self {
        let text = match &disk {
            Some(disk) => files::read(&*runtime, disk.clone(), NAME).await,
            None => String::new(),
        };
        let mut all: BTreeMap<SkipScope, BTreeSet<Position>> = BTreeMap::new();
        for line in text.lines() {
            let parsed = || {
                let mut words = line.split(' ');
                let group = words.next()?;
                let generation = words.next()?;
                let of = (group.parse().ok()?, Generation(generation.parse().ok()?));
                Some((of, words.next()?.parse().ok()?))
            };
            match parsed() {
                Some((of, entry)) => drop(all.entry(of).or_default().insert(entry)),
                None => tracing::warn!(file = NAME, line, "ignoring a malformed line"),
            }
        }
        Self {
            runtime,
            state: Mutex::new(SkippedState { disk, all }),
        }
    }

    /// Returns the skipped entries of a generation.
    pub(in crate::groups) async fn of(
        &self,
        group: GroupId,
        generation: Generation,
    ) -> BTreeSet<Position> {
        let state = self.state.lock().await;
        let found = state.all.get(&(group, generation));
        found.cloned().unwrap_or_default()
    }

    /// Adds an entry, which is skipped from the next start of the group. Returns whether the entry
    /// was persisted.
    pub(in crate::groups) async fn add(
        &self,
        group: GroupId,
        generation: Generation,
        entry: Position,
    ) -> bool {
        let mut state = self.state.lock().await;
        let Some(disk) = state.disk.clone() else {
            return false;
        };
        let mut changed = state.all.clone();
        let of = (group, generation);
        changed.entry(of).or_default().insert(entry);
        let lines = changed.iter().flat_map(|((group, generation), entries)| {
            let line = move |entry| format!("{group} {} {entry}\n", generation.0);
            entries.iter().map(line)
        });
        let text = lines.collect();
        let is_written = files::write(&*self.runtime, disk, NAME, text).await;
        if is_written {
            state.all = changed;
        }
        is_written
    }

    /// Returns the data directory, unless the node has none or has released it.
    pub(in crate::groups) async fn disk(&self) -> Option<Arc<dyn Disk>> {
        self.state.lock().await.disk.clone()
    }

    /// Releases the data directory.
    pub(in crate::groups) async fn close(&self) {
        self.state.lock().await.disk = None;
    }
}
