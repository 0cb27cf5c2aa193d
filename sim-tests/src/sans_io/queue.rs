//! The event queue.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use smalti_sim::time::SimTime;

/// A priority queue ordered by time and then by insertion.
///
/// The heap contains only small keys. The items are stored in reusable slots and never move.
pub(super) struct EventQueue<T> {
    heap: BinaryHeap<Reverse<(SimTime, u64, u32)>>,
    slots: Vec<Option<T>>,
    free: Vec<u32>,
    sequence: u64,
}

impl<T> EventQueue<T> {
    pub(super) const fn new() -> Self {
        Self {
            heap: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            sequence: 0,
        }
    }

    pub(super) fn push(&mut self, at: SimTime, item: T) {
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = Some(item);
                slot
            }
            None => {
                self.slots.push(Some(item));
                u32::try_from(self.slots.len() - 1).expect("the queue has fewer than 2^32 events")
            }
        };
        self.heap.push(Reverse((at, self.sequence, slot)));
        self.sequence += 1;
    }

    pub(super) fn next_time(&self) -> Option<SimTime> {
        self.heap.peek().map(|Reverse((at, _, _))| *at)
    }

    pub(super) fn pop(&mut self) -> Option<(SimTime, T)> {
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        let item = self.slots[slot as usize]
            .take()
            .expect("every entry of the heap has its item");
        Some((at, item))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_with_equal_times_are_fifo() {
        let mut queue = EventQueue::new();
        for (time, item) in [(5, 'c'), (1, 'a'), (5, 'd'), (1, 'b'), (5, 'e')] {
            queue.push(SimTime::from_nanos(time), item);
        }
        assert_eq!(queue.next_time(), Some(SimTime::from_nanos(1)));
        let order: String = std::iter::from_fn(|| queue.pop().map(|(_, item)| item)).collect();
        assert_eq!(order, "abcde");
        assert_eq!(queue.slots.len(), 5);
        queue.push(SimTime::ZERO, 'f');
        assert_eq!(queue.slots.len(), 5);
    }
}
