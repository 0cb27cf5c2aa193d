//! Checks a complete history, one key at a time.

use std::collections::BTreeMap;
use std::fmt;

use super::partition::{ENABLERS_MAX, EnablerCache, KeyPartition};
use super::search::{LinearizationSearch, SearchGoal, SearchResult};
use super::{CounterExample, HistoryOf, Model};

/// The default step budget for each key.
///
/// A step tries one operation in one state. In the worst case, this many steps take a few seconds
/// and a few hundred megabytes.
pub const STEPS_MAX: u64 = 5_000_000;

/// A linearizability checker for the histories of one [`Model`].
///
/// See the [module documentation](super) for the algorithm.
///
/// # Examples
///
/// ```
/// use smalti_sim::history::{ClientId, History};
/// use smalti_sim::linearizability::{Checker, Counter, CounterOp};
/// use smalti_sim::time::SimTime;
///
/// let at = SimTime::from_nanos;
/// let mut history = History::new();
/// // The addition never returns, but it may still take effect.
/// history.call(ClientId(1), CounterOp::Add(3), at(0));
/// let get = history.call(ClientId(2), CounterOp::Get, at(10));
/// history.returned(get, Some(3), at(20));
///
/// Checker::new(Counter).steps_max(10_000).check(&history).assert_linearizable();
/// ```
#[derive(Clone, Debug)]
pub struct Checker<M> {
    model: M,
    steps_max: u64,
}

impl<M: Model> Checker<M> {
    /// Creates a checker with a budget of [`STEPS_MAX`] steps per key.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::linearizability::Checker;
    /// use smalti_sim::linearizability::Register;
    ///
    /// // Checks the histories of a register whose initial value is 0.
    /// let checker = Checker::new(Register::new(0));
    /// ```
    #[must_use]
    pub const fn new(model: M) -> Self {
        Self {
            model,
            steps_max: STEPS_MAX,
        }
    }

    /// Sets the step budget for each key. The default is [`STEPS_MAX`].
    ///
    /// If the search exhausts the budget, the checker retries with a simplified history and a new
    /// budget of the same size. Shrinking a counterexample also has a separate budget of this size.
    #[must_use]
    pub const fn steps_max(mut self, steps: u64) -> Self {
        self.steps_max = steps;
        self
    }

    /// Checks whether `history` is linearizable.
    ///
    /// Keys are checked in ascending order. The result describes the first key that is not
    /// linearizable or, if there is none, the first key that was undecided.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::history::ClientId;
    /// # use smalti_sim::history::History;
    /// # use smalti_sim::time::SimTime;
    /// # use smalti_sim::linearizability::Checker;
    /// # use smalti_sim::linearizability::{Counter, CounterOp};
    /// // The counter returns 3, although no client has added anything.
    /// let mut history = History::new();
    /// let get = history.call(ClientId(1), CounterOp::Get, SimTime::from_nanos(10));
    /// history.returned(get, Some(3), SimTime::from_nanos(20));
    /// assert!(!Checker::new(Counter).check(&history).is_linearizable());
    /// ```
    pub fn check(&self, history: &HistoryOf<M>) -> CheckResult<M> {
        let mut keys: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for operation in history.operations() {
            let key = self.model.key(operation.op());
            keys.entry(key).or_default().push(operation);
        }
        let mut result = CheckResult::Linearizable;
        for (key, operations) in keys {
            let part = KeyPartition::new(key, operations);
            match self.search(&part) {
                SearchResult::Orders(_) => {}
                SearchResult::None(good) => {
                    let example = CounterExample::new(&self.model, &part, good, self.steps_max);
                    return CheckResult::NotLinearizable(Box::new(example));
                }
                SearchResult::Undecided => {
                    if result.is_linearizable() {
                        result = CheckResult::Undecided {
                            operations: part.operations.len(),
                            key: part.key,
                            steps: self.steps_max,
                        };
                    }
                }
            }
        }
        result
    }

    /// Searches for a linearization of the operations of one key.
    fn search<'a>(&'a self, part: &KeyPartition<'a, M>) -> SearchResult<M::State> {
        let mut known = part.returned();
        let mut helpers = EnablerCache::new(&self.model, part, Some(&known));
        let mut steps = self.steps_max;
        let search = LinearizationSearch::new(&self.model, part, &known, &mut helpers, &mut steps);
        let found = search.run(SearchGoal::One);
        if !matches!(found, SearchResult::Undecided) {
            return found;
        }
        // Retry with a relaxed history, in which the outcomes of the expensive operations (see
        // `ENABLERS_MAX`) are unknown. That only allows more linearizations. If the relaxed history
        // has none, the original history has none either.
        let mut is_easier = false;
        for (op, known) in known.iter_mut().enumerate() {
            if *known && helpers.enablers_of(part, op, true).len() > ENABLERS_MAX {
                *known = false;
                is_easier = true;
            }
        }
        if !is_easier {
            return found;
        }
        let mut helpers = EnablerCache::new(&self.model, part, Some(&known));
        let mut steps = self.steps_max;
        let search = LinearizationSearch::new(&self.model, part, &known, &mut helpers, &mut steps);
        match search.run(SearchGoal::One) {
            SearchResult::None(_) => SearchResult::None(0),
            SearchResult::Orders(_) | SearchResult::Undecided => SearchResult::Undecided,
        }
    }
}

/// The result of [`Checker::check`].
#[derive(Clone, Debug)]
#[must_use]
pub enum CheckResult<M: Model> {
    /// The history has a linearization that explains all outputs.
    Linearizable,
    /// The history has no linearization.
    NotLinearizable(Box<CounterExample<M>>),
    /// The step budget was exhausted before all orders were tried.
    Undecided {
        /// The key whose budget was exhausted.
        key: M::Key,
        /// The number of operations on that key.
        operations: usize,
        /// The step budget for that key.
        steps: u64,
    },
}

impl<M: Model> CheckResult<M> {
    /// Returns `true` if a linearization was found. An undecided check returns `false`.
    #[must_use]
    pub const fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable)
    }

    /// Asserts that the history is linearizable.
    ///
    /// # Panics
    ///
    /// Panics with a description of the result if the history is not linearizable or the check was
    /// undecided.
    #[track_caller]
    pub fn assert_linearizable(&self) {
        assert!(self.is_linearizable(), "{self}");
    }
}

impl<M: Model> fmt::Display for CheckResult<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable => write!(f, "linearizable"),
            Self::NotLinearizable(example) => write!(f, "{example}"),
            Self::Undecided {
                key,
                operations,
                steps,
            } => write!(
                f,
                "could not decide in {steps} steps whether the {operations} operations on key \
                 {key:?} are linearizable; increase `steps_max` or record fewer operations per \
                 key"
            ),
        }
    }
}
