//! Models of the collections as standard library values, and the effect of changes on them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use smalti_core::collections::{
    Cell, Collection, Map, MapChange, Once, PriorityQueue, QueueChange, Set, SetChange, Vec,
    VecChange,
};

use crate::values::{Payload, number};

/// The map under test. The following aliases instantiate the other kinds of collections.
pub(super) type Numbers = Map<u64, Payload>;
pub(super) type Value = Cell<Payload>;
pub(super) type Decision = Once<Payload>;
pub(super) type List = Vec<Payload>;
pub(super) type Queue = PriorityQueue<u64, u64, Payload>;
pub(super) type NumberSet = Set<u64>;

/// Two keys of the map that are always written together, with the same value.
pub(super) const PAIRED_KEYS: [u64; 2] = [10, 11];

/// A collection whose changes can be applied to a model.
pub(super) trait Modelled: Collection {
    /// The contents as a plain value.
    type Plain: Clone + Default + PartialEq + Debug;

    fn plain(&self) -> Self::Plain;

    /// Applies a change to `contents` and returns its effect on the items.
    ///
    /// # Errors
    ///
    /// Fails if no write can have produced the change.
    fn apply_change(contents: &mut Self::Plain, change: Self::Change)
    -> Result<ItemEffect, String>;

    /// Checks the invariants that hold for every state of the collection.
    ///
    /// # Errors
    ///
    /// Returns a description of the violated invariant.
    fn check_invariants(&self) -> Result<(), String> {
        Ok(())
    }

    /// Returns the items if this is a list or a queue.
    fn items_in(contents: &Self::Plain) -> std::vec::Vec<u64> {
        let _ = contents;
        std::vec::Vec::new()
    }
}

/// The effect of a change on the items.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ItemEffect {
    Nothing,
    Added(u64),
    /// An item was removed. The flags indicate whether it was the first item, the last item, or
    /// both.
    Removed {
        item: u64,
        is_first: bool,
        is_last: bool,
    },
    /// Several items were removed simultaneously.
    BulkRemoved(std::vec::Vec<u64>),
    /// The items at these positions were swapped.
    Swapped([u64; 2]),
}

impl Modelled for Numbers {
    type Plain = BTreeMap<u64, u64>;

    fn plain(&self) -> Self::Plain {
        self.iter().map(|(key, value)| (*key, value.0)).collect()
    }

    fn apply_change(
        contents: &mut Self::Plain,
        change: MapChange<u64, Payload>,
    ) -> Result<ItemEffect, String> {
        match change {
            MapChange::Inserted(key, Payload(value)) => drop(contents.insert(key, value)),
            MapChange::Removed(key) => {
                let removed = contents.remove(&key);
                removed.ok_or(format!("key {key} was removed but is not present"))?;
            }
            MapChange::Cleared => contents.clear(),
            _ => unreachable!("the test must handle the new variant"),
        }
        Ok(ItemEffect::Nothing)
    }

    fn check_invariants(&self) -> Result<(), String> {
        let [one, other] = PAIRED_KEYS.map(|key| self.get(&key));
        if one == other {
            return Ok(());
        }
        Err(format!(
            "keys that are written together have {one:?} and {other:?}"
        ))
    }
}

impl Modelled for NumberSet {
    type Plain = BTreeSet<u64>;

    fn plain(&self) -> Self::Plain {
        self.iter().copied().collect()
    }

    fn apply_change(
        contents: &mut Self::Plain,
        change: SetChange<u64>,
    ) -> Result<ItemEffect, String> {
        let is_valid = match change {
            SetChange::Inserted(item) => contents.insert(item),
            SetChange::Removed(item) => contents.remove(&item),
            SetChange::Cleared => {
                contents.clear();
                true
            }
            _ => unreachable!("the test must handle the new variant"),
        };
        if is_valid {
            Ok(ItemEffect::Nothing)
        } else {
            Err(format!("{change:?} has no effect"))
        }
    }
}

