//! The replicated state that decides conflicts between generations.
//!
//! The loser of a conflict appends [`Payload::Sealed`] or [`Payload::RetainingSeal`]. Every member
//! evaluates that entry at its position in the log, regardless of what the leader knew when it
//! proposed the entry. A write that was acknowledged between the comparison and the entry is
//! therefore taken into account.

use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::time::WallTime;

use crate::config::Config;
use crate::entries::{
    Ancestor, ConflictDecision, Entry, GenerationPhase, Genesis, LastWrite, LoserPolicy, Payload,
    Seal, Summary, Winner,
};
use crate::ids::{Generation, Position, SharedNames};

/// The maximum number of remembered ancestors. The oldest is forgotten first.
const ANCESTORS_MAX: usize = 16;

/// A generation's phase and the inputs of its [`Summary`]. It is a function of the log alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConflictState {
    /// Set while the members switch to another generation.
    #[serde(with = "crate::stored")]
    seal: Option<Seal>,
    /// Set while the generation retains writes that the winner of a conflict lacks. It stays set
    /// while the generation is sealed, so that the generation does not reopen if the switch fails.
    #[serde(with = "crate::stored")]
    winner: Option<Winner>,
    epoch: u32,
    created_at: WallTime,
    is_confirmed: bool,
    is_established: bool,
    #[serde(with = "crate::stored")]
    last_write: Position,
    /// The last write of an earlier term than `last_write`.
    #[serde(with = "crate::stored")]
    earlier_write: Position,
    #[serde(with = "crate::stored")]
    inherited: Option<LastWrite>,
    overrules: Option<Generation>,
    shared_names: SharedNames,
    /// The generations from which this one was recovered, the latest last.
    #[serde(with = "crate::stored")]
    ancestors: Vec<Ancestor>,
}

impl ConflictState {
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

    pub(crate) const fn phase(&self) -> GenerationPhase {
        match (self.seal, self.winner) {
            (Some(seal), _) => GenerationPhase::Sealed(seal),
            (None, Some(winner)) => GenerationPhase::Conflicted(winner),
            (None, None) => GenerationPhase::Open,
        }
    }

    pub(crate) const fn seal(&self) -> Option<&Seal> {
        self.seal.as_ref()
    }

    /// Returns the winner of the conflict that keeps this generation closed.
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
    pub(crate) const fn record_write(&mut self, position: Position) {
        if position.term.0 != self.last_write.term.0 {
            self.earlier_write = self.last_write;
        }
        self.last_write = position;
    }

