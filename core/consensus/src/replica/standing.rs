//! The replicated state that decides conflicts between generations.
//!
//! The loser of a conflict appends [`Payload::Sealed`]. Every member evaluates that entry at its
//! position in the log, regardless of what the leader knew when it proposed the entry. A write that
//! was acknowledged between the comparison and the entry is therefore taken into account.

use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::time::WallTime;

use crate::{
    Ancestor, Config, Entry, Generation, Genesis, LastWrite, Payload, Phase, Position, Seal,
    SharedNames, StorageClass, Summary, Verdict, Winner,
};

/// The maximum number of remembered ancestors. The oldest is forgotten first.
const ANCESTORS_MAX: usize = 16;

/// A generation's phase and the inputs of its [`Summary`]. It is a function of the log alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    /// Set while the members switch to another generation.
    seal: Option<Seal>,
    /// Set while the generation has durable writes that the winner of a conflict lacks. It stays
    /// set under a seal, so that the generation does not reopen if the switch fails.
    winner: Option<Winner>,
    epoch: u32,
    created_at: WallTime,
    is_confirmed: bool,
    is_established: bool,
    last_write: Position,
    inherited: Option<LastWrite>,
    overrules: Option<Generation>,
    shared_names: SharedNames,
    /// The generations from which this one was recovered, the latest last.
    ancestors: Vec<Ancestor>,
}

impl Standing {
    /// Returns the conflict state after the genesis entry.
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

    pub(crate) const fn is_established(&self) -> bool {
        self.is_established
    }

    pub(crate) const fn shared_names(&self) -> &SharedNames {
        &self.shared_names
    }

    pub(crate) const fn phase(&self) -> Phase {
        match (self.seal, self.winner) {
            (Some(seal), _) => Phase::Sealed(seal),
            (None, Some(winner)) => Phase::Conflicted(winner),
            (None, None) => Phase::Open,
        }
    }

    pub(crate) const fn seal(&self) -> Option<&Seal> {
        self.seal.as_ref()
    }

    /// Returns the winner of the conflict that keeps this durable generation closed.
    pub(crate) const fn winner(&self) -> Option<Winner> {
        self.winner
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.seal.is_none() && self.winner.is_none()
    }

    /// Returns whether the state contains a write.
    pub(crate) fn has_writes(&self) -> bool {
        self.last_write != Position::ZERO || self.inherited.is_some()
    }

    /// Records that the entry at `position` has changed the application's state.
    pub(crate) const fn note_write(&mut self, position: Position) {
        self.last_write = position;
    }

    /// Returns the conflict state of a generation that is recovered from this one.
    ///
    /// A seal is lifted, because the members that needed the recovery could not switch. A conflict
    /// remains, because only `resolve` may choose between two sets of durable writes.
    pub(crate) fn recovered(&self, config: &Config, ancestor: Ancestor, by_operator: bool) -> Self {
        let mut standing = Self {
            seal: None,
            winner: self
                .winner
                .filter(|_| !mutant!(config, ConflictEndsWithRecovery)),
            last_write: Position::ZERO,
            inherited: self.summary(ancestor.generation).latest_write(),
            ..self.clone()
        };
        if by_operator && standing.is_open() {
            standing.epoch = standing.epoch.saturating_add(1);
        }
        standing.ancestors.push(ancestor);
        if standing.ancestors.len() > ANCESTORS_MAX {
            standing.ancestors.remove(0);
        }
        standing
    }

    /// Returns the record of an ancestor.
    pub(crate) fn ancestor(&self, generation: &Generation) -> Option<Ancestor> {
        let mut all = self.ancestors.iter();
        all.find(|of| of.generation == *generation).copied()
    }

    /// Returns the remembered ancestors.
    pub(crate) fn ancestors(&self) -> impl Iterator<Item = Generation> {
        self.ancestors.iter().map(|ancestor| ancestor.generation)
    }

    pub(crate) fn descends_from(&self, generation: &Generation) -> bool {
        self.ancestor(generation).is_some()
    }

    /// Returns whether a value from another member is within the size limits.
    pub(crate) const fn is_sound(&self) -> bool {
        self.ancestors.len() <= ANCESTORS_MAX && self.shared_names.is_sound()
    }

    /// Returns the summary of `generation`, to which this state belongs.
    pub(crate) const fn summary(&self, generation: Generation) -> Summary {
        Summary {
            generation,
            epoch: self.epoch,
            is_established: self.is_established,
            created_at: self.created_at,
            recoveries: self.ancestors.len() as u8,
            last_write: self.last_write,
            inherited: self.inherited,
            overrules: self.overrules,
        }
    }

    /// Returns whether a [`Payload::Sealed`] for `target` would have an effect now.
    pub(crate) fn yields_to(&self, config: &Config, ours: Generation, target: &Summary) -> bool {
        self.seal.is_none()
            && match self.summary(ours).verdict(target, config) {
                Verdict::Stay => false,
                Verdict::Switch => true,
                // A `resolve` must exceed the highest epoch of all winners.
                Verdict::AwaitOperator => self.winner.is_none_or(|it| it.epoch < target.epoch),
            }
    }

