//! The operations of a producer's handles: sending, waiting for room, and closing.

use std::task::{Poll, ready};
use std::vec;

use bytes::BytesMut;
use smalti_base::mutant;
use smalti_base::time::Instant;
use smalti_base::wire::CloseCode;

use super::ProducerMachine;
use super::interface::{
    HandleId, Output, ProducerClock, PushError, SendMode, SendWait, SubscriptionId, WaitReason,
};
use super::queue::MessageQueue;
use super::subscriptions::{MessageSource, Subscription, Subscriptions};
use crate::datum::{Datum, EncodeError};
use crate::streams::capacity::{BYTES_MAX, Capacity, SMALL_BATCH_COUNT, SMALL_MESSAGE_LEN};
use crate::streams::history::Buffer;
use crate::streams::losses::{Loss, LossCause};
use crate::streams::slow_consumers::{Backlog, Backlogs, Decision, SubscriptionKind};

/// Whether the queue can accept a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueStatus {
    Free,
    /// The sender waits for this subscription, or else for the fold or the undelivered sink.
    Full(Option<SubscriptionId>),
    Offline,
    Closed,
}

/// The send queues, as the rule for slow consumers sees them.
struct QueueView<'a, C, W> {
    queue: &'a MessageQueue<W>,
    subscriptions: &'a Subscriptions<C>,
    capacity: Capacity,
    buffer_len_max: usize,
}

/// Borrows the send queues of a [`ProducerMachine`] without its rule, which a method cannot do.
macro_rules! queue_view {
    ($machine:expr) => {
        QueueView {
            queue: &$machine.queue,
            subscriptions: &$machine.subscriptions,
            capacity: $machine.config.capacity,
            buffer_len_max: $machine.rule.buffer_len_max(),
        }
    };
}

impl<C, W> QueueView<'_, C, W> {
    fn backlog(&self, id: SubscriptionId, subscription: &Subscription<C>) -> Option<Backlog> {
        let MessageSource::Queue(cursor) = &subscription.source else {
            return None;
        };
        let send_queue = self.queue.get(subscription.selected);
        let queued = send_queue.backlog(cursor);
        Some(Backlog {
            id,
            kind: subscription.kind,
            len_bytes: queued.bytes,
            is_full: queued.bytes >= self.buffer_len_max
                || self.capacity.is_reached(queued.messages, queued.bytes),
            oldest: queued.oldest,
            last_sent: queued.last_sent,
            is_writer_idle: queued.oldest.is_none() && send_queue.idle.contains_key(&id),
        })
    }
}

impl<C, W> Backlogs for QueueView<'_, C, W> {
    fn len_bytes(&self) -> usize {
        self.queue.bytes()
    }

    fn get(&self, id: SubscriptionId) -> Option<Backlog> {
        self.backlog(id, self.subscriptions.accepted().get(&id)?)
    }

    fn iter(&self) -> impl Iterator<Item = Backlog> {
        let subscriptions = self.subscriptions.accepted().iter();
        subscriptions.filter_map(|(id, subscription)| self.backlog(*id, subscription))
    }
}

impl<C: Clone, W: Clone> ProducerMachine<C, W> {
    /// Queues `message`, which `encode` appends to a buffer if any subscription needs it.
    ///
    /// # Errors
    /// Fails if the message has not been queued.
    pub fn push<D: Datum>(
        &mut self,
        message: &D,
        mode: SendMode,
        encode: impl FnOnce(&D, &mut BytesMut) -> Result<(), EncodeError>,
        clock: &impl ProducerClock,
    ) -> Result<(), PushError> {
        if self.is_held && mode == SendMode::CanWait {
            return Err(PushError::Offline);
        }
        match self.room(clock) {
            QueueStatus::Closed => return Err(PushError::Closed),
            _ if mode == SendMode::HasWaited => {}
            QueueStatus::Offline => return Err(PushError::Offline),
            QueueStatus::Full(_) => return Err(PushError::Full),
            QueueStatus::Free => {}
        }
        self.queue
            .append(message, encode, || clock.wall(), &mut self.woken)
    }

    /// Queues `messages` in order, and waits whenever the queue is full.
    ///
    /// Queued messages are removed from the iterator. A message that fails to encode is also
    /// removed, and ends the call.
    pub fn poll_push_many<D: Datum>(
        &mut self,
        handle: HandleId,
        waker: &W,
        messages: &mut vec::IntoIter<D>,
        encode: impl Fn(&D, &mut BytesMut) -> Result<(), EncodeError>,
        clock: &impl ProducerClock,
    ) -> Poll<Result<(), PushError>> {
        let mut unchecked = 0;
        while let Some(message) = messages.as_slice().first() {
            if unchecked == 0 {
                ready!(self.poll_room(handle, waker, clock))?;
                unchecked = self.unchecked_capacity();
            }
            let wall = || clock.wall();
            let appended = self.queue.append(message, &encode, wall, &mut self.woken);
            drop(messages.next());
            appended?;
            unchecked = if self.queue.all.is_short() {
                unchecked - 1
            } else {
                0
            };
        }
        Poll::Ready(Ok(()))
    }

