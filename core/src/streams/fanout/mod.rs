//! The fan-out queue of a producer, which encodes each message once for all subscriptions.
//!
//! Messages are appended to an open segment. The segment is sealed into an immutable `Bytes` when
//! it is full or when a writer has nothing else to send. An idle producer therefore sends each
//! message immediately, and a busy producer sends whole segments. A sealed segment is released
//! after every subscription has taken it. Senders lock the queue once per message, and writers once
//! per batch.
//!
//! Subscriptions with equal criteria share a separate send queue. A message is still encoded only
//! once, and is copied into each send queue whose criteria match. A message that no send queue
//! needs is not encoded.
//!
//! A subscription that starts in the past reads from the history and has no cursor in a send
//! queue. It joins the live queue under the same lock as its last read from the history, so that no
//! message is skipped or duplicated.

mod inspection;
mod replay;
mod room;
mod selected;
mod send_queue;
mod undelivered;

#[cfg(test)]
mod history_tests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::vec;

use bytes::{Bytes, BytesMut};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Instant, WallTime};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::Criteria;
use smalti_messaging::streams::criteria::MissingFields;
use smalti_messaging::streams::history;
use smalti_messaging::streams::losses::Loss;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::segment::{DATUM_LEN_MAX, DatumTooLarge};
use smalti_messaging::streams::slow_consumers::{ReadState, RuleConfig, SlowConsumerRule};
use tokio::sync::Notify;

use self::room::{Notices, PauseCheck};
pub(super) use self::room::{QueueStatus, SendWait};
use self::selected::SelectedQueues;
pub(super) use self::send_queue::PushError;
use self::send_queue::{Cursor, SendQueue};
use self::undelivered::Undelivered;
use super::capacity::Capacity;
use crate::encoder::MessageEncoder;

/// The batch size of a writer in bytes. A batch ends with the segment that reaches this size.
pub(super) const BATCH_LEN: usize = 256 * 1_024;
/// The size in bytes from which pre-encoded messages are sent without a copy. For smaller messages,
/// a separate write would cost more than the copy.
const ZERO_COPY_LEN_MIN: usize = 16 * 1_024;
/// The maximum capacity in bytes of the scratch buffer that is reused between messages.
const SCRATCH_LEN_MAX: usize = 1_024 * 1_024;

/// The result of a writer's request for the next batch.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextBatch {
    /// Live segments that contain this many messages.
    Segments(u64),
    /// Segments from the in-memory history, if any remain. Criteria have not been applied to them.
    Buffered {
        /// The requested sequence number. Any messages between it and the first segment have been
        /// evicted.
        from: u64,
        messages: u64,
        /// The next sequence number, if the subscription has caught up and joined the live queue.
        live: Option<u64>,
    },
    /// The subscription has received its last message.
    End,
}

pub(super) struct Fanout {
    state: Mutex<FanoutState>,
    capacity: Capacity,
    /// Notified when the queue has [notices](Self::take_notices), or the number of closing handles
    /// has changed.
    pub(super) worker: Arc<Notify>,
    /// Whether the senders that can wait must do so, even if the queue is online.
    is_held: AtomicBool,
}

struct FanoutState {
    /// The send queue of the subscriptions without criteria.
    all: SendQueue,
    selected: SelectedQueues,
    segment_len: usize,
    /// The sequence number of the next message.
    next: u64,
    cursors: BTreeMap<SubscriptionId, Cursor>,
    /// The subscriptions that are reading from the history instead of a send queue.
    readers: BTreeMap<SubscriptionId, ReplayingSubscription>,
    /// The subscriptions in `cursors` and `readers` for which no sender waits.
    best_effort: BTreeSet<SubscriptionId>,
    /// The buffer for encoding a message before it is copied into the send queues.
    scratch: BytesMut,
    /// The wakers of blocked senders, by handle id.
    senders: BTreeMap<u64, Waker>,
    undelivered: Option<Undelivered>,
    encoder: MessageEncoder,
    online: bool,
    closed: bool,
    rule: SlowConsumerRule,
    notices: Notices,
    pauses: Option<PauseCheck>,
    /// The result of `close`, once the drain has ended for the ordinary consumers.
    result: Option<Result<(), Loss>>,
    /// The last wait of the senders.
    wait: Option<SendWait>,
    /// The task that waits until a sender waits.
    wait_watcher: Option<Waker>,
    fields: MissingFields,
    /// The task that waits until a message lacks a field.
    field_watcher: Option<Waker>,
}

