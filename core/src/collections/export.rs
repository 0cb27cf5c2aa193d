//! Answers the queries of clients, and checks their commands.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, UniqueId};
use smalti_base::{mutant, wire};
use smalti_collections::remote::{
    CollectionQuery, CollectionReply, ElementTypes, PART_BYTES, ROW_OVERHEAD, RowQuery,
    VERSION_CHANGES_MAX, first_elements, next_rows, size_of_row,
};
use smalti_collections::{Collection, Row, WatchId, WatchItem, WatcherId, WatcherKind};
use smalti_consensus::application::VersionLimit;
use smalti_consensus::clients::{FRAGMENT_LEN, MESSAGE_LEN_MAX};
use smalti_consensus::ids::Version;

use super::member::MemberShared;
use super::{Cell, Map, Once, PriorityQueue, Set};
use crate::groups::{
    ClientService, ClientWatches, CommandRefusal, Condition, GroupStorage, Groups, ReadAnswer,
    ReadContext, ServiceError, ServiceResult, WatchEvent,
};
use crate::runtime::BoxFuture;

/// The size of the changes in bytes at which a result includes no further version.
const CHANGES_BYTES: usize = 1 << 20;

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
            Self::Map,
            Self::Leases,
            Self::Set,
            Self::Vec,
            Self::PriorityQueue,
            Self::Cell,
            Self::Once,
        ];
        let has_signature = |kind: &Self| UniqueId::from(kind.identifier()) == signature;
        kinds.into_iter().find(has_signature)
    }

    /// Returns the string from which the signature and the key of a collection are derived.
    pub(crate) const fn identifier(self) -> &'static str {
        match self {
            Self::Map => Map::<u8, u8>::KIND,
            Self::Leases => super::kinds::TypedLeases::<u8, u8>::KIND,
            Self::Set => Set::<u8>::KIND,
            Self::Vec => super::Vec::<u8>::KIND,
            Self::PriorityQueue => PriorityQueue::<u8, u8, u8>::KIND,
            Self::Cell => Cell::<u8>::KIND,
            Self::Once => Once::<u8>::KIND,
        }
    }

    /// Returns the kind of the collection whose group is `group`, if this node has opened it.
    pub(crate) fn find(groups: &Groups, group: GroupId) -> Option<Self> {
        groups.attachment(group)?.downcast_ref().copied()
    }
}

/// The service of a collection's member. It does not keep the collection open.
pub(super) struct CollectionService {
    types: Arc<ElementTypes>,
    storage: GroupStorage,
    shared: Weak<MemberShared>,
}

impl ClientService for CollectionService {
    /// Members store the bytes of a value as they are, so a gateway loses nothing.
    fn check(&self, command: &[u8], _: VersionLimit) -> Result<(), CommandRefusal> {
        self.types.check(command).map_err(CommandRefusal::Invalid)?;
        // Safety: an in-memory group can restart empty while a client is still running, and would
        // then grant that client's lease to a second holder.
        if !self.storage.is_durable()
            && self.types.may_hold_leases(command)
            && !mutant!(ClientAcquiresInMemory)
        {
            let reason = "a client can acquire only durable leases";
            return Err(CommandRefusal::Invalid(reason.to_owned()));
        }
        Ok(())
    }

    fn read_now(&self, query: &[u8]) -> Result<Option<ReadAnswer>, ServiceError> {
        let answer = self.short_answer(&wire::decode(query)?)?;
        let answer = answer
            .filter(|(reply, _)| wire::encoded_len(reply).is_ok_and(|len| len <= FRAGMENT_LEN));
        Ok(answer.map(|(reply, version)| ReadAnswer {
            version,
            parts: vec![encode(&reply)],
        }))
    }

