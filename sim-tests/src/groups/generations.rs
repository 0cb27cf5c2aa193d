//! Tracks the generations of a group during a run. For each generation, the checker records its
//! origin, its observed states, and the previous state that each member received on leaving it.
//!
//! A generation ends in one of two ways:
//!
//! - The generation is discarded in favour of another one. Its members start from scratch in the
//!   other generation, and each member's application receives the state that the member had before.
//! - The generation is recovered, and a new one continues from the surviving log. If the new
//!   generation lacks an entry that a member knew to be committed, that member's application
//!   receives the state that the member had before.
//!
//! A member that switches generation therefore knows the fate of every write that it has seen.

use std::collections::{BTreeMap, BTreeSet};

use smalti_core::groups::{Generation, Version};

use super::registers::Contents;

/// The maximum length of a chain of recovered generations that the checker follows.
const DEPTH_MAX: usize = 16;

/// The applied commands in order, as pairs of log index and command id.
type Applied = [(u64, u64)];

/// A host's switch from one generation to another.
#[derive(Debug)]
pub(super) struct GenerationSwitch {
    pub(super) host: usize,
    /// The version that the host had applied in the old generation.
    pub(super) from: Version,
    pub(super) into: Generation,
    /// The previous state that the host received, or `None` if the new generation contains
    /// everything that the host knew to be committed.
    pub(super) previous_state: Option<Contents>,
    /// The index at which the old generation's log ended, if the new generation was recovered from
    /// it.
    pub(super) at: Option<u64>,
    /// Whether the old generation was proved to have ended.
    pub(super) is_proved: bool,
}

/// The observations of one generation.
#[derive(Debug, Default)]
struct GenerationInfo {
    /// The generations from which this one was recovered, with the index at which each log ended.
    /// There can be several, because a late member can skip intermediate generations.
    origins: BTreeMap<Generation, u64>,
    /// The index up to which this generation inherited its log, if it was recovered without proof
    /// that the previous generation had ended. The previous generation may then still be running,
    /// and may have discarded the last of the inherited entries.
    forked_at: u64,
    /// The most advanced state that was observed, with its index.
    seen: Option<(u64, Contents)>,
}

/// All generations of the group.
#[derive(Debug, Default)]
pub(super) struct Generations {
    known: BTreeMap<Generation, GenerationInfo>,
    switches: Vec<GenerationSwitch>,
}

impl Generations {
    pub(super) fn count(&self) -> usize {
        self.known.len()
    }

    /// Records that a generation exists.
    pub(super) fn record_generation(&mut self, generation: Generation) {
        self.known.entry(generation).or_default();
    }

    /// Records an observed state.
    ///
    /// # Errors
    ///
    /// Fails if the state contradicts another state of the same generation.
    pub(super) fn record_state(&mut self, at: Version, contents: &Contents) -> Result<(), String> {
        let known = self.known.entry(at.generation).or_default();
        let Some((through, seen)) = &known.seen else {
            known.seen = Some((at.index.0, contents.clone()));
            return Ok(());
        };
        let both = at.index.0.min(*through);
        if upto(&contents.applied, both) != upto(&seen.applied, both) {
            return Err(format!(
                "two members have applied different commands up to {both} of {}",
                at.generation
            ));
        }
        if at.index.0 == *through && contents != seen {
            return Err(format!(
                "two members have different states at {through} of {}",
                at.generation
            ));
        }
        if at.index.0 > *through {
            known.seen = Some((at.index.0, contents.clone()));
        }
        Ok(())
    }

    /// Records a host's switch to another generation.
    ///
    /// # Errors
    ///
    /// Fails if the switch contradicts the observations of other hosts.
    pub(super) fn record_switch(&mut self, switch: GenerationSwitch) -> Result<(), String> {
        let parent = switch.from.generation;
        self.record_generation(parent);
        if let Some(state) = &switch.previous_state {
            self.record_state(switch.from, state)?;
        }
        let known = self.known.entry(switch.into).or_default();
        if let Some(at) = switch.at {
            let before = *known.origins.entry(parent).or_insert(at);
            if before != at {
                return Err(format!(
                    "{} continues from index {before} of {parent} for one member and from index \
                     {at} for another",
                    switch.into
                ));
            }
            if !switch.is_proved {
                known.forked_at = known.forked_at.max(at);
            }
        }
        self.switches.push(switch);
        Ok(())
    }

    /// Returns each generation with an observed state, the index of that state, and its applied
    /// commands.
    pub(super) fn seen(&self) -> impl Iterator<Item = (Generation, u64, &Applied)> {
        let known = self.known.iter();
        known.filter_map(|(of, known)| {
            let (through, contents) = known.seen.as_ref()?;
            Some((*of, *through, &*contents.applied))
        })
    }

    /// Returns the index and the applied commands of the most advanced observed state of
    /// `generation`.
    pub(super) fn seen_of(&self, generation: &Generation) -> Option<(u64, &Applied)> {
        let (through, contents) = self.known.get(generation)?.seen.as_ref()?;
        Some((*through, &*contents.applied))
    }

