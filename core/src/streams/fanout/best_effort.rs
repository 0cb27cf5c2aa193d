//! Subscriptions for which the producer never waits.
//!
//! A best-effort subscription has an ordinary cursor. If the queue is full, the subscription skips
//! the segments that no other subscription needs, and its consumer reports the gap.

use std::collections::BTreeMap;

use smalti_messaging::streams::producer::SubscriptionId;

use super::super::capacity::{BYTES_MAX, Capacity};
use super::send_queue::SendQueue;
use super::{Fanout, FanoutState};

impl Fanout {
    /// Marks a subscription as best effort, before it is added.
    pub(in super::super) fn mark_best_effort(&self, id: SubscriptionId) {
        self.lock().best_effort.insert(id);
    }
}

impl FanoutState {
    /// Releases the oldest segments of each send queue, as long as only best-effort subscriptions
    /// have yet to take them.
    ///
    /// A queue is spared if that would not make room. Its writer may not have had a turn yet.
    pub(super) fn shed_best_effort(&mut self, capacity: Capacity) {
        if self.best_effort.is_empty() {
            return;
        }
        let mut by_queue = BTreeMap::<_, Vec<_>>::new();
        for id in &self.best_effort {
            if let Some(cursor) = self.cursors.remove(id) {
                let cursors = by_queue.entry(cursor.selected).or_default();
                cursors.push((*id, cursor));
            }
        }
        // Below half of the shared limit, the other consumers can always make room.
        let queues = by_queue.keys().filter_map(|it| self.send_queue(*it));
        let is_large = queues.map(SendQueue::bytes).sum::<usize>() >= BYTES_MAX / 2;
        let mut others = self
            .cursors
            .values()
            .filter(|it| !by_queue.contains_key(&it.selected));
        let is_blocked = others.any(|cursor| {
            let send_queue = self.send_queue(cursor.selected);
            send_queue.is_some_and(|it| capacity.is_reached(it.load(), it.bytes()))
        });
        let is_cause =
            |it: &SendQueue| !is_blocked && (is_large || capacity.is_long(it.messages()));
        for (selected, mut cursors) in by_queue {
            let send_queue = match selected {
                None => Some(&mut self.all),
                Some(number) => self.selected.get_mut(number),
            };
            if let Some(send_queue) = send_queue.filter(|it| is_cause(it)) {
                send_queue.shed(&mut cursors, &mut self.undelivered);
            }
            self.cursors.extend(cursors);
        }
    }
}
