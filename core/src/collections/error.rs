//! The error types of collections.

use std::fmt;

use smalti_base::error::{Error, ErrorKind};
use smalti_base::text::DisplayText;
use smalti_base::value::DecodeError;
use smalti_collections::contents::COUNT_RELEASE;
use smalti_collections::{
    ConditionError, OutOfBounds, RESULTS_LEN_MAX, UndecodableValue, UnknownFields,
};
use smalti_consensus::entries::ReleaseBlocker;

use crate::collections::kinds::Batch;
use crate::groups::CommandError;

/// Returns the error of a node whose type cannot decode a key, a priority or an item of a set.
pub(super) fn incompatible_key(cause: &DecodeError) -> Error {
    let message = format!(
        "the collection has a different key type than this node: {cause}; use the original key \
         type or a different id"
    );
    Error::new(ErrorKind::Incompatible, message)
}

/// An error from a write that was rejected or whose outcome is unknown.
///
/// [`may_have_applied`](Self::may_have_applied) distinguishes the two cases, and
/// [`into_batch`](Self::into_batch) returns a write that can safely be retried.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// if let Err(error) = prices.insert("bread".to_owned(), 310).await {
///     match error.into_batch() {
///         Some(batch) => drop(prices.commit(batch).await?),
///         None => println!("the write cannot be retried safely"),
///     }
/// }
/// # Ok(()) }
/// ```
#[non_exhaustive]
pub enum WriteError<C> {
    /// The group did not apply the write, or the outcome is unknown. See [`CommandError`].
    Command(Box<CommandError<Batch<C>>>),
    /// An index is out of bounds. Nothing was changed on any member.
    OutOfBounds(OutOfBounds),
    /// This node has stopped, because it has a different key type than the collection. Nothing was
    /// changed.
    IncompatibleKey(DecodeError),
    /// The write depends on the stored values, and the local type cannot decode one of them. This
    /// affects conditional writes and pops. Nothing was changed.
    Undecodable(UndecodableValue),
    /// The keys or priorities cannot be ordered, because their `Ord` implementation panics or a key
    /// does not equal itself. Nothing was changed on any member.
    Unordered,
    /// The encoded results of the batch exceed 8 MiB in total. Nothing was changed on any member.
    ResultsTooLong,
    /// A [condition](Batch::require) of the batch does not hold. Nothing was changed on any member.
    ConditionFailed {
        /// The zero-based index of the condition among the operations of the batch.
        operation: u32,
    },
    /// A stored value matches its condition, but has data that the local type would drop, such as a
    /// field of a newer version. Nothing was changed.
    UnknownFields(UnknownFields),
    /// A [transaction](super::Writer::transact) that reads a range and writes needs release 4 of
    /// the group's rules, which the group cannot use yet. The string names the member that prevents
    /// it, if one is known. Nothing was changed on any member.
    RulesTooOld(Option<DisplayText>),
}

impl<C> WriteError<C> {
    /// Returns the write as a batch that can be [committed](super::Writer::commit) again.
    ///
    /// Returns `None` if the write may have been applied, may still be applied, or cannot succeed
    /// on a retry.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// if let Err(error) = prices.insert("bread".to_owned(), 310).await {
    ///     let batch = error.into_batch().ok_or("the write cannot be retried safely")?;
    ///     prices.commit(batch).await?;
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn into_batch(self) -> Option<Batch<C>> {
        match self {
            Self::Command(error) => error.into_command(),
            _ => None,
        }
    }
}

impl WriteError<()> {
    pub(super) fn rules_too_old(blocker: Option<ReleaseBlocker>) -> Self {
        Self::RulesTooOld(blocker.map(|it| it.to_string().into()))
    }

    /// Converts a type-erased error into the error of the collection `C`.
    pub(super) fn typed<C>(self) -> WriteError<C> {
        match self {
            Self::Command(error) => error.map(|batch| Batch::of(batch.operations)).into(),
            Self::OutOfBounds(error) => WriteError::OutOfBounds(error),
            Self::IncompatibleKey(error) => WriteError::IncompatibleKey(error),
            Self::Undecodable(error) => WriteError::Undecodable(error),
            Self::UnknownFields(error) => WriteError::UnknownFields(error),
            Self::RulesTooOld(cause) => WriteError::RulesTooOld(cause),
            Self::Unordered => WriteError::Unordered,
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

impl<C> From<UndecodableValue> for WriteError<C> {
    fn from(value: UndecodableValue) -> Self {
        Self::Undecodable(value)
    }
}

impl<C> From<ConditionError> for WriteError<C> {
    fn from(error: ConditionError) -> Self {
        match error {
            ConditionError::Undecodable(value) => Self::Undecodable(value),
            ConditionError::UnknownFields(value) => Self::UnknownFields(value),
        }
    }
}

impl<C> fmt::Display for WriteError<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(error) => error.fmt(f),
            Self::OutOfBounds(error) => error.fmt(f),
            Self::IncompatibleKey(error) => incompatible_key(error).fmt(f),
            Self::Undecodable(error) => error.fmt(f),
            Self::UnknownFields(error) => error.fmt(f),
            Self::RulesTooOld(cause) => {
                write!(
                    f,
                    "the transaction was not applied: a write after reading a range needs rules \
                     release {COUNT_RELEASE}, but "
                )?;
                match cause {
                    Some(cause) => write!(f, "{cause}"),
                    None => f.write_str(
                        "the leader has not raised the group to it; check that all members are \
                         upgraded and reachable",
                    ),
                }
            }
            Self::Unordered => f.write_str(
                "the keys or priorities cannot be ordered: their `Ord` implementation panics, or \
                 one does not equal itself; nothing was changed",
            ),
            Self::ResultsTooLong => write!(
                f,
                "the results of the batch exceed the maximum of {RESULTS_LEN_MAX} bytes; nothing \
                 was changed, so split it into smaller batches"
            ),
            Self::ConditionFailed { operation } => write!(
                f,
                "the condition at index {operation} of the batch does not hold; nothing was \
                 changed, so read the current values and retry"
            ),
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
    use crate::network::isolated_runtime::IsolatedRuntime;

    #[test]
    fn oversized_write_is_returned_and_changes_nothing() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node();
        let id = StoreId::from("long");
        let map = runtime.run(Map::<u32, String>::builder(&network, id).online_writer());
        let map = map.unwrap();
        let text = "x".repeat(1 << 20);
        let extended = runtime.run(map.extend((0..9).map(|key| (key, text.clone()))));
        let error = extended.unwrap_err();
        assert!(!error.may_have_applied());
        assert!(matches!(
            &error,
            WriteError::Command(error) if matches!(**error, CommandError::TooLong { len, .. } if len > 9 << 20)
        ));
        assert_eq!(error.into_batch().map(|batch| batch.len()), Some(1));
        assert!(map.is_empty());
        // Seven values fit into one command.
        let extended = runtime.run(map.extend((0..7).map(|key| (key, text.clone()))));
        assert_eq!(extended.unwrap().output, 7);
    }

    #[test]
    fn batch_with_oversized_results_changes_nothing() {
        let runtime = Arc::new(IsolatedRuntime::default());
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
        assert!(matches!(error, WriteError::ResultsTooLong) && !error.may_have_applied());
        assert!(error.to_string().contains("split it"), "{error}");
        assert_eq!(error.into_batch(), None);
        assert_eq!(cell.read().map(|text| text.len()), Some(1 << 20));
    }
}
