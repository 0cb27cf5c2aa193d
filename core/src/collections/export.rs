//! Answers the queries of clients, and checks their commands.

use std::future::poll_fn;
use std::sync::{Arc, Weak};

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, UniqueId};
use smalti_base::time::Duration;
use smalti_base::wire;
use smalti_collections::remote::{CollectionQuery, CollectionReply, ElementTypes};
use smalti_collections::{AnyChange, Collection, KeyRange, Row};
use smalti_consensus::Version;

use super::changes::ChangeFollower;
use super::member::MemberShared;
use super::view::ErasedView;
use super::{Cell, Map, Once, PriorityQueue, Set};
use crate::groups::{ClientService, Condition, Groups, ReadContext, ServiceError, ServiceResult};
use crate::runtime::BoxFuture;

/// The size of the rows in bytes at which a part of a result is full.
const PART_BYTES: usize = 128 << 10;

/// The size of the changes in bytes at which a result includes no further version.
const CHANGES_BYTES: usize = 1 << 20;

/// The interval at which a watch learns of the versions that have changed only other keys. It would
/// otherwise lag after a failover, because those changes have displaced its version from the
/// history.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The size that each row counts for, in addition to its elements.
const ROW_OVERHEAD: usize = 64;

/// The kind of a collection.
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
}

impl CollectionKind {
    /// Returns the kind whose state machine has `signature`.
    pub(super) fn of(signature: UniqueId) -> Option<Self> {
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
            .find_map(|(name, found)| (UniqueId::from(name) == signature).then_some(found))
    }

    /// Returns the kind of the collection whose group is `group`, if this node has opened it.
    pub(crate) fn find(groups: &Groups, group: GroupId) -> Option<Self> {
        groups.attachment(group)?.downcast_ref().copied()
    }
}

/// The service of a collection's member. It does not keep the collection open.
pub(super) struct CollectionService {
    types: ElementTypes,
    shared: Weak<MemberShared>,
}

impl ClientService for CollectionService {
    fn check(&self, command: &[u8]) -> Result<(), String> {
        self.types.check(command)
    }

    fn read<'a>(
        &'a self,
        query: &'a [u8],
        read: &'a mut ReadContext<'_>,
    ) -> BoxFuture<'a, ServiceResult> {
        Box::pin(async move { self.answer(wire::decode(query)?, read).await })
    }
}

impl CollectionService {
    pub(super) fn new(types: ElementTypes, shared: &Arc<MemberShared>) -> Self {
        Self {
            types,
            shared: Arc::downgrade(shared),
        }
    }

    async fn answer(&self, query: CollectionQuery, read: &mut ReadContext<'_>) -> ServiceResult {
        let shared = self.shared.upgrade().ok_or(ServiceError::Unavailable)?;
        let (reply, version) = match query {
            CollectionQuery::Len => {
                let view = shared.snapshot.view();
                let version = view.version;
                (
                    CollectionReply::Len(view.into_current().count() as u64),
                    version,
                )
            }
            CollectionQuery::Key(keys) => {
                (CollectionReply::Key(self.types.encode_key(&keys)?), None)
            }
            CollectionQuery::Rows(keys, limit) => {
                return send_rows(
                    shared.snapshot.view(),
                    (self.types.keys(&keys)?, limit),
                    read,
                )
                .await;
            }
            CollectionQuery::Changes(keys, since) => {
                return send_changes(shared, (self.types.keys(&keys)?, since), read).await;
            }
            CollectionQuery::Grants(session, claims) => loop {
                // The applied index of the status does not advance while a value is undecodable.
                let updated = Condition::counted(shared.snapshot.published(), &read.queue.status);
                let contents = shared.snapshot.view().into_current();
                let granted =
                    |claim: &u64| Some((*claim, contents.leases()?.granted(session, *claim)?));
                let grants = Vec::from_iter(claims.iter().filter_map(granted));
                if !grants.is_empty() {
                    break (CollectionReply::Grants(grants), None);
                }
                drop(contents);
                updated.await.map_err(|_| ServiceError::Unavailable)?;
            },
        };
        read.send(|| reply).await?;
        Ok(version)
    }
}

/// Takes the rows for one part from `changes`, and adds their size to `total`.
fn next_rows(changes: &mut impl Iterator<Item = AnyChange>, total: &mut usize) -> Vec<Row> {
    let (mut rows, end) = (Vec::new(), *total + PART_BYTES);
    while *total < end
        && let Some(change) = changes.next()
    {
        let row = Row::of(&change);
        let elements = [&row.key, &row.priority, &row.value].into_iter().flatten();
        *total += ROW_OVERHEAD + elements.map(bytes::Bytes::len).sum::<usize>();
        rows.push(row);
    }
    rows
}

/// Sends up to `limit` elements of `view`, in at least one part.
async fn send_rows(
    view: ErasedView,
    (keys, limit): (KeyRange, u64),
    read: &mut ReadContext<'_>,
) -> ServiceResult {
    let (version, contents) = (view.version, view.into_current());
    let mut changes = contents
        .as_changes(keys)
        .take(limit.try_into().unwrap_or(usize::MAX))
        .peekable();
    loop {
        read.send(|| CollectionReply::Rows(next_rows(&mut changes, &mut 0)))
            .await?;
        if changes.peek().is_none() {
            return Ok(version);
        }
    }
}

/// Waits for changes after `since`, and sends those that are available.
async fn send_changes(
    shared: Arc<MemberShared>,
    (keys, since): (KeyRange, Option<Version>),
    read: &mut ReadContext<'_>,
) -> ServiceResult {
    let mut follower = ChangeFollower::new(shared, &read.queue.status, since);
    follower.keys = Some(keys.clone());
    let first = loop {
        let (tasks, next) = (&read.queue.tasks, poll_fn(|cx| follower.poll(cx)));
        match tasks
            .timeout(PROGRESS_INTERVAL, "watch of a client", next)
            .await
        {
            Some(first) => break first.ok_or(ServiceError::Unavailable)?,
            None if follower.skipped.is_some() => return Ok(follower.skipped),
            None => {}
        }
    };
    let mut next = match first {
        Ok(changed) => changed,
        Err(view) => return send_rows(view, (keys, u64::MAX), read).await,
    };
    let mut total = 0;
    loop {
        let (version, mut changes) = (next.version, next.changes.into_iter());
        while changes.len() > 0 {
            read.send(|| CollectionReply::Changes(version, next_rows(&mut changes, &mut total)))
                .await?;
        }
        // The next query continues after this version, and learns of any missed changes.
        match poll_fn(|cx| follower.poll(cx)).now_or_never() {
            Some(Some(Ok(changed))) if total < CHANGES_BYTES => next = changed,
            _ => return Ok(Some(version)),
        }
    }
}
