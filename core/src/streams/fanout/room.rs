//! Decides whether the queue has room for a message, using the rule for slow consumers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use smalti_base::time::Instant;
use smalti_messaging::streams::history::Buffer;
use smalti_messaging::streams::producer::{Input, SubscriptionId};
use smalti_messaging::streams::slow_consumers::{
    Backlog, Backlogs, Decision, ReadState, SubscriptionKind,
};
use tokio::sync::Notify;

use super::super::capacity::{BYTES_MAX, Capacity, SMALL_BATCH_COUNT, SMALL_MESSAGE_LEN};
use super::selected::SelectedQueues;
use super::send_queue::{Cursor, SendQueue};
use super::{Fanout, FanoutState};
use crate::task::Tasks;

/// Whether the queue can accept a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum QueueStatus {
    Free,
    /// The sender waits for this subscription, or else for the fold or the undelivered sink.
    Full(Option<SubscriptionId>),
    Offline,
    Closed,
}

/// The wait of the senders for one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) struct SendWait {
    /// The sequence number that the message will have.
    pub(super) sequence: u64,
    pub(in super::super) since: Instant,
}

/// Compares the node's long pauses with those that the worker has handled.
pub(super) struct PauseCheck {
    pub(super) tasks: Tasks,
    pub(super) handled: u64,
}

/// The inputs for the producer's state machine that its worker has not taken yet.
#[derive(Default)]
pub(super) struct Notices {
    inputs: Vec<Input>,
    pub(super) worker: Arc<Notify>,
}

impl Notices {
    pub(super) fn push(&mut self, input: Input) {
        self.inputs.push(input);
        self.worker.notify_one();
    }
}

/// The send queues, as the rule for slow consumers sees them.
pub(super) struct QueueView<'a> {
    all: &'a SendQueue,
    selected: &'a SelectedQueues,
    cursors: &'a BTreeMap<SubscriptionId, Cursor>,
    capacity: Capacity,
    buffer_len_max: usize,
}

/// Borrows the send queues of a [`FanoutState`] without its rule, which a method cannot do.
macro_rules! queue_view {
    ($state:expr, $capacity:expr) => {
        QueueView {
            all: &$state.all,
            selected: &$state.selected,
            cursors: &$state.cursors,
            capacity: $capacity,
            buffer_len_max: $state.rule.buffer_len_max(),
        }
    };
}

impl QueueView<'_> {
    fn backlog(&self, id: SubscriptionId, cursor: &Cursor) -> Backlog {
        let queue = cursor
            .selected
            .map_or(Some(self.all), |number| self.selected.get(number));
        let queued = queue.map(|it| it.backlog(cursor)).unwrap_or_default();
        let kind = match cursor.until {
            _ if cursor.is_best_effort => SubscriptionKind::BestEffort,
            Some(_) => SubscriptionKind::Leaving,
            None => SubscriptionKind::Ordinary,
        };
        Backlog {
            id,
            kind,
            len_bytes: queued.bytes,
            is_full: queued.bytes >= self.buffer_len_max
                || self.capacity.is_reached(queued.messages, queued.bytes),
            oldest: queued.oldest,
            last_sent: queued.last_sent,
        }
    }
}

impl Backlogs for QueueView<'_> {
    fn len_bytes(&self) -> usize {
        self.all.bytes() + self.selected.totals().bytes
    }

    fn get(&self, id: SubscriptionId) -> Option<Backlog> {
        Some(self.backlog(id, self.cursors.get(&id)?))
    }

    fn iter(&self) -> impl Iterator<Item = Backlog> {
        let cursors = self.cursors.iter();
        cursors.map(|(id, cursor)| self.backlog(*id, cursor))
    }
}

impl Fanout {
    /// Marks a subscription as best effort, before it is added.
    pub(in super::super) fn mark_best_effort(&self, id: SubscriptionId) {
        self.lock().best_effort.insert(id);
    }

