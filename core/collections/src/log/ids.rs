//! Deduplicates messages by their ids within a time window, like `Nats-Msg-Id` of JetStream.

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_consensus::application::ApplyContext;

/// The maximum number of ids that a log remembers.
pub(super) const IDS_MAX: usize = 1_000_000;

/// The maximum number of ids that one append removes, so that no append stalls the group.
const EXPIRED_PER_APPEND_MAX: usize = 64;

/// The 128-bit hash of a message's id, which has the same size for any id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IdHash([u8; 16]);

impl IdHash {
    /// Returns the hash of `id`.
    #[must_use]
    pub fn of(id: &[u8]) -> Self {
        Self(
            Digest::of("id of a message", &[id])
                .as_bytes()
                .as_chunks()
                .0[0],
        )
    }
}

/// The append that has introduced an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FirstAppend {
    offset: u64,
    /// The group's time in microseconds.
    at: u64,
}

impl FirstAppend {
    fn has_expired(self, context: ApplyContext) -> bool {
        let age = context
            .elapsed
            .saturating_sub(Duration::from_micros(self.at));
        let window = context.retention().duplicate_window;
        // Safety: a retry at any time within the window must not append the message twice.
        age >= window || (age >= window / 2 && mutant!(MessageIdExpiresEarly))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IdRecord {
    id: IdHash,
    first: FirstAppend,
}

/// The ids of the recent messages. A snapshot shares the table instead of copying it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<IdRecord>", into = "Vec<IdRecord>")]
pub(super) struct IdTable {
    /// The records in the order of their appends. An id that was used again has several.
    records: im::Vector<IdRecord>,
    /// The last record of each id.
    by_id: im::OrdMap<IdHash, FirstAppend>,
}

impl IdTable {
    /// Removes some expired ids. Afterwards, the table is full only if none has expired.
    pub(super) fn expire(&mut self, context: ApplyContext) {
        for _ in 0..EXPIRED_PER_APPEND_MAX {
            let oldest = self.records.front().copied();
            let Some(record) = oldest.filter(|it| it.first.has_expired(context)) else {
                return;
            };
            self.records.pop_front();
            if self.by_id.get(&record.id) == Some(&record.first) {
                self.by_id.remove(&record.id);
            }
        }
    }

    /// Returns the offset of the message with `id`, unless its window has ended.
    pub(super) fn find(&self, id: IdHash, context: ApplyContext) -> Option<u64> {
        let first = self.by_id.get(&id)?;
        (!first.has_expired(context)).then_some(first.offset)
    }

    pub(super) fn is_full(&self) -> bool {
        self.records.len() >= IDS_MAX
    }

    /// Records the message that is being appended at `offset`.
    pub(super) fn insert(&mut self, id: IdHash, offset: u64, context: ApplyContext) {
        let at = u64::try_from(context.elapsed.as_micros()).unwrap_or(u64::MAX);
        let first = FirstAppend { offset, at };
        self.push(IdRecord { id, first });
    }

    fn push(&mut self, record: IdRecord) {
        self.by_id.insert(record.id, record.first);
        self.records.push_back(record);
    }

    /// Repeats the newest record until the table is full, which is faster than a million appends.
    #[cfg(test)]
    pub(super) fn fill(&mut self) {
        let newest = *self.records.back().unwrap();
        let copies = std::iter::repeat_n(newest, IDS_MAX - self.records.len());
        self.records.extend(copies);
    }
}

impl From<Vec<IdRecord>> for IdTable {
    fn from(records: Vec<IdRecord>) -> Self {
        let mut table = Self::default();
        records.into_iter().for_each(|record| table.push(record));
        table
    }
}

impl From<IdTable> for Vec<IdRecord> {
    fn from(table: IdTable) -> Self {
        table.records.iter().copied().collect()
    }
}
