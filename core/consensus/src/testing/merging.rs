//! Tracks sealed generations, and checks that they apply no commands after the seal.

use std::collections::{BTreeMap, BTreeSet};

use super::agreed::GenerationHistory;
use super::ledger::Ledger;
use super::record::Recorded;
use super::seen::LastStatus;
use crate::config::Config;
use crate::driver::{Discarded, Recovery};
use crate::entries::{Entry, GenerationPhase, Payload, Seal, Summary};
use crate::group::GroupMachine;
use crate::ids::{Generation, Index, Position};

/// The observed seals and reopenings of one generation.
#[derive(Debug, Default)]
pub struct SealHistory {
    /// The committed seal entries, each with its target.
    targets: BTreeMap<Index, Summary>,
    /// The committed `Reopened` entries, each with the position of the seal that it lifts.
    reopened: BTreeMap<Index, Position>,
    /// The generations that operators have discarded in favor of this one.
    overruled: BTreeSet<Generation>,
    /// The seals that members have applied.
    seals: BTreeMap<Index, Seal>,
    /// The highest index that a member has applied while the generation was not sealed.
    open_at: Index,
    /// The highest command count that any member has reported.
    commands: u64,
}

impl SealHistory {
    pub(super) fn commit(&mut self, entry: &Entry) {
        match &entry.payload {
            Payload::Sealed { target } | Payload::RetainingSeal { target } => {
                self.targets.insert(entry.index, **target);
            }
            Payload::Reopened { seal } => {
                self.reopened.insert(entry.index, *seal);
            }
            Payload::Resolved { discard, .. } => {
                self.overruled.insert(*discard);
            }
            _ => {}
        }
    }

    /// Returns the seal in effect at `index`, if a member was observed to apply it.
    fn sealed_before(&self, index: Index) -> Option<Seal> {
        let (at, seal) = self.seals.range(..index).next_back()?;
        let mut since = self.reopened.range(*at..index);
        let is_reopened = since.any(|(_, of)| *of == seal.at);
        (!is_reopened).then_some(*seal)
    }

    /// Returns the seal that is currently in effect.
    #[must_use]
    pub fn sealed(&self) -> Option<Seal> {
        let seal = self.sealed_before(Index(u64::MAX));
        seal.filter(|seal| seal.at.index >= self.open_at)
    }

    /// Returns whether a member was observed to apply a seal at `index`. That entry is committed.
    #[must_use]
    pub fn has_seal_at(&self, index: Index) -> bool {
        self.seals.contains_key(&index)
    }

    /// Returns whether the generation was ever sealed, which allows a member to leave it.
    pub(super) fn was_sealed(&self) -> bool {
        !self.seals.is_empty()
    }

    /// Returns the number of committed seal entries that had no effect.
    #[must_use]
    pub fn ineffective_seals(&self) -> u64 {
        let has_no_effect = |index: &&Index| !self.seals.contains_key(index);
        self.targets.keys().filter(has_no_effect).count() as u64
    }

    /// Records the command count of a member.
    pub(super) fn record_command_count(&mut self, commands: u64) {
        self.commands = self.commands.max(commands);
    }

    /// Records that a member has applied the log up to `index` and its generation is not sealed.
    pub(super) fn record_open(&mut self, index: Index) {
        self.open_at = self.open_at.max(index);
    }

    /// Returns whether a committed entry has lifted `seal`.
    fn is_reopened(&self, seal: &Seal) -> bool {
        self.reopened.values().any(|of| *of == seal.at)
    }

    /// Returns the first seal that no entry up to `index` has lifted.
    fn first_unlifted_at(&self, index: Index) -> Option<&Seal> {
        let is_lifted = |seal: &Seal| self.reopened.range(..=index).any(|(_, of)| *of == seal.at);
        self.seals.values().find(|seal| !is_lifted(seal))
    }

    /// Checks and records a seal that a member has applied.
    pub(super) fn seal(&mut self, seal: Seal) {
        if let Some(target) = self.targets.get(&seal.at.index) {
            let may_switch = seal.summary.may_switch_to(target, &Config::default());
            assert!(
                may_switch && seal.into == target.generation,
                "{seal:?} is not justified by its target {target:?}"
            );
        }
        // A lagging member applies a seal late. If the seal was lifted, other members may have
        // applied more commands since.
        assert!(
            self.is_reopened(&seal) || self.commands <= seal.commands,
            "{seal:?} counts too few commands: a member has applied {} commands",
            self.commands
        );
        let first = *self.seals.entry(seal.at.index).or_insert(seal);
        assert!(
            first == seal,
            "members apply different seals: {first:?} and {seal:?}"
        );
    }
}

