//! Conditions on a collection.

use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use smalti_collections::Collection;
use smalti_consensus::Version;

use super::opened::OpenCollection;
use crate::groups;
use crate::groups::{Condition, GroupStatus, Stopped};
use crate::task::watched::{Edge, Watched, outcome};

/// Creates conditions on a collection.
///
/// Conditions are cancel-safe futures that can be cloned and polled again after they resolve, like
/// those of [groups](crate::groups::When).
///
/// # Errors
/// If the collection has stopped on this node, a condition that is not met resolves to [`Stopped`].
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
pub struct When<C: Collection> {
    group: groups::When,
    /// A counter that increases whenever new contents are published.
    published: Arc<Watched<u64>>,
    collection: PhantomData<fn() -> C>,
}

impl<C: Collection> When<C> {
    pub(super) fn new(opened: &OpenCollection) -> Self {
        Self {
            group: opened.when(),
            published: opened.published().clone(),
            collection: PhantomData,
        }
    }

    /// Waits until this node knows the leader and has caught up with it.
    ///
    /// Reads then see every write that was acknowledged before this node heard from that leader,
    /// and writes are accepted. The leader may have been deposed since. To see every write that was
    /// acknowledged before a call, use [`Reader::online`](super::Reader::online).
    pub fn online(&self) -> Condition {
        self.group.online()
    }

    /// Waits until this node is not [online](Self::online).
    pub fn offline(&self) -> Condition {
        self.group.offline()
    }

    /// Waits until this node can be stopped without making the collection unavailable. See
    /// [groups](crate::groups::When::safe_to_stop).
    pub fn safe_to_stop(&self) -> Condition {
        self.group.safe_to_stop()
    }

    /// Waits until the collection has lost quorum, so that writes cannot be committed.
    ///
    /// [`Reader::missing_writers`](super::Reader::missing_writers) lists the unreachable writers,
    /// and [`Writer::recover`](super::Writer::recover) forces a recovery without them.
    pub fn quorum_lost(&self) -> Condition {
        self.group.quorum_lost()
    }

    /// Waits for the next generation change after this call, which follows a recovery or a split
    /// brain.
    ///
    /// [`Reader::take_generation_changes`](super::Reader::take_generation_changes) returns the
    /// details.
    pub fn generation_changed(&self) -> Condition {
        self.group.generation_changed()
    }

    /// Waits until local reads include `version`, which comes from a write or a
    /// [view](super::View::version) on any node.
    ///
    /// The condition is never met if that version was
    /// [discarded](crate::groups::GroupEvent::Discarded).
    pub fn reaches(&self, version: impl Into<Version>) -> Condition {
        self.group.reaches(version)
    }

    /// Waits until this node applies a write after this call.
    ///
    /// The future can be awaited repeatedly, and completes each time there are further writes.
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
    pub fn updated(&self) -> Updated<C> {
        Updated {
            seen: self.published.get(),
            published: Edge::new(self.published.clone()),
            status: self.group.status(),
            collection: PhantomData,
        }
    }
}

impl<C: Collection> fmt::Debug for When<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("When")
    }
}

/// A future that completes when a write is applied or the collection stops. See [`When::updated`].
#[must_use = "a condition does nothing unless it is awaited"]
pub struct Updated<C: Collection> {
    seen: u64,
    published: Edge<u64>,
    status: Edge<GroupStatus>,
    collection: PhantomData<fn() -> C>,
}

impl<C: Collection> Clone for Updated<C> {
    fn clone(&self) -> Self {
        Self {
            published: self.published.clone(),
            status: self.status.clone(),
            ..*self
        }
    }
}

impl<C: Collection> Future for Updated<C> {
    type Output = Result<(), Stopped>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // Read the status first, so that an update that precedes the stop is not missed.
        let (_, stopped) = self.status.watch(cx);
        let (published, _) = self.published.watch(cx);
        let is_updated = std::mem::replace(&mut self.seen, published) != published;
        outcome(is_updated.then_some(()), stopped)
    }
}

impl<C: Collection> fmt::Debug for Updated<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Updated")
            .field("seen", &self.seen)
            .finish_non_exhaustive()
    }
}
