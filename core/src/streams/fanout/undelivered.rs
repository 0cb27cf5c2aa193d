//! Collects the messages that no subscription has taken, for the application's undelivered sink.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

#[derive(Default)]
pub(super) struct Undelivered {
    /// For each message that no subscription has taken yet, the number of send queues that contain
    /// it. The key is the message's sequence number.
    waiting: BTreeMap<u64, usize>,
    /// The encoded messages that no subscription will take.
    queue: VecDeque<Bytes>,
    bytes: usize,
    waker: Option<Waker>,
}

impl Undelivered {
    pub(super) fn len(&self) -> u64 {
        self.queue.len() as u64
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that a message was appended to `send_queues` send queues.
    pub(super) fn sent(&mut self, sequence: u64, send_queues: usize, encoded: &[u8]) {
        if send_queues == 0 {
            self.push(Bytes::copy_from_slice(encoded));
        } else {
            self.waiting.insert(sequence, send_queues);
        }
    }

    /// Records that a subscription has taken a message.
    pub(super) fn delivered(&mut self, sequence: u64) {
        self.waiting.remove(&sequence);
    }

    /// Records that a send queue has released a message that none of its subscriptions took.
    pub(super) fn dropped(&mut self, sequence: u64, encoded: Bytes) {
        let Some(send_queues) = self.waiting.get_mut(&sequence) else {
            return;
        };
        *send_queues -= 1;
        if *send_queues == 0 {
            self.waiting.remove(&sequence);
            self.push(encoded);
        }
    }

    fn push(&mut self, encoded: Bytes) {
        self.bytes += encoded.len();
        self.queue.push_back(encoded);
        self.wake();
    }

    /// Wakes the task that forwards undelivered messages.
    pub(super) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Polls for the next message. Returns `None` if the queue is empty and `is_over` is set.
    pub(super) fn poll_take(&mut self, cx: &Context<'_>, is_over: bool) -> Poll<Option<Bytes>> {
        if let Some(encoded) = self.queue.pop_front() {
            self.bytes -= encoded.len();
            return Poll::Ready(Some(encoded));
        }
        if is_over {
            return Poll::Ready(None);
        }
        self.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}
