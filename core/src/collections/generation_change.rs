//! Reports of generation changes and the contents that they discarded.

use std::fmt;
use std::marker::PhantomData;

use smalti_collections::{Collection, collection};
use smalti_consensus::{Generation, RestoreError, Version};

use crate::groups;

/// This node's switch to a new generation of a collection. The new generation may lack acknowledged
/// writes.
///
/// [`Reader::take_generation_changes`](super::Reader::take_generation_changes) returns the changes.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// for change in prices.take_generation_changes() {
///     println!("switched from {} to {}: {:?}", change.from, change.into, change.cause);
/// }
/// # Ok(()) }
/// ```
pub struct CollectionGenerationChange<C: Collection> {
    /// The sequence number of the change, starting at 1 when the collection is opened on this node.
    pub number: u64,
    /// The last version that this node reached in the previous generation.
    pub from: Version,
    /// The new generation.
    pub into: Generation,
    /// The cause of the change.
    pub cause: GenerationChangeCause,
    change: groups::GenerationChange,
    collection: PhantomData<fn() -> C>,
}

/// The reason why a collection switched to a new generation.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// for change in prices.take_generation_changes() {
///     eprintln!("writes may have been lost: {:?}", change.cause);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GenerationChangeCause {
    /// The collection existed on both sides of a split brain. When the sides met, the side with
    /// more writes continued, and the writes of this node's side were discarded.
    ///
    /// A reader without the write secret also reports this cause if all writers have stopped and a
    /// new writer has created the collection again.
    SplitBrain,
    /// The collection lost quorum and was recovered from the surviving state.
    LostQuorum {
        /// `true` if the recovery was automatic, because the missing writers were proved to have
        /// lost their state permanently. `false` if an operator called
        /// [`recover`](crate::groups::GroupAdmin::recover) or the
        /// [`recover_after`](super::CollectionConfig::with_recover_after) timeout elapsed.
        is_proved: bool,
    },
}

impl<C: Collection> CollectionGenerationChange<C> {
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

    /// Returns the contents that this node had in the previous generation, or `None` if the new
    /// generation includes all of them. O(n log n).
    ///
    /// [`reapply`](super::Writer#method.reapply) writes the missing entries to the new generation.
    ///
    /// # Errors
    /// Fails if the contents are malformed or the local types cannot decode them.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// for change in prices.take_generation_changes() {
    ///     if let Some(discarded) = change.discarded()? {
    ///         prices.reapply(discarded).await?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn discarded(&self) -> Result<Option<C>, RestoreError> {
        let chunks = match &self.change {
            groups::GenerationChange::Discarded(discarded) => Some(&discarded.chunks[..]),
            groups::GenerationChange::Recovered(recovery) => recovery.chunks.as_deref(),
        };
        chunks.map(collection).transpose()
    }
}

impl<C: Collection> fmt::Debug for CollectionGenerationChange<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CollectionGenerationChange")
            .field("number", &self.number)
            .field("from", &self.from)
            .field("into", &self.into)
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}
