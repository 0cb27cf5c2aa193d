//! Whether a generation goes on once it has met another one of the same group, by its own log.
//!
//! Two generations of a group can form apart and meet. The lighter one ends by one entry of its log,
//! [`Payload::Sealed`], and its members go over to the heavier one. Every member judges that entry where it
//! lies in the log, whatever the leader knew that proposed it. A weight never falls, so no two generations
//! end in favour of each other, nor do more of them in a circle. The book's page on consensus has the details.

use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::time::WallTime;

use crate::{Ancestor, Config, Entry, Generation, Genesis, Payload, Phase, Seal, Weight};

/// The most generations that one remembers to continue; the oldest are forgotten first.
const ANCESTORS_MAX: usize = 16;

/// Whether a generation goes on, and what it weighs. A function of its log alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    phase: Phase,
    epoch: u32,
    created_at: WallTime,
    is_confirmed: bool,
    is_established: bool,
    voters: u32,
    /// The generations that it continues, the latest one last.
    ancestors: Vec<Ancestor>,
}

impl Standing {
    /// Returns the standing after the genesis entry.
    pub(crate) fn new(genesis: &Genesis) -> Self {
        Self {
            epoch: genesis.epoch,
            created_at: genesis.created_at,
            ..Self::default()
        }
    }

    pub(crate) const fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Returns whether [`Payload::Confirmed`] was applied in this generation or in an ancestor.
    pub(crate) const fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    pub(crate) const fn confirm(&mut self) {
        self.is_confirmed = true;
    }

    pub(crate) const fn phase(&self) -> &Phase {
        &self.phase
    }

    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    /// The standing of a generation that continues this one, which had so many voters last. It is open, whatever this one
    /// was: members that had gone over would not be missing it.
    pub(crate) fn recovered(&self, ancestor: Ancestor, voters: usize) -> Self {
        let mut standing = Self {
            phase: Phase::Open,
            ..self.clone()
        };
        standing.ancestors.push(ancestor);
        if standing.ancestors.len() > ANCESTORS_MAX {
            standing.ancestors.remove(0);
        }
        // Commands that were applied behind the last entry weighed count now.
        standing.weigh(ancestor.commands, voters);
        standing
    }

    /// What is remembered of a generation that this one continues.
    pub(crate) fn ancestor(&self, generation: &Generation) -> Option<Ancestor> {
        let mut all = self.ancestors.iter();
        all.find(|of| of.generation == *generation).copied()
    }

    /// The generations that this one continues, as far as they are remembered.
    pub(crate) fn ancestors(&self) -> impl Iterator<Item = Generation> {
        self.ancestors.iter().map(|ancestor| ancestor.generation)
    }

    pub(crate) fn descends_from(&self, generation: &Generation) -> bool {
        self.ancestor(generation).is_some()
    }

    /// Whether it can have come about: asked of what comes from elsewhere.
    pub(crate) fn is_sound(&self) -> bool {
        self.ancestors.len() <= ANCESTORS_MAX
    }

    /// Takes note that there are so many commands and voters after an entry.
    ///
    /// Not behind a seal: the members that go over become voters of the heavier generation, which may be sealed itself by
    /// then. If they made it heavier still, it could end for a generation that has ended for it.
    pub(crate) fn weigh(&mut self, commands: u64, voters: usize) {
        if self.is_open() {
            self.is_established |= commands > 0 && voters > 1;
            self.voters = self.voters.max(u32::try_from(voters).unwrap_or(u32::MAX));
        }
    }

    /// The weight of `generation`, whose log this is, after so many commands.
    pub(crate) const fn weight(&self, generation: Generation, commands: u64) -> Weight {
        Weight {
            is_established: self.is_established,
            commands,
            voters: self.voters,
            generation,
        }
    }