    /// Applies an entry of the generation `ours`, which has applied `commands` commands before.
    pub(crate) fn apply(
        &mut self,
        config: &Config,
        ours: Generation,
        commands: u64,
        entry: &Entry,
    ) {
        match &entry.payload {
            Payload::Sealed { target } => {
                let is_unchecked = self.is_open() && mutant!(config, SealNotRevalidated);
                if self.yields_to(config, ours, target) || is_unchecked {
                    let seal = Seal {
                        summary: self.summary(ours),
                        commands,
                        into: target.generation,
                        at: entry.position(),
                    };
                    self.yield_to(config, seal, target);
                }
            }
            Payload::Reopened { seal } if self.seal.is_some_and(|it| it.at == *seal) => {
                self.seal = None;
                if mutant!(config, ConflictEndsWithReopening) {
                    self.winner = None;
                }
            }
            // The rank must not rise under a seal, because members may already have switched.
            Payload::Resolved { discard, epoch } if self.seal.is_none() => {
                self.epoch = self.epoch.max(*epoch).saturating_add(1);
                self.overrules = Some(*discard);
                self.winner = None;
            }
            Payload::Established if self.is_open() => self.is_established = true,
            Payload::SharedName(name) => self.shared_names.insert(*name),
            _ => {}
        }
    }

    fn yield_to(&mut self, config: &Config, seal: Seal, target: &Summary) {
        if config.storage == StorageClass::Durable && !target.includes(&seal.summary, config) {
            let epoch = self.winner.map_or(0, |it| it.epoch).max(target.epoch);
            self.winner = Some(Winner {
                generation: target.generation,
                epoch,
            });
        }
        if seal.summary.verdict(target, config) != Verdict::AwaitOperator {
            self.seal = Some(seal);
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;
    use crate::{Index, Term};

    const OURS: Generation = generation(5);
    const THEIRS: Generation = generation(9);

    const fn generation(number: u8) -> Generation {
        Generation(Digest::from_bytes([number; 32]))
    }

    const fn at(index: u64) -> Position {
        Position {
            term: Term(1),
            index: Index(index),
        }
    }

    fn durable() -> Config {
        Config {
            storage: StorageClass::Durable,
            ..Config::default()
        }
    }

    fn apply(standing: &mut Standing, index: u64, payload: Payload) {
        let Position { term, index } = at(index);
        let entry = Entry {
            term,
            index,
            payload,
        };
        standing.apply(&durable(), OURS, 0, &entry);
    }

    /// Returns a seal for a generation that has writes and outranks `OURS`.
    fn sealed(epoch: u32, overrules: Option<Generation>) -> Payload {
        let target = Box::new(Summary {
            epoch,
            overrules,
            last_write: at(4),
            ..Summary::empty(THEIRS)
        });
        Payload::Sealed { target }
    }

    const fn resolved(epoch: u32) -> Payload {
        let discard = THEIRS;
        Payload::Resolved { discard, epoch }
    }

    const fn conflicted(epoch: u32) -> Phase {
        let generation = THEIRS;
        Phase::Conflicted(Winner { generation, epoch })
    }

    fn ancestor(number: u8) -> Ancestor {
        Ancestor {
            generation: generation(number),
            at: at(9),
            word: None,
        }
    }

    fn in_conflict() -> Standing {
        let mut standing = Standing::default();
        standing.note_write(at(3));
        apply(&mut standing, 7, sealed(2, None));
        assert_eq!(standing.phase(), conflicted(2));
        standing
    }

    #[test]
    fn nothing_changes_under_a_seal_until_it_is_lifted() {
        let mut standing = Standing::default();
        apply(&mut standing, 7, sealed(0, None));
        let before = standing.clone();
        assert_eq!(before.seal().map(|it| it.at), Some(at(7)));
        apply(&mut standing, 8, sealed(3, None));
        apply(&mut standing, 9, Payload::Established);
        apply(&mut standing, 10, resolved(0));
        apply(&mut standing, 11, Payload::Reopened { seal: at(8) });
        assert_eq!(standing, before);
        apply(&mut standing, 12, Payload::Reopened { seal: at(7) });
        assert_eq!(standing, Standing::default());
    }

    #[test]
    fn a_resolved_loser_outranks_the_winner() {
        let mut standing = in_conflict();
        apply(&mut standing, 8, resolved(2));
        apply(&mut standing, 9, sealed(2, None));
        assert_eq!((standing.phase(), standing.epoch()), (Phase::Open, 3));
    }

    #[test]
    fn a_conflict_returns_if_the_switch_after_a_resolve_fails() {
        let mut standing = in_conflict();
        apply(&mut standing, 8, sealed(3, Some(OURS)));
        assert!(standing.seal().is_some());
        apply(&mut standing, 9, Payload::Reopened { seal: at(8) });
        assert_eq!(standing.phase(), conflicted(3));
    }

    #[test]
    fn only_an_operators_recovery_of_an_open_generation_increments_the_epoch() {
        let recover = |from: &Standing, by_operator| {
            let standing = from.recovered(&durable(), ancestor(5), by_operator);
            (standing.phase(), standing.epoch())
        };
        assert_eq!(recover(&Standing::default(), false), (Phase::Open, 0));
        assert_eq!(recover(&Standing::default(), true), (Phase::Open, 1));
        assert_eq!(recover(&in_conflict(), true), (conflicted(2), 0));
    }

    #[test]
    fn recoveries_inherit_the_last_write_and_forget_the_oldest_ancestor() {
        let mut standing = Standing::default();
        standing.note_write(at(3));
        apply(&mut standing, 4, Payload::Established);
        for number in 1..=ANCESTORS_MAX as u8 + 1 {
            standing = standing.recovered(&durable(), ancestor(number), false);
        }
        let inherited = LastWrite {
            generation: generation(1),
            at: at(3),
        };
        assert_eq!(standing.summary(OURS).latest_write(), Some(inherited));
        assert!(standing.is_sound() && standing.is_established());
        assert!(!standing.descends_from(&generation(1)) && standing.descends_from(&generation(2)));
    }
}
