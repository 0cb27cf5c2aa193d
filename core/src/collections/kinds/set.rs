//! `Set`: items, each once.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use smalti_base::schema::Schema;
use smalti_collections::collection::{Collection, Key};
use smalti_collections::contents::{AnyChange, Contents, Entries, Probe, beside};
use smalti_collections::element::{AnyKey, TypeOf, mixed};
use smalti_collections::types::Types;
use smalti_collections::{SetChange, contents};

use crate::collections::kinds::typed::Typed;

/// A replicated set: items, each once, in their order.
///
/// As a value this is what such a set holds at one moment. A clone costs nothing to speak of.
#[derive(Clone, PartialEq, Eq)]
pub struct Set<T: Key>(Typed<contents::Set, T>);

impl<T: Key> Set<T> {
    /// How many items there are. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the item is in the set. O(log n).
    #[must_use]
    pub fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.0.contains(&Probe::new(&beside::<T, Q>(item)))
    }

    /// Whether all items are in `other` too. O(n) at most.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        self.0.is_subset(&other.0)
    }

    /// All items, ascending.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.0.iter().map(AnyKey::get)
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
    type IntoIter = std::iter::Map<Entries<'static, AnyKey>, fn(AnyKey) -> T>;

    /// All items, ascending, cloned as they come where others hold them too.
    fn into_iter(self) -> Self::IntoIter {
        let items = self.0.into_contents().into_items();
        items.map(AnyKey::into_owned)
    }
}

impl<T: Key> Collection for Set<T> {
    const KIND: &'static str = "smalti set 2";
    type Change = SetChange<T>;

    fn types() -> Types {
        Types::new::<()>(vec![("item", Schema::of::<T>())])
    }

    fn empty() -> Box<dyn Contents> {
        Box::new(contents::Set::new(TypeOf::key::<T>(0)))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(Typed::of(contents))
    }

    fn change(change: AnyChange) -> SetChange<T> {
        let AnyChange::Set(change) = change else {
            mixed();
        };
        match change {
            SetChange::Inserted(item) => SetChange::Inserted(item.into_owned()),
            SetChange::Removed(item) => SetChange::Removed(item.into_owned()),
            SetChange::Cleared => SetChange::Cleared,
            _ => unreachable!("a new kind of change must be converted here"),
        }
    }
}
