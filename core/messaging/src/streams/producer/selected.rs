//! The send queues of the subscriptions that have criteria.
//!
//! Sending a message visits only the queues that it matches, so that its cost does not depend on
//! the number of queues.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::interface::{PushError, SubscriptionId};
use super::send_queue::SendQueue;
use crate::datum::Datum;
use crate::streams::Criteria;
use crate::streams::capacity::Capacity;
use crate::streams::criteria::CriteriaIndex;

/// The sum of the sizes of several send queues.
#[derive(Clone, Copy, Default)]
pub(super) struct QueueTotals {
    pub(super) bytes: usize,
    /// The number of queues that have reached the message limit.
    pub(super) long_queues: usize,
}

/// One send queue for each distinct set of criteria, identified by its number in the index.
#[cfg_attr(test, derive(Clone))]
pub(super) struct SelectedQueues<W> {
    index: CriteriaIndex<SendQueue<W>>,
    capacity: Capacity,
    segment_len: usize,
    /// The queue that was last borrowed mutably. Only this queue can have changed its size.
    borrowed: Option<usize>,
    /// The totals of all other queues.
    others: QueueTotals,
    /// The queues that receive the current or most recent message.
    matching: Vec<usize>,
}

impl<W> SelectedQueues<W> {
    pub(super) fn new(capacity: Capacity, segment_len: usize) -> Self {
        Self {
            index: CriteriaIndex::default(),
            capacity,
            segment_len,
            borrowed: None,
            others: QueueTotals::default(),
            matching: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    fn size(&self, number: Option<usize>) -> QueueTotals {
        let queue = number.and_then(|number| self.get(number));
        queue.map_or_else(QueueTotals::default, |queue| QueueTotals {
            bytes: queue.bytes(),
            long_queues: self.capacity.is_long(queue.messages()).into(),
        })
    }

    pub(super) fn totals(&self) -> QueueTotals {
        let borrowed = self.size(self.borrowed);
        QueueTotals {
            bytes: self.others.bytes + borrowed.bytes,
            long_queues: self.others.long_queues + borrowed.long_queues,
        }
    }

    pub(super) fn get(&self, number: usize) -> Option<&SendQueue<W>> {
        Some(self.index.get(number)?.1)
    }

    pub(super) const fn index(&self) -> &CriteriaIndex<SendQueue<W>> {
        &self.index
    }

    pub(super) fn get_mut(&mut self, number: usize) -> Option<&mut SendQueue<W>> {
        if self.borrowed != Some(number) {
            let totals = self.totals();
            let borrowed = self.size(Some(number));
            self.borrowed = Some(number);
            self.others = QueueTotals {
                bytes: totals.bytes - borrowed.bytes,
                long_queues: totals.long_queues - borrowed.long_queues,
            };
        }
        self.index.get_mut(number)
    }

    /// Adds a user to the queue for `criteria`, which is created if necessary. Returns its number.
    pub(super) fn acquire(&mut self, criteria: &Criteria) -> usize {
        let create = || SendQueue::new(true, self.segment_len);
        let number = self.index.insert(Arc::new(criteria.clone()), create);
        if let Some(queue) = self.get_mut(number) {
            queue.users += 1;
        }
        number
    }

    /// Removes a user from a queue, and removes the queue with its last user.
    pub(super) fn release(&mut self, number: usize) {
        let Some(queue) = self.get_mut(number) else {
            return;
        };
        queue.users -= 1;
        if queue.users == 0 {
            self.index.remove(number);
            self.matching.clear();
        }
    }

    /// Selects the queues that need `message`, and returns their number.
    pub(super) fn select(&mut self, message: &impl Datum) -> usize {
        let index = &self.index;
        index.select(message, &mut self.matching);
        self.matching
            .retain(|number| index.get(*number).is_some_and(|it| it.1.needs_messages()));
        self.matching.len()
    }

    /// Calls `append` for each queue that [`select`](Self::select) has selected.
    pub(super) fn append(
        &mut self,
        mut append: impl FnMut(&mut SendQueue<W>) -> Result<(), PushError>,
    ) -> Result<(), PushError> {
        (0..self.matching.len())
            .try_for_each(|n| self.get_mut(self.matching[n]).map_or(Ok(()), &mut append))
    }

    /// Takes the idle writers of the selected queues.
    pub(super) fn take_idle(&mut self) -> impl Iterator<Item = BTreeMap<SubscriptionId, W>> {
        let index = &mut self.index;
        let matching = self.matching.iter();
        matching.filter_map(move |number| Some(std::mem::take(&mut index.get_mut(*number)?.idle)))
    }

    /// Selects all queues.
    pub(super) fn select_all(&mut self) {
        self.matching = self.index.iter().map(|(_, number)| number).collect();
    }
}
