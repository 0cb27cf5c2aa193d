//! Batches of encoded events.

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::digest::{BatchDigests, EventDigest};
use super::lineage::{EventEpoch, EventPosition};
use super::ranges::EventRange;
use crate::{Index, LogTime};

/// The maximum size of an encoded event in bytes.
pub const EVENT_LEN_MAX: usize = crate::COMMAND_LEN_MAX;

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

#[cfg(test)]
mod tests {
    use crate::{Effects, Index, Term};

    /// Emits one event for each number, and returns the batches. With `are_separate`, each event
    /// has its own batch. The numbers from 3 on are opaque.
    fn emit(numbers: std::ops::Range<u8>, are_separate: bool) -> Vec<super::EventBatch> {
        let effects = Effects::default();
        let mut batches = Vec::new();
        for number in numbers {
            let context = effects.context(Index(1), Term(1));
            let emitted = match number {
                ..3 => context.emit(&number),
                _ => context.emit_encoded(&[number]),
            };
            assert!(emitted.is_ok());
            if are_separate {
                batches.extend(effects.take_batches());
            }
        }
        batches.extend(effects.take_batches());
        batches
    }

    #[test]
    fn a_slice_has_the_digests_of_its_offsets() {
        let batches = emit(0..6, false);
        assert_eq!(batches.len(), 2);
        for single in emit(0..6, true) {
            let batch = &batches[single.first as usize / 3];
            assert_eq!(batch.slice(single.first, single.end()), Some(single));
        }
    }

    #[test]
    fn the_digest_is_equal_in_all_builds() {
        let effects = Effects::default();
        let context = effects.context(Index(1), Term(1));
        let fields = std::collections::BTreeMap::from([(1_u8, vec![-2_i8, 3])]);
        let event = (fields, true, 0.5_f32, "more than eight bytes".to_owned());
        assert!(context.emit(&event).is_ok());
        assert!(context.emit_encoded(b"an opaque message").is_ok());
        let digests = effects.take_batches()[1].digests;
        assert_eq!(
            format!("{:?}", digests.after),
            "EventDigest(13593119146547778531)"
        );
    }
}
