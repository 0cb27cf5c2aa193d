//! Collects the messages that no subscription has taken, for the application's undelivered sink.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

#[derive(Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Undelivered {
    /// For each message that no subscription has taken yet, the number of send queues that contain
    /// it. The key is the message's sequence number.
    waiting: BTreeMap<u64, usize>,
    /// The encoded messages that no subscription will take.
    queue: VecDeque<Bytes>,
    bytes: usize,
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
    }

    /// Removes and returns the oldest message.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let encoded = self.queue.pop_front()?;
        self.bytes -= encoded.len();
        Some(encoded)
    }
}
