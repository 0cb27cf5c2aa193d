//! Readers and writers.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use smalti_base::id::{PeerId, StoreId};
use smalti_collections::{Collection, collection};
use smalti_consensus::{RestoreError, Version};
use tokio_util::sync::DropGuard;

use super::changes::Changes;
use super::error::{OpenError, WriteError};
use super::generation_change::GenerationChange;
use super::member::State;
use super::opened::{Committed, Opened};
use super::view::View;
use super::when::When;
use crate::collections::kinds::{Batch, ResultIndex, Results};
use crate::groups::{
    CommandError, DeleteError, Discarded, Executed, Generation, GroupEvent, GroupStatus,
    LeadershipPreference, OperationRefused, QueryError, Snapshot as _, TransferError,
};
use crate::task::events::Events;

/// What a write gives: the version that it made, and what the operation gave.
pub type Written<C, R> = Result<Executed<R>, WriteError<C>>;

/// The result of a conditional write: `Ok` inside where it was made, `Err` with what was there where not. Both have the version at which
/// that was decided.
pub type Exchanged<C, R, F> = Result<Result<Executed<R>, Executed<F>>, WriteError<C>>;

/// A collection on this node, to be read.
///
/// A reader has all of the collection and follows every write, but has no vote: readers cost writers nothing but their
/// bandwidth. Reads see what this node has applied, at once and without asking anybody; [`strong`](Self::strong) sees all
/// that was acknowledged anywhere.
///
/// A clone is the same reader. When the last clone is dropped the node leaves the collection.
/// The collection can be opened again immediately, which waits until the node has left.
pub struct Reader<C: Collection> {
    opened: Arc<Opened>,
    collection: PhantomData<fn() -> C>,
}

/// A collection on this node, to be read and written. Reads are those of the [`Reader`] inside.
///
/// Writers vote: a majority of them, of five at most, must be up for anything to be written. Writes
/// of one handle are made in the order that [`Group::execute`](crate::Group::execute) keeps, each
/// exactly once, or fail by a [`WriteError`] that says whether it can have been made. Only where other versions of the element types have just come into the collection may
/// a write be made after one that was begun later. A write that
/// has returned is committed, and seen by reads on this node.
///
/// Each write is one entry for the group to agree on, so one of many elements is far cheaper than many of one; several
/// operations go into one [`Batch`]. Writes that wait at the same time share what can be shared.
pub struct Writer<C: Collection> {
    reader: Reader<C>,
}

impl<C: Collection> Reader<C> {
    /// A reader of a collection that was opened as this one.
    pub(super) const fn new(opened: Arc<Opened>) -> Self {
        Self {
            opened,
            collection: PhantomData,
        }
    }

    /// The collection's id.
    #[must_use]
    pub fn id(&self) -> StoreId {
        self.opened.id
    }

    /// The contents as this node has them now, which are never older than what [`strong`](Self::strong) has given here
    /// before. O(1), beside waiting until writes that are being applied on this node have
    /// been, where nobody has looked since those before them.
    #[must_use]
    pub fn view(&self) -> View<C> {
        View::of(self.opened.view())
    }

