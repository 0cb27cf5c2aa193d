//! The backtracking search for a linearization.
//!
//! A configuration consists of the set of linearized operations and the resulting state. Known
//! operations, whose outputs were observed, are numbered in return order. A configuration stores
//! `first`, which is the lowest number that is not linearized, and a list of the linearized numbers
//! above `first`. That list cannot be longer than the number of operations that were pending
//! simultaneously. Configurations are therefore small, regardless of the length of the history.
//!
//! # Why pruning is safe
//!
//! The proof is by contradiction. Suppose that a search failed although it visited configurations
//! that can be completed to a linearization. Call a configuration *unrestricted* if its last
//! operation does not limit the choice of the next one. Among the visited, unrestricted
//! configurations that can be completed, choose the one whose completion needs the fewest further
//! operations.
//!
//! 1. Each unknown operation in that completion affects its successor. Otherwise it could be
//!    dropped, which contradicts minimality.
//! 2. Reads can be moved to the earliest point at which they are possible, and equal operations can
//!    be swapped. The search therefore tries the steps of the completion up to the next known
//!    operation.
//! 3. Each step leads to a configuration that was visited, or that is dominated by a visited one. A
//!    dominating configuration has the same state, uses a subset of the unknown operations and has
//!    no additional restriction, so the same steps complete it.
//! 4. The configuration that follows the known operation is unrestricted and needs fewer further
//!    operations than the chosen one, which contradicts minimality.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::Model;
use super::partition::{EnablerCache, KeyPartition, OrderConstraints, index};

/// The result of a search.
pub(super) enum SearchResult<State> {
    /// All known operations can be linearized.
    Orders(Linearizations<State>),
    /// There is no linearization. The value is the length of the longest prefix of known
    /// operations, in return order, that could be linearized.
    None(usize),
    /// The step budget was exhausted.
    Undecided,
}

/// Linearizations of all known operations.
pub(super) struct Linearizations<State> {
    /// One linearization, including the unknown operations that it uses.
    pub(super) order: Vec<usize>,
    /// The final states of the linearizations that were found.
    pub(super) states: Vec<State>,
}

/// The linearizations to search for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchGoal {
    /// Stop at the first linearization.
    One,
    /// Find as many linearizations as the step budget allows. Skip a linearization if another one
    /// reaches the same final state with fewer unknown operations.
    All,
}

#[derive(Clone)]
struct Configuration {
    /// The lowest number that is not linearized.
    first: usize,
    state: usize,
    /// The linearized numbers above `first`, sorted.
    ahead: Vec<u32>,
    /// The linearized unknown operations, sorted.
    used: Vec<u32>,
    /// The last linearized operation, if it is unknown and restricts the search. The next operation
    /// must then be one that this operation can affect. `None` if there is no restriction, for
    /// example because the last operation can affect all candidates.
    last: Option<usize>,
}

impl Configuration {
    fn is_linearized(&self, number: u32) -> bool {
        (number as usize) < self.first || self.ahead.binary_search(&number).is_ok()
    }

    /// Marks a known operation as linearized.
    fn linearize(&mut self, number: u32) {
        self.last = None;
        if number as usize != self.first {
            let slot = self.ahead.partition_point(|&other| other < number);
            self.ahead.insert(slot, number);
            return;
        }
        self.first += 1;
        let ahead = self.ahead.iter().zip(self.first..);
        let contiguous = ahead
            .take_while(|(number, first)| **number as usize == *first)
            .count();
        self.ahead.drain(..contiguous);
        self.first += contiguous;
    }

    fn uses(&self, op: usize) -> bool {
        self.used.binary_search(&index(op)).is_ok()
    }

    /// Marks an unknown operation as linearized.
    fn mark_used(&mut self, op: usize) {
        let op = index(op);
        let slot = self.used.partition_point(|&other| other < op);
        self.used.insert(slot, op);
    }
}

#[derive(Clone, Copy)]
enum Choice {
    Known(u32),
    Unknown(usize),
}

/// A configuration on the current search path, with the choices that remain to be tried.
struct SearchFrame {
    configuration: Configuration,
    /// The tree node of the last linearized operation.
    node: usize,
    choices: std::vec::IntoIter<Choice>,
    has_unknown: bool,
}

