//! The linearizability checker for slots. A slot holds an optional value, and models a map key, a
//! set item, a cell or a write-once value.

use std::collections::{BTreeMap, BTreeSet};

use smalti_core::groups::Generation;
use smalti_sim::history::{ClientId, History};
use smalti_sim::linearizability::{CheckResult, Checker, Model};
use smalti_sim::time::SimTime;

/// Identifies a slot within its collection.
pub(super) type Slot = u64;

/// An operation on a slot, which is initially empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SlotOp {
    Read,
    /// Sets or clears the value, and returns the previous value.
    Write(Option<u64>),
    /// Sets or clears the value without returning the previous value (a blind write).
    Put(Option<u64>),
    /// Compare-and-swap. If the slot holds the first value, replaces it with the second.
    Exchange(Option<u64>, Option<u64>),
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotResult {
    /// The previous value of the slot.
    pub(super) held: Option<u64>,
    /// Whether the operation took effect. Only an exchange can fail.
    pub(super) done: bool,
}

impl SlotResult {
    /// The result of a blind write, which reveals nothing about the previous value.
    pub(super) const BLIND: Self = Self::held(None);

    /// Returns the result of a successful operation that found `held`.
    pub(super) const fn held(held: Option<u64>) -> Self {
        Self { held, done: true }
    }

    /// Converts the result of an exchange.
    pub(super) const fn exchanged(result: Result<Option<u64>, Option<u64>>) -> Self {
        match result {
            Ok(held) => Self { held, done: true },
            Err(held) => Self { held, done: false },
        }
    }
}

impl SlotOp {
    /// Returns the result of the operation and the new value of the slot.
    fn apply(self, held: Option<u64>) -> (SlotResult, Option<u64>) {
        match self {
            Self::Read => (SlotResult::held(held), held),
            Self::Write(new) => (SlotResult::held(held), new),
            Self::Put(new) => (SlotResult::BLIND, new),
            Self::Exchange(expected, new) if expected == held => (SlotResult::held(held), new),
            Self::Exchange(..) => (SlotResult { held, done: false }, held),
        }
    }

    /// Returns the value that the operation may write, or `None` for a read.
    const fn written_value(self) -> Option<Option<u64>> {
        match self {
            Self::Read => None,
            Self::Write(new) | Self::Put(new) | Self::Exchange(_, new) => Some(new),
        }
    }
}

/// The sequential model of a slot for the linearizability checker.
#[derive(Clone, Copy, Debug)]
struct SlotSpec;

impl Model for SlotSpec {
    type Op = (Slot, SlotOp);
    type Output = SlotResult;
    type State = Option<u64>;
    type Key = Slot;

    fn key(&self, (slot, _): &(Slot, SlotOp)) -> Slot {
        *slot
    }

    fn initial(&self, _slot: &Slot) -> Option<u64> {
        None
    }

    fn step(
        &self,
        held: &Option<u64>,
        (_, op): &(Slot, SlotOp),
        output: Option<&SlotResult>,
    ) -> Option<Option<u64>> {
        let (seen, next) = op.apply(*held);
        output.is_none_or(|output| *output == seen).then_some(next)
    }

    fn is_read(&self, (_, op): &(Slot, SlotOp), output: Option<&SlotResult>) -> bool {
        *op == SlotOp::Read || output.is_some_and(|seen| !seen.done)
    }

    /// A result reveals the value that the slot held just before the operation. An earlier
    /// operation can therefore explain the result only if it writes that value.
    fn can_affect(
        &self,
        (_, unknown): &(Slot, SlotOp),
        (_, next): &(Slot, SlotOp),
        output: Option<&SlotResult>,
    ) -> bool {
        match (next, output) {
            (SlotOp::Put(_), _) => false,
            (_, Some(seen)) => unknown.written_value() == Some(seen.held),
            (_, None) => matches!(next, SlotOp::Exchange(..)),
        }
    }
}

/// The history of all operations on the slots of one collection.
#[derive(Default)]
pub(super) struct SlotHistory {
    operations: Vec<SlotOperation>,
    /// The parent of each recovered generation.
    parents: BTreeMap<Generation, Generation>,
}

struct SlotOperation {
    client: ClientId,
    access: (Slot, SlotOp),
    called: SimTime,
    end: SlotOperationEnd,
}

#[derive(Clone, Copy)]
enum SlotOperationEnd {
    /// The operation is pending, or its outcome is unknown.
    Unknown,
    /// The operation took effect in `generation`.
    Returned {
        seen: SlotResult,
        at: SimTime,
        generation: Generation,
    },
    /// The operation has had no effect and never will.
    Failed,
}

