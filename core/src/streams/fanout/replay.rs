//! Access to the history, for consumers that are catching up and for the followers (the disk writer
//! and the fold), which must process every message.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use smalti_base::time::WallTime;
use smalti_messaging::streams::history::{
    Buffer, CatchUp, Cursor, Follower, History, RETAINED_MIN, Source,
};
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::{Criteria, StartAt};

use super::{Fanout, FanoutState, NextBatch, ReplayingSubscription};
use crate::meters::Retained;

/// Returns the key of a follower among the idle writers.
const fn idle_id(follower: Follower) -> SubscriptionId {
    SubscriptionId(u64::MAX - follower as u64)
}

impl Fanout {
    /// Enables a history with the given limits and followers.
    pub(in super::super) fn with_history(self, limits: History, followers: &[Follower]) -> Self {
        let mut retained = Buffer::new(limits, RETAINED_MIN);
        followers
            .iter()
            .for_each(|&follower| retained.add_follower(follower));
        self.lock().all.history = Some(retained);
        self
    }

    /// Sets the number of messages of earlier runs that are on disk.
    pub(in super::super) fn set_base_offset(&self, base: u64) {
        let mut state = self.lock();
        let Some(retained) = &mut state.all.history else {
            return;
        };
        let more = retained.set_base(base);
        // Adjust the subscriptions that started before the files were opened.
        for reader in state.readers.values_mut() {
            reader.cursor.shift(more);
        }
    }

    /// Returns the number of bytes that a follower has not processed.
    pub(in super::super) fn backlog(&self, follower: Follower) -> u64 {
        let state = self.lock();
        let retained = state.all.history.as_ref();
        retained.and_then(|it| it.backlog(follower)).unwrap_or(0)
    }

    /// Returns whether all messages from sequence number `next` on are in memory.
    pub(in super::super) fn has_from(&self, next: u64) -> bool {
        let state = self.lock();
        state
            .all
            .history
            .as_ref()
            .is_some_and(|it| it.has_from(next))
    }

    /// Polls until a follower has unprocessed messages. Returns `false` if no more can follow.
    pub(in super::super) fn poll_backlog(
        &self,
        follower: Follower,
        cx: &Context<'_>,
    ) -> Poll<bool> {
        let mut state = self.lock();
        state.all.seal();
        let backlog = state
            .all
            .history
            .as_ref()
            .and_then(|it| it.backlog(follower));
        match backlog {
            Some(1..) => return Poll::Ready(true),
            Some(0) if !state.closed => {}
            Some(0) | None => return Poll::Ready(false),
        }
        state.all.idle.insert(idle_id(follower), cx.waker().clone());
        Poll::Pending
    }

    /// Returns about `limit` bytes of a follower's unprocessed segments, and the sequence number
    /// after them. Each segment consists of one or more chunks. Returns `None` if the follower is
    /// not registered.
    pub(in super::super) fn take_backlog(
        &self,
        follower: Follower,
        limit: usize,
    ) -> Option<(Vec<Vec<Bytes>>, u64)> {
        let mut state = self.lock();
        state.all.seal();
        state.all.history.as_mut()?.unprocessed(follower, limit)
    }

    /// Records that a follower has processed all messages before sequence number `end`.
    pub(in super::super) fn mark_processed(&self, follower: Follower, end: u64) {
        self.update_history(|retained| retained.processed(follower, end));
    }

    /// Unregisters a follower.
    pub(in super::super) fn remove_follower(&self, follower: Follower) {
        self.update_history(|retained| retained.remove_follower(follower));
    }

    /// Modifies the history buffer and wakes blocked senders.
    fn update_history(&self, change: impl FnOnce(&mut Buffer)) {
        let mut state = self.lock();
        state.all.history.as_mut().map(change);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Returns the size of the in-memory history, or `None` if there is no history.
    pub(in super::super) fn retained(&self) -> Option<Retained> {
        self.lock().all.history.as_ref().map(|retained| Retained {
            messages: retained.messages(),
            bytes: retained.bytes(),
        })
    }

    /// Adds a subscription that starts in the in-memory history. Returns its first sequence number,
    /// or `None` if there is no history.
    pub(in super::super) fn subscribe_from(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        start_at: &StartAt,
        now: WallTime,
    ) -> Option<u64> {
        self.subscribe_at(id, criteria, |retained, end| {
            retained.first(start_at, end, now)
        })
    }

    /// Adds a subscription that starts in the durable history. `first` maps the offset of the next
    /// message to the start offset, which is returned.
    pub(in super::super) fn subscribe_stored(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        first: impl FnOnce(u64) -> u64,
    ) -> Option<u64> {
        self.subscribe_at(id, criteria, |retained, end| first(retained.base() + end))
    }

    fn subscribe_at(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        first: impl FnOnce(&Buffer, u64) -> u64,
    ) -> Option<u64> {
        let mut state = self.lock();
        let end = state.next;
        state.all.seal();
        let next = first(state.all.history.as_ref()?, end);
        let reader = ReplayingSubscription {
            criteria: criteria.cloned().map(Arc::new),
            cursor: Cursor::new(next),
        };
        state.readers.insert(id, reader);
        Some(next)
    }

    /// Records that a subscription has read the history up to `offset`.
    pub(in super::super) fn read_up_to(&self, id: SubscriptionId, offset: u64) {
        if let Some(reader) = self.lock().readers.get_mut(&id) {
            reader.cursor.seek(offset);
        }
    }

    /// Moves a subscription from the live queue to the history until it has caught up.
    pub(in super::super) fn switch_to_history(&self, id: SubscriptionId) {
        let mut state = self.lock();
        let base = state.all.history.as_ref().map_or(0, Buffer::base);
        let end = base + state.next;
        let Some((send_queue, cursor, undelivered)) = state.parts(id) else {
            return;
        };
        let mut reader = ReplayingSubscription {
            criteria: cursor.criteria.clone(),
            cursor: Cursor::new(base + send_queue.next_sequence(cursor)),
        };
        if cursor.until.is_some() {
            reader.cursor.finish(end);
        }
        // Wake the writer if it is idle. It may have emptied its queue since it was found to be
        // lagging.
        let writer = send_queue.idle.remove(&id);
        send_queue.unsubscribe(cursor, undelivered);
        state.forget(id);
        state.readers.insert(id, reader);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().chain(writer).for_each(Waker::wake);
    }
}

impl FanoutState {
    /// Takes the next batch from the history, and moves the subscription to the live queue once it
    /// has caught up. Returns `None` if the subscription is not reading from the history.
    pub(super) fn take_from_history(
        &mut self,
        id: SubscriptionId,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> Option<NextBatch> {
        let reader = self.readers.get_mut(&id)?;
        let from = match reader.cursor.source(self.all.history.as_ref()?) {
            Source::End => return Some(NextBatch::End),
            Source::Disk(offset) => return Some(NextBatch::Stored(offset)),
            Source::Memory(from) => from,
        };
        let (messages, next) = self.all.read_history(from, limit, frames);
        let live = match (reader.cursor).advance(self.all.history.as_ref()?, messages, next) {
            CatchUp::End => return Some(NextBatch::End),
            CatchUp::Behind => None,
            CatchUp::Live => {
                // Safety: the lock is still held, so no message can be sent between the last read
                // and joining the queue.
                let criteria = reader.criteria.take();
                self.readers.remove(&id);
                Some(self.subscribe(id, criteria))
            }
        };
        Some(NextBatch::Buffered {
            from,
            messages,
            live,
        })
    }
}
