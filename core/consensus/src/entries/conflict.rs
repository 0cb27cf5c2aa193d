//! Resolves conflicts between two generations of one group.

use std::cmp::Reverse;
use std::fmt;

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::mutant;
use smalti_base::time::WallTime;

use crate::config::{Config, Storage};
use crate::ids::{Generation, Position};

/// A generation from which another one was recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ancestor {
    /// The generation.
    pub generation: Generation,
    /// The end of the log that was recovered. Later entries in other members' logs are lost.
    pub at: Position,
    /// The digest of the members that promised to stop participating in the generation, or `None`
    /// if the recovery was forced.
    pub promise_digest: Option<Digest>,
}

/// The log entry of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LastWrite {
    /// The generation whose log has the entry.
    pub generation: Generation,
    /// The position of the entry.
    pub at: Position,
    /// The last write of an earlier term in the same log, or [`Position::ZERO`] if it is unknown.
    pub earlier: Position,
}

/// The properties of a generation that decide a conflict, at one position of its log.
///
/// As a log grows, its generation's rank never falls and its set of writes never shrinks. A
/// decision that uses an outdated summary of the winner therefore remains correct, and two
/// generations never yield to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Summary {
    /// The generation.
    pub generation: Generation,
    /// The epoch, which operator commands increment.
    pub epoch: u32,
    /// Whether the generation or an ancestor has had three voters for 10 minutes.
    pub is_established: bool,
    /// The time at which the generation or its oldest ancestor was created.
    pub created_at: WallTime,
    /// The number of recoveries since that creation.
    pub recoveries: u8,
    /// The last write in the generation's own log, or [`Position::ZERO`].
    pub last_write: Position,
    /// The last write in the state from which the generation was recovered.
    pub inherited: Option<LastWrite>,
    /// The generation that an operator has discarded in favor of this one.
    pub overrules: Option<Generation>,
}

/// The effect of a conflict on one of the two generations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConflictDecision {
    /// The generation stays available.
    Stay,
    /// Its members switch to the other generation.
    Switch,
    /// The generation rejects commands until an operator resolves the conflict.
    AwaitOperator,
}

/// The treatment of the writes that only the loser of a conflict has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoserPolicy {
    /// The loser's members switch to the winner.
    Discard,
    /// The loser retains its state until an operator decides.
    Retain,
}

impl LoserPolicy {
    /// Returns the policy that the storage requires. An in-memory generation can still choose to
    /// retain its writes.
    pub(crate) fn of_storage(config: &Config) -> Self {
        // Safety: only an operator may discard durable writes.
        if config.storage == Storage::Durable && !mutant!(config, DurableLoserDiscarded) {
            Self::Retain
        } else {
            Self::Discard
        }
    }
}

impl Summary {
    /// Returns a summary without writes, for a generation that was created at time zero.
    #[must_use]
    pub fn empty(generation: Generation) -> Self {
        Self {
            generation,
            epoch: 0,
            is_established: false,
            created_at: WallTime::default(),
            recoveries: 0,
            last_write: Position::ZERO,
            inherited: None,
            overrules: None,
        }
    }

    /// Returns the latest write in the state, whether it is inherited or not.
    #[must_use]
    pub fn latest_write(&self) -> Option<LastWrite> {
        let own = LastWrite {
            generation: self.generation,
            at: self.last_write,
            earlier: Position::ZERO,
        };
        Some(own)
            .filter(|it| it.at != Position::ZERO)
            .or(self.inherited)
    }

    /// Returns whether this generation certainly has all acknowledged writes of `other`.
    pub(crate) fn includes(&self, other: &Self, config: &Config) -> bool {
        let Some(theirs) = other.latest_write() else {
            return true;
        };
        // `other` was recovered from this generation and has accepted no writes since then. Each
        // inherited entry is either in this log too, or was never committed.
        if theirs.generation == self.generation {
            return theirs.at.index <= self.last_write.index;
        }
        // Otherwise, both generations must have inherited their writes from the same ancestor.
        // Comparing the indexes of their last inherited writes is not enough, because an inherited
        // entry may never have been committed. The terms must be equal too, which proves that the
        // logs are identical up to the lower index. A survivor that was the last leader often has
        // uncommitted writes of a later term, so its preceding term is compared too.
        self.inherited.is_some_and(|ours| {
            let covers = |it: Position| theirs.at.term == it.term && theirs.at.index <= it.index;
            ours.generation == theirs.generation
                && (covers(ours.at) || covers(ours.earlier) || mutant!(config, LateWritesIgnored))
        })
    }

