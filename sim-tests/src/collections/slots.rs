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
pub(super) enum Act {
    Read,
    /// Sets or clears the value, and returns the previous value.
    Write(Option<u64>),
    /// Sets or clears the value without returning the previous value (a blind write).
    Put(Option<u64>),
    /// Sets the second value if the slot holds the first (compare-and-swap).
    Exchange(Option<u64>, Option<u64>),
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    /// The previous value of the slot.
    pub(super) held: Option<u64>,
    /// Whether the operation took effect. Only an exchange can fail.
    pub(super) done: bool,
}

impl Seen {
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

impl Act {
    /// Returns the result of the operation and the new value of the slot.
    fn on(self, held: Option<u64>) -> (Seen, Option<u64>) {
        match self {
            Self::Read => (Seen::held(held), held),
            Self::Write(new) => (Seen::held(held), new),
            Self::Put(new) => (Seen::BLIND, new),
            Self::Exchange(expected, new) if expected == held => (Seen::held(held), new),
            Self::Exchange(..) => (Seen { held, done: false }, held),
        }
    }

    /// Returns the value that the operation may write, or `None` for a read.
    const fn puts(self) -> Option<Option<u64>> {
        match self {
            Self::Read => None,
            Self::Write(new) | Self::Put(new) | Self::Exchange(_, new) => Some(new),
        }
    }
}

/// The sequential model of a slot for the linearizability checker.
#[derive(Clone, Copy, Debug)]
struct Sequential;

impl Model for Sequential {
    type Op = (Slot, Act);
    type Output = Seen;
    type State = Option<u64>;
    type Key = Slot;

    fn key(&self, (slot, _): &(Slot, Act)) -> Slot {
        *slot
    }

    fn initial(&self, _slot: &Slot) -> Option<u64> {
        None
    }

    fn step(
        &self,
        held: &Option<u64>,
        (_, act): &(Slot, Act),
        output: Option<&Seen>,
    ) -> Option<Option<u64>> {
        let (seen, next) = act.on(*held);
        output.is_none_or(|output| *output == seen).then_some(next)
    }

    fn is_read(&self, (_, act): &(Slot, Act), output: Option<&Seen>) -> bool {
        *act == Act::Read || output.is_some_and(|seen| !seen.done)
    }

    /// A result reveals the immediately preceding value, so an operation that writes a different
    /// value cannot have enabled it.
    fn can_matter(
        &self,
        (_, unknown): &(Slot, Act),
        (_, next): &(Slot, Act),
        output: Option<&Seen>,
    ) -> bool {
        match (next, output) {
            (Act::Put(_), _) => false,
            (_, Some(seen)) => unknown.puts() == Some(seen.held),
            (_, None) => matches!(next, Act::Exchange(..)),
        }
    }
}

/// The history of all operations on the slots of one collection.
#[derive(Default)]
pub(super) struct Slots {
    operations: Vec<Operation>,
    /// The parent of each recovered generation.
    parents: BTreeMap<Generation, Generation>,
}

struct Operation {
    client: ClientId,
    access: (Slot, Act),
    called: SimTime,
    end: End,
}

#[derive(Clone, Copy)]
enum End {
    /// The operation is pending, or its outcome is unknown.
    Unknown,
    /// The operation took effect in `generation`.
    Returned {
        seen: Seen,
        at: SimTime,
        generation: Generation,
    },
    /// The operation has had no effect and never will.
    Failed,
}

impl Slots {
    /// Records the start of an operation, and returns its index.
    pub(super) fn called(&mut self, client: ClientId, access: (Slot, Act), now: SimTime) -> usize {
        self.operations.push(Operation {
            client,
            access,
            called: now,
            end: End::Unknown,
        });
        self.operations.len() - 1
    }

    pub(super) fn returned(
        &mut self,
        place: usize,
        seen: Seen,
        generation: Generation,
        at: SimTime,
    ) {
        self.operations[place].end = End::Returned {
            seen,
            at,
            generation,
        };
    }

