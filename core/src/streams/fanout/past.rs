//! Those who are behind the queue: consumers that are sent what was kept, and the disk and the fold, which are to have each message.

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

/// Names those behind the queue among the idle writers.
const fn idle_id(who: Follower) -> SubscriptionId {
    SubscriptionId(u64::MAX - who as u64)
}

impl Fanout {
    /// The same, which also keeps what was sent, within these limits.
    pub(in super::super) fn keeping(self, limits: History, followers: &[Follower]) -> Self {
        let mut kept = Buffer::new(limits, RETAINED_MIN);
        followers.iter().for_each(|&who| kept.add_follower(who));
        self.lock().all.kept = Some(kept);
        self
    }

    /// So many messages of former lives are on disk.
    pub(in super::super) fn store_from(&self, base: u64) {
        let mut state = self.lock();
        let Some(kept) = &mut state.all.kept else {
            return;
        };
        let more = kept.set_base(base);
        // Those who were there before that was known.
        for reader in state.readers.values_mut() {
            reader.cursor.shift(more);
        }
    }

    /// What a follower has not had, in bytes.
    pub(in super::super) fn waiting(&self, who: Follower) -> u64 {
        let state = self.lock();
        let kept = state.all.kept.as_ref();
        kept.and_then(|it| it.backlog(who)).unwrap_or(0)
    }

    /// Whether all messages from `next` on are in memory.
    pub(in super::super) fn has_from(&self, next: u64) -> bool {
        let state = self.lock();
        state.all.kept.as_ref().is_some_and(|it| it.has_from(next))
    }

    /// Completes when there are messages that a follower has not had; gives `false` where there will be none any more.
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

    /// Gives the segments that a follower is to have next, of about `limit` bytes, each in one or more pieces, and the message that comes after them; `None`
    /// where nobody follows there.
    pub(in super::super) fn take_behind(
        &self,
        who: Follower,
        limit: usize,
    ) -> Option<(Vec<Vec<Bytes>>, u64)> {
        let mut state = self.lock();
        state.all.seal();
        state.all.kept.as_mut()?.unprocessed(who, limit)
    }

    /// A follower has had all messages before `end`.
    pub(in super::super) fn followed(&self, who: Follower, end: u64) {
        self.change_kept(|kept| kept.processed(who, end));
    }

    /// Nobody follows there any more.
    pub(in super::super) fn follow_no_more(&self, who: Follower) {
        self.change_kept(|kept| kept.remove_follower(who));
    }

    /// Changes what may have been waited for.
    fn change_kept(&self, change: impl FnOnce(&mut Buffer)) {
        let mut state = self.lock();
        state.all.kept.as_mut().map(change);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// What is in memory of what was sent; `None` where nothing is kept.
    pub(in super::super) fn kept(&self) -> Option<Retained> {
        self.lock().all.kept.as_ref().map(|kept| Retained {
            messages: kept.messages(),
            bytes: kept.bytes(),
        })
    }

    /// Adds a subscription that begins in the past, as far as that is kept. Gives the sequence number of its first message; `None`
    /// where nothing is kept.
    pub(in super::super) fn subscribe_from(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        beginning: &Beginning,
        now: WallTime,
    ) -> Option<u64> {
        self.subscribe_at(id, criteria, |kept, end| kept.first(beginning, end, now))
    }

    /// The same for what is on disk. `first` is given the offset of the next message and says where to begin; gives that.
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

    /// A subscription has had what is on disk up to this offset.
    pub(in super::super) fn read_up_to(&self, id: SubscriptionId, offset: u64) {
        if let Some(reader) = self.lock().readers.get_mut(&id) {
            reader.cursor.seek(offset);
        }
    }

    /// Takes its place in the queue from a subscription. It is sent what was kept, until it has caught up.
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
        // It may have taken all since it was looked at, and wait.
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
    /// Gives what was kept to a subscription that began in the past, and its place in the queue once nothing is left. `None` where it has
    /// its place.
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