    /// Returns the key that orders generations. The greater key wins.
    fn rank(&self) -> impl Ord + use<> {
        // A generation outranks any generation that was automatically recovered from it. The two
        // can meet only if the original still has a leader, which means that the recovery was a
        // mistake.
        let age = Reverse((self.created_at, self.recoveries));
        (self.epoch, self.is_established, age, self.generation)
    }

    /// Returns whether the storage permits this generation's members to switch to `other`.
    pub(crate) fn may_switch_to(&self, other: &Self, config: &Config) -> bool {
        self.decision(other, LoserPolicy::of_storage(config), config) == ConflictDecision::Switch
    }

    /// Returns the action that this generation must take if it meets `other`.
    pub(crate) fn decision(
        &self,
        other: &Self,
        policy: LoserPolicy,
        config: &Config,
    ) -> ConflictDecision {
        if self.generation == other.generation {
            return ConflictDecision::Stay;
        }
        let is_outranked = self.rank() < other.rank();
        if is_outranked && other.overrules == Some(self.generation) {
            return ConflictDecision::Switch;
        }
        if !is_outranked && self.overrules == Some(other.generation) {
            return ConflictDecision::Stay;
        }
        match (other.includes(self, config), self.includes(other, config)) {
            (true, false) => ConflictDecision::Switch,
            (false, true) => ConflictDecision::Stay,
            _ if !is_outranked => ConflictDecision::Stay,
            (false, false) if policy == LoserPolicy::Retain => ConflictDecision::AwaitOperator,
            _ => ConflictDecision::Switch,
        }
    }
}

/// The record that a generation has ended, and that its members switch to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Seal {
    /// The summary of the generation at its end.
    pub summary: Summary,
    /// The number of client commands that the generation has applied.
    pub commands: u64,
    /// The generation to which it has yielded.
    pub into: Generation,
    /// The entry that has ended it. Later commands have no effect.
    pub at: Position,
}

impl Seal {
    /// Returns the generation that has ended.
    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.summary.generation
    }
}

/// The generation to which a generation with writes has lost a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Winner {
    /// The generation.
    pub generation: Generation,
    /// Its epoch, which is at least that of the loser.
    pub epoch: u32,
}

/// Whether a generation accepts commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GenerationPhase {
    /// The generation accepts commands.
    #[default]
    Open,
    /// The generation has ended, and its members switch to another one. The seal is lifted if no
    /// other generation accepts them.
    Sealed(Seal),
    /// The generation retains its state, and rejects commands until an operator decides.
    Conflicted(Winner),
}

impl GenerationPhase {
    /// Returns the seal if the members are switching to another generation.
    #[must_use]
    pub const fn seal(&self) -> Option<Seal> {
        match self {
            Self::Sealed(seal) => Some(*seal),
            Self::Open | Self::Conflicted(_) => None,
        }
    }
}

/// A conflict between two generations of a group, in which each has writes that the other lacks.
///
/// The active generation stays available. The sealed generation keeps its data, but rejects
/// commands and strong queries until an operator chooses which of the two to keep. A member of a
/// sealed in-memory generation also leaves it by restarting, which discards the member's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Conflict {
    /// The generation that rejects commands.
    pub sealed: Generation,
    /// The generation that accepts commands. It may be unreachable.
    pub active: Generation,
}

impl Conflict {
    /// Returns the generation that is discarded if `keep` is kept, or `None` if `keep` is not part
    /// of the conflict.
    #[must_use]
    pub fn other_than(&self, keep: Generation) -> Option<Generation> {
        if keep == self.sealed {
            return Some(self.active);
        }
        (keep == self.active).then_some(self.sealed)
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sealed, active } = self;
        write!(
            f,
            "generation {sealed} is sealed because it and the active generation {active} have \
             different writes; choose one with `smalti group resolve GROUP --keep GENERATION`"
        )
    }
}

/// The number of seals that a member remembers.
pub const SEALS: usize = 4;

