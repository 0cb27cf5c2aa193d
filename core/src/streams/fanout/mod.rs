//! The queue of a producer: each message is encoded once, into a segment that all subscriptions share.
//!
//! Messages go to the end of an open segment. It is sealed, which makes it one `Bytes` that nobody writes to any
//! more, when it is full, or when a writer has nothing else to send: an idle producer's message leaves at
//! once, and a busy one's leave by the segment. A sealed segment stays until every subscription has taken
//! it. The lock is taken once for each message by who sends and once for each batch by each writer.
//!
//! Subscriptions with criteria have send queues of their own, one for all that have the same. A message is encoded once all the
//! same, and its bytes go into each send queue whose criteria choose it. What none chooses is not even encoded.
//!
//! Where the producer keeps what it has sent, who begins in the past reads from there, with no place in the queue. When nothing
//! is left for it, it gets its place at the end of the queue under the same lock: so there is no gap, and nothing comes twice.

mod past;
mod send_queue;
mod undelivered;

#[cfg(test)]
mod history_tests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::vec;

use bytes::{Bytes, BytesMut};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::WallTime;
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::Criteria;
use smalti_messaging::streams::history::{self, Buffer};
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::segment::{DATUM_LEN_MAX, DatumTooLarge};
use tokio::sync::Notify;

pub(super) use self::send_queue::PushError;
use self::send_queue::{Cursor, Incompatible, SendQueue};
use self::undelivered::Undelivered;
use super::capacity::{BYTES_MAX, Capacity, FEW};

/// What a writer takes at a time, in bytes: it stops at the segment that reaches this.
pub(super) const BATCH_LEN: usize = 256 * 1_024;
/// Encodings of this many bytes are not copied where they are at hand: a write of its own for each shorter one would
/// cost more than the copy.
const APART_LEN_MIN: usize = 16 * 1_024;
/// The most room that is kept for encodings that are copied.
const SCRATCH_LEN_MAX: usize = 1_024 * 1_024;

/// What a writer gets.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Taken {
    /// It was given segments that hold so many messages.
    Segments(u64),
    /// It was given segments that were kept, or nothing where nothing is left. They hold all messages of the stream, whatever its criteria.
    Kept {
        /// The message that was due. Those up to the first that it was given are not kept any more.
        from: u64,
        messages: u64,
        /// The message that comes next, where that will be a new one: it has its place in the queue now.
        live: Option<u64>,
    },
    /// The message that is due is on disk, at this offset.
    Stored(u64),
    /// It has had all that there will ever be.
    End,
}

/// Whether a message can be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Free,
    Full,
    Offline,
    Closed,
}

pub(super) struct Fanout {
    state: Mutex<State>,
    capacity: Capacity,
    /// Told when the queue becomes full, once until [`Fanout::examine`] finds that it is not.
    pub(super) full: Notify,
}

struct State {
    /// Of those who want all.
    all: SendQueue,
    /// Of those who have criteria.
    selected: BTreeMap<Arc<Criteria>, SendQueue>,
    segment_len: usize,
    /// The sequence number of the next message.
    next: u64,
    cursors: BTreeMap<SubscriptionId, Cursor>,
    /// Subscriptions that are sent what was kept, and have no place in the queue.
    readers: BTreeMap<SubscriptionId, Reader>,
    /// Where a message is encoded that is copied.
    scratch: BytesMut,
    /// The senders that wait for room, by handle.
    senders: BTreeMap<u64, Waker>,
    undelivered: Option<Undelivered>,
    online: bool,
    /// Somebody who is there, where nobody can read.
    unsuitable: Option<Incompatible>,
    closed: bool,
    full_told: bool,
}

/// A subscription that reads from the history.
struct Reader {
    criteria: Option<Arc<Criteria>>,
    cursor: history::Cursor,
}

impl Fanout {
    /// A queue in segments of about `segment_len` bytes.
    pub(super) fn new(
        capacity: impl Into<Capacity>,
        segment_len: usize,
        keeps_undelivered: bool,
    ) -> Self {
        Self {
            state: Mutex::new(State {
                all: SendQueue::new(false, segment_len),
                selected: BTreeMap::new(),
                segment_len,
                next: 0,
                cursors: BTreeMap::new(),
                readers: BTreeMap::new(),
                scratch: BytesMut::new(),
                senders: BTreeMap::new(),
                undelivered: keeps_undelivered.then(Undelivered::default),
                online: false,
                unsuitable: None,
                closed: false,
                full_told: false,
            }),
            capacity: capacity.into(),
            full: Notify::new(),
        }
    }

