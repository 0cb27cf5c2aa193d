//! The operations on one key, indexed for the search.
//!
//! A *known* operation must be linearized with its recorded output. An *unknown* operation may take
//! effect at any time after its call, or never.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::{Model, OperationOf};

/// The operations on one key, sorted by call time.
pub(super) struct KeyPartition<'a, M: Model> {
    pub(super) key: M::Key,
    pub(super) operations: Vec<&'a OperationOf<M>>,
    /// The *kind* of each operation, which is a zero-based index that equal operations share.
    pub(super) kinds: Vec<usize>,
}

impl<'a, M: Model> KeyPartition<'a, M> {
    pub(super) fn new(key: M::Key, mut operations: Vec<&'a OperationOf<M>>) -> Self {
        operations.sort_by_key(|operation| operation.call_order());
        let mut numbers = BTreeMap::new();
        let kinds = operations.iter().map(|operation| {
            let next = numbers.len();
            *numbers.entry(operation.op()).or_insert(next)
        });
        let kinds = kinds.collect();
        Self {
            key,
            operations,
            kinds,
        }
    }

    /// Returns, for each operation, whether it has returned.
    pub(super) fn returned(&self) -> Vec<bool> {
        let operations = self.operations.iter();
        operations.map(|op| op.returned().is_some()).collect()
    }
}

/// The constraints on the order in which known and unknown operations may be linearized.
pub(super) struct OrderConstraints {
    /// The known operations, sorted by return time. The index in this list is the operation's
    /// *number*.
    pub(super) known: Vec<usize>,
    /// For each number `n`, the operations that may be linearized next while `n` is the lowest
    /// number that is not linearized. These are the operations that have the number `n` or higher
    /// and were called before operation `n` returned. The lists for all numbers are concatenated.
    open: Vec<u32>,
    /// The end offset in `open` of each number's list.
    open_ends: Vec<usize>,
    /// The unknown operations, grouped by kind and sorted by call time.
    pub(super) unknown: BTreeMap<usize, Vec<usize>>,
    /// For each operation, the numbers of the operations that precede it but cannot be ordered by
    /// timestamp. These are operations of the same client that returned at the timestamp of its
    /// call, but were recorded earlier.
    follows: BTreeMap<usize, Vec<u32>>,
}

impl OrderConstraints {
    /// Computes the constraints. Every operation marked in `is_known` must have returned.
    pub(super) fn new<M: Model>(part: &KeyPartition<'_, M>, is_known: &[bool]) -> Self {
        let operations = &part.operations;
        let (mut known, others): (Vec<_>, Vec<_>) =
            (0..operations.len()).partition(|&op| is_known[op]);
        known.sort_by_key(|&op| operations[op].return_order());

        let mut unknown: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for op in others {
            unknown.entry(part.kinds[op]).or_default().push(op);
        }
        let (open, open_ends) = open(operations, &known);
        let follows = follows(operations, &known);
        Self {
            known,
            open,
            open_ends,
            unknown,
            follows,
        }
    }

    /// Returns the numbers of the operations that may be linearized next according to their
    /// timestamps, given that `first` is the lowest number that is not linearized. Some of these
    /// operations may already be linearized.
    pub(super) fn open(&self, first: usize) -> &[u32] {
        let begin = first
            .checked_sub(1)
            .map_or(0, |before| self.open_ends[before]);
        &self.open[begin..self.open_ends[first]]
    }

    /// Returns whether all operations that precede `op` at the same timestamp are linearized.
    pub(super) fn predecessors_linearized(
        &self,
        op: usize,
        is_linearized: impl Fn(u32) -> bool,
    ) -> bool {
        let follows = self.follows.get(&op);
        follows.is_none_or(|numbers| numbers.iter().all(|&number| is_linearized(number)))
    }
}

fn open<Op, Output>(
    operations: &[&crate::history::Operation<Op, Output>],
    known: &[usize],
) -> (Vec<u32>, Vec<usize>) {
    let mut by_call: Vec<_> = (0..known.len()).collect();
    by_call.sort_by_key(|&number| operations[known[number]].call_order());
    let mut calls = by_call.into_iter().peekable();
    let mut active = std::collections::BTreeSet::new();
    let mut open = Vec::new();
    let mut ends = Vec::new();
    for (number, &op) in known.iter().enumerate() {
        let returned = operations[op].returned();
        while let Some(call) =
            calls.next_if(|&call| Some(operations[known[call]].called()) <= returned)
        {
            active.insert(index(call));
        }
        open.extend(&active);
        ends.push(open.len());
        active.remove(&index(number));
    }
    (open, ends)
}

