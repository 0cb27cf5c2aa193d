//! Shrinks a counterexample.
//!
//! Operations cannot simply be removed. For example, removing a write would make every read of its
//! value invalid, which would be a new conflict. Instead, shrinking treats an operation's outcome
//! as unknown. That only allows more linearizations, so a conflict that persists is also a conflict
//! in the original history. The result is a set of operations that conflict regardless of the
//! outcomes of all others.

use super::Model;
use super::partition::{ENABLERS_MAX, EnablerCache, KeyPartition};
use super::search::{LinearizationSearch, Linearizations, SearchGoal, SearchResult};

/// Limits each search for the first conflict to the step budget divided by this number.
const FIRST_CONFLICT_BUDGET_DIVISOR: u64 = 4;

/// Limits each search for a smaller conflict to the step budget divided by this number, so that one
/// hard search cannot use up the whole budget.
const SHRINK_BUDGET_DIVISOR: u64 = 32;

/// The explanation of why there is no linearization.
pub(super) struct ConflictExplanation<State> {
    /// The conflicting operations, sorted by return time.
    pub(super) conflict: Vec<usize>,
    /// Whether the conflict is minimal, so that removing any one operation resolves it.
    pub(super) is_smallest: bool,
    /// The first operation whose return cannot be explained by any linearization. If the step
    /// budget was exhausted, this may be a later operation instead.
    pub(super) blocked: usize,
    /// Linearizations of the operations that returned before `blocked`, or `None` if none was found
    /// within the step budget.
    pub(super) before: Option<Linearizations<State>>,
}

/// Explains why `part` is not linearizable, using at most `steps` steps. The first `good`
/// operations, in return order, are known to be linearizable.
pub(super) fn shrink<'a, M: Model>(
    model: &'a M,
    part: &KeyPartition<'a, M>,
    good: usize,
    steps: u64,
) -> ConflictExplanation<M::State> {
    let returned = part.returned();
    let mut all: Vec<_> = (0..returned.len()).filter(|&op| returned[op]).collect();
    all.sort_by_key(|&op| part.operations[op].return_order());
    let mut is_good = vec![false; returned.len()];
    for &op in &all[..good] {
        is_good[op] = true;
    }
    let mut shrink = ConflictShrinker {
        model,
        part,
        enablers: EnablerCache::new(model, part, Some(&is_good)),
        steps,
        search_budget: steps / FIRST_CONFLICT_BUDGET_DIVISOR,
        is_decided: true,
    };
    let count = shrink.first_conflict(&all, good);
    let before = match shrink.search(&all[..count - 1], SearchGoal::All) {
        SearchResult::Orders(ends) => Some(ends),
        SearchResult::None(_) | SearchResult::Undecided => None,
    };
    shrink.enablers = EnablerCache::new(model, part, None);
    shrink.search_budget = steps / SHRINK_BUDGET_DIVISOR;
    let conflict = shrink.minimize_conflict(&all[..count]);
    ConflictExplanation {
        conflict,
        is_smallest: shrink.is_decided,
        blocked: all[count - 1],
        before,
    }
}

struct ConflictShrinker<'s, 'a, M: Model> {
    model: &'a M,
    part: &'s KeyPartition<'a, M>,
    enablers: EnablerCache<'a, M>,
    steps: u64,
    search_budget: u64,
    /// Whether all searches since the last reset of this flag finished within their budget.
    is_decided: bool,
}

impl<M: Model> ConflictShrinker<'_, '_, M> {
    /// Returns the length of the shortest prefix of `all` that is not linearizable.
    fn first_conflict(&mut self, all: &[usize], good: usize) -> usize {
        let mut good = good;
        let mut bad = all.len();
        let mut further = 1;
        while good + 1 < bad {
            // The conflict is usually close to `good`, so search exponentially from there.
            let count = (good + further).min(good.midpoint(bad)).max(good + 1);
            if self.has_conflict(&all[..count]) {
                bad = count;
                further = 1;
            } else {
                good = count;
                further *= 2;
            }
        }
        bad
    }

    /// Returns a minimal subset of `operations` that still conflicts. The caller must pass
    /// operations that conflict. The subset always includes the last operation.
    fn minimize_conflict(&mut self, operations: &[usize]) -> Vec<usize> {
        let mut operations = self.latest(operations);
        // Try to remove chunks of decreasing size. Each chunk needs only one test, because a chunk
        // that is necessary for the conflict remains necessary after other operations have been
        // removed.
        let mut chunk = operations.len().div_ceil(2);
        while chunk > 0 {
            // Only the last pass, which removes single operations, determines minimality.
            self.is_decided = true;
            let mut begin = 0;
            while begin + 1 < operations.len() {
                let end = (begin + chunk).min(operations.len() - 1);
                let fewer = [&operations[..begin], &operations[end..]].concat();
                if self.has_conflict(&fewer) {
                    operations = fewer;
                } else {
                    begin = end;
                }
                if self.steps == 0 {
                    self.is_decided = false;
                    return operations;
                }
            }
            chunk /= 2;
        }
        operations
    }

    /// Returns a conflicting subset of `operations`. Prefers the latest operations, because most
    /// conflicts are among them.
    fn latest(&mut self, operations: &[usize]) -> Vec<usize> {
        let Some((&last, before)) = operations.split_last() else {
            return Vec::new();
        };
        let cheap = before
            .iter()
            .copied()
            .filter(|&op| self.enablers.enablers_of(self.part, op, true).len() <= ENABLERS_MAX);
        let cheap: Vec<_> = cheap.chain([last]).collect();
        for among in [cheap.as_slice(), operations] {
            let mut count = 0;
            while count < among.len() {
                count = (2 * count).clamp(1, among.len());
                let latest = &among[among.len() - count..];
                if count < operations.len() && self.has_conflict(latest) {
                    return latest.to_vec();
                }
            }
        }
        operations.to_vec()
    }

    /// Returns `true` if `operations` provably conflict, regardless of the outcomes of the others.
    fn has_conflict(&mut self, operations: &[usize]) -> bool {
        match self.search(operations, SearchGoal::One) {
            SearchResult::None(_) => true,
            SearchResult::Orders(_) => false,
            SearchResult::Undecided => {
                self.is_decided = false;
                false
            }
        }
    }

    fn search(&mut self, known: &[usize], goal: SearchGoal) -> SearchResult<M::State> {
        if self.steps == 0 {
            return SearchResult::Undecided;
        }
        let mut is_known = vec![false; self.part.operations.len()];
        for &op in known {
            is_known[op] = true;
        }
        let allowance = self.steps.min(self.search_budget);
        let mut left = allowance;
        let enablers = &mut self.enablers;
        let found = LinearizationSearch::new(self.model, self.part, &is_known, enablers, &mut left)
            .run(goal);
        self.steps -= allowance - left;
        found
    }
}