    /// The version of the contents that this node has now. O(1).
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.opened.version()
    }

    /// The contents with all that was acknowledged anywhere before this began (linearizable). O(1) beside one round
    /// trip at the leader, two elsewhere. Cancellation safe.
    ///
    /// # Errors
    /// [`QueryError`], where no majority of the writers can be reached in time.
    pub async fn strong(&self) -> Result<View<C>, QueryError> {
        self.opened.strong().await.map(View::of)
    }

    /// Conditions to wait for.
    #[must_use]
    pub fn when(&self) -> When<C> {
        When::new(&self.opened)
    }

    /// Waits until this node has caught up with the collection: until reads see all that was acknowledged anywhere before
    /// this began. Takes a majority of the writers, and two round trips beside what there is to catch up with.
    /// Cancellation safe.
    ///
    /// # Errors
    /// Where that will never be: this node's types do not go with the collection's, or it has stopped on this node.
    pub async fn online(&self) -> Result<(), OpenError> {
        self.opened.online().await
    }

    /// The changes above `since`, one after the other; above the beginning where it is `None`.
    ///
    /// Each node keeps the latest 16,384 changes that it has applied, and no more than 16 MiB of them. Where changes that
    /// are asked for are gone, or this node never had them because it was given a snapshot, or they lie in another
    /// [generation](crate::groups::GroupEvent::Recovered) of the collection than what was told before, [`Lagged`](super::Lagged) brings
    /// the whole contents in their place. O(log n) to find the first change, and for each to be told.
    pub fn changes(&self, since: impl Into<Option<Version>>) -> Changes<C> {
        Changes::new(self.opened.changes(since.into()))
    }

    /// Where this node stands in the collection's group.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        self.opened.status()
    }

    /// What happens to the collection's group on this node from now on.
    #[must_use]
    pub fn events(&self) -> Events<GroupEvent> {
        self.opened.events()
    }

    /// The contents that were discarded when a split brain ended. See [`GroupEvent::Discarded`]. O(n log n).
    ///
    /// # Errors
    /// Where it is of another collection, or this node's types cannot read it.
    pub fn discarded_contents(&self, discarded: &Discarded) -> Result<C, RestoreError> {
        collection(&discarded.state::<State>()?.chunks(usize::MAX))
    }

    /// The writers whose absence has cost the collection its quorum; `None` while it has one, as far as this node knows. Empty
    /// where no node that is left knows who they are.
    ///
    /// The collection goes on when enough of them come back, and by itself where it is proved that they never will. Else
    /// [`Writer::recover`] has it go on without them. [`When::quorum_lost`] waits for this.
    #[must_use]
    pub fn missing_writers(&self) -> Option<Arc<[PeerId]>> {
        self.status().quorum_lost
    }

    /// How this node has come from one generation of the collection to another, with the contents that were discarded: all changes
    /// that were not taken yet, the oldest first.
    ///
    /// They wait for whoever looks for them; [`When::generation_changed`] tells that there are some. The latest four are kept: where
    /// more have come meanwhile their numbers show a gap. All handles take from the same. Nothing is kept across a restart
    /// of the node.
    ///
    /// ```
    /// use smalti_core::collections::{Map, Writer};
    ///
    /// /// Writes again what was discarded and is missing, for as long as the node runs.
    /// async fn merge(prices: &Writer<Map<String, u64>>) -> Result<(), Box<dyn std::error::Error>> {
    ///     loop {
    ///         let next = prices.when().generation_changed();
    ///         for change in prices.take_generation_changes() {
    ///             let Some(discarded) = change.discarded()? else {
    ///                 continue;
    ///             };
    ///             for conflict in prices.reapply(discarded).await?.conflicts {
    ///                 println!("{} stays at {}, not {}", conflict.key, conflict.present, conflict.discarded);
    ///             }
    ///         }
    ///         next.await?;
    ///     }
    /// }
    /// ```
    #[must_use = "what was taken is not kept any more"]
    pub fn take_generation_changes(&self) -> Vec<GenerationChange<C>> {
        let changes = self.opened.take_generation_changes().into_iter();
        changes.map(GenerationChange::new).collect()
    }

    /// Leaves the collection permanently, and deletes this node's copy. All handles on this node
    /// stop working. See [`Group::leave`](crate::Group::leave) for details.
    ///
    /// # Errors
    /// Fails if this node has the last durable copy, or if the remaining voters would lack a
    /// reachable majority. Nothing is deleted in that case. Use [`Writer::delete`] to remove the
    /// last copy.
    ///
    /// # Cancel safety
    /// The request continues if the future is dropped after its first poll. Calling `leave` again,
    /// or opening the collection, waits for the outcome.
    pub async fn leave(&self) -> Result<(), crate::groups::LeaveError> {
        self.opened.leave().await
    }
}