impl Modelled for Value {
    type Plain = Option<u64>;

    fn plain(&self) -> Self::Plain {
        number(self.read().copied())
    }

    fn apply_change(
        contents: &mut Self::Plain,
        change: Option<Payload>,
    ) -> Result<ItemEffect, String> {
        *contents = number(change);
        Ok(ItemEffect::Nothing)
    }
}

impl Modelled for Decision {
    type Plain = Option<u64>;

    fn plain(&self) -> Self::Plain {
        number(self.read().copied())
    }

    fn apply_change(
        contents: &mut Self::Plain,
        Payload(change): Payload,
    ) -> Result<ItemEffect, String> {
        match contents.replace(change) {
            None => Ok(ItemEffect::Nothing),
            Some(before) => Err(format!("{change} was written after {before}")),
        }
    }
}

impl Modelled for List {
    type Plain = std::vec::Vec<u64>;

    fn plain(&self) -> Self::Plain {
        self.iter().map(|item| item.0).collect()
    }

    fn apply_change(
        contents: &mut Self::Plain,
        change: VecChange<Payload>,
    ) -> Result<ItemEffect, String> {
        match change {
            VecChange::Inserted(at, Payload(item)) if at <= contents.len() => {
                contents.insert(at, item);
                Ok(ItemEffect::Added(item))
            }
            VecChange::Removed(at) if at < contents.len() => {
                let last = contents.len() - 1;
                Ok(ItemEffect::Removed {
                    item: contents.remove(at),
                    is_first: at == 0,
                    is_last: at == last,
                })
            }
            VecChange::Swapped(a, b) if a != b && a < contents.len() && b < contents.len() => {
                contents.swap(a, b);
                Ok(ItemEffect::Swapped([a as u64, b as u64]))
            }
            VecChange::Truncated(len) if len < contents.len() => {
                Ok(ItemEffect::BulkRemoved(contents.split_off(len)))
            }
            other => Err(format!(
                "{other:?} is not a valid change for {} items",
                contents.len()
            )),
        }
    }

    fn items_in(contents: &Self::Plain) -> std::vec::Vec<u64> {
        contents.clone()
    }
}

impl Modelled for Queue {
    /// Priority and value by key.
    type Plain = BTreeMap<u64, (u64, u64)>;

    fn plain(&self) -> Self::Plain {
        let entries = self.iter_asc();
        entries
            .map(|(priority, key, value)| (*key, (*priority, value.0)))
            .collect()
    }

    fn apply_change(
        contents: &mut Self::Plain,
        change: QueueChange<u64, u64, Payload>,
    ) -> Result<ItemEffect, String> {
        match change {
            QueueChange::Inserted(priority, key, Payload(value)) => {
                Ok(match contents.insert(key, (priority, value)) {
                    None => ItemEffect::Added(key),
                    Some(_) => ItemEffect::Nothing,
                })
            }
            QueueChange::Removed(key) => {
                let removed = contents.remove(&key);
                let (priority, _) =
                    removed.ok_or(format!("key {key} was removed but is not present"))?;
                let others = || contents.iter().map(|(other, (of, _))| (*of, *other));
                Ok(ItemEffect::Removed {
                    item: key,
                    is_first: others().all(|other| (priority, key) < other),
                    is_last: others().all(|other| (priority, key) > other),
                })
            }
            QueueChange::Cleared if contents.is_empty() => {
                Err("an empty queue was cleared".to_owned())
            }
            QueueChange::Cleared => {
                let keys = std::mem::take(contents).into_keys();
                Ok(ItemEffect::BulkRemoved(keys.collect()))
            }
            _ => unreachable!("the test must handle the new variant"),
        }
    }