    /// Returns the conflict state of a generation that is recovered from this one.
    ///
    /// The new generation is not sealed, because a recovery shows that the members could not switch
    /// to the winner. An unresolved conflict is carried over, because only `resolve` may choose
    /// between two sets of writes.
    pub(crate) fn recovered(&self, config: &Config, ancestor: Ancestor, by_operator: bool) -> Self {
        let own = LastWrite {
            generation: ancestor.generation,
            at: self.last_write,
            earlier: self.earlier_write,
        };
        let inherited = Some(own)
            .filter(|it| it.at != Position::ZERO)
            .or(self.inherited);
        let mut state = Self {
            seal: None,
            // Safety: a loser stays sealed, or it would accept writes that are discarded.
            winner: self
                .winner
                .filter(|_| !mutant!(config, ConflictEndsWithRecovery)),
            last_write: Position::ZERO,
            earlier_write: Position::ZERO,
            inherited,
            ..self.clone()
        };
        if by_operator && state.is_open() {
            state.epoch = state.epoch.saturating_add(1);
        }
        state.ancestors.push(ancestor);
        if state.ancestors.len() > ANCESTORS_MAX {
            state.ancestors.remove(0);
        }
        state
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
    pub(crate) const fn is_valid(&self) -> bool {
        self.ancestors.len() <= ANCESTORS_MAX && self.shared_names.is_valid()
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

    /// Returns the policy under which a [`Payload::Sealed`] is applied now.
    pub(crate) fn policy(&self, config: &Config) -> LoserPolicy {
        // Safety: a later leader may have other settings, but must not discard retained writes.
        if self.winner.is_some() && !mutant!(config, ConflictEndsWithLeader) {
            LoserPolicy::Retain
        } else {
            LoserPolicy::of_storage(config)
        }
    }

    /// Returns whether a seal for `target` would have an effect now.
    pub(crate) fn yields_to(
        &self,
        config: &Config,
        ours: Generation,
        target: &Summary,
        policy: LoserPolicy,
    ) -> bool {
        self.seal.is_none()
            && match self.summary(ours).decision(target, policy, config) {
                ConflictDecision::Stay => false,
                ConflictDecision::Switch => true,
                // Record a winner with a higher epoch, because the epoch that `resolve` assigns
                // must exceed that of every winner.
                ConflictDecision::AwaitOperator => {
                    self.winner.is_none_or(|it| it.epoch < target.epoch)
                }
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
            Payload::Sealed { target } | Payload::RetainingSeal { target } => {
                // Safety: the members can have different settings, so the entry selects the policy.
                let policy = match entry.payload {
                    Payload::RetainingSeal { .. } => LoserPolicy::Retain,
                    _ => self.policy(config),
                };
                // Safety: compare the generations again. Otherwise, a write that was acknowledged
                // after the leader's comparison could be discarded, or two generations could yield
                // to each other.
                let is_unchecked = self.is_open() && mutant!(config, SealNotRevalidated);
                if self.yields_to(config, ours, target, policy) || is_unchecked {
                    let seal = Seal {
                        summary: self.summary(ours),
                        commands,
                        into: target.generation,
                        at: entry.position(),
                    };
                    self.yield_to(config, seal, target, policy);
                }
            }
            Payload::Reopened { seal } if self.seal.is_some_and(|it| it.at == *seal) => {
                self.seal = None;
                // Safety: a loser that retains its writes stays sealed. It would otherwise
                // acknowledge writes that are discarded when the winner returns.
                if mutant!(config, ConflictEndsWithReopening) {
                    self.winner = None;
                }
            }
            // The rank must not rise while the generation is sealed, because members may already
            // have switched to the winner.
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

    fn yield_to(&mut self, config: &Config, seal: Seal, target: &Summary, policy: LoserPolicy) {
        if policy == LoserPolicy::Retain && !target.includes(&seal.summary, config) {
            let epoch = self.winner.map_or(0, |it| it.epoch).max(target.epoch);
            self.winner = Some(Winner {
                generation: target.generation,
                epoch,
            });
        }
        if seal.summary.decision(target, policy, config) != ConflictDecision::AwaitOperator {
            self.seal = Some(seal);
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;
    use crate::config::Storage;
    use crate::ids::{Index, Term};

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
            storage: Storage::Durable,
            ..Config::default()
        }
    }

    fn apply(state: &mut ConflictState, index: u64, payload: Payload) {
        let Position { term, index } = at(index);
        let entry = Entry {
            term,
            index,
            payload,
        };
        state.apply(&durable(), OURS, 0, &entry);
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

    const fn conflicted(epoch: u32) -> GenerationPhase {
        let generation = THEIRS;
        GenerationPhase::Conflicted(Winner { generation, epoch })
    }

    fn ancestor(number: u8) -> Ancestor {
        Ancestor {
            generation: generation(number),
            at: at(9),
            promise_digest: None,
        }
    }

    fn in_conflict() -> ConflictState {
        let mut state = ConflictState::default();
        state.record_write(at(3));
        apply(&mut state, 7, sealed(2, None));
        assert_eq!(state.phase(), conflicted(2));
        state
    }

    #[test]
    fn nothing_changes_under_a_seal_until_it_is_lifted() {
        let mut state = ConflictState::default();
        apply(&mut state, 7, sealed(0, None));
        let before = state.clone();
        assert_eq!(before.seal().map(|it| it.at), Some(at(7)));
        apply(&mut state, 8, sealed(3, None));
        apply(&mut state, 9, Payload::Established);
        apply(&mut state, 10, resolved(0));
        apply(&mut state, 11, Payload::Reopened { seal: at(8) });
        assert_eq!(state, before);
        apply(&mut state, 12, Payload::Reopened { seal: at(7) });
        assert_eq!(state, ConflictState::default());
    }

    #[test]
    fn a_resolved_loser_outranks_the_winner() {
        let mut state = in_conflict();
        apply(&mut state, 8, resolved(2));
        apply(&mut state, 9, sealed(2, None));
        assert_eq!((state.phase(), state.epoch()), (GenerationPhase::Open, 3));
    }

    #[test]
    fn a_conflict_returns_if_the_switch_after_a_resolve_fails() {
        let mut state = in_conflict();
        apply(&mut state, 8, sealed(3, Some(OURS)));
        assert!(state.seal().is_some());
        apply(&mut state, 9, Payload::Reopened { seal: at(8) });
        assert_eq!(state.phase(), conflicted(3));
    }

    #[test]
    fn only_an_operators_recovery_of_an_open_generation_increments_the_epoch() {
        let recover = |from: &ConflictState, by_operator| {
            let state = from.recovered(&durable(), ancestor(5), by_operator);
            (state.phase(), state.epoch())
        };
        assert_eq!(
            recover(&ConflictState::default(), false),
            (GenerationPhase::Open, 0)
        );
        assert_eq!(
            recover(&ConflictState::default(), true),
            (GenerationPhase::Open, 1)
        );
        assert_eq!(recover(&in_conflict(), true), (conflicted(2), 0));
    }

    #[test]
    fn recoveries_inherit_the_last_write_and_forget_the_oldest_ancestor() {
        let mut state = ConflictState::default();
        state.record_write(at(3));
        apply(&mut state, 4, Payload::Established);
        for number in 1..=ANCESTORS_MAX as u8 + 1 {
            state = state.recovered(&durable(), ancestor(number), false);
        }
        let inherited = LastWrite {
            generation: generation(1),
            at: at(3),
            earlier: Position::ZERO,
        };
        assert_eq!(state.summary(OURS).latest_write(), Some(inherited));
        assert!(state.is_valid() && state.is_established());
        assert!(!state.descends_from(&generation(1)) && state.descends_from(&generation(2)));
    }
}