    /// Judges an entry of the log of `ours`, before which so many commands were applied.
    pub(crate) fn judge(
        &mut self,
        config: &Config,
        ours: Generation,
        commands: u64,
        entry: &Entry,
    ) {
        match (&entry.payload, self.phase) {
            (Payload::Sealed { target }, Phase::Open) => {
                // By what lies before the entry, not by what the leader had applied when it proposed it: commands that
                // were acknowledged in between may have made this generation the heavier one.
                let weight = self.weight(ours, commands);
                if weight < *target || mutant!(config, SealedWhateverItsWeight) {
                    self.phase = Phase::Sealed(Seal {
                        weight,
                        into: target.generation,
                        at: entry.position(),
                    });
                }
            }
            (Payload::Reopened { seal }, Phase::Sealed(ours)) if ours.at == *seal => {
                self.phase = Phase::Open;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;
    use crate::{Index, Position, Term};

    const OURS: Generation = generation(5);

    const fn generation(n: u8) -> Generation {
        Generation(Digest::from_bytes([n; 32]))
    }

    fn at(index: u64) -> Position {
        Position {
            term: Term(1),
            index: Index(index),
        }
    }

    fn entry(index: u64, payload: Payload) -> Entry {
        let Position { term, index } = at(index);
        Entry {
            term,
            index,
            payload,
        }
    }

    fn weight(is_established: bool, commands: u64, voters: u32, of: u8) -> Weight {
        Weight {
            is_established,
            commands,
            voters,
            generation: generation(of),
        }
    }

    fn seal(standing: &mut Standing, index: u64, commands: u64, target: Weight) {
        let sealed = entry(index, Payload::Sealed { target });
        standing.judge(&Config::default(), OURS, commands, &sealed);
    }

    fn reopen(standing: &mut Standing, index: u64, seal: u64) {
        let reopened = entry(index, Payload::Reopened { seal: at(seal) });
        standing.judge(&Config::default(), OURS, 3, &reopened);
    }

    #[test]
    fn a_seal_counts_where_the_log_weighs_less_than_its_target_up_to_there() {
        // A generation with three commands, of which there was never more than one voter.
        for (target, is_sealed) in [
            (weight(false, 2, 9, 9), false),
            (weight(false, 3, 1, 4), false),
            (weight(false, 3, 1, 6), true),
            (weight(false, 3, 2, 4), true),
            (weight(false, 4, 1, 4), true),
            (weight(true, 1, 2, 4), true),
        ] {
            let mut standing = Standing::default();
            standing.weigh(3, 1);
            seal(&mut standing, 7, 3, target);
            let expected = Seal {
                weight: weight(false, 3, 1, 5),
                into: target.generation,
                at: at(7),
            };
            assert_eq!(standing.phase().seal(), is_sealed.then_some(expected));
        }
    }

    #[test]
    fn a_newcomer_alone_never_displaces_a_group_with_data() {
        let lone = weight(false, 1_000, 1, 9);
        let mut group = Standing::default();
        group.weigh(1, 3);
        seal(&mut group, 7, 1, lone);
        assert!(group.is_open());
        // A group without data has nothing to lose.
        let mut empty = Standing::default();
        empty.weigh(0, 3);
        seal(&mut empty, 7, 0, lone);
        assert!(!empty.is_open());
    }

    #[test]
    fn nothing_behind_a_seal_counts_until_it_is_reopened() {
        let mut standing = Standing::default();
        standing.weigh(3, 1);
        seal(&mut standing, 7, 3, weight(true, 9, 3, 9));
        let sealed = standing.clone();
        standing.weigh(3, 5);
        seal(&mut standing, 8, 3, weight(true, 99, 3, 9));
        reopen(&mut standing, 9, 8);
        assert_eq!(standing, sealed);
        reopen(&mut standing, 10, 7);
        standing.weigh(3, 5);
        assert_eq!(standing.weight(OURS, 3), weight(true, 3, 5, 5));
        assert!(standing.is_open());
        // The same again means nothing, and another seal counts.
        reopen(&mut standing, 11, 7);
        seal(&mut standing, 12, 3, weight(true, 9, 3, 9));
        assert_eq!(standing.phase().seal().map(|it| it.at), Some(at(12)));
    }

    #[test]
    fn a_generation_that_continues_another_has_its_weight_and_is_open() {
        let ancestor = |n, commands| Ancestor {
            generation: generation(n),
            at: at(9),
            commands,
            word: Some(Digest::from_bytes([n; 32])),
        };
        let mut before = Standing::default();
        before.weigh(3, 1);
        seal(&mut before, 7, 3, weight(true, 9, 3, 9));
        let after = before.recovered(ancestor(1, 3), 3);
        assert!(after.is_open() && after.weight(OURS, 3).is_established);
        assert!(after.descends_from(&generation(1)) && !after.descends_from(&generation(2)));
        let empty = Standing::default().recovered(ancestor(1, 0), 3);
        assert!(!empty.weight(OURS, 0).is_established);
        let mut last = after;
        for n in 2..=ANCESTORS_MAX as u8 + 1 {
            last = last.recovered(ancestor(n, 3), 1);
        }
        assert!(last.is_sound() && last.weight(OURS, 3).is_established);
        assert!(!last.descends_from(&generation(1)) && last.descends_from(&generation(2)));
    }
}