impl SlotHistory {
    /// Records the start of an operation, and returns its index.
    pub(super) fn called(
        &mut self,
        client: ClientId,
        access: (Slot, SlotOp),
        now: SimTime,
    ) -> usize {
        self.operations.push(SlotOperation {
            client,
            access,
            called: now,
            end: SlotOperationEnd::Unknown,
        });
        self.operations.len() - 1
    }

    pub(super) fn returned(
        &mut self,
        index: usize,
        seen: SlotResult,
        generation: Generation,
        at: SimTime,
    ) {
        self.operations[index].end = SlotOperationEnd::Returned {
            seen,
            at,
            generation,
        };
    }

    pub(super) fn failed(&mut self, index: usize) {
        self.operations[index].end = SlotOperationEnd::Failed;
    }

    /// Records that `generation` was recovered from `parent`.
    pub(super) fn recovered(&mut self, generation: Generation, parent: Generation) {
        self.parents.insert(generation, parent);
    }

    /// Returns whether `generation` was recovered from `ancestor`, directly or indirectly.
    fn descends(&self, generation: Generation, ancestor: Generation) -> bool {
        let parent = |of: &&Generation| self.parents.get(of);
        std::iter::successors(self.parents.get(&generation), parent).any(|it| *it == ancestor)
    }

