//! Conditions on a collection.

use std::fmt;
use std::ops::Deref;

use super::opened::OpenCollection;
use crate::groups::{Condition, GroupConditions, GroupStatus};
use crate::watch;

/// Creates conditions on a collection.
///
/// This type adds [`updated`](Self::updated) to the [conditions of a group](GroupConditions), such
/// as `online` and `reaches`, to which it dereferences.
///
/// # Errors
/// If the collection has stopped on this node, a condition that is not met resolves to
/// [`Stopped`](super::Stopped).
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let written = prices.insert("bread".to_owned(), 310).await?;
/// // Any node can wait for this version.
/// prices.when().reaches(written.version).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct CollectionConditions {
    group: GroupConditions,
    status: watch::Sender<GroupStatus>,
    /// A counter that increases whenever new contents are published.
    published: watch::Sender<u64>,
}

impl CollectionConditions {
    pub(super) fn new(opened: &OpenCollection) -> Self {
        Self {
            group: opened.group.when(),
            status: opened.group.watched().clone(),
            published: opened.published().clone(),
        }
    }

    /// Waits until this node applies a write after this call.
    ///
    /// The future can be awaited repeatedly, and completes each time there are further writes.
    ///
    /// # Errors
    /// Resolves to [`Stopped`](super::Stopped) if the collection stops on this node first.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let mut updated = prices.when().updated();
    /// while (&mut updated).await.is_ok() {
    ///     println!("{} prices", prices.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn updated(&self) -> Condition {
        Condition::counted(&self.published, &self.status)
    }
}

impl Deref for CollectionConditions {
    type Target = GroupConditions;

    fn deref(&self) -> &GroupConditions {
        &self.group
    }
}

impl fmt::Debug for CollectionConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CollectionConditions")
    }
}
