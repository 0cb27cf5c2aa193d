//! The deadlines of the keys of a map that have a TTL.

use smalti_base::time::Duration;

use crate::element::AnyKey;

/// The keys that have a TTL, with their deadlines on the group's monotonic clock. Keys without a
/// TTL use no memory here.
#[derive(Clone, Default)]
pub(super) struct Deadlines {
    by_key: im::OrdMap<AnyKey, Duration>,
    /// The keys in the order in which they expire.
    queue: im::OrdSet<(Duration, AnyKey)>,
}

impl Deadlines {
    pub(super) fn get(&self, key: &AnyKey) -> Option<Duration> {
        self.by_key.get(key).copied()
    }

    /// Returns the earliest deadline and its key.
    pub(super) fn first(&self) -> Option<&(Duration, AnyKey)> {
        self.queue.get_min()
    }

    /// Returns the keys that are due at `now`, earliest first.
    pub(super) fn due(&self, now: Duration) -> impl Iterator<Item = &AnyKey> {
        let due = self.queue.iter().take_while(move |(at, _)| *at <= now);
        due.map(|(_, key)| key)
    }

    /// Replaces or removes the deadline of `key`.
    pub(super) fn set(&mut self, key: &AnyKey, deadline: Option<Duration>) {
        if let Some(previous) = self.by_key.remove(key) {
            self.queue.remove(&(previous, key.clone()));
        }
        if let Some(deadline) = deadline {
            self.by_key.insert(key.clone(), deadline);
            self.queue.insert((deadline, key.clone()));
        }
    }
}
