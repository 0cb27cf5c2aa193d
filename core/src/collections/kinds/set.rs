//! The `Set` collection.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Key};
use smalti_collections::contents::{AnyChange, Contents, Entries, Probe, comparator};
use smalti_collections::element::{AnyKey, KeyType, type_mismatch};
use smalti_collections::{AnyValue, SetChange, contents};

use crate::collections::kinds::typed::TypedContents;

/// A replicated ordered set.
///
/// A `Set` value is an immutable snapshot of the contents, and is cheap to clone. Use
/// [`Set::writer`] or [`Set::reader`] to open the collection.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::Set;
///
/// let users = Set::<String>::writer(&network, "users").await?;
/// users.insert("alice".to_owned()).await?;
/// assert!(users.contains("alice"));
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Set<T: Key>(TypedContents<contents::Map, T>);

impl<T: Key> Set<T> {
    /// Returns the number of items. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the set has no items. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set contains `item`. O(log n).
    #[must_use]
    pub fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.0.get(&Probe::new(&comparator::<T, Q>(item))).is_some()
    }

    /// Returns whether `other` contains every item of this set. O(n log n) at most.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        self.0.is_subset(&other.0)
    }

    /// Returns an iterator over the items, in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.0.iter().map(|(item, _)| item.get())
    }
}

impl<T: Key + fmt::Debug> fmt::Debug for Set<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl<T: Key> Default for Set<T> {
    fn default() -> Self {
        Self::of(Self::empty().into())
    }
}

impl<T: Key> IntoIterator for Set<T> {
    type Item = T;
    type IntoIter =
        std::iter::Map<Entries<'static, (AnyKey, AnyValue)>, fn((AnyKey, AnyValue)) -> T>;

    /// Returns an iterator over the items, in ascending order. Shared items are cloned lazily.
    fn into_iter(self) -> Self::IntoIter {
        let entries = self.0.into_contents().into_entries();
        entries.map(|(item, _)| item.into_owned())
    }
}

impl<T: Key> Collection for Set<T> {
    const KIND: &'static str = "smalti set 3";
    type Change = SetChange<T>;

    fn empty() -> Box<dyn Contents> {
        Box::new(contents::Map::set(KeyType::of::<T>(0)))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(TypedContents::of(contents))
    }

    fn change(change: AnyChange) -> SetChange<T> {
        let AnyChange::Set(change) = change else {
            type_mismatch();
        };
        match change {
            SetChange::Inserted(item) => SetChange::Inserted(item.into_owned()),
            SetChange::Removed(item) => SetChange::Removed(item.into_owned()),
            SetChange::Cleared => SetChange::Cleared,
        }
    }
}