    /// Returns the index up to which the logs of `generation` and `with` are identical. A
    /// generation shares its whole log with itself. For two different generations, the function
    /// follows the chain of recoveries between them for at most `depth` steps, and returns the
    /// lowest index at which a recovery took place.
    fn shares(&self, generation: &Generation, with: &Generation, depth: usize) -> u64 {
        if generation == with {
            return u64::MAX;
        }
        let origins = self.known.get(generation).map(|it| &it.origins);
        let origins = origins.into_iter().flatten().filter(|_| depth > 0);
        let shared = origins.map(|(parent, at)| self.shares(parent, with, depth - 1).min(*at));
        shared.max().unwrap_or(0)
    }

    /// Returns whether the entry at `index` reached `generation` through a recovery without proof,
    /// either directly or through an ancestor. The original generation may then have continued and
    /// discarded that entry.
    pub(super) fn is_forked(&self, generation: &Generation, index: u64) -> bool {
        self.is_forked_within(generation, index, DEPTH_MAX)
    }

    fn is_forked_within(&self, generation: &Generation, index: u64, depth: usize) -> bool {
        let Some(known) = self.known.get(generation).filter(|_| depth > 0) else {
            return false;
        };
        let mut origins = known.origins.iter().filter(|(_, at)| index <= **at);
        index <= known.forked_at
            || origins.any(|(parent, _)| self.is_forked_within(parent, index, depth - 1))
    }

    /// Returns the commands that a generation inherited. The list is empty if the generation was
    /// newly created. Returns `None` if no observed state reveals the inherited commands.
    /// `acknowledged` holds the version at which each command was acknowledged.
    pub(super) fn inherited(
        &self,
        of: &Generation,
        acknowledged: &BTreeMap<u64, Version>,
    ) -> Option<&Applied> {
        let origins = &self.known.get(of)?.origins;
        let at = origins.values().max().copied().unwrap_or(0);
        let reveals = |(generation, through, _): &(Generation, u64, &Applied)| {
            self.shares(generation, of, DEPTH_MAX).min(*through) >= at
        };
        let inherited = match self.seen().find(reveals) {
            Some((.., applied)) => upto(applied, at),
            None if at > 0 => return None,
            None => &[],
        };
        // The recorded origin may be incomplete, because the generation's creator may have crashed
        // before any host reported it. Return `None` if the state contains a later command that
        // another generation acknowledged.
        let own = self.seen_of(of).map_or(&[][..], |(_, applied)| applied);
        let own = &own[upto(own, at).len()..];
        let is_of_another =
            |(_, id): &(u64, u64)| acknowledged.get(id).is_some_and(|at| at.generation != *of);
        (!own.iter().any(is_of_another)).then_some(inherited)
    }

