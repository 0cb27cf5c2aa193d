//! A human-readable explanation of why a history is not linearizable.

use std::collections::BTreeSet;
use std::fmt;

use super::partition::KeyPartition;
use super::shrink::shrink;
use super::{Model, OperationOf};
use crate::time::SimTime;

/// The maximum number of linearized operations, and of states, to display.
const ORDER_SHOWN_MAX: usize = 8;

/// The maximum number of conflicting operations to display. Earlier ones are omitted.
const CONFLICT_SHOWN_MAX: usize = 24;

/// Evidence that the operations on one key are not linearizable.
///
/// The `Display` implementation prints the conflicting operations as a timeline. See the [module
/// documentation](super) for an example.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CounterExample<M: Model> {
    /// The key whose operations conflict.
    pub key: M::Key,
    /// The operations that have no linearization, sorted by call time.
    ///
    /// The conflict does not depend on the other operations on the key. It would remain even if the
    /// outcomes of all those operations were unknown, so that each could return any output and take
    /// effect at any time after its call, or never.
    pub conflict: Vec<Entry<M>>,
    /// Whether every operation in `conflict` is necessary. `false` means that the step budget was
    /// exhausted before this was established.
    pub is_minimal: bool,
    /// The number of other operations on the key.
    pub others: usize,
    /// The first operation whose return cannot be explained by any linearization. If the step
    /// budget was exhausted, this may be a later operation instead.
    pub blocked: Entry<M>,
    /// A linearization of all operations that returned before `blocked`. It may also include other
    /// operations that had been called by then. Empty if no linearization was found within the step
    /// budget.
    pub order: Vec<Entry<M>>,
    /// The possible states after linearizing all operations that returned before `blocked`. None of
    /// these states explains the return of `blocked`.
    ///
    /// The list is limited to the states found within the step budget. It omits states that are
    /// reached only by applying pending operations unnecessarily.
    pub states: Vec<M::State>,
}

/// An operation of a [`CounterExample`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Entry<M: Model> {
    /// The recorded operation.
    pub operation: OperationOf<M>,
    /// The operation and its output, as formatted by [`Model::describe`].
    pub text: String,
}

impl<M: Model> CounterExample<M> {
    /// Builds the counterexample for `part`, which is not linearizable. The first `good`
    /// operations, in return order, are known to be linearizable.
    pub(super) fn new(model: &M, part: &KeyPartition<'_, M>, good: usize, steps: u64) -> Self {
        let reason = shrink(model, part, good, steps);
        let mut conflict = reason.conflict;
        conflict.sort_unstable();
        let (order, states) = match reason.before {
            Some(ends) => (ends.order, ends.states),
            None => (Vec::new(), Vec::new()),
        };
        let entry = |op: usize| Entry::new(model, part.operations[op]);
        Self {
            key: part.key.clone(),
            others: part.operations.len() - conflict.len(),
            conflict: conflict.into_iter().map(entry).collect(),
            is_minimal: reason.is_smallest,
            blocked: entry(reason.blocked),
            order: order.into_iter().map(entry).collect(),
            states,
        }
    }
}

impl<M: Model> Entry<M> {
    fn new(model: &M, operation: &OperationOf<M>) -> Self {
        Self {
            operation: operation.clone(),
            text: model.describe(operation.op(), operation.output()),
        }
    }
}

impl<M: Model> fmt::Display for Entry<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operation = &self.operation;
        write!(
            f,
            "{}: {} [{}..",
            operation.client(),
            self.text,
            operation.called()
        )?;
        match operation.returned() {
            Some(returned) => write!(f, "{returned}]"),
            None => write!(f, "?]"),
        }
    }
}

impl<M: Model> fmt::Display for CounterExample<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = format!("{:?}", self.key);
        f.write_str("not linearizable")?;
        if key != "()" {
            write!(f, ", key {key}")?;
        }
        writeln!(f, ": {} operations conflict", self.conflict.len())?;
        if self.others > 0 {
            writeln!(f, "(regardless of the other {})", self.others)?;
        }
        if !self.is_minimal {
            writeln!(
                f,
                "(the conflict may not be minimal: the step budget was exhausted)"
            )?;
        }
        self.write_timeline(f)?;

        writeln!(
            f,
            "first return that cannot be linearized:\n  {}",
            self.blocked
        )?;
        let shown = self.order.len().min(ORDER_SHOWN_MAX);
        writeln!(
            f,
            "linearization of the earlier operations ({shown} of {}):",
            self.order.len()
        )?;
        for entry in &self.order[self.order.len() - shown..] {
            writeln!(f, "  {entry}")?;
        }
        write!(f, "possible states at that point:")?;
        for state in self.states.iter().take(ORDER_SHOWN_MAX) {
            write!(f, "\n  {state:?}")?;
        }
        match self.states.len().saturating_sub(ORDER_SHOWN_MAX) {
            0 => Ok(()),
            more => write!(f, "\n  and {more} more"),
        }
    }
}

impl<M: Model> CounterExample<M> {
    /// Writes one line per conflicting operation, with its call and return times, a bar and its
    /// description. The distinct times are spaced evenly, not to scale.
    fn write_timeline(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hidden = self.conflict.len().saturating_sub(CONFLICT_SHOWN_MAX);
        if hidden > 0 {
            writeln!(f, "  ({hidden} earlier operations omitted)")?;
        }
        let conflict = &self.conflict[hidden..];
        let operations = conflict.iter().map(|entry| &entry.operation);
        let operations = operations.filter_map(|op| Some((op, op.called(), op.returned()?)));
        let operations: Vec<_> = operations.collect();
        let ends = operations
            .iter()
            .flat_map(|(_, called, returned)| [*called, *returned]);
        let times: BTreeSet<SimTime> = ends.collect();
        let column = |time| 2 * times.range(..time).count();
        let width = 2 * times.len();
        let names = operations
            .iter()
            .map(|(op, ..)| op.client().to_string().len());
        let name_width = names.max().unwrap_or_default();
        for (entry, (operation, called, returned)) in conflict.iter().zip(&operations) {
            let begin = column(*called);
            let end = column(*returned);
            let mut bar = " ".repeat(begin) + "|";
            if end > begin {
                bar += &"-".repeat(end - begin - 1);
                bar += "|";
            }
            let name = operation.client().to_string();
            let text = &entry.text;
            writeln!(
                f,
                "  {name:name_width$}  {called}..{returned}  {bar:width$} {text}"
            )?;
        }
        Ok(())
    }
}