/// A linearized operation with a link to its predecessor.
struct TreeNode {
    before: usize,
    op: usize,
}

/// The tree index of the empty linearization.
const ROOT: usize = usize::MAX;

/// The number of operation comparisons that cost as much as one step.
const COMPARISONS_PER_STEP: usize = 16;

/// The key under which visited configurations are grouped. Configurations with the same key differ
/// only in the unknown operations that they have used.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VisitedKey {
    first: usize,
    state: usize,
    ahead: Box<[u32]>,
    /// The kind of the last operation, if it restricts the next one.
    last: Option<usize>,
}

pub(super) struct LinearizationSearch<'s, 'a, M: Model> {
    model: &'a M,
    part: &'s KeyPartition<'a, M>,
    constraints: OrderConstraints,
    enablers: &'s mut EnablerCache<'a, M>,
    /// Whether each known operation is a read, indexed by number.
    reads: Vec<bool>,
    /// The interned states. `numbers` is the reverse mapping.
    states: Vec<Rc<M::State>>,
    numbers: BTreeMap<Rc<M::State>, usize>,
    visited: BTreeMap<VisitedKey, Vec<Box<[u32]>>>,
    tree: Vec<TreeNode>,
    stack: Vec<SearchFrame>,
    /// The highest value of `first` reached so far.
    furthest: usize,
    /// The last tree node of the first linearization found. `ends` holds the final states.
    end: Option<usize>,
    ends: BTreeSet<usize>,
    steps: &'s mut u64,
}

impl<'s, 'a, M: Model> LinearizationSearch<'s, 'a, M> {
    /// Creates a search in which the operations marked in `is_known` must be linearized with their
    /// outputs. All other operations may take effect at any time after their calls, or never. Each
    /// step decrements `steps`.
    pub(super) fn new(
        model: &'a M,
        part: &'s KeyPartition<'a, M>,
        is_known: &[bool],
        enablers: &'s mut EnablerCache<'a, M>,
        steps: &'s mut u64,
    ) -> Self {
        let constraints = OrderConstraints::new(part, is_known);
        let known = constraints.known.iter().map(|&op| part.operations[op]);
        let reads = known
            .map(|known| model.is_read(known.op(), known.output()))
            .collect();
        Self {
            model,
            part,
            constraints,
            enablers,
            reads,
            states: Vec::new(),
            numbers: BTreeMap::new(),
            visited: BTreeMap::new(),
            tree: Vec::new(),
            stack: Vec::new(),
            furthest: 0,
            end: None,
            ends: BTreeSet::new(),
            steps,
        }
    }

    pub(super) fn run(mut self, goal: SearchGoal) -> SearchResult<M::State> {
        let state = self.number(self.model.initial(&self.part.key));
        let mut arrived = Some((
            Configuration {
                first: 0,
                state,
                ahead: Vec::new(),
                used: Vec::new(),
                last: None,
            },
            ROOT,
        ));
        loop {
            if let Some((configuration, node)) = arrived {
                let Some((configuration, node)) = self.linearize_reads(configuration, node) else {
                    return self.budget_exhausted();
                };
                self.furthest = self.furthest.max(configuration.first);
                if configuration.first == self.constraints.known.len() {
                    self.end.get_or_insert(node);
                    self.ends.insert(configuration.state);
                    if goal == SearchGoal::One {
                        return self.found();
                    }
                } else if self.visit(&configuration) {
                    let choices = self.known_choices(&configuration).into_iter();
                    self.stack.push(SearchFrame {
                        configuration,
                        node,
                        choices,
                        has_unknown: false,
                    });
                }
            }
            let Some(mut frame) = self.stack.pop() else {
                return self.found();
            };
            arrived = None;
            if let Some(choice) = frame.choices.next() {
                if !take_step(self.steps) {
                    return self.budget_exhausted();
                }
                arrived = self.choose(&frame.configuration, frame.node, choice);
                self.stack.push(frame);
            } else if !frame.has_unknown {
                let Some(choices) = self.unknown_choices(&frame.configuration) else {
                    return self.budget_exhausted();
                };
                frame.choices = choices.into_iter();
                frame.has_unknown = true;
                self.stack.push(frame);
            }
        }
    }