    /// Polls until a message can be sent.
    pub fn poll_room(
        &mut self,
        handle: HandleId,
        waker: &W,
        clock: &impl ProducerClock,
    ) -> Poll<Result<(), PushError>> {
        let result = match self.room(clock) {
            QueueStatus::Free if !self.is_held => Some(Ok(())),
            QueueStatus::Closed => Some(Err(PushError::Closed)),
            QueueStatus::Free | QueueStatus::Full(_) | QueueStatus::Offline => None,
        };
        if result.is_none() && self.current_wait().is_none() {
            self.wait = Some(SendWait {
                sequence: self.queue.next,
                since: clock.now(),
            });
            self.woken.extend(self.wait_watcher.take());
        }
        self.ready_or_wait(handle, waker, result)
    }

    fn ready_or_wait<T>(&mut self, handle: HandleId, waker: &W, value: Option<T>) -> Poll<T> {
        match value {
            Some(_) => self.handles.remove(&handle),
            None => self.handles.insert(handle, waker.clone()),
        };
        value.map_or(Poll::Pending, Poll::Ready)
    }

    /// Forgets the wait of a handle that is dropped.
    pub fn remove_handle(&mut self, handle: HandleId) {
        self.handles.remove(&handle);
        if self.handles.is_empty() {
            self.wait = None;
        }
    }

    /// Records that a handle waits in `close`, and returns the sequence number of the next message.
    pub const fn begin_close(&mut self) -> u64 {
        self.closing_handles += 1;
        self.queue.next
    }

    /// Records that a handle no longer waits in `close`, which can start the timeout of the drain.
    pub fn end_close(&mut self, now: Instant) {
        self.restart_drain_timeout(now);
        self.closing_handles -= 1;
    }

    /// Returns whether a handle will return the result of `close`.
    #[must_use]
    pub const fn has_closing_handle(&self) -> bool {
        self.closing_handles > 0
    }

    /// Polls for the result of `close`.
    ///
    /// If other handles exist, `end` is the result of [`begin_close`](Self::begin_close). The call
    /// then succeeds once the writers have taken the earlier messages, unless the drain begins.
    pub fn poll_close(
        &mut self,
        handle: HandleId,
        waker: &W,
        end: Option<u64>,
    ) -> Poll<Result<(), Loss>> {
        let queues = queue_view!(self);
        let is_taken = |end| !queues.iter().any(|it| self.rule.delays_close(&it, end));
        let is_done = !self.is_closed() && end.is_some_and(is_taken);
        let result = is_done.then_some(Ok(())).or(self.result);
        self.ready_or_wait(handle, waker, result)
    }

    /// Polls until a sender has begun to wait, unless its wait is the `known` one.
    pub fn poll_wait(&mut self, waker: &W, known: Option<SendWait>) -> Poll<SendWait> {
        let wait = self.current_wait().filter(|wait| Some(*wait) != known);
        self.wait_watcher = wait.is_none().then(|| waker.clone());
        wait.map_or(Poll::Pending, Poll::Ready)
    }

    /// Returns the reason for `wait`, unless it has ended.
    pub fn reason_for(&mut self, wait: SendWait, clock: &impl ProducerClock) -> Option<WaitReason> {
        if self.current_wait() != Some(wait) {
            return None;
        }
        Some(match self.room(clock) {
            QueueStatus::Closed => return None,
            QueueStatus::Free => self.is_held.then_some(WaitReason::KnownConsumers)?,
            QueueStatus::Offline if !self.has_ordinary() => WaitReason::NoConsumer,
            QueueStatus::Offline => WaitReason::Condition,
            QueueStatus::Full(None) => WaitReason::FoldOrSink,
            QueueStatus::Full(Some(id)) => {
                WaitReason::Consumer(self.subscriptions.accepted().get(&id)?.consumer.peer)
            }
        })
    }

    /// Polls for the fields that some criteria compare and all messages have lacked so far.
    pub fn poll_lacking_fields(&mut self, waker: &W) -> Poll<Vec<String>> {
        let lacking = self.queue.fields.lacking();
        if lacking.is_empty() {
            self.queue.field_watcher = Some(waker.clone());
            return Poll::Pending;
        }
        Poll::Ready(lacking)
    }

    /// Stops checking a field, and returns whether no message has had it.
    pub fn finish_field_check(&mut self, name: &str) -> bool {
        self.queue.fields.remove(name)
    }

