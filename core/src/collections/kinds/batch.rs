//! Typed batches of operations, and their results.

use std::fmt;
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use smalti_base::wire::{DecodeError, Values};
use smalti_collections::{Collection, Encode, Operations, Reply};

/// Operations of one collection that are applied as one: all of them, with nothing of others between, or none.
///
/// Each method returns a [`ResultIndex`], which selects the operation's output from the
/// [`Results`].
///
/// ```
/// use smalti_core::collections::{Batch, Map};
///
/// let mut batch: Batch<Map<String, u64>> = Batch::new();
/// let former = batch.insert("a".to_owned(), 1);
/// let added = batch.extend([("b".to_owned(), 2), ("c".to_owned(), 3)]);
/// assert_eq!(batch.len(), 2);
/// # let _ = (former, added);
/// ```
pub struct Batch<C> {
    pub(crate) operations: Operations,
    collection: PhantomData<fn(C)>,
}

/// Stands for what one operation of a batch gives.
#[derive(Clone, Copy, Debug)]
pub struct ResultIndex<R> {
    place: u32,
    result: PhantomData<fn() -> R>,
}

/// What the operations of a batch gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Results(Vec<Reply>);

impl<C: Collection> Batch<C> {
    /// One without operations.
    #[must_use]
    pub fn new() -> Self {
        Self::of(Operations::default())
    }

    /// How many operations there are.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.operations.count() as usize
    }

    /// Whether there is none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an operation that gives an `R`.
    pub(crate) fn push<R>(&mut self, operation: &dyn Encode) -> ResultIndex<R> {
        ResultIndex {
            place: self.operations.push(operation),
            result: PhantomData,
        }
    }
}

impl<C> Batch<C> {
    /// The batch of these operations, which are some of such a collection.
    pub(crate) const fn of(operations: Operations) -> Self {
        Self {
            operations,
            collection: PhantomData,
        }
    }
}

impl<C: Collection> Default for Batch<C> {
    fn default() -> Self {
        Self::new()
    }
}

impl<C> Clone for Batch<C> {
    fn clone(&self) -> Self {
        Self::of(self.operations.clone())
    }
}

impl<C> PartialEq for Batch<C> {
    fn eq(&self, other: &Self) -> bool {
        self.operations == other.operations
    }
}

impl<C> fmt::Debug for Batch<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, len) = (self.operations.count(), self.operations.encoded_len());
        write!(f, "Batch({count} operations, {len} bytes)")
    }
}

impl Results {
    pub(crate) const fn new(replies: Vec<Reply>) -> Self {
        Self(replies)
    }

    /// What the operation gave that `ticket` stands for.
    ///
    /// # Errors
    /// Where it is not what that operation gives: the ticket is of another batch, or the members run another build.
    pub fn get<R: DeserializeOwned>(&self, ticket: &ResultIndex<R>) -> Result<R, DecodeError> {
        let reply = self.0.get(ticket.place as usize);
        // What is not there is no encoding of anything but of nothing.
        decoded(reply.map_or(&[], |reply| &reply.encoded))
    }
}

/// The result that a reply of this node's state machine holds, all of it.
fn decoded<R: DeserializeOwned>(reply: &[u8]) -> Result<R, DecodeError> {
    let mut values = Values::trusted(reply);
    let result = values.next()?;
    values.end()?;
    Ok(result)
}
