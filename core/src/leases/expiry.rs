//! Finds out which leases nobody renews.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::time::{Duration, Instant};

use super::slot::Slot;

/// A key that nobody has held for so long is removed.
const KEPT_FREE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The entries as this node has seen them, and when each is taken for given up.
///
/// A holder counts from the moment at which it asks for a renewal, all others from the one at which they see it, which is later; and they
/// wait for a quarter longer. So the holder knows first that its lease has ended, as long as no clock runs a quarter faster than another.
#[derive(Debug)]
pub(super) struct Expiry<K, V> {
    seen: BTreeMap<K, Seen<V>>,
    due: BTreeSet<(Instant, K)>,
}

#[derive(Debug)]
struct Seen<V> {
    slot: Slot<V>,
    due: Instant,
    /// Whether it has been due, and was left to the leader.
    was_left: bool,
}

impl<K, V> Default for Expiry<K, V> {
    fn default() -> Self {
        Self {
            seen: BTreeMap::new(),
            due: BTreeSet::new(),
        }
    }
}

/// How long an entry is watched before it is taken for given up.
fn patience<V>(slot: &Slot<V>) -> Duration {
    match slot.value {
        Some(_) => slot.time_to_live() + slot.time_to_live() / 4,
        None => KEPT_FREE,
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> Expiry<K, V> {
    /// The key has this entry now. One that was seen before is not new.
    pub(super) fn see(&mut self, now: Instant, key: K, slot: Slot<V>) {
        if self.seen.get(&key).is_some_and(|seen| seen.slot == slot) {
            return;
        }
        self.forget(&key);
        let due = now + patience(&slot);
        self.due.insert((due, key.clone()));
        let was_left = false;
        self.seen.insert(
            key,
            Seen {
                slot,
                due,
                was_left,
            },
        );
    }

    /// The key has no entry any more.
    pub(super) fn forget(&mut self, key: &K) {
        if let Some((key, seen)) = self.seen.remove_entry(key) {
            self.due.remove(&(seen.due, key));
        }
    }

    /// There are no other entries than those of these keys.
    pub(super) fn retain(&mut self, is_there: impl Fn(&K) -> bool) {
        self.seen.retain(|key, _| is_there(key));
        self.due.retain(|(_, key)| is_there(key));
    }

    /// When there may be something to do.
    pub(super) fn next(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// The entries that are given up by now. Each is told again later, unless it has changed by then.
    ///
    /// The leader of the group is there first, so that not all nodes do the same at once; the others wait for half as long again.
    pub(super) fn given_up(&mut self, now: Instant, leads: bool) -> Vec<(K, Slot<V>)> {
        let mut given_up = Vec::new();
        while let Some((due, _)) = self.due.first()
            && *due <= now
            && let Some((_, key)) = self.due.pop_first()
        {
            let Some(seen) = self.seen.get_mut(&key) else {
                continue;
            };
            seen.due = now + patience(&seen.slot) / 2;
            self.due.insert((seen.due, key.clone()));
            if leads || seen.was_left {
                given_up.push((key, seen.slot.clone()));
            }
            seen.was_left = true;
        }
        given_up
    }
}
