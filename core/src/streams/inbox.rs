//! The receive queue of a consumer, which holds the segments of all producers in order of arrival.
//!
//! While the queue is full, reader tasks wait in FIFO order, and the connection's flow control
//! applies backpressure to the producers. Messages are decoded when the application receives them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_messaging::streams::ProducerPosition;
use smalti_messaging::streams::capacity::{BYTES_MAX, Capacity, fits_inbox};
use smalti_messaging::streams::consumer::{AttemptId, Span};
use smalti_messaging::streams::history::Position;
use smalti_messaging::streams::segment::Segment;

use super::subscription::Subscription;

/// The memory overhead in bytes of a segment, including an empty one.
const DELIVERY_COST: usize = 256;

/// A segment and the subscription that it arrived on.
pub(super) struct Delivery {
    pub(super) segment: Segment,
    pub(super) from: Arc<Subscription>,
}

impl Delivery {
    /// Returns the approximate memory use in bytes.
    fn cost(&self) -> usize {
        self.segment.len() + DELIVERY_COST
    }

    /// Returns the producer and the position of the next message.
    pub(super) fn position(&self) -> Option<(PeerId, ProducerPosition)> {
        let instance = *self.from.instance.get()?;
        let next = self.segment.next_sequence();
        Some((self.from.position_key, ProducerPosition { instance, next }))
    }
}

pub(super) struct ConsumerInbox {
    state: Mutex<ConsumerInboxState>,
    /// The limit at which readers wait. An empty queue always accepts a segment.
    capacity: Capacity,
    /// The number of messages that the application has read.
    read: AtomicU64,
}

#[derive(Default)]
struct ConsumerInboxState {
    deliveries: VecDeque<Delivery>,
    messages: u64,
    bytes: usize,
    application: Option<Waker>,
    /// The range of messages that each active subscription has enqueued.
    spans: BTreeMap<AttemptId, Span>,
    /// The subscriptions that wait only at [`BYTES_MAX`].
    draining: BTreeSet<AttemptId>,
    /// The readers that are waiting for capacity, in FIFO order. Without this order, a busy
    /// producer could starve the other producers, which would then disconnect the consumer as too
    /// slow.
    readers: VecDeque<(AttemptId, Waker)>,
    closed: bool,
}

impl ConsumerInboxState {
    const fn has_room(&self, capacity: Capacity) -> bool {
        !capacity.is_reached(self.messages, self.bytes)
    }

    /// Adds a reader to the waiting list, or updates its waker if it is already waiting.
    fn wait(&mut self, attempt: AttemptId, cx: &Context<'_>) {
        match self.readers.iter_mut().find(|(of, _)| *of == attempt) {
            Some((_, waker)) => waker.clone_from(cx.waker()),
            None => self.readers.push_back((attempt, cx.waker().clone())),
        }
    }

    /// Returns whether no other reader is waiting ahead of `attempt`.
    fn is_turn_of(&self, attempt: AttemptId) -> bool {
        self.readers
            .front()
            .is_none_or(|(first, _)| *first == attempt)
    }

    /// Removes `attempt` from the waiting list.
    fn leave(&mut self, attempt: AttemptId) -> Option<Waker> {
        let position = self.readers.iter().position(|(of, _)| *of == attempt)?;
        self.readers.remove(position).map(|(_, waker)| waker)
    }

    /// Returns the reader to wake after a change. No other reader is woken until that reader has
    /// pushed its segment or left the waiting list.
    fn next_reader(&self, capacity: Capacity) -> Option<Waker> {
        let (_, waker) = self.readers.front()?;
        self.has_room(capacity).then(|| waker.clone())
    }
}