    /// Checks that the history of each generation is linearizable.
    ///
    /// An operation with an unknown outcome may belong to any generation. A recovered generation
    /// may have inherited or lost each write of its ancestors.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    pub(super) fn check_linearizable(&self) -> Result<(), String> {
        for generation in self.generations() {
            let mut history = History::new();
            for operation in &self.operations {
                let (slot, op) = operation.access;
                let (op, returned) = match operation.end {
                    SlotOperationEnd::Failed => continue,
                    SlotOperationEnd::Returned {
                        generation: of,
                        seen,
                        ..
                    } if of != generation => match op.written_value() {
                        Some(value) if seen.done && self.descends(generation, of) => {
                            (SlotOp::Put(value), None)
                        }
                        _ => continue,
                    },
                    SlotOperationEnd::Returned { seen, at, .. } => (op, Some((seen, at))),
                    SlotOperationEnd::Unknown => (op, None),
                };
                let id = history.call(operation.client, (slot, op), operation.called);
                if let Some((seen, at)) = returned {
                    history.returned(id, seen, at);
                }
            }
            match Checker::new(SlotSpec).check(&history) {
                CheckResult::Linearizable => {}
                violation => return Err(format!("in generation {generation}: {violation}")),
            }
        }
        Ok(())
    }

    /// Checks that at most one write of a write-once value succeeds in each generation, and that
    /// all other writers observe the winning value.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    pub(super) fn check_written_once(&self) -> Result<(), String> {
        for generation in self.generations() {
            let mut decided: Option<u64> = None;
            let mut winners = 0;
            for operation in &self.operations {
                let SlotOperationEnd::Returned {
                    seen,
                    generation: of,
                    ..
                } = operation.end
                else {
                    continue;
                };
                let SlotOp::Exchange(None, Some(written)) = operation.access.1 else {
                    continue;
                };
                if of != generation {
                    continue;
                }
                winners += u32::from(seen.done);
                let observed = if seen.done { Some(written) } else { seen.held };
                let Some(observed) = observed else {
                    return Err(format!(
                        "the write of {written} failed although the value was not set"
                    ));
                };
                let first = *decided.get_or_insert(observed);
                if first != observed || winners > 1 {
                    return Err(format!(
                        "in generation {generation} both {first} and {observed} were decided, by {winners} winners"
                    ));
                }
            }
        }
        Ok(())
    }

    fn generations(&self) -> BTreeSet<Generation> {
        let generations = self.operations.iter().filter_map(|it| match it.end {
            SlotOperationEnd::Returned { generation, .. } => Some(generation),
            SlotOperationEnd::Unknown | SlotOperationEnd::Failed => None,
        });
        generations.collect()
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;

    fn generation(n: u8) -> Generation {
        Generation(Digest::from_bytes([n; 32]))
    }

    /// Returns a history of sequential operations, each by a different client. `None` stands for an
    /// unknown outcome.
    fn slots(operations: &[(SlotOp, Option<SlotResult>)]) -> SlotHistory {
        let mut slots = SlotHistory::default();
        for (number, (op, seen)) in (0_u32..).zip(operations) {
            let at = |part| SimTime::from_nanos(u64::from(number) * 10 + part);
            let index = slots.called(ClientId(number), (0, *op), at(0));
            if let Some(seen) = seen {
                slots.returned(index, *seen, generation(1), at(5));
            }
        }
        slots
    }

    const LOST: SlotResult = SlotResult {
        held: Some(1),
        done: false,
    };

    #[test]
    fn linearizable_histories_pass() {
        let none = Some(SlotResult::held(None));
        let good = slots(&[
            (SlotOp::Write(Some(1)), none),
            (SlotOp::Exchange(None, Some(3)), Some(LOST)),
            (
                SlotOp::Exchange(Some(1), None),
                Some(SlotResult::held(Some(1))),
            ),
            (SlotOp::Write(Some(4)), None),
            (SlotOp::Read, Some(SlotResult::held(Some(4)))),
            (SlotOp::Put(Some(5)), Some(SlotResult::BLIND)),
            (SlotOp::Write(Some(6)), Some(SlotResult::held(Some(5)))),
            (SlotOp::Put(None), Some(SlotResult::BLIND)),
            (SlotOp::Read, none),
        ]);
        good.check_linearizable().unwrap();
    }

    #[test]
    fn only_a_recovered_generation_inherits_writes() {
        let mut slots = slots(&[(SlotOp::Write(Some(1)), Some(SlotResult::held(None)))]);
        let index = slots.called(ClientId(1), (0, SlotOp::Read), SimTime::from_nanos(10));
        slots.returned(
            index,
            SlotResult::held(Some(1)),
            generation(3),
            SimTime::from_nanos(15),
        );
        slots.recovered(generation(3), generation(2));
        slots.check_linearizable().unwrap_err();
        slots.recovered(generation(2), generation(1));
        slots.check_linearizable().unwrap();
    }

    #[test]
    fn non_linearizable_histories_are_detected() {
        let none = Some(SlotResult::held(None));
        let lost_write = [(SlotOp::Write(Some(1)), none), (SlotOp::Read, none)];
        let exchanged_twice = [
            (SlotOp::Exchange(None, Some(1)), none),
            (SlotOp::Exchange(None, Some(2)), none),
        ];
        let refused_for_nothing = [(SlotOp::Exchange(None, Some(2)), Some(LOST))];
        let out_of_nowhere = [
            (SlotOp::Write(None), None),
            (SlotOp::Read, Some(SlotResult::held(Some(1)))),
        ];
        let lost_put = [(SlotOp::Put(Some(1)), none), (SlotOp::Read, none)];
        for bad in [
            &lost_write[..],
            &lost_put,
            &exchanged_twice,
            &refused_for_nothing,
            &out_of_nowhere,
        ] {
            assert!(slots(bad).check_linearizable().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn failed_write_must_not_take_effect() {
        let mut bad = slots(&[
            (SlotOp::Write(Some(1)), None),
            (SlotOp::Read, Some(SlotResult::held(Some(1)))),
        ]);
        bad.check_linearizable().unwrap();
        bad.failed(0);
        assert!(bad.check_linearizable().is_err());
    }

    #[test]
    fn generations_are_checked_separately() {
        let write = SlotOp::Exchange(None, Some(1));
        let mut two = slots(&[(write, Some(SlotResult::held(None)))]);
        let index = two.called(
            ClientId(9),
            (0, SlotOp::Exchange(None, Some(2))),
            SimTime::ZERO,
        );
        two.returned(
            index,
            SlotResult::held(None),
            generation(2),
            SimTime::from_nanos(1),
        );
        two.check_linearizable().unwrap();
        two.check_written_once().unwrap();
    }

    #[test]
    fn two_winners_or_two_values_of_a_write_once_slot_are_detected() {
        let write = |value| SlotOp::Exchange(None, Some(value));
        let won = Some(SlotResult::held(None));
        slots(&[(write(1), won), (write(2), Some(LOST))])
            .check_written_once()
            .unwrap();
        let other = SlotResult {
            held: Some(7),
            done: false,
        };
        let no_winner = SlotResult {
            held: None,
            done: false,
        };
        for bad in [
            [(write(1), won), (write(2), won)],
            [(write(1), won), (write(1), won)],
            [(write(1), won), (write(2), Some(other))],
            [(write(2), Some(LOST)), (write(3), Some(other))],
            [(write(2), Some(LOST)), (write(3), Some(no_winner))],
        ] {
            assert!(slots(&bad).check_written_once().is_err(), "{bad:?}");
        }
    }
}
