//! The counter model.

use crate::linearizability::Model;

/// A model of a counter that starts at zero. Additions wrap on overflow.
///
/// See [`Checker`](crate::linearizability::Checker) for an example.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counter;

/// An operation on a [`Counter`].
///
/// The output is the value before the operation, or `None` if the interface under test does not
/// report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CounterOp {
    /// Adds a number.
    Add(i64),
    /// Reads the value.
    Get,
}

impl Model for Counter {
    type Op = CounterOp;
    type Output = Option<i64>;
    type State = i64;
    type Key = ();

    fn key(&self, _: &CounterOp) {}

    fn initial(&self, (): &()) -> i64 {
        0
    }

    fn step(&self, state: &i64, op: &CounterOp, output: Option<&Option<i64>>) -> Option<i64> {
        if let Some(Some(before)) = output
            && before != state
        {
            return None;
        }
        Some(match op {
            CounterOp::Add(number) => state.wrapping_add(*number),
            CounterOp::Get => *state,
        })
    }

    fn is_read(&self, op: &CounterOp, _: Option<&Option<i64>>) -> bool {
        matches!(op, CounterOp::Get | CounterOp::Add(0))
    }
}
