//! The FIFO queue model.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::marker::PhantomData;

use crate::linearizability::Model;

/// A model of an unbounded FIFO queue that starts empty.
///
/// # Examples
///
/// ```
/// use smalti_sim::linearizability::{Model, Queue, QueueOp, QueueOutput};
///
/// // Popping the second item first violates FIFO order.
/// let output = QueueOutput::Popped(Some('b'));
/// assert_eq!(Queue::new().step(&['a', 'b'].into(), &QueueOp::Pop, Some(&output)), None);
/// ```
#[derive(Clone, Debug)]
pub struct Queue<V> {
    items: PhantomData<fn(&V)>,
}

impl<V> Queue<V> {
    /// Creates a model of an empty queue.
    #[must_use]
    pub const fn new() -> Self {
        Self { items: PhantomData }
    }
}

impl<V> Default for Queue<V> {
    fn default() -> Self {
        Self::new()
    }
}

/// An operation on a [`Queue`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueueOp<V> {
    /// Adds an item at the end. Returns [`QueueOutput::Done`].
    Push(V),
    /// Removes the first item. Returns [`QueueOutput::Popped`].
    Pop,
}

/// The output of a [`QueueOp`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueOutput<V> {
    /// The item was added.
    Done,
    /// The removed item, or `None` if the queue was empty.
    Popped(Option<V>),
}

impl<V: Clone + Ord + Debug> Model for Queue<V> {
    type Op = QueueOp<V>;
    type Output = QueueOutput<V>;
    type State = VecDeque<V>;
    type Key = ();

    fn key(&self, _: &QueueOp<V>) {}

    fn initial(&self, (): &()) -> VecDeque<V> {
        VecDeque::new()
    }

    fn step(
        &self,
        state: &VecDeque<V>,
        op: &QueueOp<V>,
        output: Option<&QueueOutput<V>>,
    ) -> Option<VecDeque<V>> {
        let mut next = state.clone();
        let expected = match op {
            QueueOp::Push(item) => {
                next.push_back(item.clone());
                QueueOutput::Done
            }
            QueueOp::Pop => QueueOutput::Popped(next.pop_front()),
        };
        output
            .is_none_or(|output| *output == expected)
            .then_some(next)
    }

    fn is_read(&self, op: &QueueOp<V>, output: Option<&QueueOutput<V>>) -> bool {
        *op == QueueOp::Pop && output == Some(&QueueOutput::Popped(None))
    }
}
