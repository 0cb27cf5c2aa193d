//! The deadlines of the keys of a map that have a TTL.

use smalti_base::time::Duration;

use crate::element::AnyKey;

/// The deadline of a key on the group's monotonic clock, and the TTL that it was computed from.
/// Snapshots contain both.
pub(crate) type KeyExpiry = (Duration, Duration);

/// The keys that have a TTL. Keys without a TTL use no memory here.
#[derive(Clone, Default)]
pub(super) struct Deadlines {
    by_key: im::OrdMap<AnyKey, KeyExpiry>,
    /// The keys in the order in which they expire.
    queue: im::OrdSet<(Duration, AnyKey)>,
}

impl Deadlines {
    pub(super) fn get(&self, key: &AnyKey) -> Option<KeyExpiry> {
        self.by_key.get(key).copied()
    }

    /// Returns the earliest deadline and its key.
    pub(super) fn first(&self) -> Option<&(Duration, AnyKey)> {
        self.queue.get_min()
    }

    /// Replaces or removes the deadline of `key`.
    pub(super) fn set(&mut self, key: &AnyKey, expiry: Option<KeyExpiry>) {
        if let Some((deadline, _)) = self.by_key.remove(key) {
            self.queue.remove(&(deadline, key.clone()));
        }
        if let Some(expiry) = expiry {
            self.by_key.insert(key.clone(), expiry);
            self.queue.insert((expiry.0, key.clone()));
        }
    }
}
