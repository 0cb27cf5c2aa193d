//! Batches of encoded events.

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::digest::{BatchDigests, EventDigest};
use super::lineage::{EventEpoch, EventPosition};
use super::ranges::EventRange;
use crate::ids::{Index, LogTime};

/// The maximum size of an encoded event in bytes.
pub const EVENT_LEN_MAX: usize = crate::entries::COMMAND_LEN_MAX;

/// Consecutive events of one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EventBatch {
    /// The offset of the first event.
    pub first: u64,
    /// The number of events.
    pub count: u32,
    /// The epoch of the entry.
    pub epoch: EventEpoch,
    /// The index of the entry.
    pub index: Index,
    /// The time of the entry.
    pub time: LogTime,
    /// The running digests before and after the events.
    pub digests: BatchDigests,
    /// The events, each prefixed with its length as a little-endian `u32`.
    pub bytes: Bytes,
}

/// Removes the next event from `bytes`, or returns `None` if the bytes are truncated.
fn take_event(bytes: &mut Bytes) -> Option<Bytes> {
    let len = bytes.try_get_u32_le().ok()? as usize;
    (len <= bytes.len()).then(|| bytes.split_to(len))
}

impl EventBatch {
    /// Returns the offset after the last event.
    #[must_use]
    pub const fn end(&self) -> u64 {
        self.first.saturating_add(self.count as u64)
    }

    /// Returns the epoch and the offsets of the events.
    #[must_use]
    pub const fn range(&self) -> EventRange {
        EventRange {
            epoch: self.epoch,
            first: self.first,
            end: self.end(),
        }
    }

    /// Returns the approximate memory use of the batch in bytes.
    #[must_use]
    pub const fn len_in_memory(&self) -> usize {
        self.bytes.len() + size_of::<Self>()
    }

    /// Returns the position after the last event.
    #[must_use]
    pub const fn position(&self) -> EventPosition {
        EventPosition {
            epoch: self.epoch,
            next: self.end(),
        }
    }

    /// Returns each event with its offset.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Bytes)> + use<> {
        let mut rest = self.bytes.clone();
        (self.first..self.end()).map_while(move |offset| Some((offset, take_event(&mut rest)?)))
    }

    /// Returns whether the bytes contain exactly `count` events, and at least one. Events from
    /// another node must pass this check.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let mut rest = self.bytes.clone();
        let is_complete = (0..self.count).all(|_| take_event(&mut rest).is_some());
        let has_offsets = self.first.checked_add(self.count.into()).is_some();
        self.count > 0 && has_offsets && is_complete && rest.is_empty()
    }

    /// Returns the digest of the events before `offset`, which must be within the batch or at its
    /// end.
    fn digest_at(&self, offset: u64) -> EventDigest {
        if offset == self.end() {
            return self.digests.after;
        }
        let earlier = self.iter().take((offset - self.first) as usize);
        earlier.fold(self.digests.before, |digest, (_, event)| {
            digest.extended(&event, self.digests.is_opaque)
        })
    }

    /// Returns the events with offsets in `from..until`, or `None` if there are none.
    #[must_use]
    pub fn slice(&self, from: u64, until: u64) -> Option<Self> {
        let first = from.max(self.first);
        let end = until.min(self.end());
        if first >= end {
            return None;
        }
        let byte_at = |offset: u64| -> usize {
            if offset == self.end() {
                return self.bytes.len();
            }
            let before = self.iter().take((offset - self.first) as usize);
            before.map(|(_, event)| 4 + event.len()).sum()
        };
        Some(Self {
            first,
            count: (end - first) as u32,
            digests: BatchDigests {
                before: self.digest_at(first),
                after: self.digest_at(end),
                ..self.digests
            },
            bytes: self.bytes.slice(byte_at(first)..byte_at(end)),
            ..*self
        })
    }
}