fn follows<Op, Output>(
    operations: &[&crate::history::Operation<Op, Output>],
    known: &[usize],
) -> BTreeMap<usize, Vec<u32>> {
    let mut returns: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (number, &op) in known.iter().enumerate() {
        let operation = operations[op];
        if let Some(returned) = operation.returned() {
            let at = (operation.client(), returned);
            returns.entry(at).or_default().push(index(number));
        }
    }
    let mut follows = BTreeMap::new();
    for (op, operation) in operations.iter().enumerate() {
        let Some(numbers) = returns.get(&(operation.client(), operation.called())) else {
            continue;
        };
        let before = |number: &u32| operations[known[*number as usize]].precedes(operation);
        let numbers: Vec<_> = numbers.iter().copied().filter(before).collect();
        if !numbers.is_empty() {
            follows.insert(op, numbers);
        }
    }
    follows
}

/// Converts an operation's number or index to the compact form that the search stores.
pub(super) fn index(position: usize) -> u32 {
    u32::try_from(position).expect("a history in memory has fewer than 2^32 operations")
}

/// The limit above which an operation is *expensive*. An operation is expensive if it can be
/// affected by more than this many kinds of unknown operations. It is then slow to search, and is
/// unlikely to depend on any particular unknown operation. The checker therefore looks for
/// conflicts among the inexpensive operations first.
pub(super) const ENABLERS_MAX: usize = 64;

/// A cache of the *enablers* of each operation, which are the kinds of unknown operations that [can
/// affect](Model::can_affect) it. The cache pays off because the search queries many pairs of
/// operations.
pub(super) struct EnablerCache<'a, M: Model> {
    model: &'a M,
    /// The candidate kinds in ascending order, each with a representative operation.
    kinds: Vec<(usize, &'a M::Op)>,
    /// The enablers, keyed by operation and by whether its output is considered.
    enablers: BTreeMap<(usize, bool), Rc<[usize]>>,
    /// The kinds that each kind can affect.
    enabled: BTreeMap<usize, Rc<[usize]>>,
}

impl<'a, M: Model> EnablerCache<'a, M> {
    /// Creates a cache for `part`. Only the kinds of the unknown operations are considered as
    /// enablers, or all kinds if `is_known` is `None`.
    pub(super) fn new(model: &'a M, part: &KeyPartition<'a, M>, is_known: Option<&[bool]>) -> Self {
        let is_candidate = |op: &usize| is_known.is_none_or(|is_known| !is_known[*op]);
        let ops = (0..part.operations.len()).filter(is_candidate);
        let kinds: BTreeMap<_, _> = ops
            .map(|op| (part.kinds[op], part.operations[op].op()))
            .collect();
        Self {
            model,
            kinds: kinds.into_iter().collect(),
            enablers: BTreeMap::new(),
            enabled: BTreeMap::new(),
        }
    }

    /// Returns the sorted kinds that can affect operation `op` of `part` by directly preceding it.
    pub(super) fn enablers_of(
        &mut self,
        part: &KeyPartition<'_, M>,
        op: usize,
        with_output: bool,
    ) -> Rc<[usize]> {
        let compute = || {
            let next = part.operations[op];
            let output = next.output().filter(|_| with_output);
            let can_matter = |unknown: &M::Op| self.model.can_affect(unknown, next.op(), output);
            let kinds = self.kinds.iter();
            let kinds = kinds.filter(|(_, unknown)| can_matter(unknown));
            kinds.map(|(kind, _)| *kind).collect()
        };
        let answer = self
            .enablers
            .entry((op, with_output))
            .or_insert_with(compute);
        Rc::clone(answer)
    }

    /// Returns the kinds that operation `op` of `part` can affect if neither output is known.
    pub(super) fn enabled_by(&mut self, part: &KeyPartition<'_, M>, op: usize) -> Rc<[usize]> {
        let compute = || {
            let unknown = part.operations[op].op();
            let kinds = self.kinds.iter();
            let kinds = kinds.filter(|(_, next)| self.model.can_affect(unknown, next, None));
            kinds.map(|(kind, _)| *kind).collect()
        };
        let answer = self.enabled.entry(part.kinds[op]).or_insert_with(compute);
        Rc::clone(answer)
    }

    /// Returns whether operation `op` of `part` can affect every candidate kind.
    pub(super) fn enables_all(&mut self, part: &KeyPartition<'_, M>, op: usize) -> bool {
        self.enabled_by(part, op).len() == self.kinds.len()
    }
}
