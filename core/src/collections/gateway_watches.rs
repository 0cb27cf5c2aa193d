//! Sends the changes of a collection to the clients that watch it.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use smalti_base::{mutant, wire};
use smalti_collections::remote::{
    CollectionReply, ElementTypes, PART_BYTES, ROW_OVERHEAD, VERSION_CHANGES_MAX, size_of_row,
};
use smalti_collections::{Row, WatchId, WatchItem, WatcherId, WatcherKind};
use smalti_consensus::clients::MESSAGE_LEN_MAX;
use smalti_consensus::ids::Version;

use super::replica::ReplicaShared;
use crate::groups::{ClientWatches, ReadAnswer, ServiceError, WatchEvent};

/// The size of the changes in bytes at which a result includes no further version.
const CHANGES_BYTES: usize = 1 << 20;

pub(super) fn encode_reply(reply: &CollectionReply) -> Bytes {
    Bytes::from(wire::encode(reply).expect("numbers and byte strings can always be encoded"))
}

/// The watches of one client.
pub(super) struct GatewayWatches {
    types: Arc<ElementTypes>,
    shared: Arc<ReplicaShared>,
    id: WatcherId,
    is_progress_due: bool,
}

impl GatewayWatches {
    /// Registers a client in the collection's table of watches.
    pub(super) fn open(types: Arc<ElementTypes>, shared: Arc<ReplicaShared>) -> Self {
        Self {
            types,
            id: shared
                .snapshot
                .with_watches(|table, _| table.open(WatcherKind::Client)),
            shared,
            is_progress_due: false,
        }
    }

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
                    .push(encode_reply(&CollectionReply::Changes(std::mem::take(
                        &mut part,
                    ))));
                sent = size;
            }
            next = self.shared.snapshot.with_watches(|table, published| {
                let changes = published?.changes;
                let is_measured = measured.is_none() || measured == changes.version;
                (is_measured && size < CHANGES_BYTES).then(|| table.next(watch, changes))?
            });
        }
        if !part.is_empty() {
            answer
                .parts
                .push(encode_reply(&CollectionReply::Changes(part)));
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