/// A subscription that reads from the history.
struct ReplayingSubscription {
    criteria: Option<Arc<Criteria>>,
    cursor: history::Cursor,
}

impl Fanout {
    /// Creates a queue with segments of about `segment_len` bytes.
    pub(super) fn new(
        capacity: impl Into<Capacity>,
        segment_len: usize,
        collects_undelivered: bool,
    ) -> Self {
        let capacity = capacity.into();
        let notices = Notices::default();
        let worker = notices.worker.clone();
        Self {
            state: Mutex::new(FanoutState {
                all: SendQueue::new(false, segment_len),
                selected: SelectedQueues::new(capacity),
                segment_len,
                next: 0,
                cursors: BTreeMap::new(),
                readers: BTreeMap::new(),
                best_effort: BTreeSet::new(),
                scratch: BytesMut::new(),
                senders: BTreeMap::new(),
                undelivered: collects_undelivered.then(Undelivered::default),
                online: false,
                encoder: MessageEncoder::default(),
                closed: false,
                rule: SlowConsumerRule::new(RuleConfig::default()),
                notices,
                pauses: None,
                result: None,
                wait: None,
                wait_watcher: None,
                fields: MissingFields::default(),
                field_watcher: None,
            }),
            capacity,
            worker,
            is_held: AtomicBool::new(false),
        }
    }

    /// Returns the sequence number of the next message.
    pub(super) fn next(&self) -> u64 {
        self.lock().next
    }

