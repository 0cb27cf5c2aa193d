//! Conditions on a collection.

use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use smalti_collections::Collection;
use smalti_consensus::Version;

use super::opened::Opened;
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
#[derive(Clone)]
pub struct When<C: Collection> {
    group: groups::When,
    /// Changes each time contents are shown.
    shown: Arc<Watched<u64>>,
    collection: PhantomData<fn() -> C>,
}

impl<C: Collection> When<C> {
    pub(super) fn new(opened: &Opened) -> Self {
        Self {
            group: opened.when(),
            shown: opened.shown().clone(),
            collection: PhantomData,
        }
    }

    /// This node knows the leader of the collection's group, and reads see all that was acknowledged anywhere before the node
    /// heard that leader: from then on they are as fresh as what comes from it, and writes are taken. The leader may have been
    /// deposed since: [`Reader::online`](super::Reader::online) waits for all that was acknowledged before it was called.
    pub fn online(&self) -> Condition {
        self.group.online()
    }

    /// The contrary of [`online`](Self::online).
    pub fn offline(&self) -> Condition {
        self.group.offline()
    }

    /// This node may be stopped now, and the others go on without it: see [groups](crate::groups::When::safe_to_stop).
    pub fn safe_to_stop(&self) -> Condition {
        self.group.safe_to_stop()
    }

    /// The collection has lost its quorum: so many writers are missing that nothing can be written.
    /// [`Reader::missing_writers`](super::Reader::missing_writers) says who, and [`Writer::recover`](super::Writer::recover) what
    /// can be done.
    pub fn quorum_lost(&self) -> Condition {
        self.group.quorum_lost()
    }

    /// This node has come to another generation of the collection, once more than when this was called:
    /// [`Reader::take_generation_changes`](super::Reader::take_generation_changes) says how.
    pub fn generation_changed(&self) -> Condition {
        self.group.generation_changed()
    }

    /// All up to `version`, which a write or a [view](super::View::version) on any node has given, is seen by reads on this
    /// node. Never true where that part of the history was [discarded](crate::groups::GroupEvent::Discarded).
    pub fn reaches(&self, version: impl Into<Version>) -> Condition {
        self.group.reaches(version)
    }

    /// More was written than this node has now. It completes again each time more was written since it did.
    pub fn updated(&self) -> Updated<C> {
        Updated {
            seen: self.shown.get(),
            shown: Edge::new(self.shown.clone()),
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

/// Completes when more was written, or the collection stops. See [`When::updated`].
#[must_use = "a condition does nothing unless it is awaited"]
pub struct Updated<C: Collection> {
    seen: u64,
    shown: Edge<u64>,
    status: Edge<GroupStatus>,
    collection: PhantomData<fn() -> C>,
}

impl<C: Collection> Clone for Updated<C> {
    fn clone(&self) -> Self {
        Self {
            shown: self.shown.clone(),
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
        let (shown, _) = self.shown.watch(cx);
        let is_updated = std::mem::replace(&mut self.seen, shown) != shown;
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
