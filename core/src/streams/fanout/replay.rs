//! Access to the history, for consumers that are catching up and for the fold, which must process
//! every message.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use smalti_base::time::WallTime;
use smalti_messaging::streams::history::{Buffer, CatchUp, Cursor, HistoryLimits, RETAINED_MIN};
use smalti_messaging::streams::producer::{Input, SubscriptionId};
use smalti_messaging::streams::{Criteria, StartAt};

use super::{Fanout, FanoutState, NextBatch, ReplayingSubscription};
use crate::meters::Retained;

/// The key of the fold among the idle writers.
const FOLD_ID: SubscriptionId = SubscriptionId(u64::MAX);

impl Fanout {
    /// Enables a history with the given limits.
    pub(in super::super) fn with_history(self, limits: HistoryLimits, has_fold: bool) -> Self {
        let mut retained = Buffer::new(limits, RETAINED_MIN);
        if has_fold {
            retained.attach_fold();
        }
        self.lock().all.history = Some(retained);
        self
    }

    /// Returns whether all messages from sequence number `next` on are in memory.
    pub(in super::super) fn has_from(&self, next: u64) -> bool {
        let state = self.lock();
        state
            .all
            .history
            .as_ref()
            .is_some_and(|history| history.has_from(next))
    }

    /// Polls until the fold has unprocessed messages. Returns `false` if no more can follow.
    pub(in super::super) fn poll_backlog(&self, cx: &Context<'_>) -> Poll<bool> {
        let mut state = self.lock();
        state.all.seal();
        let backlog = state.all.history.as_ref().and_then(Buffer::backlog);
        match backlog {
            Some(1..) => return Poll::Ready(true),
            Some(0) if !state.closed => {}
            Some(0) | None => return Poll::Ready(false),
        }
        state.all.idle.insert(FOLD_ID, cx.waker().clone());
        Poll::Pending
    }

    /// Returns about `limit` bytes of the fold's unprocessed segments, and the sequence number
    /// after them. Each segment consists of one or more chunks. Returns `None` if no fold is
    /// attached.
    pub(in super::super) fn take_backlog(&self, limit: usize) -> Option<(Vec<Vec<Bytes>>, u64)> {
        let mut state = self.lock();
        state.all.seal();
        state.all.history.as_mut()?.unprocessed(limit)
    }

    /// Records that the fold has processed all messages before sequence number `end`.
    pub(in super::super) fn mark_processed(&self, end: u64) {
        self.update_history(|retained| retained.processed(end));
    }

    /// Stops retaining messages for the fold.
    pub(in super::super) fn detach_fold(&self) {
        self.update_history(Buffer::detach_fold);
    }

    /// Modifies the history buffer and wakes blocked senders.
    fn update_history(&self, change: impl FnOnce(&mut Buffer)) {
        let mut state = self.lock();
        state.all.history.as_mut().map(change);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Returns the size of the history, or `None` if there is no history.
    pub(in super::super) fn retained(&self) -> Option<Retained> {
        self.lock().all.history.as_ref().map(|retained| Retained {
            messages: retained.messages(),
            bytes: retained.bytes(),
        })
    }

    /// Adds a subscription that starts in the history. Returns its first sequence number,
    /// or `None` if there is no history.
    pub(in super::super) fn subscribe_from(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        start_at: &StartAt,
        now: WallTime,
    ) -> Option<u64> {
        let mut state = self.lock();
        let end = state.next;
        state.all.seal();
        let next = state.all.history.as_ref()?.first(start_at, end, now);
        let reader = ReplayingSubscription {
            criteria: criteria.cloned().map(Arc::new),
            cursor: Cursor::new(next),
        };
        state.readers.insert(id, reader);
        Some(next)
    }

    /// Records that a subscription has read the history up to sequence number `next`.
    pub(in super::super) fn read_up_to(&self, id: SubscriptionId, next: u64) {
        if let Some(reader) = self.lock().readers.get_mut(&id) {
            reader.cursor.seek(next);
        }
    }
}

impl FanoutState {
    /// Moves a subscription from the live queue to the history until it has caught up.
    pub(super) fn switch_to_history(&mut self, id: SubscriptionId) {
        let end = self.next;
        let Some((send_queue, cursor, undelivered)) = self.parts(id) else {
            return;
        };
        let mut reader = ReplayingSubscription {
            criteria: None,
            cursor: Cursor::new(send_queue.next_sequence(cursor)),
        };
        if cursor.until.is_some() {
            reader.cursor.finish(end);
        }
        send_queue.unsubscribe(cursor, undelivered);
        reader.criteria = self.forget(id);
        self.readers.insert(id, reader);
    }

    /// Takes the next batch from the history, and moves the subscription to the live queue once it
    /// has caught up. Returns `None` if the subscription is not reading from the history.
    pub(super) fn take_from_history(
        &mut self,
        id: SubscriptionId,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> Option<NextBatch> {
        let reader = self.readers.get_mut(&id)?;
        let Some(from) = reader.cursor.position() else {
            return Some(NextBatch::End);
        };
        let (messages, next) = self.all.read_history(from, limit, frames);
        if !self.all.history.as_ref()?.has_from(from) {
            self.notices.push(Input::HistoryExceeded(id));
        }
        let live = match reader
            .cursor
            .advance(self.all.history.as_ref()?, messages, next)
        {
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
