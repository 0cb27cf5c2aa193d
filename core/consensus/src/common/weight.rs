//! Weights and seals: how two generations of one group become one.

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;

use super::types::{Generation, Position};

/// A generation that another one continues, since it had lost too many of its voters for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ancestor {
    /// Which.
    pub generation: Generation,
    /// The end of the log that was continued. Entries above it, in any other log of it, are lost.
    pub at: Position,
    /// The client commands that were applied up to there.
    pub commands: u64,
    /// Where it was proved that it could not go on by itself: the digest of the members that had promised to do
    /// nothing more for it. `None` where an operator has said so.
    pub word: Option<Digest>,
}

/// How much a generation has to lose, compared field by field. Of two that meet the lighter one ends.
///
/// It never falls along a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Weight {
    /// The generation has had client commands and more than one voter. Without this a newcomer that formed a
    /// group alone, and has written much since, would displace a group with data.
    pub is_established: bool,
    /// The client commands that were applied.
    pub commands: u64,
    /// The most voters that it has had.
    pub voters: u32,
    /// The generation. Decides between two that are equal in all else.
    pub generation: Generation,
}

/// The end of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Seal {
    /// What the generation weighed at its end.
    pub weight: Weight,
    /// The heavier generation that it has ended for.
    pub into: Generation,
    /// The entry that has ended it: what follows in its log has no effect.
    pub at: Position,
}

impl Seal {
    /// The generation that has ended.
    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.weight.generation
    }
}

/// Whether a generation goes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Phase {
    /// It does.
    #[default]
    Open,
    /// It has ended, and its members go over to a heavier one. Where none takes them in it is opened again.
    Sealed(Seal),
}

impl Phase {
    /// The seal, if there is one.
    #[must_use]
    pub const fn seal(&self) -> Option<Seal> {
        match self {
            Self::Sealed(seal) => Some(*seal),
            Self::Open => None,
        }
    }
}

/// So many generations a member remembers to have left because they had ended.
pub const SEALS: usize = 4;

/// The generations that a member has left because they had ended, the latest one first. It tells those that are
/// left behind. Durable where members are.
pub type Seals = [Option<Seal>; SEALS];