    fn check_invariants(&self) -> Result<(), String> {
        let order: std::vec::Vec<_> = self.iter_asc().map(|(p, key, _)| (*p, *key)).collect();
        let is_consistent = order.len() == self.len()
            && self.capacity().is_none_or(|most| self.len() as u64 <= most)
            && order
                .iter()
                .all(|(p, key)| self.get_priority(key) == Some(p));
        if is_consistent
            && order.is_sorted()
            && self
                .iter_desc()
                .map(|(p, key, _)| (*p, *key))
                .eq(order.iter().rev().copied())
        {
            return Ok(());
        }
        Err(format!(
            "the entries are out of order or exceed the capacity {:?}: {order:?}",
            self.capacity()
        ))
    }

    fn items_in(contents: &Self::Plain) -> std::vec::Vec<u64> {
        contents.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_changes_are_detected() {
        let mut map = BTreeMap::from([(1, 5)]);
        assert!(Numbers::apply_change(&mut map, MapChange::Removed(2)).is_err());
        let mut set = BTreeSet::from([1]);
        assert!(NumberSet::apply_change(&mut set, SetChange::Inserted(1)).is_err());
        assert!(NumberSet::apply_change(&mut set, SetChange::Removed(2)).is_err());
        assert!(Decision::apply_change(&mut Some(3), Payload(4)).is_err());
        let mut list = vec![1, 2];
        assert!(List::apply_change(&mut list, VecChange::Inserted(3, Payload(9))).is_err());
        assert!(List::apply_change(&mut list, VecChange::Removed(2)).is_err());
        assert!(List::apply_change(&mut list, VecChange::Truncated(2)).is_err());
        assert!(List::apply_change(&mut list, VecChange::Swapped(1, 1)).is_err());
        assert!(List::apply_change(&mut list, VecChange::Swapped(1, 2)).is_err());
        assert!(Queue::apply_change(&mut BTreeMap::new(), QueueChange::Removed(1)).is_err());
        assert!(Queue::apply_change(&mut BTreeMap::new(), QueueChange::Cleared).is_err());
    }

    #[test]
    fn removal_reports_whether_item_was_first_or_last() {
        let removed_item = |item, is_first, is_last| ItemEffect::Removed {
            item,
            is_first,
            is_last,
        };
        let mut list = vec![7, 8, 9];
        let mut remove = |at| List::apply_change(&mut list, VecChange::Removed(at));
        assert_eq!(remove(1), Ok(removed_item(8, false, false)));
        assert_eq!(remove(1), Ok(removed_item(9, false, true)));
        assert_eq!(remove(0), Ok(removed_item(7, true, true)));
        let mut queue = BTreeMap::from([(1, (5, 0)), (2, (3, 0)), (3, (5, 0))]);
        let mut remove = |key| Queue::apply_change(&mut queue, QueueChange::Removed(key));
        assert_eq!(remove(1), Ok(removed_item(1, false, false)));
        assert_eq!(remove(2), Ok(removed_item(2, true, false)));
        assert_eq!(remove(3), Ok(removed_item(3, true, true)));
    }

    #[test]
    fn bulk_changes_report_the_affected_items() {
        let mut list = vec![7, 8, 9];
        let swapped = List::apply_change(&mut list, VecChange::Swapped(2, 0));
        assert_eq!(
            (swapped, &list),
            (Ok(ItemEffect::Swapped([2, 0])), &vec![9, 8, 7])
        );
        let cleared = List::apply_change(&mut list, VecChange::Truncated(1));
        assert_eq!(
            (cleared, &list),
            (Ok(ItemEffect::BulkRemoved(vec![8, 7])), &vec![9])
        );
        let mut queue = BTreeMap::from([(1, (5, 0)), (2, (3, 0))]);
        let cleared = Queue::apply_change(&mut queue, QueueChange::Cleared);
        assert_eq!(
            (cleared, queue.len()),
            (Ok(ItemEffect::BulkRemoved(vec![1, 2])), 0)
        );
    }
}