/// The seals of the last generations that a member has left, the latest first. The member reports
/// them to members that have not switched yet. A durable member persists them.
pub type Seals = [Option<Seal>; SEALS];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::ConflictDecision::{AwaitOperator, Stay, Switch};
    use crate::ids::{Index, Term};

    const fn generation(number: u8) -> Generation {
        Generation(Digest::from_bytes([number; 32]))
    }

    const fn at(term: u64, index: u64) -> Position {
        Position {
            term: Term(term),
            index: Index(index),
        }
    }

    /// Returns a generation that was created at time `number`.
    fn created(number: u8, last_write: Position) -> Summary {
        Summary {
            created_at: WallTime::from_micros(number.into()),
            last_write,
            ..Summary::empty(generation(number))
        }
    }

    /// Returns generation 9, which an operator has recovered from `parent`.
    fn recovered(parent: Summary, last_write: Position) -> Summary {
        Summary {
            generation: generation(9),
            epoch: parent.epoch + 1,
            recoveries: parent.recoveries + 1,
            last_write,
            inherited: parent.latest_write(),
            ..parent
        }
    }

    fn decisions(one: Summary, other: Summary) -> (ConflictDecision, ConflictDecision) {
        let decide = |a: Summary, b| a.decision(&b, LoserPolicy::Retain, &Config::default());
        (decide(one, other), decide(other, one))
    }

    #[test]
    fn the_epoch_decides_first_then_establishment_then_age() {
        let mut old = created(1, at(1, 5));
        let mut young = created(2, at(1, 900));
        assert_eq!(decisions(old, young), (Stay, AwaitOperator));
        assert!(young.may_switch_to(&old, &Config::default()));
        young.is_established = true;
        assert_eq!(decisions(old, young), (AwaitOperator, Stay));
        old.epoch = 1;
        assert_eq!(decisions(old, young), (Stay, AwaitOperator));
    }

    #[test]
    fn a_generation_without_writes_yields_regardless_of_its_rank() {
        let empty = created(1, Position::ZERO);
        assert_eq!(decisions(empty, created(2, at(1, 5))), (Switch, Stay));
        assert_eq!(decisions(empty, created(2, Position::ZERO)), (Stay, Switch));
    }

    #[test]
    fn a_parent_yields_to_its_recovery_unless_it_has_late_writes() {
        let child = recovered(created(1, at(2, 7)), at(3, 12));
        for (last_write, decision) in [
            (at(2, 6), Switch),
            (at(2, 7), Switch),
            (at(2, 8), AwaitOperator),
            // Another leader has replaced the entry that the child has inherited.
            (at(3, 7), AwaitOperator),
        ] {
            assert_eq!(decisions(created(1, last_write), child), (decision, Stay));
        }
    }

    #[test]
    fn a_parent_yields_to_a_recovery_that_has_uncommitted_writes_of_a_later_term() {
        let mut child = recovered(created(1, at(3, 9)), at(4, 12));
        child.inherited = child.inherited.map(|it| LastWrite {
            earlier: at(2, 7),
            ..it
        });
        assert_eq!(decisions(created(1, at(2, 7)), child), (Switch, Stay));
        assert_eq!(
            decisions(created(1, at(2, 8)), child),
            (AwaitOperator, Stay)
        );
    }

    #[test]
    fn a_recovery_without_writes_yields_to_a_parent_that_has_continued() {
        let child = recovered(created(1, at(2, 7)), Position::ZERO);
        assert_eq!(decisions(created(1, at(4, 20)), child), (Stay, Switch));
        assert_eq!(decisions(created(1, at(2, 7)), child), (Switch, Stay));
    }

    #[test]
    fn a_parent_outranks_its_automatic_recovery() {
        let mut child = recovered(created(1, at(2, 7)), at(3, 12));
        child.epoch = 0;
        assert_eq!(
            decisions(created(1, at(2, 8)), child),
            (Stay, AwaitOperator)
        );
    }

    #[test]
    fn the_rank_decides_between_contradicting_operators() {
        let mut old = created(1, at(1, 5));
        let mut young = created(2, at(1, 5));
        young.epoch = 1;
        young.overrules = Some(old.generation);
        assert_eq!(decisions(old, young), (Switch, Stay));
        old.epoch = 1;
        old.overrules = Some(young.generation);
        assert_eq!(decisions(old, young), (Stay, Switch));
    }
}