    /// Records whether the application of a consumer reads.
    pub(in super::super) fn record_report(&self, id: SubscriptionId, report: ReadState) {
        let mut state = self.lock();
        state.rule.record(id, report);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Makes the queue offline whenever the node has had more long pauses than the `handled` ones.
    pub(in super::super) fn watch_pauses(&self, tasks: Tasks, handled: u64) {
        let mut state = self.lock();
        state.pauses = Some(PauseCheck { tasks, handled });
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Takes the evictions and gaps that the worker has not seen yet.
    pub(in super::super) fn take_notices(&self) -> Vec<Input> {
        std::mem::take(&mut self.lock().notices.inputs)
    }

    /// Polls until the writers have taken the messages before `end`, for which closing a handle
    /// waits. A closed queue is never ready.
    pub(in super::super) fn poll_taken(&self, cx: &Context<'_>, sender: u64, end: u64) -> Poll<()> {
        self.poll_until(cx, sender, |state| {
            let queues = queue_view!(state, self.capacity);
            let is_awaited = queues.iter().any(|it| state.rule.delays_close(&it, end));
            (!state.closed && !is_awaited).then_some(())
        })
    }

    /// Polls until a sender has begun to wait, unless its wait is the `known` one.
    pub(in super::super) fn poll_wait(
        &self,
        cx: &Context<'_>,
        known: Option<SendWait>,
    ) -> Poll<SendWait> {
        let mut state = self.lock();
        match state.current_wait().filter(|wait| Some(*wait) != known) {
            Some(wait) => Poll::Ready(wait),
            None => {
                state.wait_watcher = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Returns the reason for `wait`, unless it has ended. The status of a held sender is `Free`.
    pub(in super::super) fn reason_for(&self, wait: SendWait) -> Option<QueueStatus> {
        let mut state = self.lock();
        (state.current_wait() == Some(wait)).then(|| state.room(self.capacity))
    }
}

impl FanoutState {
    pub(super) fn current_wait(&self) -> Option<SendWait> {
        self.wait.filter(|wait| wait.sequence == self.next)
    }

    /// Returns whether the queue can accept a message, after it has evicted slow consumers.
    #[inline]
    pub(super) fn room(&mut self, capacity: Capacity) -> QueueStatus {
        if self.closed {
            QueueStatus::Closed
        } else if !self.online || self.has_missed_pause() {
            QueueStatus::Offline
        } else if self.is_behind_locally(capacity) {
            QueueStatus::Full(None)
        } else if let Some(id) = self.awaited_replay() {
            QueueStatus::Full(Some(id))
        } else if self.may_have_full_buffer(capacity) {
            self.apply_rule(capacity)
        } else {
            QueueStatus::Free
        }
    }

    /// Returns whether the node has been paused for so long that its connections are closed, and
    /// the worker has not removed their subscriptions yet. A message would be lost with them.
    ///
    /// The clock is not read while all writers are busy, because they lose messages anyway.
    fn has_missed_pause(&self) -> bool {
        let may_be_idle = !self.all.idle.is_empty() || !self.selected.is_empty();
        let is_missed = |check: &PauseCheck| check.tasks.long_pauses() > check.handled;
        let has_missed = may_be_idle && self.pauses.as_ref().is_some_and(is_missed);
        if has_missed {
            self.notices.worker.notify_one();
        }
        has_missed
    }

    /// Returns whether the fold or the undelivered sink has no room. Neither may miss a message.
    fn is_behind_locally(&self, capacity: Capacity) -> bool {
        let unfolded = self.all.history.as_ref().and_then(Buffer::backlog);
        let undelivered = self.undelivered.as_ref();
        unfolded.is_some_and(|bytes| bytes >= BYTES_MAX as u64)
            || undelivered.is_some_and(|it| capacity.is_reached(it.len(), it.bytes()))
    }

    /// Returns a subscription that reads from the history, if senders must wait for it.
    fn awaited_replay(&self) -> Option<SubscriptionId> {
        if !self.rule.waits_for_replay() {
            return None;
        }
        let mut replaying = self.readers.keys().copied();
        replaying.find(|id| !self.best_effort.contains(id))
    }

    /// Returns `false` if the queues are too short for any buffer to be full.
    fn may_have_full_buffer(&self, capacity: Capacity) -> bool {
        let mut longest = self.all.messages();
        let mut bytes = self.all.bytes();
        if !self.selected.is_empty() {
            let totals = self.selected.totals();
            bytes += totals.bytes;
            if totals.long_queues > 0 {
                longest = u64::MAX;
            }
        }
        bytes >= self.rule.buffer_len_max() || capacity.is_reached(longest, bytes)
    }

    fn apply_rule(&mut self, capacity: Capacity) -> QueueStatus {
        loop {
            let queues = queue_view!(self, capacity);
            match self.rule.decide(&queues) {
                Decision::Accept => return QueueStatus::Free,
                Decision::Wait(id) => return QueueStatus::Full(Some(id)),
                Decision::Evict(id) => self.evict(id),
            }
        }
    }

    /// Frees the backlog of a subscription, whose writer is not idle because it has one.
    fn evict(&mut self, id: SubscriptionId) {
        if self.all.history.is_some() && !self.best_effort.contains(&id) {
            return self.switch_to_history(id);
        }
        if let Some((send_queue, cursor, undelivered)) = self.parts(id) {
            send_queue.unsubscribe(cursor, undelivered);
        }
        self.forget(id);
        self.notices.push(Input::Evicted(id));
    }

    /// Returns how many small messages can be enqueued before the room must be checked again. The
    /// caller must already have checked that one message fits.
    pub(super) fn unchecked_capacity(&self, capacity: Capacity) -> u64 {
        let messages = self.all.messages() + SMALL_BATCH_COUNT;
        let bytes = self.all.bytes() + SMALL_BATCH_COUNT as usize * SMALL_MESSAGE_LEN;
        let has_headroom = self.has_one_send_queue()
            && bytes < self.rule.buffer_len_max()
            && !capacity.is_reached(messages, bytes);
        if has_headroom { SMALL_BATCH_COUNT } else { 1 }
    }
}
