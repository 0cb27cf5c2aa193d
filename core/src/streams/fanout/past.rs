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
use smalti_messaging::streams::{Beginning, Criteria};

use super::{Fanout, Reader, State, Taken};
use crate::meters::Retained;

/// Returns the key of a follower among the idle writers.
const fn idle_id(who: Follower) -> SubscriptionId {
    SubscriptionId(u64::MAX - who as u64)
}

impl Fanout {
    /// Enables a history with the given limits and followers.
    pub(in super::super) fn keeping(self, limits: History, followers: &[Follower]) -> Self {
        let mut kept = Buffer::new(limits, RETAINED_MIN);
        followers.iter().for_each(|&who| kept.add_follower(who));
        self.lock().all.kept = Some(kept);
        self
    }

    /// Sets the number of messages of earlier runs that are on disk.
    pub(in super::super) fn store_from(&self, base: u64) {
        let mut state = self.lock();
        let Some(kept) = &mut state.all.kept else {
            return;
        };
        let more = kept.set_base(base);
        // Adjust the subscriptions that started before the files were opened.
        for reader in state.readers.values_mut() {
            reader.cursor.shift(more);
        }
    }

    /// Returns the number of bytes that a follower has not processed.
    pub(in super::super) fn waiting(&self, who: Follower) -> u64 {
        let state = self.lock();
        let kept = state.all.kept.as_ref();
        kept.and_then(|it| it.backlog(who)).unwrap_or(0)
    }

    /// Returns whether all messages from sequence number `next` on are in memory.
    pub(in super::super) fn has_from(&self, next: u64) -> bool {
        let state = self.lock();
        state.all.kept.as_ref().is_some_and(|it| it.has_from(next))
    }

    /// Polls until a follower has unprocessed messages. Returns `false` if no more can follow.
    pub(in super::super) fn poll_behind(&self, who: Follower, cx: &Context<'_>) -> Poll<bool> {
        let mut state = self.lock();
        state.all.seal();
        let waiting = state.all.kept.as_ref().and_then(|it| it.backlog(who));
        match waiting {
            Some(1..) => return Poll::Ready(true),
            Some(0) if !state.closed => {}
            Some(0) | None => return Poll::Ready(false),
        }
        state.all.idle.insert(idle_id(who), cx.waker().clone());
        Poll::Pending
    }

    /// Returns about `limit` bytes of a follower's unprocessed segments, and the sequence number
    /// after them. Each segment consists of one or more chunks. Returns `None` if the follower is
    /// not registered.
    pub(in super::super) fn take_behind(
        &self,
        who: Follower,
        limit: usize,
    ) -> Option<(Vec<Vec<Bytes>>, u64)> {
        let mut state = self.lock();
        state.all.seal();
        state.all.kept.as_mut()?.unprocessed(who, limit)
    }

    /// Records that a follower has processed all messages before sequence number `end`.
    pub(in super::super) fn followed(&self, who: Follower, end: u64) {
        self.change_kept(|kept| kept.processed(who, end));
    }

    /// Unregisters a follower.
    pub(in super::super) fn follow_no_more(&self, who: Follower) {
        self.change_kept(|kept| kept.remove_follower(who));
    }

    /// Modifies the history buffer and wakes blocked senders.
    fn change_kept(&self, change: impl FnOnce(&mut Buffer)) {
        let mut state = self.lock();
        state.all.kept.as_mut().map(change);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Returns the size of the in-memory history, or `None` if there is no history.
    pub(in super::super) fn kept(&self) -> Option<Retained> {
        self.lock().all.kept.as_ref().map(|kept| Retained {
            messages: kept.messages(),
            bytes: kept.bytes(),
        })
    }

    /// Adds a subscription that starts in the in-memory history. Returns its first sequence number,
    /// or `None` if there is no history.
    pub(in super::super) fn subscribe_from(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        beginning: &Beginning,
        now: WallTime,
    ) -> Option<u64> {
        self.subscribe_at(id, criteria, |kept, end| kept.first(beginning, end, now))
    }

    /// Adds a subscription that starts in the durable history. `first` maps the offset of the next
    /// message to the start offset, which is returned.
    pub(in super::super) fn subscribe_stored(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        first: impl FnOnce(u64) -> u64,
    ) -> Option<u64> {
        self.subscribe_at(id, criteria, |kept, end| first(kept.base() + end))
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
        let next = first(state.all.kept.as_ref()?, end);
        let reader = Reader {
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
    pub(in super::super) fn go_back(&self, id: SubscriptionId) {
        let mut state = self.lock();
        let base = state.all.kept.as_ref().map_or(0, Buffer::base);
        let end = base + state.next;
        let Some((send_queue, cursor, undelivered)) = state.parts(id) else {
            return;
        };
        let mut reader = Reader {
            criteria: cursor.criteria.clone(),
            cursor: Cursor::new(base + send_queue.due(cursor)),
        };
        if cursor.until.is_some() {
            reader.cursor.finish(end);
        }
        // The writer may have emptied its queue and become idle since the inspection.
        let writer = send_queue.idle.remove(&id);
        send_queue.unsubscribe(cursor, undelivered);
        state.forget(id);
        state.readers.insert(id, reader);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().chain(writer).for_each(Waker::wake);
    }
}

impl State {
    /// Takes the next batch from the history, and moves the subscription to the live queue once it
    /// has caught up. Returns `None` if the subscription is not reading from the history.
    pub(super) fn take_kept(
        &mut self,
        id: SubscriptionId,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> Option<Taken> {
        let reader = self.readers.get_mut(&id)?;
        let from = match reader.cursor.source(self.all.kept.as_ref()?) {
            Source::End => return Some(Taken::End),
            Source::Disk(offset) => return Some(Taken::Stored(offset)),
            Source::Memory(from) => from,
        };
        let (messages, next) = self.all.read_kept(from, limit, frames);
        let live = match (reader.cursor).advance(self.all.kept.as_ref()?, messages, next) {
            CatchUp::End => return Some(Taken::End),
            CatchUp::Behind => None,
            CatchUp::Live => {
                // Safety: the lock is still held, so no message can be sent between the last read
                // and joining the queue.
                let criteria = reader.criteria.take();
                self.readers.remove(&id);
                Some(self.subscribe(id, criteria))
            }
        };
        Some(Taken::Kept {
            from,
            messages,
            live,
        })
    }
}
