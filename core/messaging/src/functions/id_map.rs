//! A table of the calls in flight.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::ops::Range;

/// The number of positions that the ring may have in addition to two for each entry.
const SPARE_POSITIONS: u64 = 64;

/// An ordered map for ids that mostly increase by one, and are mostly removed in that order.
///
/// Recent entries are in a ring, where an operation needs neither a search nor an allocation. An
/// entry that outlives its neighbours moves to a tree. For any ids, the memory is therefore
/// proportional to the highest number of entries.
#[derive(Clone, Debug)]
pub struct IdMap<T> {
    /// The entries before `first`.
    tree: BTreeMap<u64, T>,
    /// The id of the first position of `ring`.
    first: u64,
    ring: VecDeque<Option<T>>,
    ring_entries: u64,
}

impl<T> Default for IdMap<T> {
    fn default() -> Self {
        Self {
            tree: BTreeMap::new(),
            first: 0,
            ring: VecDeque::new(),
            ring_entries: 0,
        }
    }
}

impl<T> IdMap<T> {
    /// Returns the position of `id` in the ring, or `None` if it belongs to the tree.
    fn position(&self, id: u64) -> Option<usize> {
        let position = id.checked_sub(self.first)?;
        Some(usize::try_from(position).unwrap_or(usize::MAX))
    }

    /// Inserts or replaces an entry.
    pub fn insert(&mut self, id: u64, value: T) {
        if id < self.first {
            self.tree.insert(id, value);
            return;
        }
        // A peer chooses the ids of its calls, so the distance must not determine the memory.
        while id - self.first > 2 * self.ring_entries + SPARE_POSITIONS
            && let Some(oldest) = self.ring.pop_front()
        {
            if let Some(oldest) = oldest {
                self.ring_entries -= 1;
                self.tree.insert(self.first, oldest);
            }
            self.first += 1;
        }
        if self.ring.is_empty() {
            self.first = id;
        }
        let position = (id - self.first) as usize;
        while self.ring.len() <= position {
            self.ring.push_back(None);
        }
        self.ring_entries += u64::from(self.ring[position].replace(value).is_none());
    }

    /// Removes an entry.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        let Some(position) = self.position(id) else {
            return self.tree.remove(&id);
        };
        let value = self.ring.get_mut(position)?.take()?;
        self.ring_entries -= 1;
        while self.ring.front().is_some_and(Option::is_none) {
            self.ring.pop_front();
            self.first = self.first.saturating_add(1);
        }
        Some(value)
    }

    /// Returns an entry.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&T> {
        match self.position(id) {
            Some(position) => self.ring.get(position)?.as_ref(),
            None => self.tree.get(&id),
        }
    }

    /// Returns an entry.
    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        match self.position(id) {
            Some(position) => self.ring.get_mut(position)?.as_mut(),
            None => self.tree.get_mut(&id),
        }
    }

    /// Returns all entries in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        let tree = self.tree.iter().map(|(id, value)| (*id, value));
        let ring = (self.first..=u64::MAX).zip(&self.ring);
        tree.chain(ring.filter_map(|(id, value)| Some((id, value.as_ref()?))))
    }

    /// Returns the entries within `ids` in ascending order, without visiting the others.
    ///
    /// # Panics
    /// Panics if the range ends before its start.
    pub fn range_mut(&mut self, ids: Range<u64>) -> impl Iterator<Item = (u64, &mut T)> {
        let clamp = |id| self.position(id).unwrap_or(0).min(self.ring.len());
        let positions = clamp(ids.start)..clamp(ids.end);
        let ring = (ids.start.max(self.first)..ids.end).zip(self.ring.range_mut(positions));
        let tree = self.tree.range_mut(ids).map(|(id, value)| (*id, value));
        tree.chain(ring.filter_map(|(id, value)| Some((id, value.as_mut()?))))
    }
}

/// Depends only on the entries, so that a model checker recognises equal states.
impl<T: Hash> Hash for IdMap<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.iter().count().hash(state);
        self.iter().for_each(|entry| entry.hash(state));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u64),
        Remove(u64),
        Range(u64, u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        let id = || prop_oneof![8 => 0..40_u64, 8 => 0..400_u64, 1 => u64::MAX - 3..=u64::MAX];
        prop_oneof![
            id().prop_map(Step::Insert),
            id().prop_map(Step::Remove),
            (id(), id()).prop_map(|(a, b)| Step::Range(a.min(b), a.max(b))),
        ]
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_tree_in_bounded_memory(steps in prop::collection::vec(step(), 0..300)) {
            let mut map = IdMap::default();
            let mut model = BTreeMap::new();
            let mut entries_max = 0;
            for (value, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Insert(id) => {
                        map.insert(id, value);
                        model.insert(id, value);
                    }
                    Step::Remove(id) => {
                        prop_assert_eq!(map.get(id), model.get(&id));
                        prop_assert_eq!(map.get_mut(id), model.get_mut(&id));
                        prop_assert_eq!(map.remove(id), model.remove(&id));
                    }
                    Step::Range(start, end) => {
                        let expected = model.range_mut(start..end).map(|(id, it)| (*id, it));
                        prop_assert!(map.range_mut(start..end).eq(expected));
                    }
                }
                prop_assert!(map.iter().eq(model.iter().map(|(id, it)| (*id, it))));
                entries_max = entries_max.max(model.len() as u64);
                prop_assert!(map.ring.len() as u64 <= 2 * entries_max + SPARE_POSITIONS + 1);
            }
        }
    }

    #[test]
    fn a_call_that_never_ends_does_not_retain_the_later_positions() {
        for distance in [1, 60, 1 << 40] {
            let mut map = IdMap::default();
            map.insert(0, ());
            for id in (1..10_000).map(|it| it * distance) {
                map.insert(id + distance, ());
                map.remove(id);
            }
            assert!(map.ring.capacity() <= 128 && map.tree.len() <= 2);
            assert_eq!(map.get(0), Some(&()));
        }
    }
}
