//! The sequential specification of an object.

use std::fmt::Debug;

use crate::history::{History, Operation};

/// The sequential specification of an object, which defines how operations behave when a single
/// client runs them one at a time.
///
/// A model must be deterministic. A state and an operation determine exactly one next state and one
/// output.
///
/// # Examples
///
/// A flag with a test-and-set operation:
///
/// ```
/// use smalti_sim::linearizability::Model;
///
/// struct TestAndSet;
///
/// impl Model for TestAndSet {
///     type Op = ();
///     type Output = bool;
///     type State = bool;
///     type Key = ();
///
///     fn key(&self, _op: &()) {}
///
///     fn initial(&self, _key: &()) -> bool {
///         false
///     }
///
///     fn step(&self, is_set: &bool, _op: &(), output: Option<&bool>) -> Option<bool> {
///         output.is_none_or(|was_set| was_set == is_set).then_some(true)
///     }
/// }
///
/// assert_eq!(TestAndSet.step(&false, &(), Some(&false)), Some(true));
/// assert_eq!(TestAndSet.step(&true, &(), Some(&false)), None);
/// ```
pub trait Model {
    /// An operation, including its arguments.
    type Op: Clone + Ord + Debug;
    /// The result of an operation.
    type Output: Clone + Debug;
    /// The state of the object between operations.
    type State: Clone + Ord + Debug;
    /// The identifier of an independent object, such as the key of a map. Use `()` if there is only
    /// one object.
    type Key: Clone + Ord + Debug;

    /// Returns the key of the object that `op` accesses. Operations on one key must not affect
    /// another key.
    fn key(&self, op: &Self::Op) -> Self::Key;

    /// Returns the initial state of the object identified by `key`.
    fn initial(&self, key: &Self::Key) -> Self::State;

    /// Returns the state after applying `op` to `state`, or `None` if `op` would not have returned
    /// `output`.
    ///
    /// If `output` is `None`, the output was not observed. The method must then behave as if the
    /// correct output had been passed.
    fn step(
        &self,
        state: &Self::State,
        op: &Self::Op,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Returns `true` if `op` never changes the state when it returns `output`. If `output` is
    /// `None`, this must hold for every output.
    ///
    /// This is an optimization hint, which lets the search linearize reads as early as possible
    /// without backtracking. The default, `false`, is always correct.
    fn is_read(&self, op: &Self::Op, output: Option<&Self::Output>) -> bool {
        let _ = (op, output);
        false
    }

    /// Returns `true` if `unknown` can affect `next` by taking effect immediately before it.
    /// `unknown` is an operation whose output was not observed. `output` is the output of `next`,
    /// and `None` stands for any output.
    ///
    /// This is an optimization hint. The default, `true`, is always correct, but it is slow if many
    /// outcomes are unknown. Return `false` only in these cases:
    ///
    /// - Omitting `unknown` makes no difference. Whenever the sequence `unknown`, `next` is valid,
    ///   `next` alone is also valid and leads to the same state. Examples are a write before
    ///   another write, and a write before a read of a different value.
    /// - The output of `next` was not observed either, and applying `next` directly after `unknown`
    ///   leaves the state unchanged.
    fn can_affect(
        &self,
        unknown: &Self::Op,
        next: &Self::Op,
        output: Option<&Self::Output>,
    ) -> bool {
        let _ = (unknown, next, output);
        true
    }

    /// Formats `op` and its output, if observed, for a [`CounterExample`](super::CounterExample).
    fn describe(&self, op: &Self::Op, output: Option<&Self::Output>) -> String {
        match output {
            Some(output) => format!("{op:?} -> {output:?}"),
            None => format!("{op:?} -> ?"),
        }
    }
}

/// A history of the operations of `M`.
pub type HistoryOf<M> = History<<M as Model>::Op, <M as Model>::Output>;

/// An operation in a [`HistoryOf<M>`].
pub type OperationOf<M> = Operation<<M as Model>::Op, <M as Model>::Output>;
