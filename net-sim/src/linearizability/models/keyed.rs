//! A model of independent objects, one per key.

use std::fmt::Debug;

use crate::linearizability::Model;

/// A model of a map whose values all follow the model `M`. Each key is checked separately.
///
/// # Examples
///
/// ```
/// use smalti_sim::history::{ClientId, History};
/// use smalti_sim::linearizability::{Checker, Counter, CounterOp, Keyed, KeyedOp};
/// use smalti_sim::time::SimTime;
///
/// let mut history = History::new();
/// let op = KeyedOp { key: "visits", op: CounterOp::Get };
/// let get = history.call(ClientId(1), op, SimTime::ZERO);
/// history.returned(get, Some(0), SimTime::from_nanos(10));
///
/// Checker::new(Keyed::new(Counter)).check(&history).assert_linearizable();
/// ```
#[derive(Clone, Debug)]
pub struct Keyed<K, M> {
    model: M,
    keys: std::marker::PhantomData<fn(&K)>,
}

impl<K, M> Keyed<K, M> {
    /// Creates a map in which every key follows `model`.
    #[must_use]
    pub const fn new(model: M) -> Self {
        Self {
            model,
            keys: std::marker::PhantomData,
        }
    }
}

/// An operation on one key of a [`Keyed`] model. Its output is the output of `Op`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyedOp<K, Op> {
    /// The key to access.
    pub key: K,
    /// The operation to apply to that key.
    pub op: Op,
}

impl<K: Clone + Ord + Debug, M: Model<Key = ()>> Model for Keyed<K, M> {
    type Op = KeyedOp<K, M::Op>;
    type Output = M::Output;
    type State = M::State;
    type Key = K;

    fn key(&self, op: &Self::Op) -> K {
        op.key.clone()
    }

    fn initial(&self, _: &K) -> M::State {
        self.model.initial(&())
    }

    fn step(
        &self,
        state: &M::State,
        op: &Self::Op,
        output: Option<&M::Output>,
    ) -> Option<M::State> {
        self.model.step(state, &op.op, output)
    }

    fn is_read(&self, op: &Self::Op, output: Option<&M::Output>) -> bool {
        self.model.is_read(&op.op, output)
    }

    fn can_affect(&self, unknown: &Self::Op, next: &Self::Op, output: Option<&M::Output>) -> bool {
        self.model.can_affect(&unknown.op, &next.op, output)
    }

    fn describe(&self, op: &Self::Op, output: Option<&M::Output>) -> String {
        self.model.describe(&op.op, output)
    }
}
