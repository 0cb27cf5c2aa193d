//! The `Vec` collection.

use std::fmt;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Value};
use smalti_collections::contents::{AnyChange, Contents, Entries};
use smalti_collections::element::type_mismatch;
use smalti_collections::value::{AnyValue, ValueType};
use smalti_collections::{VecChange, contents};

use crate::collections::kinds::typed::TypedContents;

/// A replicated list whose items are accessed by index.
///
/// A `Vec` value is an immutable snapshot of the contents, and is cheap to clone. Use
/// [`Vec::writer`] or [`Vec::reader`] to open the collection.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections;
///
/// let log = collections::Vec::<String>::writer(&network, "log").await?;
/// let index = log.push_back("started".to_owned()).await?.output;
/// println!("{:?}", log.get(index));
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Vec<T: Value>(TypedContents<contents::Vec, T>);

impl<T: Value> Vec<T> {
    /// Returns the number of items. O(1).
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the vec has no items. O(1).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the item at `index`. O(log n).
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&T> {
        self.0.get(index).map(AnyValue::get)
    }

    /// Returns the first item. O(log n).
    #[must_use]
    pub fn front(&self) -> Option<&T> {
        self.get(0)
    }

    /// Returns the last item. O(log n).
    #[must_use]
    pub fn back(&self) -> Option<&T> {
        self.get(self.len().checked_sub(1)?)
    }

    /// Returns whether the vec contains an item equal to `item`. O(n).
    #[must_use]
    pub fn contains(&self, item: &T) -> bool {
        self.index_of(item).is_some()
    }

    /// Returns the index of the first item equal to `item`. O(n).
    #[must_use]
    pub fn index_of(&self, item: &T) -> Option<usize> {
        self.iter().position(|other| other == item)
    }

    /// Returns an iterator over the items, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.0.iter().map(AnyValue::get)
    }
}

impl<T: Value + fmt::Debug> fmt::Debug for Vec<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<T: Value> Default for Vec<T> {
    fn default() -> Self {
        Self::of(Self::empty().into())
    }
}

impl<T: Value> IntoIterator for Vec<T> {
    type Item = T;
    type IntoIter = std::iter::Map<Entries<'static, AnyValue>, fn(AnyValue) -> T>;

    /// Returns an iterator over the items, in order. Shared items are cloned lazily.
    fn into_iter(self) -> Self::IntoIter {
        let items = self.0.into_contents().into_items();
        items.map(AnyValue::into_owned)
    }
}

impl<T: Value> Collection for Vec<T> {
    const KIND: &'static str = "smalti vec 2";
    type Change = VecChange<T>;

    fn empty() -> Box<dyn Contents> {
        Box::new(contents::Vec::new(ValueType::of::<T>()))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(TypedContents::of(contents))
    }

    fn change(change: AnyChange) -> VecChange<T> {
        let AnyChange::Vec(change) = change else {
            type_mismatch();
        };
        match change {
            VecChange::Inserted(index, item) => VecChange::Inserted(index, item.into_owned()),
            VecChange::Removed(index) => VecChange::Removed(index),
            VecChange::Swapped(a, b) => VecChange::Swapped(a, b),
            VecChange::Truncated(len) => VecChange::Truncated(len),
        }
    }
}
