//! Snapshots of a collection's contents.

use std::fmt;
use std::ops::Deref;

use smalti_collections::{Collection, CollectionMachine, FrozenContents, UndecodableValue};
use smalti_consensus::application::ApplyBudget;
use smalti_consensus::ids::Version;

/// An immutable snapshot of a collection and its version. Cloning a view is cheap.
///
/// A view dereferences to the collection type, such as [`Map`](crate::collections::Map). The view
/// shares its structure with the live contents. While the view exists, the first write to each
/// shared part must copy that part.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let view = prices.view();
/// let total: u64 = view.values().sum();
/// println!("total at {:?}: {total}", view.version());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct CollectionView<C: Collection> {
    contents: C,
    version: Option<Version>,
}

/// A type-erased [`CollectionView`].
#[derive(Clone)]
pub(crate) struct ErasedView {
    pub(crate) contents: FrozenContents,
    /// The current contents, if they have undecodable values. `contents` is then older.
    hidden: Option<FrozenContents>,
    pub(crate) version: Option<Version>,
}

impl ErasedView {
    /// Creates a view of the visible contents of `machine`, which is at `version`.
    pub(super) fn of(machine: &CollectionMachine, version: Option<Version>) -> Self {
        Self {
            contents: machine.last_complete().unwrap_or_else(|| machine.freeze()),
            hidden: machine.is_hidden().then(|| machine.freeze()),
            version,
        }
    }

    /// Returns whether freeing the contents can exceed the `budget`.
    pub(super) fn exceeds(&self, budget: ApplyBudget) -> bool {
        self.contents.exceeds(budget) || self.hidden.iter().any(|it| it.exceeds(budget))
    }

    /// Returns the current contents, whose values must not be passed to the application.
    pub(super) fn into_current(self) -> FrozenContents {
        self.hidden.unwrap_or(self.contents)
    }

    /// Returns the view, unless it is outdated because of an undecodable value.
    pub(super) fn complete(self) -> Result<Self, UndecodableValue> {
        self.hidden
            .iter()
            .try_for_each(FrozenContents::check_values)?;
        Ok(self)
    }
}

impl<C: Collection> CollectionView<C> {
    /// Converts a type-erased view, which must belong to a collection of type `C`.
    pub(super) fn of(erased: ErasedView) -> Self {
        Self {
            contents: erased.contents.into_collection(),
            version: erased.version,
        }
    }

    /// Returns the version of the snapshot, or `None` if this node had not applied any write.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// Returns the contents as an owned value. O(1).
    #[must_use]
    pub fn contents(&self) -> C {
        self.contents.clone()
    }
}

impl<C: Collection> Deref for CollectionView<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.contents
    }
}

impl<C: Collection + fmt::Debug> fmt::Debug for CollectionView<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CollectionView")
            .field("version", &self.version)
            .field("contents", &self.contents)
            .finish()
    }
}
