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
use crate::groups::Condition;
use crate::task::watched::{Edge, Watched};

/// Makes conditions on a collection.
///
/// A condition is a future that can be polled again after it has completed, like those of
/// [groups](crate::groups::When). Dropping it costs nothing. It gives whether what it says is true: `false` where the
/// collection has stopped on this node before, as [`GroupStatus::stopped`](crate::groups::GroupStatus::stopped) says.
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
            more: More::than_now(self.shown.clone()),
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
    more: More,
    collection: PhantomData<fn() -> C>,
}

/// Completes when contents were shown once more.
struct More {
    edge: Edge<u64>,
    seen: u64,
}

impl More {
    fn than_now(shown: Arc<Watched<u64>>) -> Self {
        let edge = Edge::new(shown);
        let seen = edge.get();
        Self { edge, seen }
    }

    fn poll(&mut self, cx: &Context<'_>) -> Poll<bool> {
        let (shown, has_ended) = self.edge.watch(cx);
        let is_more = shown != self.seen;
        self.seen = shown;
        if is_more || has_ended {
            Poll::Ready(is_more)
        } else {
            Poll::Pending
        }
    }
}

impl<C: Collection> Future for Updated<C> {
    type Output = bool;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<bool> {
        self.more.poll(cx)
    }
}

impl<C: Collection> fmt::Debug for Updated<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Updated")
            .field("seen", &self.more.seen)
            .finish_non_exhaustive()
    }
}