impl ConsumerInbox {
    pub(super) fn new(capacity: impl Into<Capacity>) -> Self {
        Self {
            state: Mutex::default(),
            capacity: capacity.into(),
            read: AtomicU64::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ConsumerInboxState> {
        self.state.lock().ignore_poison()
    }

    /// Returns the position of the first queued segment.
    pub(super) fn first_position(&self) -> Option<(PeerId, ProducerPosition)> {
        self.lock().deliveries.front()?.position()
    }

    /// Moves `position` over the leading segments without messages, such as those that a filter
    /// has skipped.
    pub(super) fn skip_empty(&self, position: &mut Position) {
        let state = self.lock();
        let empty = state
            .deliveries
            .iter()
            .take_while(|it| it.segment.left() == 0);
        for (producer, next) in empty.filter_map(Delivery::position) {
            position.set(producer, next);
        }
    }

    /// Returns the approximate size of the queued segments in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    /// Records that the application has read `messages` messages of the subscription `from`.
    #[inline]
    pub(super) fn count_read(&self, messages: u64) {
        // Only the application writes the counter, so an atomic addition would be wasted.
        let read = self.read.load(Ordering::Relaxed) + messages;
        self.read.store(read, Ordering::Relaxed);
    }

    /// Returns the number of messages that the application has read.
    pub(super) fn total_read(&self) -> u64 {
        self.read.load(Ordering::Relaxed)
    }

    /// Registers a subscription, so that it can push segments.
    pub(super) fn begin(&self, attempt: AttemptId, accepted: ProducerPosition) {
        let next = accepted.next;
        let span = Span { accepted, next };
        self.lock().spans.insert(attempt, span);
    }

    /// Lets a subscription exceed the capacity, up to [`BYTES_MAX`].
    pub(super) fn drain(&self, attempt: AttemptId) {
        let mut state = self.lock();
        state.draining.insert(attempt);
        let reader = state.readers.iter().find(|(of, _)| *of == attempt);
        let waker = reader.map(|(_, waker)| waker.clone());
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Unregisters a subscription. Returns the range that it has enqueued, or `None` if it never
    /// started.
    pub(super) fn end(&self, attempt: AttemptId) -> Option<Span> {
        let mut state = self.lock();
        let left = state.leave(attempt);
        let span = state.spans.remove(&attempt);
        state.draining.remove(&attempt);
        // The removed reader may have been first in line.
        let next = state.next_reader(self.capacity);
        drop(state);
        drop(left);
        next.into_iter().for_each(Waker::wake);
        span
    }

    /// Enqueues `delivery` once there is capacity. The delivery is dropped if its subscription has
    /// ended.
    pub(super) fn poll_push(
        &self,
        cx: &Context<'_>,
        attempt: AttemptId,
        delivery: &mut Option<Delivery>,
    ) -> Poll<()> {
        let mut state = self.lock();
        if state.closed || !state.spans.contains_key(&attempt) {
            *delivery = None;
            return Poll::Ready(());
        }
        let cost = delivery.as_ref().map_or(0, Delivery::cost);
        let fits = state.has_room(self.capacity) && fits_inbox(state.messages, state.bytes, cost);
        let may_push = (state.is_turn_of(attempt) && fits)
            || (state.draining.contains(&attempt) && state.bytes < BYTES_MAX);
        if !may_push {
            state.wait(attempt, cx);
            return Poll::Pending;
        }
        let Some(delivery) = delivery.take() else {
            return Poll::Ready(());
        };
        let messages = u64::from(delivery.segment.left());
        if let Some(span) = state.spans.get_mut(&attempt) {
            span.next = delivery.segment.end();
        }
        state.messages += messages;
        state.bytes += delivery.cost();
        state.deliveries.push_back(delivery);
        let application = state.application.take();
        let served = state.leave(attempt);
        let next = state.next_reader(self.capacity);
        drop(state);
        drop(served);
        application.into_iter().chain(next).for_each(Waker::wake);
        Poll::Ready(())
    }

    /// Polls for the oldest segment. Returns `None` if the inbox is closed and empty.
    pub(super) fn poll_take(&self, cx: &Context<'_>) -> Poll<Option<Delivery>> {
        let mut state = self.lock();
        let Some(delivery) = state.deliveries.pop_front() else {
            if state.closed {
                return Poll::Ready(None);
            }
            state.application = Some(cx.waker().clone());
            return Poll::Pending;
        };
        state.messages -= u64::from(delivery.segment.left());
        state.bytes -= delivery.cost();
        let next = state.next_reader(self.capacity);
        drop(state);
        next.into_iter().for_each(Waker::wake);
        Poll::Ready(Some(delivery))
    }

    /// Stops accepting segments. The queued segments can still be taken.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        let readers = std::mem::take(&mut state.readers);
        let application = state.application.take();
        drop(state);
        let readers = readers.into_iter().map(|(_, waker)| waker);
        readers.chain(application).for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use smalti_base::time::WallTime;
    use smalti_base::wire::FRAME_HEADER_LEN;
    use smalti_messaging::streams::ProducerInstance;
    use smalti_messaging::streams::segment::{DatumTooLarge, SegmentWriter};

    use super::*;
    use crate::streams::wakes::counting_waker;

    const ATTEMPT: AttemptId = AttemptId(0);

    fn accepted(first: u64) -> ProducerPosition {
        let instance = ProducerInstance::from_bytes([0; 32]);
        ProducerPosition {
            instance,
            next: first,
        }
    }

    fn delivery(first: u64, messages: usize) -> Option<Delivery> {
        let mut out = BytesMut::new();
        let mut writer = SegmentWriter::begin(&mut out, first, WallTime::default());
        for _ in 0..messages {
            writer.push::<DatumTooLarge>(&mut out, |_| Ok(())).unwrap();
        }
        writer.seal(&mut out);
        let segment = Segment::parse(out.freeze().split_off(FRAME_HEADER_LEN)).unwrap();
        let from = Arc::new(Subscription::new(
            ATTEMPT,
            PeerId::from_bytes([0; 32]),
            Arc::default(),
        ));
        Some(Delivery { segment, from })
    }

    fn push(inbox: &ConsumerInbox, mut delivery: Option<Delivery>) -> bool {
        let cx = Context::from_waker(Waker::noop());
        inbox.poll_push(&cx, ATTEMPT, &mut delivery).is_ready()
    }

    /// Tries to push one message for `attempt`, and returns whether that succeeded.
    fn push_as(inbox: &ConsumerInbox, attempt: AttemptId, waker: &Waker) -> bool {
        let mut delivery = delivery(0, 1);
        inbox
            .poll_push(&Context::from_waker(waker), attempt, &mut delivery)
            .is_ready()
    }

    fn take(inbox: &ConsumerInbox) -> Option<u64> {
        match inbox.poll_take(&Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(delivery)) => Some(delivery.segment.next_sequence()),
            Poll::Ready(None) | Poll::Pending => None,
        }
    }

    #[test]
    fn readers_wait_while_the_inbox_is_full() {
        let inbox = ConsumerInbox::new(10);
        inbox.begin(ATTEMPT, accepted(0));
        assert!(push(&inbox, delivery(0, 6)));
        assert!(push(&inbox, delivery(6, 6)));
        assert!(!push(&inbox, delivery(12, 6)));
        assert_eq!(take(&inbox), Some(0));
        assert!(push(&inbox, delivery(12, 6)));
        assert_eq!(
            (take(&inbox), take(&inbox), take(&inbox)),
            (Some(6), Some(12), None)
        );
        assert_eq!(inbox.end(ATTEMPT).map(|span| span.next), Some(18));
    }

    #[test]
    fn a_drained_subscription_waits_only_at_the_maximum_size() {
        let inbox = ConsumerInbox::new(1);
        inbox.begin(ATTEMPT, accepted(0));
        assert!(push(&inbox, delivery(0, 1)));
        assert!(!push(&inbox, delivery(1, 1)));
        inbox.drain(ATTEMPT);
        assert!(push(&inbox, delivery(1, 1)));
        inbox.lock().bytes += BYTES_MAX;
        assert!(!push(&inbox, delivery(2, 1)));
    }

    #[test]
    fn readers_are_served_in_fifo_order() {
        let inbox = ConsumerInbox::new(1);
        let [one, other, third] = [0, 1, 2].map(AttemptId);
        (0..3).for_each(|n| inbox.begin(AttemptId(n), accepted(0)));
        let noop = Waker::noop();
        assert!(push_as(&inbox, one, noop));
        assert!(
            ![one, other, third]
                .map(|n| push_as(&inbox, n, noop))
                .contains(&true)
        );
        for turn in [one, other, third, one, other] {
            assert_eq!(take(&inbox), Some(0));
            for attempt in [one, other, third] {
                // A reader cannot jump the queue by being polled before the others, or by being
                // polled again immediately after its push.
                let pushed = push_as(&inbox, attempt, noop);
                assert_eq!(
                    pushed,
                    attempt == turn,
                    "{attempt:?} in the turn of {turn:?}"
                );
                assert!(!pushed || !push_as(&inbox, attempt, noop));
            }
        }
    }

    #[test]
    fn removing_the_first_waiting_reader_wakes_the_next_one() {
        let inbox = ConsumerInbox::new(1);
        (0..3).for_each(|n| inbox.begin(AttemptId(n), accepted(0)));
        assert!(push_as(&inbox, AttemptId(2), Waker::noop()));
        let wakes = [0, 1].map(|n| {
            let (wakes, waker) = counting_waker();
            assert!(!push_as(&inbox, AttemptId(n), &waker));
            wakes
        });
        assert_eq!(take(&inbox), Some(0));
        assert_eq!(wakes[0].count(), 1);
        assert!(inbox.end(AttemptId(0)).is_some());
        assert!(wakes[1].count() > 0);
        assert!(push_as(&inbox, AttemptId(1), Waker::noop()));
    }

    #[test]
    fn segments_of_an_ended_subscription_are_dropped() {
        let inbox = ConsumerInbox::new(10);
        assert_eq!(inbox.end(ATTEMPT), None);
        inbox.begin(ATTEMPT, accepted(3));
        assert!(push(&inbox, delivery(3, 1)));
        assert_eq!(inbox.end(ATTEMPT).map(|span| span.next), Some(4));
        assert!(push(&inbox, delivery(4, 1)));
        assert_eq!((take(&inbox), take(&inbox)), (Some(3), None));
    }

    #[test]
    fn queued_segments_can_be_taken_after_closing() {
        let inbox = ConsumerInbox::new(10);
        inbox.begin(ATTEMPT, accepted(0));
        assert!(push(&inbox, delivery(0, 1)));
        inbox.close();
        assert!(push(&inbox, delivery(1, 1)));
        assert_eq!(take(&inbox), Some(0));
        let cx = Context::from_waker(Waker::noop());
        assert!(matches!(inbox.poll_take(&cx), Poll::Ready(None)));
    }
}