    fn lock(&self) -> MutexGuard<'_, FanoutState> {
        // Poisoning is harmless. Bytes left by a panicking encoder are truncated before the next
        // write or seal, and no other update can be interrupted.
        self.state.lock().ignore_poison()
    }

    /// Makes senders wait until [`release_senders`](Self::release_senders). This does not affect
    /// [`push`](Self::push).
    pub(super) fn hold_senders(&self) {
        self.is_held.store(true, Ordering::Release);
    }

    pub(super) fn release_senders(&self) {
        self.is_held.store(false, Ordering::Release);
        let wakers = std::mem::take(&mut self.lock().senders);
        wakers.into_values().for_each(Waker::wake);
    }

    pub(super) fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Acquire)
    }

    pub(super) fn with_rule(self, config: RuleConfig) -> Self {
        self.lock().rule = SlowConsumerRule::new(config);
        self
    }

    pub(super) fn with_encoder(self, encoder: MessageEncoder) -> Self {
        self.lock().encoder = encoder;
        self
    }

    /// Encodes `message` into the queue. With `force`, the message is accepted even if the queue is
    /// full or offline. A `Sink` uses this, because it must accept a message once it has reported
    /// readiness.
    pub(super) fn push<D: Datum>(
        &self,
        message: &D,
        force: bool,
        wall: impl Fn() -> WallTime,
    ) -> Result<(), PushError> {
        let mut state = self.lock();
        match state.room(self.capacity) {
            QueueStatus::Closed => return Err(PushError::Closed),
            QueueStatus::Offline if !force => return Err(PushError::Offline),
            QueueStatus::Full(_) if !force => return Err(PushError::Full),
            QueueStatus::Free | QueueStatus::Full(_) | QueueStatus::Offline => {}
        }
        state.send(message, wall)?;
        let wakers = state.idle_wakers();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// Encodes `messages` into the queue in order, and waits whenever the queue is full. `sender`
    /// is the id of the handle.
    ///
    /// Encoded messages are removed from the iterator. A message that fails to encode is also
    /// removed, and ends the call.
    pub(super) fn poll_push_many<D: Datum>(
        &self,
        cx: &Context<'_>,
        sender: u64,
        messages: &mut vec::IntoIter<D>,
        wall: impl Fn() -> WallTime,
        now: impl FnOnce() -> Instant,
    ) -> Poll<Result<(), PushError>> {
        let mut state = self.lock();
        let mut wakers = Vec::new();
        let mut unchecked = 0;
        let pushed = loop {
            let Some(message) = messages.as_slice().first() else {
                break Poll::Ready(Ok(()));
            };
            if unchecked == 0 {
                if self.is_held() || state.room(self.capacity) != QueueStatus::Free {
                    break Poll::Pending;
                }
                unchecked = state.unchecked_capacity(self.capacity);
            }
            let sent = state.send(message, &wall);
            drop(messages.next());
            if let Err(error) = sent {
                break Poll::Ready(Err(error));
            }
            unchecked = if state.all.is_short() {
                unchecked - 1
            } else {
                0
            };
            if !state.has_one_send_queue() || !state.all.idle.is_empty() {
                wakers.extend(state.idle_wakers());
            }
        };
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        if pushed.is_ready() {
            return pushed;
        }
        ready!(self.poll_room(cx, sender, now))?;
        // Capacity has become available in the meantime.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Polls until a message can be sent. `sender` is the id of the handle.
    pub(super) fn poll_room(
        &self,
        cx: &Context<'_>,
        sender: u64,
        now: impl FnOnce() -> Instant,
    ) -> Poll<Result<(), PushError>> {
        let mut state = self.lock();
        match state.room(self.capacity) {
            QueueStatus::Free if !self.is_held() => {
                state.senders.remove(&sender);
                return Poll::Ready(Ok(()));
            }
            QueueStatus::Closed => return Poll::Ready(Err(PushError::Closed)),
            QueueStatus::Free | QueueStatus::Full(_) | QueueStatus::Offline => {}
        }
        state.senders.insert(sender, cx.waker().clone());
        if state.current_wait().is_none() {
            let sequence = state.next;
            let since = now();
            state.wait = Some(SendWait { sequence, since });
            let watcher = state.wait_watcher.take();
            drop(state);
            watcher.into_iter().for_each(Waker::wake);
        }
        Poll::Pending
    }

    /// Polls until the producer has the result of `close`.
    pub(super) fn poll_result(&self, cx: &Context<'_>, sender: u64) -> Poll<Result<(), Loss>> {
        self.poll_until(cx, sender, |state| state.result)
    }

    /// Sets the result of `close`, unless there is one.
    pub(super) fn set_result(&self, result: Result<(), Loss>) {
        let mut state = self.lock();
        state.result.get_or_insert(result);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    fn poll_until<T>(
        &self,
        cx: &Context<'_>,
        sender: u64,
        check: impl FnOnce(&FanoutState) -> Option<T>,
    ) -> Poll<T> {
        let mut state = self.lock();
        if let Some(value) = check(&state) {
            state.senders.remove(&sender);
            return Poll::Ready(value);
        }
        state.senders.insert(sender, cx.waker().clone());
        Poll::Pending
    }

    /// Removes the waker of a handle.
    pub(super) fn remove_sender(&self, sender: u64) {
        let mut state = self.lock();
        state.senders.remove(&sender);
        if state.senders.is_empty() {
            state.wait = None;
        }
    }

    /// Adds a subscription, and returns the first sequence number that it receives or filters out.
    pub(super) fn subscribe(&self, id: SubscriptionId, criteria: Option<Criteria>) -> u64 {
        let mut state = self.lock();
        let first = state.subscribe(id, criteria.map(Arc::new));
        // The buffer of the new subscription has room.
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
        first
    }

    /// Ends a subscription after the messages that are currently queued for it.
    pub(super) fn finish(&self, id: SubscriptionId) {
        let mut state = self.lock();
        let end = state.next;
        if let Some(reader) = state.readers.get_mut(&id) {
            reader.cursor.finish(end);
        }
        let Some((send_queue, cursor, _)) = state.parts(id) else {
            return;
        };
        send_queue.finish(cursor);
        let writer = send_queue.idle.remove(&id);
        // The senders no longer wait for the buffer of this subscription.
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().chain(writer).for_each(Waker::wake);
    }

    /// Removes a subscription and discards its queued messages.
    pub(super) fn unsubscribe(&self, id: SubscriptionId) {
        let mut state = self.lock();
        state.readers.remove(&id);
        state.best_effort.remove(&id);
        state.rule.record(id, ReadState::Reading);
        let writer = state
            .parts(id)
            .and_then(|(send_queue, cursor, undelivered)| {
                send_queue.unsubscribe(cursor, undelivered);
                send_queue.idle.remove(&id)
            });
        state.forget(id);
        if state.cursors.is_empty()
            && let Some(undelivered) = &mut state.undelivered
        {
            undelivered.wake();
        }
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().chain(writer).for_each(Waker::wake);
    }

    /// Takes a batch of about `limit` bytes for the subscription `id`.
    ///
    /// Returns `Pending` forever after the subscription has been removed. It does not return `End`,
    /// because a removal is not a clean end. The code that removes the subscription must therefore
    /// notify the writer.
    pub(super) fn poll_take(
        &self,
        cx: &Context<'_>,
        id: SubscriptionId,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> Poll<NextBatch> {
        let mut state = self.lock();
        if let Some(taken) = state.take_from_history(id, limit, frames) {
            // A subscription that has joined the live queue has room.
            let wakers = std::mem::take(&mut state.senders);
            drop(state);
            wakers.into_values().for_each(Waker::wake);
            return Poll::Ready(taken);
        }
        let closed = state.closed;
        let Some((send_queue, cursor, undelivered)) = state.parts(id) else {
            return Poll::Pending;
        };
        let messages = send_queue.take(cursor, limit, frames, undelivered);
        if messages > 0 {
            send_queue.release(undelivered);
            let wakers = std::mem::take(&mut state.senders);
            drop(state);
            wakers.into_values().for_each(Waker::wake);
            return Poll::Ready(NextBatch::Segments(messages));
        }
        if closed || cursor.until.is_some() {
            return Poll::Ready(NextBatch::End);
        }
        send_queue.idle.insert(id, cx.waker().clone());
        Poll::Pending
    }

    /// Polls for the next encoded undelivered message. Returns `None` if no more can follow.
    pub(super) fn poll_undelivered(&self, cx: &Context<'_>) -> Poll<Option<Bytes>> {
        let mut state = self.lock();
        let is_over = state.closed && state.cursors.is_empty();
        let Some(undelivered) = &mut state.undelivered else {
            return Poll::Ready(None);
        };
        let taken = undelivered.poll_take(cx, is_over);
        if matches!(taken, Poll::Ready(Some(_))) {
            let wakers = std::mem::take(&mut state.senders);
            drop(state);
            wakers.into_values().for_each(Waker::wake);
        }
        taken
    }

    /// Stops collecting undelivered messages.
    pub(super) fn disable_undelivered(&self) {
        let mut state = self.lock();
        state.undelivered = None;
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Sets whether the queue accepts messages.
    pub(super) fn set_online(&self, online: bool) {
        let mut state = self.lock();
        if state.online == online {
            return;
        }
        state.online = online;
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Stops accepting messages. Writers can still take the queued ones.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        let senders = std::mem::take(&mut state.senders);
        let writers = state.all_idle_wakers();
        if let Some(undelivered) = &mut state.undelivered {
            undelivered.wake();
        }
        drop(state);
        senders.into_values().chain(writers).for_each(Waker::wake);
    }
}

impl FanoutState {
    /// Returns whether only the unfiltered send queue is in use, which is the common case and the
    /// fast path.
    fn has_one_send_queue(&self) -> bool {
        self.selected.is_empty() && self.undelivered.is_none()
    }

    fn subscribe(&mut self, id: SubscriptionId, criteria: Option<Arc<Criteria>>) -> u64 {
        if let Some(criteria) = &criteria {
            self.fields.add(criteria);
        }
        let selected = criteria.map(|it| self.selected.insert(it, self.segment_len));
        let send_queue = selected.and_then(|number| self.selected.get_mut(number));
        let cursor = Cursor {
            selected,
            first: self.next,
            segment: send_queue.unwrap_or(&mut self.all).subscribe(self.next),
            until: None,
            is_best_effort: self.best_effort.contains(&id),
        };
        self.cursors.insert(id, cursor);
        self.next
    }

    /// Removes the cursor of a subscription that has left its send queue, and returns its criteria.
    fn forget(&mut self, id: SubscriptionId) -> Option<Arc<Criteria>> {
        let number = self.cursors.remove(&id)?.selected?;
        let criteria = self.selected.criteria(number);
        self.selected.remove_if_unused(number);
        criteria
    }

    /// Returns the send queue and the cursor of a subscription.
    fn parts(
        &mut self,
        id: SubscriptionId,
    ) -> Option<(&mut SendQueue, &mut Cursor, &mut Option<Undelivered>)> {
        let cursor = self.cursors.get_mut(&id)?;
        let send_queue = match cursor.selected {
            None => &mut self.all,
            Some(number) => self.selected.get_mut(number)?,
        };
        Some((send_queue, cursor, &mut self.undelivered))
    }

    /// Appends a message to each send queue that needs it. The message consumes a sequence number
    /// even if there is no such queue.
    fn send<D: Datum>(
        &mut self,
        message: &D,
        wall: impl Fn() -> WallTime,
    ) -> Result<(), PushError> {
        let sequence = self.next;
        if self.has_one_send_queue() {
            if self.all.needs_messages() {
                match zero_copy_bytes(message) {
                    Some(encoded) => self.all.append_zero_copy(sequence, wall, encoded)?,
                    None => self.all.append(sequence, wall, |out| {
                        self.encoder.encode(message, out).map_err(PushError::Encode)
                    })?,
                }
            }
        } else {
            self.send_selected(message, wall)?;
        }
        self.next += 1;
        Ok(())
    }

    fn send_selected<D: Datum>(
        &mut self,
        message: &D,
        wall: impl Fn() -> WallTime,
    ) -> Result<(), PushError> {
        let sequence = self.next;
        if self.fields.observe(message) {
            self.field_watcher.take().into_iter().for_each(Waker::wake);
        }
        let count = usize::from(self.all.needs_messages()) + self.selected.select(message);
        if count == 0 && self.undelivered.is_none() {
            return Ok(());
        }
        let at = wall();
        let mut append = |append: &dyn Fn(&mut SendQueue) -> Result<(), PushError>| {
            self.selected.append(append)?;
            if self.all.needs_messages() {
                append(&mut self.all)
            } else {
                Ok(())
            }
        };
        if let (Some(encoded), None) = (zero_copy_bytes(message), &self.undelivered) {
            return append(&|queue| queue.append_zero_copy(sequence, || at, encoded.clone()));
        }
        // Encode into a separate buffer, so that a faulty encoder cannot damage a send queue.
        if self.scratch.capacity() > SCRATCH_LEN_MAX {
            self.scratch = BytesMut::new();
        }
        self.scratch.clear();
        self.encoder
            .encode(message, &mut self.scratch)
            .map_err(PushError::Encode)?;
        let encoded = &self.scratch[..];
        let len = encoded.len();
        if len > DATUM_LEN_MAX {
            return Err(DatumTooLarge { len }.into());
        }
        append(&|queue| {
            queue.append(
                sequence,
                || at,
                |out| {
                    out.extend_from_slice(encoded);
                    Ok(())
                },
            )
        })?;
        if let Some(undelivered) = &mut self.undelivered {
            undelivered.sent(sequence, count, encoded);
        }
        Ok(())
    }

    /// Takes the wakers of the idle writers whose send queues received the current message.
    fn idle_wakers(&mut self) -> Vec<Waker> {
        if self.has_one_send_queue() && self.all.idle.is_empty() {
            return Vec::new();
        }
        let all = self.all.needs_messages();
        let all = all.then(|| std::mem::take(&mut self.all.idle));
        let idle = self.selected.take_idle().chain(all);
        idle.flat_map(BTreeMap::into_values).collect()
    }

    fn all_idle_wakers(&mut self) -> Vec<Waker> {
        self.selected.select_all();
        let all = std::mem::take(&mut self.all.idle);
        let idle = self.selected.take_idle().chain([all]);
        idle.flat_map(BTreeMap::into_values).collect()
    }
}

fn zero_copy_bytes<D: Datum>(message: &D) -> Option<Bytes> {
    let encoded = message.encoded()?;
    (encoded.len() >= ZERO_COPY_LEN_MIN).then(|| encoded.clone())
}