    fn watches(&self) -> Option<Box<dyn ClientWatches>> {
        let shared = self.shared.upgrade()?;
        Some(Box::new(GatewayWatches {
            types: self.types.clone(),
            id: shared
                .snapshot
                .with_watches(|table, _| table.open(WatcherKind::Client)),
            shared,
            is_progress_due: false,
        }))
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
    pub(super) fn new(
        types: ElementTypes,
        storage: GroupStorage,
        shared: &Arc<MemberShared>,
    ) -> Self {
        Self {
            types: Arc::new(types),
            storage,
            shared: Arc::downgrade(shared),
        }
    }

    fn shared(&self) -> Result<Arc<MemberShared>, ServiceError> {
        self.shared.upgrade().ok_or(ServiceError::Unavailable)
    }

    /// Answers a query, unless it must wait or its result has several parts.
    fn short_answer(
        &self,
        query: &CollectionQuery,
    ) -> Result<Option<(CollectionReply, Option<Version>)>, ServiceError> {
        let (contents, version) = self.shared()?.snapshot.current();
        let reply = self.types.short_answer(&contents, query)?;
        Ok(reply.map(|reply| (reply, version)))
    }

    async fn answer(&self, query: CollectionQuery, read: &mut ReadContext<'_>) -> ServiceResult {
        if let CollectionQuery::Rows(RowQuery {
            keys,
            limit,
            with_values,
        }) = query
        {
            read.turn().await;
            let (contents, version) = self.shared()?.snapshot.current();
            let mut changes = first_elements(&contents, self.types.keys(&keys)?, limit).peekable();
            while changes.peek().is_some() {
                read.send(|| next_rows(&mut changes, with_values)).await?;
            }
            return Ok(version);
        }
        loop {
            // The applied index of the status does not advance while a value is undecodable.
            let updated =
                Condition::counted(self.shared()?.snapshot.published(), &read.queue.status);
            if let Some((reply, version)) = self.short_answer(&query)? {
                return read.send(|| reply).await.map(|()| version);
            }
            read.check_may_wait()?;
            updated.await.map_err(|_| ServiceError::Unavailable)?;
        }
    }
}

fn encode(reply: &CollectionReply) -> Bytes {
    Bytes::from(wire::encode(reply).expect("numbers and byte strings can always be encoded"))
}

/// The watches of one client.
struct GatewayWatches {
    types: Arc<ElementTypes>,
    shared: Arc<MemberShared>,
    id: WatcherId,
    is_progress_due: bool,
}

impl GatewayWatches {
    /// Ends `watch` with its `first` item and those that are available after it. If the size of the
    /// changes was `measured` at a version, the answer includes no later change.
    fn answer(
        &mut self,
        watch: WatchId,
        first: WatchItem,
        measured: Option<Version>,
    ) -> WatchEvent {
        let mut answer = ReadAnswer::default();
        let mut part = Vec::new();
        let mut next = Some(first);
        let mut size = 0;
        let mut sent = 0;
        // If changes were missed after the first item, the client's next request learns of that.
        while let Some(item) = next {
            let (version, changes) = match item {
                WatchItem::Changes(version, changes) => (version, changes),
                WatchItem::Lagged(_) => break,
                WatchItem::Reached(version) => {
                    answer.version = Some(version);
                    break;
                }
            };
            let rows = Vec::from_iter(changes.iter().map(|change| Row::of(change, true)));
            let len = rows.iter().map(size_of_row).sum::<usize>();
            // A version is never split, so one that fits in no part counts as missed.
            if len + PART_BYTES > MESSAGE_LEN_MAX - ROW_OVERHEAD || rows.len() > VERSION_CHANGES_MAX
            {
                break;
            }
            part.push((version, rows));
            answer.version = Some(version);
            size += len;
            if size - sent >= PART_BYTES {
                answer
                    .parts
                    .push(encode(&CollectionReply::Changes(std::mem::take(&mut part))));
                sent = size;
            }
            next = self.shared.snapshot.with_watches(|table, published| {
                let changes = published?.changes;
                let is_measured = measured.is_none() || measured == changes.version;
                (is_measured && size < CHANGES_BYTES).then(|| table.next(watch, changes))?
            });
        }
        if !part.is_empty() {
            answer.parts.push(encode(&CollectionReply::Changes(part)));
        }
        self.remove(watch.number);
        WatchEvent::Answer(watch.number, answer)
    }
}

impl ClientWatches for GatewayWatches {
    fn add(&mut self, id: u64, keys: &[u8], since: Option<Version>) -> Result<(), ServiceError> {
        let keys = self.types.keys(&wire::decode(keys)?)?;
        self.shared
            .snapshot
            .add_watch(self.id.watch(id), keys, since);
        Ok(())
    }

    fn set_target(&mut self, id: u64, target: Version) {
        self.shared
            .snapshot
            .set_watch_target(self.id.watch(id), Some(target));
    }

    fn remove(&mut self, id: u64) {
        self.shared
            .snapshot
            .with_watches(|table, _| table.remove(self.id.watch(id)));
    }

    fn request_progress(&mut self) {
        self.is_progress_due = true;
    }

    fn poll(&mut self, cx: &mut Context<'_>, len_max: Option<usize>) -> Poll<WatchEvent> {
        // Liveness: a short change must not wait for the streams of long ones.
        if len_max.is_some() && mutant!(LongChangesBlockWatches) {
            return Poll::Pending;
        }
        let mut event = None;
        let mut measured = None;
        let next = self.shared.snapshot.with_watches(|table, published| {
            self.is_progress_due |= table.take_report(self.id);
            if let Some(published) = published {
                match len_max {
                    Some(_) => measured = published.changes.version,
                    None => table.resume(self.id),
                }
                while let Some(watch) = table.first_ready(self.id) {
                    if len_max.is_some_and(|it| table.postpone(watch, published.changes, it)) {
                        event = Some(WatchEvent::Postponed(watch.number));
                        return Err(None);
                    }
                    if let Some(item) = table.next(watch, published.changes) {
                        return Ok((watch, item));
                    }
                }
                let version = published.changes.version;
                let progress = version.filter(|_| std::mem::take(&mut self.is_progress_due));
                event = progress.map(WatchEvent::Progress);
            }
            Err(table.wait(self.id, cx.waker()))
        });
        match next {
            // The watch stays in the table, because writes to other keys could otherwise lag it
            // until the client has requested it again.
            Ok((watch, WatchItem::Reached(version))) => {
                Poll::Ready(WatchEvent::Reached(watch.number, version))
            }
            Ok((watch, first)) => Poll::Ready(self.answer(watch, first, measured)),
            Err(_) => event.map_or(Poll::Pending, Poll::Ready),
        }
    }
}

impl Drop for GatewayWatches {
    fn drop(&mut self) {
        drop(
            self.shared
                .snapshot
                .with_watches(|table, _| table.close(self.id)),
        );
    }
}