    pub(super) fn failed(&mut self, place: usize) {
        self.operations[place].end = End::Failed;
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
    pub(super) fn are_linearizable(&self) -> Result<(), String> {
        for generation in self.generations() {
            let mut history = History::new();
            for operation in &self.operations {
                let (slot, act) = operation.access;
                let (act, returned) = match operation.end {
                    End::Failed => continue,
                    End::Returned {
                        generation: of,
                        seen,
                        ..
                    } if of != generation => match act.puts() {
                        Some(value) if seen.done && self.descends(generation, of) => {
                            (Act::Put(value), None)
                        }
                        _ => continue,
                    },
                    End::Returned { seen, at, .. } => (act, Some((seen, at))),
                    End::Unknown => (act, None),
                };
                let id = history.call(operation.client, (slot, act), operation.called);
                if let Some((seen, at)) = returned {
                    history.returned(id, seen, at);
                }
            }
            match Checker::new(Sequential).check(&history) {
                CheckResult::Linearizable => {}
                verdict => return Err(format!("in generation {generation}: {verdict}")),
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
    pub(super) fn are_decided_once(&self) -> Result<(), String> {
        for generation in self.generations() {
            let mut decided: Option<u64> = None;
            let mut winners = 0;
            for operation in &self.operations {
                let End::Returned {
                    seen,
                    generation: of,
                    ..
                } = operation.end
                else {
                    continue;
                };
                let Act::Exchange(None, Some(written)) = operation.access.1 else {
                    continue;
                };
                if of != generation {
                    continue;
                }
                winners += u32::from(seen.done);
                let told = if seen.done { Some(written) } else { seen.held };
                let Some(told) = told else {
                    return Err(format!(
                        "the write of {written} failed although the value was not set"
                    ));
                };
                let first = *decided.get_or_insert(told);
                if first != told || winners > 1 {
                    return Err(format!(
                        "in generation {generation} both {first} and {told} were decided, by {winners} winners"
                    ));
                }
            }
        }
        Ok(())
    }

    fn generations(&self) -> BTreeSet<Generation> {
        let generations = self.operations.iter().filter_map(|it| match it.end {
            End::Returned { generation, .. } => Some(generation),
            End::Unknown | End::Failed => None,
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
    fn slots(operations: &[(Act, Option<Seen>)]) -> Slots {
        let mut slots = Slots::default();
        for (number, (act, seen)) in (0_u32..).zip(operations) {
            let at = |part| SimTime::from_nanos(u64::from(number) * 10 + part);
            let place = slots.called(ClientId(number), (0, *act), at(0));
            if let Some(seen) = seen {
                slots.returned(place, *seen, generation(1), at(5));
            }
        }
        slots
    }

    const LOST: Seen = Seen {
        held: Some(1),
        done: false,
    };

    #[test]
    fn linearizable_histories_pass() {
        let none = Some(Seen::held(None));
        let good = slots(&[
            (Act::Write(Some(1)), none),
            (Act::Exchange(None, Some(3)), Some(LOST)),
            (Act::Exchange(Some(1), None), Some(Seen::held(Some(1)))),
            (Act::Write(Some(4)), None),
            (Act::Read, Some(Seen::held(Some(4)))),
            (Act::Put(Some(5)), Some(Seen::BLIND)),
            (Act::Write(Some(6)), Some(Seen::held(Some(5)))),
            (Act::Put(None), Some(Seen::BLIND)),
            (Act::Read, none),
        ]);
        good.are_linearizable().unwrap();
    }

    #[test]
    fn only_a_recovered_generation_inherits_writes() {
        let mut slots = slots(&[(Act::Write(Some(1)), Some(Seen::held(None)))]);
        let place = slots.called(ClientId(1), (0, Act::Read), SimTime::from_nanos(10));
        slots.returned(
            place,
            Seen::held(Some(1)),
            generation(3),
            SimTime::from_nanos(15),
        );
        slots.recovered(generation(3), generation(2));
        slots.are_linearizable().unwrap_err();
        slots.recovered(generation(2), generation(1));
        slots.are_linearizable().unwrap();
    }

    #[test]
    fn non_linearizable_histories_are_detected() {
        let none = Some(Seen::held(None));
        let lost_write = [(Act::Write(Some(1)), none), (Act::Read, none)];
        let exchanged_twice = [
            (Act::Exchange(None, Some(1)), none),
            (Act::Exchange(None, Some(2)), none),
        ];
        let refused_for_nothing = [(Act::Exchange(None, Some(2)), Some(LOST))];
        let out_of_nowhere = [
            (Act::Write(None), None),
            (Act::Read, Some(Seen::held(Some(1)))),
        ];
        let lost_put = [(Act::Put(Some(1)), none), (Act::Read, none)];
        for bad in [
            &lost_write[..],
            &lost_put,
            &exchanged_twice,
            &refused_for_nothing,
            &out_of_nowhere,
        ] {
            assert!(slots(bad).are_linearizable().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn failed_write_must_not_take_effect() {
        let mut bad = slots(&[
            (Act::Write(Some(1)), None),
            (Act::Read, Some(Seen::held(Some(1)))),
        ]);
        bad.are_linearizable().unwrap();
        bad.failed(0);
        assert!(bad.are_linearizable().is_err());
    }

    #[test]
    fn generations_are_checked_separately() {
        let write = Act::Exchange(None, Some(1));
        let mut two = slots(&[(write, Some(Seen::held(None)))]);
        let place = two.called(
            ClientId(9),
            (0, Act::Exchange(None, Some(2))),
            SimTime::ZERO,
        );
        two.returned(
            place,
            Seen::held(None),
            generation(2),
            SimTime::from_nanos(1),
        );
        two.are_linearizable().unwrap();
        two.are_decided_once().unwrap();
    }

    #[test]
    fn two_winners_or_two_values_of_a_write_once_slot_are_detected() {
        let write = |value| Act::Exchange(None, Some(value));
        let won = Some(Seen::held(None));
        slots(&[(write(1), won), (write(2), Some(LOST))])
            .are_decided_once()
            .unwrap();
        let other = Seen {
            held: Some(7),
            done: false,
        };
        let nobody = Seen {
            held: None,
            done: false,
        };
        for bad in [
            [(write(1), won), (write(2), won)],
            [(write(1), won), (write(1), won)],
            [(write(1), won), (write(2), Some(other))],
            [(write(2), Some(LOST)), (write(3), Some(other))],
            [(write(2), Some(LOST)), (write(3), Some(nobody))],
        ] {
            assert!(slots(&bad).are_decided_once().is_err(), "{bad:?}");
        }
    }
}