    /// Checks that no generation switch lost a write silently. If a host had applied an
    /// acknowledged command before the switch, the command must be in the new generation or in the
    /// previous state that the host received.
    ///
    /// # Errors
    ///
    /// Returns a description of the first missing command.
    pub(super) fn check_switches(
        &self,
        acknowledged: &BTreeMap<u64, Version>,
    ) -> Result<(), String> {
        for switch in &self.switches {
            let taken = match &switch.previous_state {
                Some(state) => Some(&*state.applied),
                None => self.inherited(&switch.into, acknowledged),
            };
            let Some(taken) = taken else { continue };
            let taken: BTreeSet<u64> = taken.iter().map(|(_, id)| *id).collect();
            let known = acknowledged.iter().filter(|(_, at)| {
                at.generation == switch.from.generation && at.index <= switch.from.index
            });
            for (id, at) in known {
                if !taken.contains(id) {
                    return Err(format!(
                        "host {} had applied {} of {} when it switched to {}, but neither the \
                         new generation nor the previous state that it received has command \
                         {id}, acknowledged at {}",
                        switch.host,
                        switch.from.index,
                        switch.from.generation,
                        switch.into,
                        at.index
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the commands that were applied up to and including `index`.
fn upto(applied: &Applied, index: u64) -> &Applied {
    &applied[..applied.partition_point(|(at, _)| *at <= index)]
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;
    use smalti_core::groups::Index;

    use super::*;

    fn at(generation: u8, index: u64) -> Version {
        Version {
            generation: Generation(Digest::from_bytes([generation; 32])),
            index: Index(index),
        }
    }

    fn contents(applied: &[(u64, u64)]) -> Contents {
        Contents {
            applied: applied.to_vec(),
            ..Contents::default()
        }
    }

    /// Returns a switch from `from` to the generation `into`. If that generation was recovered,
    /// `recovery_index` is the index from which it continues.
    fn switch(
        from: Version,
        into: u8,
        recovery_index: Option<u64>,
        previous_state: Option<&Applied>,
    ) -> GenerationSwitch {
        GenerationSwitch {
            host: 0,
            from,
            into: at(into, 0).generation,
            previous_state: previous_state.map(contents),
            at: recovery_index,
            is_proved: true,
        }
    }

    fn acknowledged(all: &[(u64, Version)]) -> BTreeMap<u64, Version> {
        all.iter().copied().collect()
    }

    #[test]
    fn applied_commands_are_inherited_or_returned_to_the_host() {
        let acknowledged = acknowledged(&[(1, at(1, 3)), (2, at(1, 4)), (3, at(1, 5))]);
        // The host had applied index 4, and the new generation does not contain command 2.
        let cases: [(Option<&Applied>, bool); 3] = [
            (None, false),
            (Some(&[(3, 1)]), false),
            (Some(&[(3, 1), (4, 2)]), true),
        ];
        for (previous_state, is_valid) in cases {
            let mut known = Generations::default();
            known
                .record_switch(switch(at(1, 4), 2, Some(3), previous_state))
                .unwrap();
            known
                .record_state(at(2, 9), &contents(&[(3, 1), (8, 7)]))
                .unwrap();
            let result = known.check_switches(&acknowledged);
            assert_eq!(result.is_ok(), is_valid, "{previous_state:?}: {result:?}");
        }
    }

    #[test]
    fn states_of_one_generation_must_share_a_history() {
        let mut known = Generations::default();
        known
            .record_state(at(1, 5), &contents(&[(3, 1), (5, 2)]))
            .unwrap();
        known.record_state(at(1, 4), &contents(&[(3, 1)])).unwrap();
        known
            .record_state(at(1, 7), &contents(&[(3, 1), (5, 2), (7, 3)]))
            .unwrap();
        assert!(
            known
                .record_state(at(1, 6), &contents(&[(3, 1), (6, 2)]))
                .is_err()
        );
        known.record_state(at(2, 6), &contents(&[(3, 9)])).unwrap();
    }

    #[test]
    fn inherited_commands_are_derived_from_generations_that_share_them() {
        let none = BTreeMap::new();
        let ids = |known: &Generations, generation: u8, acknowledged: &BTreeMap<u64, Version>| {
            let inherited = known.inherited(&at(generation, 0).generation, acknowledged);
            inherited.map(|applied| applied.iter().map(|(_, id)| *id).collect::<Vec<_>>())
        };
        let mut known = Generations::default();
        known.record_generation(at(1, 0).generation);
        assert_eq!(
            ids(&known, 1, &none),
            Some(vec![]),
            "the generation was newly created"
        );
        known
            .record_switch(switch(at(1, 4), 2, Some(4), None))
            .unwrap();
        assert_eq!(ids(&known, 2, &none), None, "no state has been observed");
        // Generation 3 is recovered from generation 2 at index 0, so its state reveals nothing
        // about what generation 2 inherited. Generation 4 is recovered at index 6, so its state
        // contains the inherited commands of generation 2 and one later command.
        known
            .record_switch(switch(at(2, 0), 3, Some(0), None))
            .unwrap();
        known.record_state(at(3, 9), &contents(&[(2, 30)])).unwrap();
        assert_eq!(ids(&known, 2, &none), None);
        known
            .record_switch(switch(at(2, 6), 4, Some(6), None))
            .unwrap();
        known
            .record_state(at(4, 9), &contents(&[(3, 1), (6, 2), (8, 40)]))
            .unwrap();
        assert_eq!(ids(&known, 2, &none), Some(vec![1]));
        assert_eq!(ids(&known, 4, &none), Some(vec![1, 2]));
        // Generation 4 contains command 40, which generation 9 acknowledged. Generation 4 must
        // therefore have inherited more than the checker knows of.
        let elsewhere = acknowledged(&[(40, at(9, 8))]);
        assert_eq!(ids(&known, 4, &elsewhere), None);
    }

    #[test]
    fn entries_recovered_without_proof_belong_to_a_fork() {
        let mut known = Generations::default();
        let fork = GenerationSwitch {
            is_proved: false,
            ..switch(at(1, 4), 2, Some(6), None)
        };
        known.record_switch(fork).unwrap();
        known
            .record_switch(switch(at(2, 8), 3, Some(8), None))
            .unwrap();
        for (generation, index, is_forked) in [
            (1, 6, false),
            (2, 6, true),
            (2, 7, false),
            (3, 6, true),
            (3, 8, false),
        ] {
            let generation = at(generation, 0).generation;
            assert_eq!(
                known.is_forked(&generation, index),
                is_forked,
                "{index} of {generation}"
            );
        }
    }

    #[test]
    fn generation_has_one_recovery_index_per_parent() {
        let mut known = Generations::default();
        known
            .record_switch(switch(at(1, 4), 2, Some(4), None))
            .unwrap();
        assert!(
            known
                .record_switch(switch(at(1, 3), 2, Some(3), None))
                .is_err()
        );
    }
}
