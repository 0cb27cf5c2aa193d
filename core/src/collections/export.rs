//! Makes the collections of a node available to remote readers.

use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};
use smalti_base::id::GroupId;
use smalti_collections::Collection;

use super::changes::ChangeFollower;
use super::member::MemberShared;
use super::view::ErasedView;
use super::{Cell, Map, Once, PriorityQueue, Set};
use crate::groups::{GroupStatus, Groups};
use crate::watch;

/// The kind of a collection.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::JsonReader;
/// # async fn example(reader: JsonReader) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::CollectionKind;
///
/// if reader.kind() == CollectionKind::PriorityQueue {
///     println!("priority, key, value");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CollectionKind {
    /// A [`Map`].
    Map,
    /// A [`Set`].
    Set,
    /// A [`Vec`](super::Vec).
    Vec,
    /// A [`PriorityQueue`].
    PriorityQueue,
    /// A [`Cell`].
    Cell,
    /// A [`Once`].
    Once,
    /// The map of [`Leases`](crate::leases::Leases).
    Leases,
    /// The dead letters of a [`Log`](crate::logs::Log). Each key has the fields `consumer_group`,
    /// `offset` and `attempts`, and the value is the message. The read ends after the snapshot.
    DeadLetters,
}

impl CollectionKind {
    fn of(kind: &str) -> Option<Self> {
        let kinds = [
            (Map::<u8, u8>::KIND, Self::Map),
            (super::kinds::TypedLeases::<u8, u8>::KIND, Self::Leases),
            (Set::<u8>::KIND, Self::Set),
            (super::Vec::<u8>::KIND, Self::Vec),
            (PriorityQueue::<u8, u8, u8>::KIND, Self::PriorityQueue),
            (Cell::<u8>::KIND, Self::Cell),
            (Once::<u8>::KIND, Self::Once),
        ];
        kinds
            .into_iter()
            .find_map(|(name, found)| (name == kind).then_some(found))
    }
}

/// A collection of this node that remote readers can access. Does not keep the collection open.
pub(crate) struct ExportedCollection {
    pub(crate) kind: CollectionKind,
    pub(crate) status: watch::Sender<GroupStatus>,
    shared: Weak<MemberShared>,
}

impl ExportedCollection {
    /// Registers a collection that has joined `group`.
    pub(super) fn register(
        groups: &Groups,
        (group, status): (GroupId, &watch::Sender<GroupStatus>),
        kind: &str,
        shared: &Arc<MemberShared>,
    ) {
        let export = CollectionKind::of(kind).map(|kind| Self {
            kind,
            status: status.clone(),
            shared: Arc::downgrade(shared),
        });
        if let Some(export) = export {
            groups.attach(group, Arc::new(export));
        }
    }

    /// Returns the collection whose group is `group`, if this node has opened it.
    pub(crate) fn find(groups: &Groups, group: GroupId) -> Option<Arc<Self>> {
        groups.attachment(group)?.downcast().ok()
    }

    /// Returns the current contents and a follower of all later changes, or `None` if the
    /// collection is closed.
    pub(crate) fn follow(&self) -> Option<(ErasedView, ChangeFollower)> {
        let shared = self.shared.upgrade()?;
        let seen = shared.snapshot.view();
        let follower = ChangeFollower::new(shared, &self.status, seen.version);
        Some((seen, follower))
    }
}
