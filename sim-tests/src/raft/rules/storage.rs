//! The term and the log that a member knows to be durable.

use std::collections::VecDeque;

use smalti_consensus::config::Storage;
use smalti_consensus::driver::WriteId;
use smalti_consensus::ids::{Generation, Position, Term};
use smalti_consensus::storage::Write;

use super::MemberView;
use super::log::LogTerms;

/// The contents of a store after a write.
#[derive(Clone)]
struct StoredState {
    generation: Option<Generation>,
    term: Term,
    log: LogTerms,
}

/// A write that the disk has not reported as durable yet.
struct UnsyncedWrite {
    id: WriteId,
    result: StoredState,
}

/// The writes of a member, and their completions.
pub(super) struct ObservedStorage {
    kind: Storage,
    /// The generation in which the member is now.
    generation: Option<Generation>,
    durable: StoredState,
    unsynced: VecDeque<UnsyncedWrite>,
}

impl ObservedStorage {
    pub(super) fn new(kind: Storage, view: &MemberView, log: &LogTerms) -> Self {
        Self {
            kind,
            generation: view.generation,
            durable: StoredState {
                generation: view.generation,
                term: view.term,
                log: log.clone(),
            },
            unsynced: VecDeque::new(),
        }
    }

    /// Records a write, which stores the member's current `log`.
    pub(super) fn issued(&mut self, id: WriteId, write: &Write, log: &LogTerms) {
        let latest = self.unsynced.back().map_or(&self.durable, |it| &it.result);
        let hard_state = write.hard_state.as_ref();
        let result = StoredState {
            generation: hard_state.map_or(latest.generation, |it| it.generation),
            term: hard_state.map_or(latest.term, |it| it.term),
            log: log.clone(),
        };
        self.unsynced.push_back(UnsyncedWrite { id, result });
    }

    pub(super) fn persisted(&mut self, id: WriteId) {
        let count = self.unsynced.partition_point(|write| write.id <= id);
        if let Some(write) = self.unsynced.drain(..count).next_back() {
            self.durable = write.result;
        }
    }

    /// Records that the stored state counts only once it belongs to `generation`.
    pub(super) const fn enter(&mut self, generation: Option<Generation>) {
        self.generation = generation;
    }

    /// Returns whether the member cannot return with an earlier term than `term`.
    pub(super) fn has_term(&self, term: Term) -> bool {
        self.holds(|stored| stored.term >= term)
    }

    /// Returns whether the member cannot return without the entry at `position`.
    pub(super) fn has_entry(&self, position: Position) -> bool {
        self.holds(|stored| stored.log.has(position))
    }

    fn holds(&self, condition: impl Fn(&StoredState) -> bool) -> bool {
        // An in-memory member never returns.
        self.kind == Storage::InMemory
            || (self.durable.generation == self.generation && condition(&self.durable))
    }
}