    /// The sequence number of the next message.
    pub(super) fn next(&self) -> u64 {
        self.lock().next
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // What a message's encoding left behind when it panicked is cut off before the next is written, or the segment
        // sealed. Every other change is whole.
        self.state.lock().ignore_poison()
    }

    /// Encodes `message` into the queue. `force` takes it although the queue is full, for a `Sink` that has
    /// found room before.
    pub(super) fn push<D: Datum>(
        &self,
        message: &D,
        force: bool,
        wall: impl Fn() -> WallTime,
    ) -> Result<(), PushError> {
        let mut state = self.lock();
        match state.room(self.capacity) {
            Room::Closed => return Err(PushError::Closed),
            Room::Offline if !force => return Err(state.offline().unwrap_or(PushError::Offline)),
            Room::Full if !force => {
                self.tell_full(&mut state);
                return Err(PushError::Full);
            }
            Room::Free | Room::Full | Room::Offline => {}
        }
        state.send(message, wall)?;
        let wakers = state.idle_wakers();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// Encodes all of `messages` into the queue, in order, as there is room for them; `sender` names the handle that waits. Of those that it has
    /// encoded none is left.
    ///
    /// The one that has no encoding is the last that it takes.
    pub(super) fn poll_push_many<D: Datum>(
        &self,
        cx: &Context<'_>,
        sender: u64,
        messages: &mut vec::IntoIter<D>,
        wall: impl Fn() -> WallTime,
    ) -> Poll<Result<(), PushError>> {
        let mut state = self.lock();
        let (mut wakers, mut surely) = (Vec::new(), 0);
        let pushed = loop {
            let Some(message) = messages.as_slice().first() else {
                break Poll::Ready(Ok(()));
            };
            if surely == 0 {
                if state.room(self.capacity) != Room::Free {
                    break Poll::Pending;
                }
                surely = state.fit_surely(self.capacity);
            }
            let sent = state.send(message, &wall);
            drop(messages.next());
            if let Err(error) = sent {
                break Poll::Ready(Err(error));
            }
            surely = match state.all.is_short() {
                true => surely - 1,
                false => 0,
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
        ready!(self.poll_room(cx, sender))?;
        // There is room again.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Says when a message can be sent; `sender` names the handle that waits.
    pub(super) fn poll_room(&self, cx: &Context<'_>, sender: u64) -> Poll<Result<(), PushError>> {
        let mut state = self.lock();
        match state.room(self.capacity) {
            Room::Free => {
                state.senders.remove(&sender);
                return Poll::Ready(Ok(()));
            }
            Room::Closed => return Poll::Ready(Err(PushError::Closed)),
            Room::Full => self.tell_full(&mut state),
            Room::Offline => {
                if let Some(error) = state.offline() {
                    return Poll::Ready(Err(error));
                }
            }
        }
        state.senders.insert(sender, cx.waker().clone());
        Poll::Pending
    }

    /// Completes when all that was sent has been taken by the writers.
    pub(super) fn poll_empty(&self, cx: &Context<'_>, sender: u64) -> Poll<()> {
        let mut state = self.lock();
        if state.is_empty() || state.closed && state.cursors.is_empty() {
            state.senders.remove(&sender);
            return Poll::Ready(());
        }
        state.senders.insert(sender, cx.waker().clone());
        Poll::Pending
    }

    /// Forgets the waker of a handle.
    pub(super) fn forget_sender(&self, sender: u64) {
        self.lock().senders.remove(&sender);
    }

    fn tell_full(&self, state: &mut State) {
        if !std::mem::replace(&mut state.full_told, true) {
            self.full.notify_one();
        }
    }

    /// Adds a subscription; gives the sequence number of the first message that it will get, or that its criteria pass
    /// over.
    pub(super) fn subscribe(&self, id: SubscriptionId, criteria: Option<Criteria>) -> u64 {
        self.lock().subscribe(id, criteria.map(Arc::new))
    }

    /// Lets a subscription end once it has taken what is queued for it now.
    pub(super) fn finish(&self, id: SubscriptionId) {
        let mut state = self.lock();
        let end = state.next + state.all.kept.as_ref().map_or(0, Buffer::base);
        if let Some(reader) = state.readers.get_mut(&id) {
            reader.cursor.finish(end);
        }
        let Some((send_queue, cursor, _)) = state.parts(id) else {
            return;
        };
        send_queue.finish(cursor);
        let waker = send_queue.idle.remove(&id);
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Removes a subscription. What it has not taken it will not get.
    pub(super) fn unsubscribe(&self, id: SubscriptionId) {
        let mut state = self.lock();
        state.readers.remove(&id);
        let Some((send_queue, cursor, undelivered)) = state.parts(id) else {
            return;
        };
        let writer = send_queue.idle.remove(&id);
        send_queue.unsubscribe(cursor, undelivered);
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

    /// Gives what is queued for subscription `id`, a batch of about `limit` bytes at a time. Pending for ever once it
    /// is removed: that is no end, and the caller that removes it tells its writer otherwise.
    pub(super) fn poll_take(
        &self,
        cx: &Context<'_>,
        id: SubscriptionId,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> Poll<Taken> {
        let mut state = self.lock();
        if let Some(taken) = state.take_kept(id, limit, frames) {
            return Poll::Ready(taken);
        }
        let closed = state.closed;
        let Some((send_queue, cursor, undelivered)) = state.parts(id) else {
            return Poll::Pending;
        };
        let messages = send_queue.take(cursor, limit, frames, undelivered);
        if messages > 0 {
            if send_queue.release(undelivered) {
                let wakers = std::mem::take(&mut state.senders);
                drop(state);
                wakers.into_values().for_each(Waker::wake);
            }
            return Poll::Ready(Taken::Segments(messages));
        }
        if closed || cursor.until.is_some() {
            return Poll::Ready(Taken::End);
        }
        send_queue.idle.insert(id, cx.waker().clone());
        Poll::Pending
    }

    /// The encoding of a message that nobody will take; `None` where there will be none any more.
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

    /// Keeps no more of what nobody will take.
    pub(super) fn forget_undelivered(&self) {
        let mut state = self.lock();
        state.undelivered = None;
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Whether the queue is full, and the subscriptions that its oldest message waits for.
    pub(super) fn examine(&self) -> (bool, Vec<SubscriptionId>) {
        let mut state = self.lock();
        if state.room(self.capacity) != Room::Full {
            state.full_told = false;
            return (false, Vec::new());
        }
        // Where it is bytes that fill it, any send queue may hold them.
        let bytes = state.bytes();
        let by_bytes = bytes >= BYTES_MAX;
        let waiting = state.cursors.iter().filter(|(_, cursor)| {
            let send_queue = state.send_queue(cursor.criteria.as_ref());
            send_queue.is_some_and(|send_queue| {
                (by_bytes || self.capacity.is_reached(send_queue.messages(), bytes))
                    && send_queue.waits_for(cursor)
            })
        });
        (true, waiting.map(|(&id, _)| id).collect())
    }

    /// The subscriptions that have a place in the queue.
    pub(super) fn queued(&self) -> Vec<SubscriptionId> {
        self.lock().cursors.keys().copied().collect()
    }

    /// Sets whether messages are taken in although there may be nobody to send them to; and who is there, where nobody is who
    /// can read them.
    pub(super) fn set_online(&self, online: bool, unsuitable: Option<Incompatible>) {
        let mut state = self.lock();
        if state.online == online && state.unsuitable == unsuitable {
            return;
        }
        (state.online, state.unsuitable) = (online, unsuitable);
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Takes in nothing more. What is queued can still be taken.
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

impl State {
    /// Why it is of no use to wait until somebody is there.
    fn offline(&self) -> Option<PushError> {
        self.unsuitable.clone().map(PushError::Unreadable)
    }

    fn room(&self, capacity: Capacity) -> Room {
        if self.closed {
            Room::Closed
        } else if !self.online {
            Room::Offline
        } else if capacity.is_reached(self.longest_send_queue(), self.bytes()) {
            Room::Full
        } else {
            Room::Free
        }
    }

    /// How many messages have room though nobody looks at each, where there is room for one and all of them are short.
    fn fit_surely(&self, capacity: Capacity) -> u64 {
        let is_far = self.has_one_send_queue()
            && capacity.has_room_for_few(self.all.messages(), self.bytes());
        if is_far { FEW } else { 1 }
    }

    /// Whether all who consume want all, as they mostly do: a message then costs no look at other send queues.
    fn has_one_send_queue(&self) -> bool {
        self.selected.is_empty() && self.undelivered.is_none()
    }

    /// The most messages that wait in one send queue, or for who takes those that are not delivered.
    fn longest_send_queue(&self) -> u64 {
        if self.has_one_send_queue() {
            return self.all.messages();
        }
        let undelivered = self.undelivered.as_ref().map_or(0, Undelivered::len);
        let selected = self.selected.values().map(SendQueue::messages);
        selected.fold(self.all.messages().max(undelivered), u64::max)
    }

    fn bytes(&self) -> usize {
        if self.has_one_send_queue() {
            return self.all.bytes();
        }
        let undelivered = self.undelivered.as_ref().map_or(0, Undelivered::bytes);
        let selected = self.selected.values().map(SendQueue::bytes);
        self.all.bytes() + undelivered + selected.sum::<usize>()
    }

    fn is_empty(&self) -> bool {
        self.all.messages() == 0 && self.selected.values().all(|queue| queue.messages() == 0)
    }

    fn send_queue(&self, criteria: Option<&Arc<Criteria>>) -> Option<&SendQueue> {
        match criteria {
            None => Some(&self.all),
            Some(criteria) => self.selected.get(criteria),
        }
    }

    fn subscribe(&mut self, id: SubscriptionId, criteria: Option<Arc<Criteria>>) -> u64 {
        let (next, segment_len) = (self.next, self.segment_len);
        let send_queue = match &criteria {
            None => &mut self.all,
            Some(criteria) => self
                .selected
                .entry(criteria.clone())
                .or_insert_with(|| SendQueue::new(true, segment_len)),
        };
        let cursor = Cursor {
            criteria,
            segment: send_queue.subscribe(next),
            until: None,
        };
        self.cursors.insert(id, cursor);
        next
    }

    /// Forgets a subscription that has left its send queue.
    fn forget(&mut self, id: SubscriptionId) {
        if let Some(Cursor {
            criteria: Some(criteria),
            ..
        }) = self.cursors.remove(&id)
            && self
                .selected
                .get(&criteria)
                .is_some_and(SendQueue::is_unused)
        {
            self.selected.remove(&criteria);
        }
    }

    /// A subscription and its send queue.
    fn parts(
        &mut self,
        id: SubscriptionId,
    ) -> Option<(&mut SendQueue, &mut Cursor, &mut Option<Undelivered>)> {
        let cursor = self.cursors.get_mut(&id)?;
        let send_queue = match &cursor.criteria {
            None => &mut self.all,
            Some(criteria) => self.selected.get_mut(criteria)?,
        };
        Some((send_queue, cursor, &mut self.undelivered))
    }

    /// Puts a message into each send queue that wants it. Sent to nobody, it is missed by whoever comes later.
    fn send<D: Datum>(
        &mut self,
        message: &D,
        wall: impl Fn() -> WallTime,
    ) -> Result<(), PushError> {
        let sequence = self.next;
        if self.has_one_send_queue() {
            self.all.wants = self.all.has_use();
            if self.all.wants {
                match encoded_apart(message) {
                    Some(encoded) => self.all.append_apart(sequence, wall, encoded)?,
                    None => self.all.append(sequence, wall, |out| {
                        message.encode(out).map_err(PushError::Encode)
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
        self.all.wants = self.all.has_use();
        let mut count = usize::from(self.all.wants);
        for (criteria, send_queue) in &mut self.selected {
            send_queue.wants = send_queue.has_use() && message.is_wanted(criteria);
            count += usize::from(send_queue.wants);
        }
        if count == 0 && self.undelivered.is_none() {
            return Ok(());
        }
        let at = wall();
        let send_queues = self.selected.values_mut().chain([&mut self.all]);
        let mut wanting = send_queues.filter(|queue| queue.wants);
        if let (Some(encoded), None) = (encoded_apart(message), &self.undelivered) {
            return wanting
                .try_for_each(|queue| queue.append_apart(sequence, || at, encoded.clone()));
        }
        // Apart from the send queues, so that an encoding that goes wrong harms none.
        if self.scratch.capacity() > SCRATCH_LEN_MAX {
            self.scratch = BytesMut::new();
        }
        self.scratch.clear();
        message
            .encode(&mut self.scratch)
            .map_err(PushError::Encode)?;
        let encoded = &self.scratch[..];
        let len = encoded.len();
        if len > DATUM_LEN_MAX {
            return Err(DatumTooLarge { len }.into());
        }
        wanting.try_for_each(|queue| {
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

    /// The idle writers of send queues that the message which is being sent has gone into.
    fn idle_wakers(&mut self) -> Vec<Waker> {
        if self.has_one_send_queue() && self.all.idle.is_empty() {
            return Vec::new();
        }
        let mut wakers = Vec::new();
        for send_queue in self.selected.values_mut().chain([&mut self.all]) {
            if send_queue.wants && !send_queue.idle.is_empty() {
                wakers.extend(std::mem::take(&mut send_queue.idle).into_values());
            }
        }
        wakers
    }

    fn all_idle_wakers(&mut self) -> Vec<Waker> {
        let send_queues = self.selected.values_mut().chain([&mut self.all]);
        send_queues
            .flat_map(|queue| std::mem::take(&mut queue.idle).into_values())
            .collect()
    }
}

fn encoded_apart<D: Datum>(message: &D) -> Option<Bytes> {
    let encoded = message.encoded()?;
    (encoded.len() >= APART_LEN_MIN).then(|| encoded.clone())
}
