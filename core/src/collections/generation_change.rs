//! How a node has come from one generation of a collection to another, and what was discarded.

use std::fmt;
use std::marker::PhantomData;

use smalti_collections::{Collection, collection};
use smalti_consensus::{Generation, RestoreError, Version};

use super::member::State;
use crate::groups;
use crate::groups::Snapshot as _;

/// This node has come from one generation of a collection to another, in which something acknowledged may be missing.
///
/// See [`Reader::take_generation_changes`](super::Reader::take_generation_changes).
pub struct GenerationChange<C: Collection> {
    /// The number of the change. The first since the collection was opened on this node is 1.
    pub number: u64,
    /// The generation that has ended, and how far this node had come in it.
    pub from: Version,
    /// The generation that goes on.
    pub into: Generation,
    /// Why it has changed.
    pub cause: GenerationChangeCause,
    change: groups::GenerationChange,
    collection: PhantomData<fn() -> C>,
}

/// Why a collection goes on in another generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GenerationChangeCause {
    /// Split brain: the collection existed twice. When both sides met, that with more writes went on, and the writes of this
    /// node's side were discarded.
    SplitBrain,
    /// The collection had lost its quorum, and was recovered from what was left.
    LostQuorum {
        /// It was proved that the missing writers never come back as what they were. Else an operator has called
        /// [`recover`](super::Writer::recover), or
        /// [`recover_after`](super::CollectionConfig::with_recover_after) has passed.
        is_proved: bool,
    },
}

impl<C: Collection> GenerationChange<C> {
    pub(super) fn new((number, change): (u64, groups::GenerationChange)) -> Self {
        let (from, into, cause) = match &change {
            groups::GenerationChange::Discarded(it) => {
                (it.version, it.into, GenerationChangeCause::SplitBrain)
            }
            groups::GenerationChange::Recovered(it) => {
                let is_proved = it.is_proved;
                let cause = GenerationChangeCause::LostQuorum { is_proved };
                (it.parent, it.generation, cause)
            }
        };
        Self {
            number,
            from,
            into,
            cause,
            change,
            collection: PhantomData,
        }
    }

    /// The contents that this node had in the generation that has ended. `None` where all of them are part of what goes on.
    /// [`reapply`](super::Writer#method.reapply) writes them again where they are missing. O(n log n).
    ///
    /// # Errors
    /// Where they cannot be read, by this node's types at least.
    pub fn discarded(&self) -> Result<Option<C>, RestoreError> {
        let state: Option<State> = match &self.change {
            groups::GenerationChange::Discarded(discarded) => Some(discarded.state()?),
            groups::GenerationChange::Recovered(recovery) => recovery.state()?,
        };
        let contents = state.map(|state| collection(&state.chunks(usize::MAX)));
        contents.transpose()
    }
}

impl<C: Collection> fmt::Debug for GenerationChange<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GenerationChange")
            .field("number", &self.number)
            .field("from", &self.from)
            .field("into", &self.into)
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}