    /// Linearizes every read that is currently possible. This is safe, because moving a read
    /// earlier never rules out a linearization. Returns `None` if the step budget is exhausted.
    fn linearize_reads(
        &mut self,
        mut configuration: Configuration,
        mut node: usize,
    ) -> Option<(Configuration, usize)> {
        'again: while configuration.first < self.constraints.known.len() {
            for &number in self.constraints.open(configuration.first) {
                let op = self.constraints.known[number as usize];
                if !self.reads[number as usize] || !self.may_come(&configuration, number) {
                    continue;
                }
                if !take_step(self.steps) {
                    return None;
                }
                let operation = self.part.operations[op];
                let state = &self.states[configuration.state];
                if self
                    .model
                    .step(state, operation.op(), operation.output())
                    .is_some()
                {
                    configuration.linearize(number);
                    node = push_node(&mut self.tree, node, op);
                    continue 'again;
                }
            }
            break;
        }
        Some((configuration, node))
    }

    /// Returns the known operations that may come next, except for reads. All possible reads have
    /// already been linearized.
    fn known_choices(&mut self, configuration: &Configuration) -> Vec<Choice> {
        let mut choices = self.may_come_next(configuration);
        choices.retain(|&number| !self.reads[number as usize]);
        if let Some(last) = configuration.last {
            choices.retain(|&number| self.enables(last, number));
        }
        choices.into_iter().map(Choice::Known).collect()
    }

    /// Returns the unknown operations that can affect the next operation, one per kind. Returns
    /// `None` if the step budget is exhausted.
    fn unknown_choices(&mut self, configuration: &Configuration) -> Option<Vec<Choice>> {
        let mut ops = BTreeSet::new();
        if let Some(last) = configuration.last {
            for &kind in self.enablers.enabled_by(self.part, last).iter() {
                ops.extend(self.available(configuration, kind)?);
            }
        } else if !self.constraints.unknown.is_empty() {
            // Collect the transitive enablers of the operations that may come next.
            let numbers = self.may_come_next(configuration).into_iter();
            let known = numbers.map(|number| (self.constraints.known[number as usize], true));
            let mut pending: Vec<_> = known.collect();
            let mut kinds = BTreeSet::new();
            while let Some((op, with_output)) = pending.pop() {
                for &kind in self.enablers.enablers_of(self.part, op, with_output).iter() {
                    if kinds.insert(kind)
                        && let Some(enabler) = self.available(configuration, kind)?
                    {
                        pending.push((enabler, false));
                        ops.insert(enabler);
                    }
                }
            }
        }
        // Try earlier calls first, because they are more likely to have taken effect.
        Some(ops.into_iter().map(Choice::Unknown).collect())
    }

    /// Returns the first unknown operation of `kind` that may be linearized, if any. The outer
    /// `None` means that the step budget is exhausted.
    fn available(&mut self, configuration: &Configuration, kind: usize) -> Option<Option<usize>> {
        if !take_step(self.steps) {
            return None;
        }
        let Some(ops) = self.constraints.unknown.get(&kind) else {
            return Some(None);
        };
        let operations = &self.part.operations;
        let returned = operations[self.constraints.known[configuration.first]].returned();
        let mut called = ops
            .iter()
            .copied()
            .take_while(|&op| Some(operations[op].called()) <= returned);
        Some(called.find(|&op| {
            let linearized = |number| configuration.is_linearized(number);
            !configuration.uses(op) && self.constraints.predecessors_linearized(op, linearized)
        }))
    }

    /// Returns the numbers of the known operations that may come next.
    fn may_come_next(&self, configuration: &Configuration) -> Vec<u32> {
        let open = self.constraints.open(configuration.first).iter().copied();
        open.filter(|&number| self.may_come(configuration, number))
            .collect()
    }

    fn may_come(&self, configuration: &Configuration, number: u32) -> bool {
        let linearized = |number| configuration.is_linearized(number);
        let op = self.constraints.known[number as usize];
        !linearized(number) && self.constraints.predecessors_linearized(op, linearized)
    }

    /// Returns whether `unknown` can affect the known operation `number` by directly preceding it.
    fn enables(&mut self, unknown: usize, number: u32) -> bool {
        let op = self.constraints.known[number as usize];
        let enablers = self.enablers.enablers_of(self.part, op, true);
        enablers.binary_search(&self.part.kinds[unknown]).is_ok()
    }

    /// Returns whether linearizing `unknown` restricts the next choice. It does if there is a
    /// candidate for the next operation that `unknown` cannot affect.
    fn restricts(&mut self, configuration: &Configuration, unknown: usize) -> bool {
        !self.enablers.enables_all(self.part, unknown)
            || self
                .may_come_next(configuration)
                .into_iter()
                .any(|next| !self.enables(unknown, next))
    }

    fn choose(
        &mut self,
        configuration: &Configuration,
        node: usize,
        choice: Choice,
    ) -> Option<(Configuration, usize)> {
        let (op, output) = match choice {
            Choice::Known(number) => {
                let op = self.constraints.known[number as usize];
                (op, self.part.operations[op].output())
            }
            Choice::Unknown(op) => (op, None),
        };
        let state = &self.states[configuration.state];
        let state = self
            .model
            .step(state, self.part.operations[op].op(), output)?;
        let mut next = configuration.clone();
        next.state = self.number(state);
        match choice {
            Choice::Known(number) => next.linearize(number),
            // An unknown operation that leaves the state unchanged is useless.
            Choice::Unknown(_) if next.state == configuration.state => return None,
            Choice::Unknown(op) => {
                next.mark_used(op);
                next.last = self.restricts(&next, op).then_some(op);
            }
        }
        Some((next, push_node(&mut self.tree, node, op)))
    }

    /// Marks `configuration` as visited. Returns `false` if it is dominated, which means that the
    /// search has already visited a configuration that is identical except that it uses a subset of
    /// the unknown operations.
    fn visit(&mut self, configuration: &Configuration) -> bool {
        let mut slot = VisitedKey {
            first: configuration.first,
            state: configuration.state,
            ahead: configuration.ahead.as_slice().into(),
            last: None,
        };
        let used = &configuration.used;
        let dominates =
            |visited: &Vec<Box<[u32]>>| visited.iter().any(|fewer| is_subset(fewer, used));
        if let Some(last) = configuration.last {
            if self.visited.get(&slot).is_some_and(dominates) {
                return false;
            }
            slot.last = Some(self.part.kinds[last]);
        }
        let visited = self.visited.entry(slot).or_default();
        if dominates(visited) {
            return false;
        }
        // Charge the comparisons to the step budget.
        *self.steps = self
            .steps
            .saturating_sub((visited.len() * (1 + used.len()) / COMPARISONS_PER_STEP) as u64);
        visited.push(used.as_slice().into());
        true
    }

    fn number(&mut self, state: M::State) -> usize {
        if let Some(number) = self.numbers.get(&state) {
            return *number;
        }
        let state = Rc::new(state);
        self.states.push(Rc::clone(&state));
        self.numbers.insert(state, self.states.len() - 1);
        self.states.len() - 1
    }

    /// Returns the linearization that ends at `node`.
    fn order(&self, mut node: usize) -> Vec<usize> {
        let mut order = Vec::new();
        while node != ROOT {
            order.push(self.tree[node].op);
            node = self.tree[node].before;
        }
        order.reverse();
        order
    }

    fn found(&self) -> SearchResult<M::State> {
        let Some(node) = self.end else {
            return SearchResult::None(self.furthest);
        };
        let states = self
            .ends
            .iter()
            .map(|&state| M::State::clone(&self.states[state]));
        SearchResult::Orders(Linearizations {
            order: self.order(node),
            states: states.collect(),
        })
    }

    /// Returns the result of a search that exhausted its step budget.
    fn budget_exhausted(&self) -> SearchResult<M::State> {
        match self.end {
            Some(_) => self.found(),
            None => SearchResult::Undecided,
        }
    }
}

/// Consumes one step. Returns `false` if none is left.
fn take_step(steps: &mut u64) -> bool {
    let left = steps.checked_sub(1);
    *steps = left.unwrap_or_default();
    left.is_some()
}

fn push_node(tree: &mut Vec<TreeNode>, before: usize, op: usize) -> usize {
    tree.push(TreeNode { before, op });
    tree.len() - 1
}

/// Returns whether `few` is a subset of `many`. Both must be sorted.
fn is_subset(few: &[u32], many: &[u32]) -> bool {
    let mut many = many.iter();
    few.len() <= many.len()
        && few
            .iter()
            .all(|one| many.by_ref().any(|other| other == one))
}
