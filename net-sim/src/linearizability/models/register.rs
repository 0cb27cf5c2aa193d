//! The register model.

use std::fmt::Debug;

use crate::linearizability::Model;

/// A model of a single value that supports read, write and compare-and-swap.
///
/// Use an `Option` as the value type for a register that may be empty. See the [module
/// documentation](crate::linearizability) for an example.
#[derive(Clone, Debug)]
pub struct Register<V> {
    initial: V,
}

impl<V> Register<V> {
    /// Creates a model of a register with the value `initial`.
    #[must_use]
    pub const fn new(initial: V) -> Self {
        Self { initial }
    }
}

/// An operation on a [`Register`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegisterOp<V> {
    /// Reads the value. Returns [`RegisterOutput::Value`].
    Read,
    /// Writes a value. Returns [`RegisterOutput::Done`].
    Write(V),
    /// Writes the second value if the register holds the first. Returns
    /// [`RegisterOutput::Swapped`].
    CompareAndSwap(V, V),
}

/// The output of a [`RegisterOp`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOutput<V> {
    /// The value that was read.
    Value(V),
    /// The value was written.
    Done,
    /// Whether the register held the expected value and was therefore updated.
    Swapped(bool),
}

impl<V: Clone + Ord + Debug> Model for Register<V> {
    type Op = RegisterOp<V>;
    type Output = RegisterOutput<V>;
    type State = V;
    type Key = ();

    fn key(&self, _: &RegisterOp<V>) {}

    fn initial(&self, (): &()) -> V {
        self.initial.clone()
    }

    fn step(&self, state: &V, op: &RegisterOp<V>, output: Option<&RegisterOutput<V>>) -> Option<V> {
        let (next, is_valid) = match op {
            RegisterOp::Read => {
                let is_valid = match output {
                    None => true,
                    Some(RegisterOutput::Value(value)) => value == state,
                    Some(RegisterOutput::Done | RegisterOutput::Swapped(_)) => false,
                };
                (state, is_valid)
            }
            RegisterOp::Write(value) => (
                value,
                output.is_none_or(|output| *output == RegisterOutput::Done),
            ),
            RegisterOp::CompareAndSwap(expected, value) => {
                let swaps = state == expected;
                let is_valid =
                    output.is_none_or(|output| *output == RegisterOutput::Swapped(swaps));
                (if swaps { value } else { state }, is_valid)
            }
        };
        is_valid.then(|| next.clone())
    }

    fn is_read(&self, op: &RegisterOp<V>, output: Option<&RegisterOutput<V>>) -> bool {
        match op {
            RegisterOp::Read => true,
            RegisterOp::Write(_) => false,
            RegisterOp::CompareAndSwap(..) => output == Some(&RegisterOutput::Swapped(false)),
        }
    }

    fn can_affect(
        &self,
        unknown: &RegisterOp<V>,
        next: &RegisterOp<V>,
        output: Option<&RegisterOutput<V>>,
    ) -> bool {
        let (RegisterOp::Write(written) | RegisterOp::CompareAndSwap(_, written)) = unknown else {
            return false;
        };
        match (next, output) {
            (RegisterOp::Write(_), _) | (RegisterOp::Read, None) => false,
            (RegisterOp::Read, Some(output)) => *output == RegisterOutput::Value(written.clone()),
            (
                RegisterOp::CompareAndSwap(expected, _),
                None | Some(RegisterOutput::Swapped(true)),
            ) => written == expected,
            (RegisterOp::CompareAndSwap(expected, _), Some(RegisterOutput::Swapped(false))) => {
                written != expected
            }
            (
                RegisterOp::CompareAndSwap(..),
                Some(RegisterOutput::Value(_) | RegisterOutput::Done),
            ) => false,
        }
    }
}
