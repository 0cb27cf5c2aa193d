//! Serves log entries to members that are catching up.

use smalti_base::mutant;

use crate::config::Config;
use crate::entries::Entry;
use crate::ids::Index;
use crate::messages::Message;
use crate::raft::Raft;

/// The size in bytes at which a response is full.
pub(super) const REPLY_BYTES: usize = 256 << 10;

/// Read access to a log.
pub(crate) trait LogView {
    /// Returns the entry at `index`, if it is retained.
    fn entry(&self, index: Index) -> Option<&Entry>;
    /// Returns the first retained index, which exceeds the last index if the log is empty.
    fn first_retained(&self) -> Index;
    /// Returns the last index.
    fn last_index(&self) -> Index;
    /// Returns the commit index.
    fn commit(&self) -> Index;
}

/// Responds to [`Message::Fetch`] with the committed entries in `first..=last` that fit in one
/// message. The first entry is included regardless of its size.
///
/// Uncommitted entries are never served. The receiver would treat them as committed, and retain
/// them even if the leader has different entries.
pub(crate) fn fetch(config: &Config, log: &impl LogView, first: Index, last: Index) -> Message {
    let commit = if mutant!(config, UncommittedServed) {
        log.last_index()
    } else {
        log.commit()
    };
    let last = last
        .min(commit)
        .min(Index(first.0.saturating_add(config.fetch_batch() - 1)));
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut next = first;
    while next <= last
        && bytes < REPLY_BYTES
        && let Some(entry) = log.entry(next)
    {
        bytes += entry.size();
        entries.push(entry.clone());
        next = next.next();
    }
    if entries.is_empty() {
        return Message::EntriesUnavailable {
            first,
            first_retained: log.first_retained(),
            commit,
        };
    }
    Message::Fetched {
        first,
        entries,
        commit,
    }
}

impl LogView for Raft {
    fn entry(&self, index: Index) -> Option<&Entry> {
        self.log().entry(index)
    }

    fn first_retained(&self) -> Index {
        self.log().first_retained()
    }

    fn last_index(&self) -> Index {
        self.last().index
    }

    fn commit(&self) -> Index {
        Self::commit(self)
    }
}
