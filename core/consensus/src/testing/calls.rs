//! Checks the results of commands and reads that applications receive.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::agreed::GenerationHistory;
use super::ledger::Ledger;
use super::record::Recorded;
use super::seen::LastStatus;
use crate::driver::Outcome;
use crate::entries::{GenerationPhase, Seal};
use crate::group::GroupMachine;
use crate::ids::{Generation, Index, Version};

/// The state of each generation at the time of a read request. The read must not return an older
/// state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReadFloor(BTreeMap<Generation, GenerationFloor>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GenerationFloor {
    /// The highest acknowledged index.
    acked: Index,
    /// The seal that was in effect.
    sealed: Option<Seal>,
}

impl Ledger {
    /// Returns the lower bound for a read that is requested now.
    #[must_use]
    pub(super) fn floor(&self) -> ReadFloor {
        let known = self.generations().map(|agreed| {
            let known = GenerationFloor {
                acked: agreed.acked,
                sealed: agreed.merging.sealed(),
            };
            (agreed.generation, known)
        });
        ReadFloor(known.collect())
    }

    /// Checks a command that a member is about to acknowledge.
    ///
    /// The acknowledgement is late if the generation has already ended. A late acknowledgement is
    /// valid only if all successor generations contain the command. `is_inherited` reports whether
    /// they do.
    pub fn check_late_acknowledgement(
        &self,
        version: &Version,
        is_inherited: impl FnOnce() -> bool,
    ) {
        let agreed = self.find(&version.generation);
        assert!(
            !agreed.is_some_and(|agreed| agreed.is_over) || is_inherited(),
            "a command is acknowledged at {version:?} after the generation was proved to have \
             ended"
        );
    }

    /// Checks and records the outcome of a call that completed in a member's last step.
    pub fn record_outcome(&mut self, seen: &LastStatus, command: &Bytes, outcome: &Outcome) {
        match outcome {
            Outcome::Applied(version, outputs) => {
                let output = outputs.get(0).unwrap_or_default();
                let seal = seen.stays_sealed;
                assert!(
                    seal.is_none_or(|seal| seal.generation() != version.generation),
                    "{command:?} is acknowledged at {version:?} although the member has applied \
                     {seal:?}"
                );
                self.acknowledged(command, version, &output);
            }
            Outcome::Cancelled | Outcome::Rejected(_) => {
                let mut generations = self.generations();
                assert!(
                    !generations.any(|agreed| agreed.effects().contains_key(command)),
                    "{command:?} was applied, but is reported as cancelled or rejected"
                );
                drop(generations);
                self.never_applied.insert(command.clone());
            }
            Outcome::OutputLost { .. } => {
                // The outcome has no index, but the command is at or below the applied index.
                if let Some(generation) = seen.generation.filter(|_| !seen.is_new) {
                    let owed = (seen.applied, command.clone());
                    self.agreed(generation).acknowledged.push(owed);
                }
            }
            Outcome::Unknown | Outcome::Discarded { .. } => {}
        }
    }

    /// Records an acknowledgement, and checks that the command was applied at `version` with
    /// `output`.
    pub fn acknowledged(&mut self, command: &Bytes, version: &Version, output: &Bytes) {
        let agreed = self.agreed(version.generation);
        let effect = agreed.effects().get(command);
        assert!(
            effect.is_some_and(|(index, of)| (index, of) == (&version.index, output)),
            "{command:?} is acknowledged at {version:?} with {output:?}, but was applied as \
             {effect:?}"
        );
        agreed.acked = agreed.acked.max(version.index);
        agreed.acknowledged.push((version.index, command.clone()));
    }

    /// Checks a read that a member answered in its last step. `floor` was taken when the read was
    /// requested.
    pub(super) fn read(
        &self,
        machine: &GroupMachine,
        state: &dyn Recorded,
        seen: &mut LastStatus,
        version: &Version,
        floor: &ReadFloor,
    ) {
        let status = machine.status();
        assert!(
            status.phase == GenerationPhase::Open,
            "{} answers a read at {version:?} while its generation is {:?}",
            status.me,
            status.phase
        );
        assert!(
            status.generation == Some(version.generation) && status.applied >= version.index,
            "{} answers a read at {version:?}, but has only applied {} of {:?}",
            status.me,
            status.applied,
            status.generation
        );
        let Some(agreed) = self.find(&version.generation) else {
            panic!("a read is answered at {version:?}, in an unknown generation");
        };
        if let Some(known) = floor.0.get(&version.generation) {
            assert!(
                version.index >= known.acked,
                "stale read: it returns {version:?}, but {} was acknowledged before the request",
                known.acked
            );
            assert!(
                known.sealed.is_none() || known.sealed != agreed.merging.sealed(),
                "stale read: it returns {version:?}, but was requested after {:?}",
                known.sealed
            );
        }
        agreed.check_acknowledged(machine, state, seen);
    }

    /// Checks that a member's state contains all acknowledged commands up to its applied index.
    /// `seen` is the status after the member's last step.
    pub(super) fn check_acknowledged(
        &self,
        machine: &GroupMachine,
        state: &dyn Recorded,
        seen: &mut LastStatus,
    ) {
        if let Some(agreed) = seen.generation.and_then(|of| self.find(&of)) {
            agreed.check_acknowledged(machine, state, seen);
        }
    }
}

impl GenerationHistory {
    /// Checks that a member's state contains all acknowledged commands up to its applied index.
    pub(super) fn check_acknowledged(
        &self,
        machine: &GroupMachine,
        state: &dyn Recorded,
        seen: &mut LastStatus,
    ) {
        let status = machine.status();
        seen.unapplied
            .extend(self.acknowledged[seen.acks..].iter().cloned());
        seen.acks = self.acknowledged.len();
        while let Some((index, command)) = seen.unapplied.pop_first() {
            if index > status.applied {
                seen.unapplied.insert((index, command));
                break;
            }
            assert!(
                state.has(&command),
                "{} has applied {}, but lacks {command:?}, which was acknowledged at {index}",
                status.me,
                status.applied
            );
        }
    }
}