impl<C: Collection> Writer<C> {
    /// A writer of a collection that was opened as this one, to be written.
    pub(super) const fn new(opened: Arc<Opened>) -> Self {
        Self {
            reader: Reader::new(opened),
        }
    }

    /// The collection, to be written by those who know its operations.
    pub(super) fn opened(&self) -> &Opened {
        &self.reader.opened
    }

    /// See [`Group::release_guard`](crate::Group::release_guard).
    pub(crate) fn release_guard(&self) -> DropGuard {
        self.opened().release_guard()
    }

    /// Returns the conditions of the underlying group.
    pub(crate) fn group_when(&self) -> crate::groups::When {
        self.opened().when()
    }

    /// A reader of the same collection on this node.
    #[must_use]
    pub fn reader(&self) -> Reader<C> {
        self.reader.clone()
    }

    /// Waits until this node has caught up with the collection, as [`Reader::online`] says, and the collection is known to
    /// have these keys. Cancellation safe.
    ///
    /// # Errors
    /// Where that will never be: this node's types do not go with the collection's, or it has stopped on this node.
    pub async fn online(&self) -> Result<(), OpenError> {
        self.opened().online_to_write().await
    }

    /// Has a collection that has [lost its quorum](Reader::missing_writers) go on without the missing writers, from the best state
    /// of the writers that this node is connected with.
    ///
    /// Acknowledged writes that only the missing writers have are lost. If those writers are alive
    /// and form a majority, both sides accept writes, and one side loses the
    /// [conflict](GroupStatus::conflict) when they meet. Call this method only if the missing
    /// writers will not return.
    ///
    /// The method returns once the request is accepted, and [`When::generation_changed`] completes
    /// on every node after the recovery.
    /// [`CollectionConfig::with_recover_after`](super::CollectionConfig::with_recover_after) forces
    /// a recovery after a timeout instead.
    ///
    /// # Errors
    /// Fails without effect if the collection has a leader, is still forming, or has stopped on
    /// this node.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// use smalti::collections::{Map, Writer};
    /// use smalti::groups::OperationRefused;
    /// use smalti::primitives::PeerId;
    ///
    /// fn force(prices: &Writer<Map<u64, u64>>, lost: &[PeerId]) -> Result<(), OperationRefused> {
    ///     match prices.missing_writers() {
    ///         Some(missing) if missing.iter().all(|it| lost.contains(it)) => prices.recover(),
    ///         _ => Ok(()),
    ///     }
    /// }
    /// ```
    pub fn recover(&self) -> Result<(), OperationRefused> {
        self.opened().recover()
    }

    /// Changes how willing this node is to lead the collection's group.
    ///
    /// See [`Group::set_leadership_preference`](crate::Group::set_leadership_preference) for the
    /// details and an example.
    ///
    /// # Errors
    /// Fails without effect if the collection has stopped on this node.
    pub fn set_leadership_preference(
        &self,
        preference: LeadershipPreference,
    ) -> Result<(), OperationRefused> {
        self.opened().set_leadership_preference(preference)
    }

    /// Transfers leadership of the collection's group to `target`, or to the most preferred voter,
    /// and returns the new leader.
    ///
    /// See [`Group::transfer_leadership`](crate::Group::transfer_leadership) for the details and an
    /// example.
    ///
    /// # Errors
    /// Fails if this node is not the leader, if the target cannot lead, or if the target is not
    /// elected in time. In the last case, the leader may still change.
    ///
    /// # Cancel safety
    /// The transfer continues if the future is dropped.
    pub async fn transfer_leadership(
        &self,
        target: Option<PeerId>,
    ) -> Result<PeerId, TransferError> {
        self.opened().transfer_leadership(target).await
    }

