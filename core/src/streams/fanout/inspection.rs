//! Inspects the queue for slow consumers, and for criteria on fields that the messages lack.

use std::task::{Context, Poll, Waker};

use smalti_messaging::streams::producer::SubscriptionId;

use super::super::capacity::BYTES_MAX;
use super::send_queue::Cursor;
use super::{Fanout, QueueStatus};

impl Fanout {
    /// Returns each live subscription and whether it blocks the queue, or `None` if no message is
    /// waiting for capacity.
    pub(in super::super) fn examine(&self) -> Option<Vec<(SubscriptionId, bool)>> {
        let mut state = self.lock();
        if state.room(self.capacity) != QueueStatus::Full || state.refused != Some(state.next) {
            state.full_notified = false;
            return None;
        }
        let bytes = state.bytes();
        let is_blocking = |cursor: &Cursor| {
            let Some(send_queue) = state.send_queue(cursor.selected) else {
                return false;
            };
            // The byte limit applies to all send queues together. If it is reached, any send queue
            // may be responsible, even one that is below the message limit.
            let messages = send_queue.messages();
            let is_long = self.capacity.is_long(messages + messages / 3) || bytes >= BYTES_MAX;
            // Equally slow consumers take turns at being last, because each takes a quarter of the
            // default queue at a time. The last quarter therefore counts as blocking.
            is_long && 4 * send_queue.backlog(cursor) > 3 * messages
        };
        // A best-effort subscription neither blocks the queue nor starves.
        let cursors = state.cursors.iter().filter(|(_, it)| !it.is_best_effort);
        Some(cursors.map(|(id, it)| (*id, is_blocking(it))).collect())
    }

    /// Lets the send queue of a subscription accept up to `messages` messages beyond its capacity.
    pub(in super::super) fn extend(&self, id: SubscriptionId, messages: u64) {
        let mut state = self.lock();
        if let Some((send_queue, ..)) = state.parts(id) {
            let max = self
                .capacity
                .extension_max(send_queue.messages(), send_queue.bytes());
            send_queue.extension = messages.min(max);
        }
        let wakers = std::mem::take(&mut state.senders);
        drop(state);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Polls for the fields that some criteria compare and all messages have lacked so far.
    pub(in super::super) fn poll_lacking_fields(&self, cx: &Context<'_>) -> Poll<Vec<String>> {
        let mut state = self.lock();
        let lacking = state.fields.lacking();
        if lacking.is_empty() {
            state.field_watcher = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(lacking)
    }

    /// Stops checking a field, and returns whether no message has had it.
    pub(in super::super) fn finish_field_check(&self, name: &str) -> bool {
        self.lock().fields.remove(name)
    }
}
