//! The operations of the tasks that take messages: the writers, the fold and the undelivered sink.
//!
//! A subscription that starts in the past reads from the history and has no cursor in a send
//! queue. It joins the live queue in the same step as its last read from the history, so that no
//! message is skipped or duplicated.

use std::task::Poll;

use bytes::Bytes;

use super::ProducerMachine;
use super::interface::{NextBatch, Output, SubscriptionId};
use super::queue::QueueParts;
use super::subscriptions::MessageSource;
use super::undelivered::Undelivered;
use crate::streams::history::{Buffer, CatchUp, Cursor, UnfoldedBatch};
use crate::streams::losses::{Loss, LossCause};
use crate::streams::slow_consumers::SubscriptionKind;

/// The key of the fold among the idle writers.
const FOLD_ID: SubscriptionId = SubscriptionId(u64::MAX);

impl<C: Clone, W: Clone> ProducerMachine<C, W> {
    /// Appends a batch of about `limit` bytes for the subscription `id` to `frames`.
    ///
    /// Returns `Pending` forever after the subscription has been removed, because a removal is not
    /// a clean end. The writer learns of it from its channel.
    pub fn poll_take(
        &mut self,
        id: SubscriptionId,
        waker: &W,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> Poll<NextBatch> {
        let is_closed = self.is_closed();
        let Some(subscription) = self.subscriptions.get_mut(id) else {
            return Poll::Pending;
        };
        let is_best_effort = subscription.is_best_effort();
        let MessageSource::Queue(cursor) = &mut subscription.source else {
            let batch = self.take_from_history(id, limit, frames);
            // A subscription that has joined the live queue has room.
            self.wake_handles();
            return Poll::Ready(batch.unwrap_or(NextBatch::End));
        };
        let QueueParts {
            send_queue,
            undelivered,
        } = self.queue.parts(subscription.selected);
        let delivered = undelivered.as_mut().filter(|_| !is_best_effort);
        let messages = send_queue.take(cursor, limit, frames, delivered);
        if messages > 0 {
            send_queue.release(undelivered);
            self.wake_handles();
            return Poll::Ready(NextBatch::Segments(messages));
        }
        if is_closed || cursor.until.is_some() {
            return Poll::Ready(NextBatch::End);
        }
        if send_queue.idle.insert(id, waker.clone()).is_none() {
            // The rule may now evict a consumer that holds back this one.
            self.wake_handles();
        }
        Poll::Pending
    }

    /// Takes the next batch from the history, and moves the subscription to the live queue once it
    /// has caught up. Returns `None` after the last batch of a leaving subscription.
    fn take_from_history(
        &mut self,
        id: SubscriptionId,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> Option<NextBatch> {
        let subscription = self.subscriptions.get_mut(id)?;
        // A view repairs a gap with a new snapshot.
        let needs_all = !subscription.is_best_effort() && !subscription.is_view;
        let MessageSource::History(cursor) = &mut subscription.source else {
            return None;
        };
        let from = cursor.position()?;
        let (messages, next) = self.queue.all.read_history(from, limit, frames);
        let history = self.queue.all.history.as_ref()?;
        if needs_all
            && !history.has_from(from)
            && let Some(losses) = &mut self.losses
        {
            losses.record(Loss {
                peer: subscription.consumer.peer,
                cause: LossCause::HistoryExceeded,
            });
        }
        let live = match cursor.advance(history, messages, next) {
            CatchUp::End => return None,
            CatchUp::Behind => None,
            CatchUp::Live => {
                self.subscriptions.change(id, |subscription| {
                    subscription.source =
                        MessageSource::Queue(self.queue.join(subscription.selected));
                });
                Some(self.queue.next)
            }
        };
        Some(NextBatch::Buffered {
            from,
            messages,
            live,
        })
    }

    /// Moves a subscription from the live queue to the history until it has caught up.
    pub(super) fn switch_to_history(&mut self, id: SubscriptionId) {
        self.subscriptions.change(id, |subscription| {
            let MessageSource::Queue(live) = &subscription.source else {
                return;
            };
            let send_queue = self.queue.parts(subscription.selected).send_queue;
            let mut cursor = Cursor::new(send_queue.next_sequence(live));
            if live.until.is_some() {
                cursor.finish(self.queue.next);
            }
            self.woken
                .extend(self.queue.leave(id, subscription.selected, live));
            subscription.source = MessageSource::History(cursor);
        });
    }

    /// Ends a subscription after the messages that are currently queued for it.
    pub(super) fn finish(&mut self, id: SubscriptionId) {
        self.subscriptions.change(id, |subscription| {
            match &mut subscription.source {
                MessageSource::History(cursor) => cursor.finish(self.queue.next),
                MessageSource::Queue(cursor) => {
                    let send_queue = self.queue.parts(subscription.selected).send_queue;
                    send_queue.finish(cursor);
                    self.woken.extend(send_queue.idle.remove(&id));
                }
            }
            if !subscription.is_best_effort() {
                subscription.kind = SubscriptionKind::Leaving;
            }
            let peer = subscription.consumer.peer;
            self.outputs.push_back(Output::Leaving { id, peer });
        });
    }

    /// Moves a view to sequence number `next`, which follows the snapshot that it receives.
    pub fn skip_to(&mut self, id: SubscriptionId, next: u64) {
        let source = self.subscriptions.get_mut(id).map(|it| &mut it.source);
        if let Some(MessageSource::History(cursor)) = source {
            cursor.seek(next);
        }
    }

    /// Returns the sequence number of the next message.
    #[must_use]
    pub const fn next_sequence(&self) -> u64 {
        self.queue.next
    }

    /// Returns the history, if the producer has one.
    #[must_use]
    pub const fn history(&self) -> Option<&Buffer> {
        self.queue.all.history.as_ref()
    }

    /// Polls until the fold has unprocessed messages. Returns `false` if no more can follow.
    pub fn poll_unfolded(&mut self, waker: &W) -> Poll<bool> {
        self.queue.all.seal();
        match self.history().and_then(Buffer::backlog) {
            Some(1..) => return Poll::Ready(true),
            Some(0) if !self.is_closed() => {}
            Some(0) | None => return Poll::Ready(false),
        }
        self.queue.all.idle.insert(FOLD_ID, waker.clone());
        Poll::Pending
    }

    /// Returns about `limit` bytes that the fold has not processed, or `None` without a fold.
    pub fn take_unfolded(&mut self, limit: usize) -> Option<UnfoldedBatch> {
        self.queue.all.seal();
        self.queue.all.history.as_mut()?.unprocessed(limit)
    }

    /// Records that the fold has processed all messages before sequence number `end`.
    pub fn mark_folded(&mut self, end: u64) {
        self.change_history(|history| history.processed(end));
    }

    /// Stops retaining messages for the fold.
    pub fn detach_fold(&mut self) {
        self.change_history(Buffer::detach_fold);
    }

    fn change_history(&mut self, change: impl FnOnce(&mut Buffer)) {
        self.queue.all.history.as_mut().map(change);
        self.wake_handles();
    }

    /// Polls for the next encoded undelivered message. Returns `None` if no more can follow.
    pub fn poll_undelivered(&mut self, waker: &W) -> Poll<Option<Bytes>> {
        if self.must_sink_wait() {
            self.sink = Some(waker.clone());
            return Poll::Pending;
        }
        self.wake_handles();
        Poll::Ready(self.queue.undelivered.as_mut().and_then(Undelivered::pop))
    }

    /// Returns whether no undelivered message is available, but more can follow.
    pub(super) fn must_sink_wait(&self) -> bool {
        let is_over = self.is_closed() && self.subscriptions.accepted().is_empty();
        let undelivered = self.queue.undelivered.as_ref();
        !is_over && undelivered.is_some_and(|it| it.len() == 0)
    }

    /// Stops collecting undelivered messages.
    pub fn disable_undelivered(&mut self) {
        self.queue.undelivered = None;
        self.wake_handles();
    }
}