    /// Resolves a [conflict](GroupStatus::conflict) between two generations of a durable collection
    /// by keeping one of them.
    ///
    /// **The writes of the other generation are removed from the collection**, after its members
    /// have written backup files. Returns immediately. See
    /// [`Group::resolve`](crate::groups::Group::resolve) for the details.
    ///
    /// # Errors
    /// Fails without effect if this node knows of no conflict, or if `keep` is not part of it.
    ///
    /// # Examples
    /// ```
    /// use smalti_core::collections::{Map, Writer};
    /// use smalti_core::groups::OperationRefused;
    ///
    /// fn keep_active(prices: &Writer<Map<String, u64>>) -> Result<(), OperationRefused> {
    ///     match prices.status().conflict {
    ///         Some(conflict) => prices.resolve(conflict.active),
    ///         None => Ok(()),
    ///     }
    /// }
    /// ```
    pub fn resolve(&self, keep: Generation) -> Result<(), OperationRefused> {
        self.opened().resolve(keep)
    }

    /// Deletes the collection and its data on all nodes. This cannot be undone.
    ///
    /// All handles of the collection stop, on every node. Opening the collection again creates an
    /// empty one. See [`Group::delete`](crate::Group::delete) for details.
    ///
    /// # Errors
    /// Fails if the collection has stopped on this node, or if no quorum of the bootstrap peers is
    /// reachable within the command timeout. The collection may have been deleted in both cases.
    ///
    /// # Cancel safety
    /// The deletion continues if the future is dropped.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// use smalti::collections::{Map, Writer};
    /// use smalti::groups::DeleteError;
    ///
    /// async fn remove_tenant(orders: Writer<Map<u64, String>>) -> Result<(), DeleteError> {
    ///     orders.delete().await
    /// }
    /// ```
    pub async fn delete(&self) -> Result<(), DeleteError> {
        self.opened().delete().await
    }

    /// A batch of operations, without any yet, for [`commit`](Self::commit).
    #[must_use]
    pub fn batch(&self) -> Batch<C> {
        Batch::new()
    }

    /// Makes all operations of a batch as one: all or none, with nothing of others between, seen by nobody in part. Costs on
    /// each member what its operations cost one by one, and one entry of the log.
    ///
    /// Waits as long as [`Group::execute`](crate::Group::execute).
    ///
    /// # Errors
    /// [`WriteError`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the whole batch may still be applied, at most once.
    pub async fn commit(&self, batch: Batch<C>) -> Written<C, Results> {
        let committed = self.opened().commit(batch.operations).await;
        committed.map_err(WriteError::typed)
    }
}

/// The result of the one operation that was committed, for which `ticket` stands.
pub(super) fn only<C, R: DeserializeOwned>(
    committed: Committed,
    ticket: &ResultIndex<R>,
) -> Written<C, R> {
    let Executed { version, output } = committed.map_err(WriteError::typed)?;
    let result = output.get(ticket);
    let output = result.map_err(CommandError::Undecodable)?;
    Ok(Executed { version, output })
}

/// The same where the operation may have found something else than it expects.
pub(super) fn exchanged<C, R: DeserializeOwned, F: DeserializeOwned>(
    committed: Committed,
    ticket: &ResultIndex<Result<R, F>>,
) -> Exchanged<C, R, F> {
    let Executed { version, output } = only(committed, ticket)?;
    Ok(match output {
        Ok(output) => Ok(Executed { version, output }),
        Err(output) => Err(Executed { version, output }),
    })
}

impl<C: Collection> Deref for Writer<C> {
    type Target = Reader<C>;

    fn deref(&self) -> &Reader<C> {
        &self.reader
    }
}

impl<C: Collection> Clone for Reader<C> {
    fn clone(&self) -> Self {
        Self::new(self.opened.clone())
    }
}

impl<C: Collection> Clone for Writer<C> {
    fn clone(&self) -> Self {
        Self {
            reader: self.reader.clone(),
        }
    }
}

impl<C: Collection> fmt::Debug for Reader<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show("Reader", self, f)
    }
}

impl<C: Collection> fmt::Debug for Writer<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show("Writer", self, f)
    }
}

fn show<C: Collection>(name: &str, reader: &Reader<C>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.debug_struct(name)
        .field("kind", &C::KIND)
        .field("id", &reader.opened.id)
        .finish_non_exhaustive()
}
