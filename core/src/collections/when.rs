//! Conditions on a collection.

use std::fmt;
use std::marker::PhantomData;

use smalti_collections::Collection;
use smalti_consensus::Version;

use super::opened::OpenCollection;
use crate::groups;
use crate::groups::{Condition, GroupStatus};
use crate::watch;

/// Creates conditions on a collection.
///
/// Conditions are cancel-safe futures that can be cloned and polled again after they resolve, like
/// those of [groups](crate::groups::GroupConditions).
///
/// # Errors
/// If the collection has stopped on this node, a condition that is not met resolves to
/// [`Stopped`](groups::Stopped).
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
pub struct CollectionConditions<C: Collection> {
    group: groups::GroupConditions,
    status: watch::Sender<GroupStatus>,
    /// A counter that increases whenever new contents are published.
    published: watch::Sender<u64>,
    collection: PhantomData<fn() -> C>,
}

impl<C: Collection> CollectionConditions<C> {
    pub(super) fn new(opened: &OpenCollection) -> Self {
        Self {
            group: opened.group.when(),
            status: opened.group.watched().clone(),
            published: opened.published().clone(),
            collection: PhantomData,
        }
    }

    /// Waits until this node knows the leader and has caught up with it.
    ///
    /// Reads then see every write that was acknowledged before this node heard from that leader,
    /// and writes are accepted. The leader may have been deposed since. To see every write that was
    /// acknowledged before a call, use [`Reader::online`](super::Reader::online).
    ///
    /// # Errors
    /// Resolves to [`Stopped`](groups::Stopped) if the collection stops on this node first.
    pub fn online(&self) -> Condition {
        self.group.online()
    }

    /// Waits until this node is not [online](Self::online).
    ///
    /// # Errors
    /// Resolves to [`Stopped`](groups::Stopped) if the collection stops on this node first.
    pub fn offline(&self) -> Condition {
        self.group.offline()
    }

    /// Waits until this node can be stopped without making the collection unavailable. See
    /// [groups](crate::groups::GroupConditions::safe_to_stop).
    ///
    /// # Errors
    /// Resolves to [`Stopped`](groups::Stopped) if the collection stops on this node first.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// // During a rolling upgrade, wait before stopping this node.
    /// prices.when().safe_to_stop().await?;
    /// # Ok(()) }
    /// ```
    pub fn safe_to_stop(&self) -> Condition {
        self.group.safe_to_stop()
    }

    /// Waits until the collection has lost quorum, so that writes cannot be committed.
    ///
    /// [`Reader::missing_writers`](super::Reader::missing_writers) lists the unreachable writers,
    /// and [`recover`](crate::groups::GroupAdmin::recover) forces a recovery without them.
    ///
    /// # Errors
    /// Resolves to [`Stopped`](groups::Stopped) if the collection stops on this node first.
    pub fn quorum_lost(&self) -> Condition {
        self.group.quorum_lost()
    }

    /// Waits for the next generation change after this call, which follows a recovery or a split
    /// brain.
    ///
    /// [`Reader::take_generation_changes`](super::Reader::take_generation_changes) returns the
    /// details.
    ///
    /// # Errors
    /// Resolves to [`Stopped`](groups::Stopped) if the collection stops on this node first.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// prices.when().generation_changed().await?;
    /// for change in prices.take_generation_changes() {
    ///     println!("switched generation: {:?}", change.cause);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn generation_changed(&self) -> Condition {
        self.group.generation_changed()
    }

    /// Waits until local reads include `version`, which comes from a write or a
    /// [view](super::CollectionView::version) on any node.
    ///
    /// The condition is never met if that version was
    /// [discarded](crate::groups::GroupEvent::Discarded).
    ///
    /// # Errors
    /// Resolves to [`Stopped`](groups::Stopped) if the collection stops on this node first.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// # let version = prices.insert("bread".to_owned(), 310).await?.version;
    /// // `version` is the result of a write on another node.
    /// prices.when().reaches(version).await?;
    /// println!("bread costs {:?}", prices.get("bread"));
    /// # Ok(()) }
    /// ```
    pub fn reaches(&self, version: impl Into<Version>) -> Condition {
        self.group.reaches(version)
    }

    /// Waits until this node applies a write after this call.
    ///
    /// The future can be awaited repeatedly, and completes each time there are further writes.
    ///
    /// # Errors
    /// Resolves to [`Stopped`](groups::Stopped) if the collection stops on this node first.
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

impl<C: Collection> fmt::Debug for CollectionConditions<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CollectionConditions")
    }
}
