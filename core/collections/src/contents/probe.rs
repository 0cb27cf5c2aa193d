//! Lookups among type-erased keys.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::RangeBounds;

use equivalent::{Comparable, Equivalent};

use crate::Key;
use crate::element::AnyKey;

/// A search key, represented as a function that compares it with a stored key.
pub struct Probe<'a>(&'a dyn Fn(&AnyKey) -> Ordering);

impl<'a> Probe<'a> {
    /// Creates a probe from a function that compares a stored key with the search key.
    pub fn new(comparator: &'a impl Fn(&AnyKey) -> Ordering) -> Self {
        Self(comparator)
    }
}

impl Equivalent<AnyKey> for Probe<'_> {
    fn equivalent(&self, key: &AnyKey) -> bool {
        self.0(key).is_eq()
    }
}

impl Comparable<AnyKey> for Probe<'_> {
    fn compare(&self, key: &AnyKey) -> Ordering {
        self.0(key)
    }
}

/// Returns a function that compares `key` with a stored key of type `K`.
pub fn comparator<K, Q>(key: &Q) -> impl Fn(&AnyKey) -> Ordering
where
    K: Key + Borrow<Q>,
    Q: Ord + ?Sized,
{
    move |other| key.cmp(other.get::<K>().borrow())
}

/// Returns whether `range` does not end before it starts.
pub fn is_ordered<T: Ord>(range: &impl RangeBounds<T>) -> bool {
    use std::ops::Bound::{Excluded, Included, Unbounded};
    match (range.start_bound(), range.end_bound()) {
        (Unbounded, _) | (_, Unbounded) => true,
        (Included(start), Included(end)) => start <= end,
        (Included(start) | Excluded(start), Excluded(end)) | (Excluded(start), Included(end)) => {
            start < end
        }
    }
}
