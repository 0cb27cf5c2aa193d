//! What applications are told of their commands and reads.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::agreed::Agreed;
use super::ledger::Ledger;
use super::record::Recorded;
use super::seen::Seen;
use super::{Generation, GroupMachine, Index, Outcome, Phase, Seal, Version};

/// What was known of each generation when a read was asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Floor(BTreeMap<Generation, Known>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Known {
    /// The highest index of which an acknowledgement was seen.
    acked: Index,
    /// The seal that it was under.
    sealed: Option<Seal>,
}

impl Ledger {
    /// A read is asked for now: what it has to show.
    #[must_use]
    pub(super) fn floor(&self) -> Floor {
        let known = self.generations().map(|agreed| {
            let known = Known {
                acked: agreed.acked,
                sealed: agreed.merging.sealed(),
            };
            (agreed.generation, known)
        });
        Floor(known.collect())
    }

    /// A member is about to acknowledge a command. In a generation that [is over](Self::is_over) that is late: all that
    /// goes on from it must have the command, as `is_kept` says.
    pub fn acknowledges(&self, version: &Version, is_kept: impl FnOnce() -> bool) {
        let agreed = self.find(&version.generation);
        assert!(
            !agreed.is_some_and(|agreed| agreed.is_over) || is_kept(),
            "a command is acknowledged at {version:?}, and the generation was proved to be over"
        );
    }

    /// A call has ended in the last step of a member.
    pub fn ended(&mut self, seen: &Seen, command: &Bytes, outcome: &Outcome) {
        match outcome {
            Outcome::Applied(version, outputs) => {
                let output = outputs.get(0).unwrap_or_default();
                let seal = seen.stays_sealed;
                assert!(
                    seal.is_none_or(|seal| seal.generation() != version.generation),
                    "{command:?} is acknowledged at {version:?}, and the member knows of {seal:?}"
                );
                self.acknowledged(command, version, &output);
            }
            Outcome::GivenUp | Outcome::Rejected(_) => {
                let mut generations = self.generations();
                assert!(
                    !generations.any(|agreed| agreed.effects().contains_key(command)),
                    "{command:?} was applied, and is given up or refused"
                );
                drop(generations);
                self.never.insert(command.clone());
            }
            Outcome::OutputLost { .. } => {
                // Where it was applied is not said: at or below what is applied now.
                if let Some(generation) = seen.generation.filter(|_| !seen.is_new) {
                    let owed = (seen.applied, command.clone());
                    self.agreed(generation).acknowledged.push(owed);
                }
            }
            Outcome::Unknown | Outcome::Discarded { .. } => {}
        }
    }

    /// What is acknowledged has been applied, there, and with that output.
    pub fn acknowledged(&mut self, command: &Bytes, version: &Version, output: &Bytes) {
        let agreed = self.agreed(version.generation);
        let effect = agreed.effects().get(command);
        assert!(
            effect.is_some_and(|(index, of)| (index, of) == (&version.index, output)),
            "{command:?} is acknowledged at {version:?} with {output:?}, and was applied as {effect:?}"
        );
        agreed.acked = agreed.acked.max(version.index);
        agreed.acknowledged.push((version.index, command.clone()));
    }

    /// A read was answered in the last step of a member; `floor` is from when it was asked for.
    pub(super) fn read<S: Recorded>(
        &self,
        machine: &GroupMachine<S>,
        seen: &mut Seen,
        version: &Version,
        floor: &Floor,
    ) {
        let status = machine.status();
        assert!(
            status.phase == Phase::Open,
            "{} answers a read at {version:?}, and its generation is {:?}",
            status.me,
            status.phase
        );
        assert!(
            status.generation == Some(version.generation) && status.applied >= version.index,
            "{} answers a read at {version:?}, and has applied {} of {:?}",
            status.me,
            status.applied,
            status.generation
        );
        let Some(agreed) = self.find(&version.generation) else {
            panic!("a read is answered at {version:?}, which nobody was seen in");
        };
        if let Some(known) = floor.0.get(&version.generation) {
            assert!(
                version.index >= known.acked,
                "a stale read: it shows {version:?}, and {} was acknowledged before it was asked for",
                known.acked
            );
            assert!(
                known.sealed.is_none() || known.sealed != agreed.merging.sealed(),
                "a stale read: it shows {version:?}, and was asked for after {:?}",
                known.sealed
            );
        }
        agreed.keeps_acknowledged(machine, seen);
    }

    /// What was acknowledged is part of the state of a member that has come so far; `seen` is from its last step.
    pub(super) fn keeps_acknowledged<S: Recorded>(
        &self,
        machine: &GroupMachine<S>,
        seen: &mut Seen,
    ) {
        if let Some(agreed) = seen.generation.and_then(|of| self.find(&of)) {
            agreed.keeps_acknowledged(machine, seen);
        }
    }
}

impl Agreed {
    /// What was acknowledged is part of the state of each member that has come so far.
    pub(super) fn keeps_acknowledged<S: Recorded>(
        &self,
        machine: &GroupMachine<S>,
        seen: &mut Seen,
    ) {
        let status = machine.status();
        seen.owed
            .extend(self.acknowledged[seen.acks..].iter().cloned());
        seen.acks = self.acknowledged.len();
        while let Some((index, command)) = seen.owed.pop_first() {
            if index > status.applied {
                seen.owed.insert((index, command));
                break;
            }
            assert!(
                machine.state().has(&command),
                "{} has applied {}, and lacks {command:?}, which was acknowledged at {index}",
                status.me,
                status.applied
            );
        }
    }
}
