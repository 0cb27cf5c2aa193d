//! What can go wrong with a collection.

use std::fmt;

use smalti_collections::{OutOfBounds, RESULTS_LEN_MAX, SchemaConflict};

use crate::collections::kinds::Batch;
use crate::groups::{CommandError, JoinError, Stopped};

/// A collection cannot be opened, or does not come online.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// This node's types do not go with the collection's: the keys differ, or there are values that they cannot read. The node takes no part in it any
    /// more.
    #[error(transparent)]
    Schema(#[from] SchemaConflict),
    /// It was to be opened to write, and this node knows the verifier of its write secret alone.
    #[error(
        "this node may only read the collection: open a reader, or give the write secret by CollectionConfig::with_write_secret"
    )]
    ReadOnly,
    /// Its group cannot be joined.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// It has stopped on this node.
    #[error("the collection does not come online: {0}")]
    Stopped(Stopped),
}

/// What became of a write that was not made, or of which that is not known. Where it is certain that it was not made, it
/// is given back as a batch.
#[non_exhaustive]
pub enum WriteError<C> {
    /// The group did not apply it, or cannot tell. See [`CommandError`] for what is certain.
    Command(Box<CommandError<Batch<C>>>),
    /// There is no such place. Nothing was changed, on any member.
    OutOfBounds(OutOfBounds),
    /// This node's types do not go with the collection's. Nothing was changed.
    Schema(SchemaConflict),
    /// The keys or priorities cannot be ordered: their `Ord` panics, or one is not equal to itself. Nothing was changed, on any member.
    Unordered,
    /// The values are of a type that is new to the collection, which has values of so many types already that there is no room for another.
    /// Nothing was changed.
    TooManySchemas,
    /// What the operations of the batch give is longer than 8 MiB together, when encoded. Nothing was changed, on any member.
    ResultsTooLong,
    /// A [condition](Batch::require) of the batch does not hold. Nothing was changed, on any member.
    ConditionFailed {
        /// Which operation of the batch the condition is; 0 is the first.
        operation: u32,
    },
}

impl<C> WriteError<C> {
    /// The write, to be [committed](super::Writer::commit) again, where it is certain that it was not made and
    /// never will be, and that it can succeed another time.
    #[must_use]
    pub fn into_batch(self) -> Option<Batch<C>> {
        match self {
            Self::Command(error) => error.into_command(),
            _ => None,
        }
    }

    /// Whether it is certain that the write was not made and never will be, not even in a generation of the group that was
    /// given up, but for one that [forked](CommandError::is_rejected).
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        match self {
            Self::Command(error) => error.is_rejected(),
            _ => true,
        }
    }
}

impl WriteError<()> {
    /// The same error of a collection whose operations these were.
    pub(super) fn typed<C>(self) -> WriteError<C> {
        match self {
            Self::Command(error) => error.map(|batch| Batch::of(batch.operations)).into(),
            Self::OutOfBounds(error) => WriteError::OutOfBounds(error),
            Self::Schema(error) => WriteError::Schema(error),
            Self::Unordered => WriteError::Unordered,
            Self::TooManySchemas => WriteError::TooManySchemas,
            Self::ResultsTooLong => WriteError::ResultsTooLong,
            Self::ConditionFailed { operation } => WriteError::ConditionFailed { operation },
        }
    }
}

impl<C> From<CommandError<Batch<C>>> for WriteError<C> {
    fn from(error: CommandError<Batch<C>>) -> Self {
        Self::Command(Box::new(error))
    }
}

impl<C> fmt::Display for WriteError<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(error) => error.fmt(f),
            Self::OutOfBounds(error) => error.fmt(f),
            Self::Schema(error) => error.fmt(f),
            Self::Unordered => f.write_str(
                "the keys or priorities cannot be ordered: `Ord` of their type panics, or says that one is not equal to itself; nothing was changed",
            ),
            Self::TooManySchemas => f.write_str(
                "the collection has values of too many versions of its type already; write the oldest ones anew",
            ),
            Self::ResultsTooLong => write!(
                f,
                "the operations of the batch give more than {RESULTS_LEN_MAX} bytes together; nothing was changed: split it"
            ),
            Self::ConditionFailed { operation } => write!(
                f,
                "operation {operation} of the batch is a condition that does not hold; nothing was changed: read again, and decide anew"
            ),
        }
    }
}

// Elements need not be printable for their errors to be.
impl<C> fmt::Debug for WriteError<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(error) => fmt::Debug::fmt(error, f),
            Self::OutOfBounds(error) => fmt::Debug::fmt(error, f),
            Self::Schema(error) => fmt::Debug::fmt(error, f),
            Self::Unordered => f.write_str("Unordered"),
            Self::TooManySchemas => f.write_str("TooManySchemas"),
            Self::ResultsTooLong => f.write_str("ResultsTooLong"),
            Self::ConditionFailed { operation } => write!(f, "ConditionFailed({operation})"),
        }
    }
}

impl<C> std::error::Error for WriteError<C> {}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use smalti_base::id::StoreId;

    use super::*;
    use crate::collections::kinds::{Cell, Map};
    use crate::network::alone::Alone;

    #[test]
    fn what_is_too_long_comes_back_and_changes_nothing() {
        let runtime = Arc::new(Alone::default());
        let network = runtime.node();
        let id = StoreId::from("long");
        let map = runtime.run(Map::<u32, String>::builder(&network, id).online_writer());
        let map = map.unwrap();
        let text = "x".repeat(1 << 20);
        let extended = runtime.run(map.extend((0..9).map(|key| (key, text.clone()))));
        let error = extended.unwrap_err();
        assert!(error.is_rejected());
        assert!(matches!(
            &error,
            WriteError::Command(error) if matches!(**error, CommandError::TooLong { len, .. } if len > 9 << 20)
        ));
        assert_eq!(error.into_batch().map(|batch| batch.len()), Some(1));
        assert!(map.is_empty());
        // As many as fit.
        let extended = runtime.run(map.extend((0..7).map(|key| (key, text.clone()))));
        assert_eq!(extended.unwrap().output, 7);
    }

    #[test]
    fn a_batch_that_asks_for_too_much_changes_nothing() {
        let runtime = Arc::new(Alone::default());
        let network = runtime.node();
        let id = StoreId::from("long");
        let cell = runtime.run(Cell::<String>::builder(&network, id).online_writer());
        let cell = cell.unwrap();
        runtime.run(cell.write("x".repeat(1 << 20))).unwrap();
        let mut batch = cell.batch();
        for _ in 0..9 {
            batch.compare_exchange(None, None);
        }
        batch.clear();
        let error = runtime.run(cell.commit(batch)).unwrap_err();
        assert!(matches!(error, WriteError::ResultsTooLong) && error.is_rejected());
        assert!(error.to_string().contains("split it"), "{error}");
        assert_eq!(error.into_batch(), None);
        assert_eq!(cell.read().map(|text| text.len()), Some(1 << 20));
    }
}
