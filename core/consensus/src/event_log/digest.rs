//! A running digest of a group's events, with which members and consumers detect that a state
//! machine has emitted different events on different members.

use serde::{Deserialize, Serialize};
use smalti_base::value::{event_fingerprint, hash};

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
