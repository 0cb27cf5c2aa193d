//! Typed batches of operations, and their results.

use std::fmt;
use std::marker::PhantomData;

use smalti_base::value::DecodeError;
use smalti_collections::reply::{self, Layout};
use smalti_collections::{Collection, Encode, Operations, Reply};

/// A list of operations on one collection that are applied atomically.
///
/// Each method that adds an operation returns a [`ResultIndex`], which selects the operation's
/// output from the [`Results`]. Submit the batch with
/// [`Writer::commit`](crate::collections::Writer::commit).
///
/// # Examples
/// ```
/// use smalti::collections::{Batch, Map};
///
/// let mut batch: Batch<Map<String, u64>> = Batch::new();
/// let previous = batch.insert("a".to_owned(), 1);
/// let added = batch.extend([("b".to_owned(), 2), ("c".to_owned(), 3)]);
/// assert_eq!(batch.len(), 2);
/// # let _ = (previous, added);
/// ```
pub struct Batch<C> {
    pub(crate) operations: Operations,
    collection: PhantomData<fn(C)>,
}

/// A typed index that selects the output of one operation from the [`Results`] of a batch.
///
/// # Examples
/// ```
/// use smalti::collections::{Batch, Map, ResultIndex};
///
/// let mut batch = Batch::<Map<String, u64>>::new();
/// // After the commit, pass the index to `Results::get` to obtain the previous price.
/// let previous: ResultIndex<Option<u64>> = batch.insert("bread".to_owned(), 310);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct ResultIndex<R> {
    position: u32,
    decode: fn(&[u8]) -> Result<R, DecodeError>,
}

/// The outputs of the operations of a committed batch.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let mut batch = prices.batch();
/// let bread = batch.insert("bread".to_owned(), 310);
/// let rye = batch.remove("rye".to_owned());
/// let results = prices.commit(batch).await?.output;
/// println!("previous prices: {:?}, {:?}", results.get(&bread)?, results.get(&rye)?);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Results(Vec<Reply>);

impl<C: Collection> Batch<C> {
    /// Creates an empty batch.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::{Batch, Map};
    ///
    /// let mut batch = Batch::<Map<String, u64>>::new();
    /// batch.insert("bread".to_owned(), 310);
    /// assert_eq!(batch.len(), 1);
    /// ```
    #[must_use]
    pub fn new() -> Self {
        Self::of(Operations::default())
    }

    /// Returns the number of operations.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.operations.count() as usize
    }

    /// Returns whether the batch has no operations.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an operation whose reply has the layout `L`.
    pub(crate) fn push<L: Layout>(&mut self, operation: &dyn Encode) -> ResultIndex<L::Output> {
        ResultIndex {
            position: self.operations.push(operation),
            decode: reply::decode::<L>,
        }
    }
}

impl<C> Batch<C> {
    /// Wraps operations that were encoded for the collection `C`.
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
        let count = self.operations.count();
        let len = self.operations.encoded_len();
        write!(f, "Batch({count} operations, {len} bytes)")
    }
}

impl Results {
    pub(crate) const fn new(replies: Vec<Reply>) -> Self {
        Self(replies)
    }

    /// Decodes the output of the operation that `index` selects.
    ///
    /// # Errors
    /// Fails if the output contains a value that the local type cannot decode, or if the index
    /// belongs to a different batch. The batch has been applied in either case.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let mut batch = prices.batch();
    /// let previous = batch.insert("bread".to_owned(), 310);
    /// let results = prices.commit(batch).await?.output;
    /// let previous: Option<u64> = results.get(&previous)?;
    /// # Ok(()) }
    /// ```
    pub fn get<R>(&self, index: &ResultIndex<R>) -> Result<R, DecodeError> {
        (index.decode)(self.reply(index))
    }

    /// Returns the encoded output. A missing reply is treated as empty, which decodes only as `()`.
    pub(crate) fn reply<R>(&self, index: &ResultIndex<R>) -> &[u8] {
        self.0
            .get(index.position as usize)
            .map_or(&[], |reply| reply)
    }
}
