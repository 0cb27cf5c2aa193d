//! A running digest of a group's events, with which members and consumers detect that a state
//! machine has emitted different events on different members.

use serde::{Deserialize, Serialize};
use smalti_base::value::{SequenceOrder, event_fingerprint, hash};

/// A digest of all events before an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EventDigest(u64);

impl EventDigest {
    /// Returns the digest after one more event. See [`BatchDigests::is_opaque`].
    #[must_use]
    pub fn extended(self, event: &[u8], is_opaque: bool) -> Self {
        let fingerprint = if is_opaque {
            hash::of_bytes(event)
        } else {
            event_fingerprint(event)
        };
        Self(hash::combine(self.0, fingerprint))
    }
}

/// The digests at both ends of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BatchDigests {
    /// The digest of the events before the batch.
    pub before: EventDigest,
    /// The digest that also includes the events of the batch.
    pub after: EventDigest,
    /// Whether the events were copied from the Raft log, like the messages of a `Log`. Such events
    /// have equal bytes on all members, and are hashed without being parsed.
    pub is_opaque: bool,
}

/// A digest of the [ordered sequences](SequenceOrder) in the events since a snapshot point.
///
/// [`EventDigest`] ignores all order, and cannot change because it is stored. No snapshot contains
/// this digest, so it starts again at each snapshot point, from which members start too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OrderDigest {
    /// The offset of the first event that the digest covers.
    pub(crate) first: u64,
    /// The number of ordered sequences.
    pub(crate) sequences: u64,
    hash: u64,
}

impl OrderDigest {
    pub(crate) const fn starting_at(first: u64) -> Self {
        Self {
            first,
            sequences: 0,
            hash: 0,
        }
    }

    /// Adds the next event.
    pub(crate) const fn extend(&mut self, event: SequenceOrder) {
        if event.count > 0 {
            self.sequences += event.count;
            self.hash = hash::combine(self.hash, event.hash);
        }
    }
}

/// The result of comparing an event with the stored copy at its offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventMatch {
    /// The events are equal, apart from nil fields and the order of unordered collections.
    Equal,
    /// The events have equal parts, but their order cannot be compared. Smalti 0.1 has emitted one
    /// of them, or the application has changed the type of a sequence.
    OrderUnknown,
    /// The events differ.
    Different,
}

impl EventMatch {
    /// Compares two encoded events.
    #[must_use]
    pub fn of(stored: &[u8], emitted: &[u8]) -> Self {
        if stored == emitted {
            return Self::Equal;
        }
        if event_fingerprint(stored) != event_fingerprint(emitted) {
            return Self::Different;
        }
        let [stored, emitted] = [stored, emitted].map(SequenceOrder::of_marked);
        if stored.count != emitted.count {
            Self::OrderUnknown
        } else if stored == emitted || smalti_base::mutant!(EventOrderIgnored) {
            Self::Equal
        } else {
            // Safety: consumers would receive `(from, to)` from one member, and `(to, from)` from
            // another.
            Self::Different
        }
    }
}