impl GenerationHistory {
    /// Checks that no seal prevents a command from being applied at `index`.
    pub(super) fn check_not_sealed(&self, index: Index) {
        if let Some(seal) = self.merging.sealed_before(index) {
            assert!(
                !self.has_all(seal.at.index, index),
                "a command is applied at {index} of {}, after {seal:?}",
                self.generation
            );
        }
    }
}

impl Ledger {
    /// Checks that sealed generations form no cycle.
    pub(super) fn check_no_seal_cycle(&self, seal: &Seal) {
        // A lagging member can apply a seal that has since been lifted. That seal was checked when
        // the first member applied it, and it cannot form a cycle with later seals.
        let own = self.find(&seal.generation());
        if own.is_some_and(|it| it.merging.is_reopened(seal)) {
            return;
        }
        let sealed = |of: &Generation| self.find(of)?.merging.sealed();
        let mut chain = vec![*seal];
        while let Some(next) = chain.last().and_then(|it| sealed(&it.into)) {
            if let Some(start) = chain
                .iter()
                .position(|it| it.generation() == next.generation())
            {
                // A cycle of three or more generations is allowed if inherited writes or an
                // operator's decision are involved, because the ranking is not transitive in those
                // cases.
                let cycle = &chain[start..];
                let is_related =
                    |it: &Seal| it.summary.inherited.is_some() || it.summary.overrules.is_some();
                assert!(
                    cycle.len() > 2 && cycle.iter().any(is_related),
                    "sealed generations form a cycle: {cycle:?}"
                );
                return;
            }
            chain.push(next);
        }
    }

    /// Records the decisions of operators in the log from which a generation was recovered. The
    /// recovery applies them even if the parent has never committed them.
    pub(super) fn inherit_resolutions(&mut self, recovery: &Recovery) {
        let log = self
            .agreed(recovery.parent.generation)
            .log_ending_at(recovery.at);
        let discarded = log.filter_map(|entry| match entry.payload {
            Payload::Resolved { discard, .. } => Some(discard),
            _ => None,
        });
        let discarded: Vec<_> = discarded.collect();
        let history = &mut self.agreed(recovery.generation).merging;
        history.overruled.extend(discarded);
    }

    pub(super) fn is_overruled(&self, generation: &Generation) -> bool {
        self.generations()
            .any(|it| it.merging.overruled.contains(generation))
    }

    /// Checks that a generation in conflict applies nothing, and that a member discards
    /// acknowledged writes only on behalf of an operator, unless the settings permit it.
    pub(super) fn check_retained_writes(
        &self,
        machine: &GroupMachine,
        state: &dyn Recorded,
        seen: &mut LastStatus,
    ) {
        let status = machine.status();
        if matches!(seen.phase, GenerationPhase::Conflicted(_)) && seen.phase == status.phase {
            let is_unchanged = state.effects().len() == seen.effects;
            assert!(is_unchanged, "{} applies commands in a conflict", status.me);
        }
        let discarded = seen.discarded.take().filter(|it| !self.is_overruled(it));
        let Some(agreed) = discarded.and_then(|it| self.find(&it)) else {
            return;
        };
        // A lagging member may leave under the generation's first seal, even if that seal was later
        // lifted.
        let first_seal = agreed.merging.seals.keys().next();
        for (index, command) in &agreed.acknowledged {
            assert!(
                Some(index) > first_seal || state.has(command),
                "{} discards the acknowledged write {command:?} without an operator",
                status.me
            );
        }
    }

    /// Checks the event that a member emits when it discards its generation for another.
    pub(super) fn discarded(&self, event: &Discarded) {
        let Discarded {
            version,
            total_commands,
            ..
        } = event;
        let agreed = self.find(&version.generation);
        let Some(agreed) = agreed.filter(|agreed| agreed.merging.was_sealed()) else {
            panic!("{version:?} is discarded, but no seal was observed");
        };
        // A lagging member may leave under a seal that was lifted later, and cannot know of the
        // commands after that seal. A member that has applied the reopening must not use the seal.
        let Some(seal) = agreed.merging.first_unlifted_at(version.index) else {
            panic!("{version:?} is discarded, although the member has applied its reopening");
        };
        let commands = if agreed.merging.is_reopened(seal) {
            seal.commands
        } else {
            agreed.effects().len() as u64
        };
        assert!(
            commands <= *total_commands,
            "{version:?} is discarded with {total_commands} commands, but {commands} were applied"
        );
    }

    /// Checks that no generation with writes has yielded to an empty one.
    pub(super) fn check_winners_have_writes(&self) {
        for seal in self.generations().filter_map(|it| it.merging.sealed()) {
            let commands = self.find(&seal.into).map_or(0, |it| it.merging.commands);
            assert!(
                commands > 0 || seal.commands == 0 || self.is_overruled(&seal.generation()),
                "{seal:?} yields to an empty generation"
            );
        }
    }
}