    fn current_wait(&self) -> Option<SendWait> {
        self.wait.filter(|wait| wait.sequence == self.queue.next)
    }

    const fn has_ordinary(&self) -> bool {
        self.subscriptions.count(SubscriptionKind::Ordinary) > 0
    }

    /// Returns whether the queue can accept a message, after it has evicted slow consumers.
    #[inline]
    fn room(&mut self, clock: &impl ProducerClock) -> QueueStatus {
        // Safety: the driver evaluates the condition only after a subscription has ended. Until
        // then, a sender would never wait, and no consumer would receive its messages.
        let lacks_consumer =
            self.config.needs_consumer && !self.has_ordinary() && !mutant!(OnlineWithoutConsumer);
        if self.is_closed() {
            QueueStatus::Closed
        } else if !self.is_online || lacks_consumer || self.has_missed_pause(clock) {
            QueueStatus::Offline
        } else if self.is_behind_locally() {
            QueueStatus::Full(None)
        } else if self.rule.waits_for_replay()
            && let Some(id) = self.subscriptions.first_replaying()
        {
            QueueStatus::Full(Some(id))
        } else if self.may_have_full_buffer() {
            self.apply_rule(clock)
        } else {
            QueueStatus::Free
        }
    }

    /// Returns whether the node has been paused for so long that its connections are closed, and
    /// their subscriptions have not been removed yet. A message would be lost with them.
    ///
    /// The clock is not read while all writers are busy, because they lose messages anyway.
    fn has_missed_pause(&mut self, clock: &impl ProducerClock) -> bool {
        let Some(handled) = self.handled_pauses else {
            return true;
        };
        let may_be_idle = !self.queue.all.idle.is_empty() || !self.queue.selected.is_empty();
        let has_missed = may_be_idle && clock.long_pauses() > handled;
        if has_missed {
            self.handled_pauses = None;
            self.outputs.push_back(Output::CheckConnections);
        }
        has_missed
    }

    /// Returns whether the fold or the undelivered sink has no room. Neither may miss a message.
    fn is_behind_locally(&self) -> bool {
        let unfolded = self.queue.all.history.as_ref().and_then(Buffer::backlog);
        let undelivered = self.queue.undelivered.as_ref();
        unfolded.is_some_and(|bytes| bytes >= BYTES_MAX as u64)
            || undelivered.is_some_and(|it| self.config.capacity.is_reached(it.len(), it.bytes()))
    }

    /// Returns `false` if the queues are too short for any buffer to be full.
    fn may_have_full_buffer(&self) -> bool {
        let mut longest = self.queue.all.messages();
        let mut bytes = self.queue.all.bytes();
        if !self.queue.selected.is_empty() {
            let totals = self.queue.selected.totals();
            bytes += totals.bytes;
            if totals.long_queues > 0 {
                longest = u64::MAX;
            }
        }
        bytes >= self.rule.buffer_len_max() || self.config.capacity.is_reached(longest, bytes)
    }

    fn apply_rule(&mut self, clock: &impl ProducerClock) -> QueueStatus {
        let mut has_evicted = false;
        loop {
            let queues = queue_view!(self);
            match self.rule.decide(&queues) {
                Decision::Evict(id) => {
                    self.evict(id);
                    has_evicted = true;
                }
                // The rule requires that no subscription is added between two of its evictions.
                _ if std::mem::take(&mut has_evicted) => self.admit_waiting(clock),
                Decision::Accept => return QueueStatus::Free,
                Decision::Wait(id) => return QueueStatus::Full(Some(id)),
            }
        }
    }

    /// Frees the backlog of a subscription.
    fn evict(&mut self, id: SubscriptionId) {
        let subscription = self.subscriptions.accepted().get(&id);
        if let Some(subscription) = subscription.filter(|it| !it.is_best_effort()) {
            if self.queue.all.history.is_some() {
                return self.switch_to_history(id);
            }
            let peer = subscription.consumer.peer;
            self.outputs.push_back(Output::Evicted(peer));
        }
        self.disconnect(id, CloseCode::STREAM_TOO_SLOW, LossCause::TooSlow);
    }

    /// Returns how many small messages can be enqueued before the room must be checked again. The
    /// caller must already have checked that one message fits.
    fn unchecked_capacity(&self) -> u64 {
        let messages = self.queue.all.messages() + SMALL_BATCH_COUNT;
        let bytes = self.queue.all.bytes() + SMALL_BATCH_COUNT as usize * SMALL_MESSAGE_LEN;
        let has_headroom = self.queue.has_one_send_queue()
            && bytes < self.rule.buffer_len_max()
            && !self.config.capacity.is_reached(messages, bytes);
        if has_headroom { SMALL_BATCH_COUNT } else { 1 }
    }
}
