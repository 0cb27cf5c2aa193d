//! The traits that all kinds of contents implement.

use std::any::Any;
use std::sync::Arc;

use smalti_base::schema::ReadError;
use smalti_base::time::Duration;
use smalti_consensus::RestoreError;

use super::AnyChange;
use crate::caller::CommandCaller;
use crate::codec::{Decode, Decoder, ElementDecodeError, Encode, Encoder, unknown_variant};
use crate::command::{Command, OperationFailure, Outcome, RESULTS_LEN_MAX};
use crate::element::{AnyKey, type_mismatch};
use crate::fingerprint::Fingerprint;
use crate::history::ChangeCollector;
use crate::order::KeyOrderCheck;
use crate::schemas::{Schemas, ValueSchema};
use crate::{ElementEncodeError, Reply};

/// The contents of a collection of any kind and any element types.
///
/// Contents are persistent data structures, so a copy is cheap and later commands do not affect it.
pub trait Contents: Any + Send + Sync {
    /// Returns a copy that shares its structure with these contents.
    fn copy(&self) -> Arc<dyn Contents>;

    /// Applies a command atomically and records its changes. `now` is the time on the group's
    /// monotonic clock.
    ///
    /// # Errors
    /// Fails without a change if the local element types reject the command. Members with other
    /// types may have applied it.
    fn apply(
        &mut self,
        command: &Command,
        context: SchemaContext<'_>,
        now: Duration,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Result<Outcome, ReadError>;

    /// Returns the number of elements, or zero for a kind that is never large.
    fn item_count(&self) -> usize;

    /// Returns a cursor over the current snapshot items, whose order depends only on the contents.
    fn item_cursor(&self) -> ItemCursor;

    /// Decodes and adds the next [snapshot item](Self::item_cursor).
    ///
    /// # Errors
    /// Fails if the item is malformed, is out of order, or is rejected by the local types.
    fn restore_next(&mut self, from: &mut Decoder<'_>) -> Result<(), RestoreItemError>;

    /// Returns the lowest key of the key type with the given index.
    fn lowest(&self, key_type: u8) -> Option<&AnyKey>;
}

/// Encodes the next snapshot item on each call, and returns `None` after the last one.
pub(crate) type ItemCursor =
    Box<dyn FnMut(&mut Encoder) -> Option<Result<(), ElementEncodeError>> + Send>;

/// The schemas that are needed to apply a command: the collection's, the writer's and the local
/// one.
#[derive(Clone, Copy)]
pub struct SchemaContext<'a> {
    pub(crate) schemas: &'a Schemas,
    pub(crate) writer: &'a Arc<ValueSchema>,
    pub(crate) ours: Fingerprint,
    /// Whether values that the local type cannot decode are accepted.
    pub(crate) is_lenient: bool,
}

/// The reason why a snapshot item cannot be restored.
pub enum RestoreItemError {
    /// The item is malformed or out of order.
    Malformed(RestoreError),
    /// The local types reject the item.
    Refused(ReadError),
}

impl From<RestoreError> for RestoreItemError {
    fn from(error: RestoreError) -> Self {
        Self::Malformed(error)
    }
}

/// The contents of one kind of collection.
pub(crate) trait ContentsKind: Clone + Send + Sync + 'static {
    /// An operation that a writer submits.
    type Operation: Decode;
    /// A snapshot item.
    type Item: Decode;

    /// Returns the element types for decoding operations and items.
    fn types(
        &self,
    ) -> (
        <Self::Operation as Decode>::Types,
        <Self::Item as Decode>::Types,
    );

    /// See [`Contents::item_count`].
    fn element_count(&self) -> usize {
        0
    }

    /// See [`Contents::lowest`]. The default is for kinds without keys.
    fn lowest_key(&self, key_type: u8) -> Option<&AnyKey> {
        let _ = key_type;
        None
    }

    /// Executes an operation and records its changes.
    ///
    /// # Errors
    /// Fails without a change if the operation aborts the whole command.
    fn execute_operation(
        &mut self,
        operation: Self::Operation,
        caller: &mut CommandCaller,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Result<Reply, OperationFailure>;

    /// See [`Contents::item_cursor`].
    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static;

    /// See [`Contents::restore_next`].
    ///
    /// # Errors
    /// Fails if the item is out of order.
    fn restore_item(&mut self, item: Self::Item) -> Result<(), RestoreError>;
}

impl<K: ContentsKind> Contents for K {
    fn copy(&self) -> Arc<dyn Contents> {
        Arc::new(self.clone())
    }

    fn apply(
        &mut self,
        command: &Command,
        context: SchemaContext<'_>,
        now: Duration,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Result<Outcome, ReadError> {
        let operations = match operations::<K::Operation>(command, context, self.types().0, self) {
            Ok(operations) => operations,
            Err(ElementDecodeError::Malformed(_)) => return Ok(Outcome::Malformed),
            Err(ElementDecodeError::Unordered) => return Ok(Outcome::Unordered),
            Err(ElementDecodeError::Refused(error)) => return Err(error),
        };
        let mut caller = CommandCaller::new(command, context.ours, now);
        // A single operation fails before it changes anything. A longer batch needs a copy for
        // rollback, which is cheap because the contents are a persistent data structure.
        let before = (operations.len() > 1).then(|| self.clone());
        let mut replies = Vec::with_capacity(operations.len());
        let mut replies_len = 0;
        for operation in operations {
            let failed = match self.execute_operation(operation, &mut caller, changes) {
                Ok(reply) => {
                    replies_len += reply.encoded.len();
                    replies.push(reply);
                    let are_too_long = before.is_some() && replies_len > RESULTS_LEN_MAX;
                    are_too_long.then_some(Outcome::ResultsTooLong)
                }
                Err(failure) => Some(failure.at(replies.len() as u32)),
            };
            if let Some(failed) = failed {
                if let Some(before) = before {
                    *self = before;
                }
                // Report pending comparisons instead of the failure, because the outcome may differ
                // once the writer has resolved them.
                return Ok(match caller.pending_comparisons.is_empty() {
                    true => failed,
                    false => Outcome::PendingComparison(caller.pending_comparisons),
                });
            }
        }
        if caller.pending_comparisons.is_empty() {
            return Ok(Outcome::Applied(replies));
        }
        // Roll back the batch. A single operation needs no rollback, because its pending comparison
        // counted as a mismatch and it therefore changed nothing.
        if let Some(before) = before {
            *self = before;
        }
        Ok(Outcome::PendingComparison(caller.pending_comparisons))
    }

    fn item_count(&self) -> usize {
        self.element_count()
    }

    fn item_cursor(&self) -> ItemCursor {
        let mut items = ContentsKind::into_items(self.clone());
        Box::new(move |to| Some(items.next()?.encode(to)))
    }

    fn restore_next(&mut self, from: &mut Decoder<'_>) -> Result<(), RestoreItemError> {
        let item = K::Item::decode(from, self.types().1, 0).map_err(|error| match error {
            ElementDecodeError::Refused(error) => RestoreItemError::Refused(error),
            ElementDecodeError::Malformed(error) => {
                RestoreItemError::Malformed(RestoreError(error.to_string()))
            }
            ElementDecodeError::Unordered => {
                RestoreItemError::Malformed(RestoreError("the keys cannot be ordered".to_owned()))
            }
        })?;
        Ok(self.restore_item(item)?)
    }

    fn lowest(&self, key_type: u8) -> Option<&AnyKey> {
        self.lowest_key(key_type)
    }
}

/// Decodes the operations of a command.
///
/// # Errors
/// All members agree on whether the operations are malformed. Operations that only the local types
/// reject produce a different error.
fn operations<O: Decode>(
    command: &Command,
    context: SchemaContext<'_>,
    types: O::Types,
    contents: &dyn Contents,
) -> Result<Vec<O>, ElementDecodeError> {
    let decode = |is_skipping| {
        let mut from = Decoder::new(&command.operations, context.schemas, Some(context.writer));
        from.is_skipping = is_skipping;
        from.is_lenient = context.is_lenient;
        from.order = (!is_skipping).then(|| KeyOrderCheck::of(contents));
        // Each operation consumes at least one byte, so the input size bounds this loop.
        let mut operations = Vec::new();
        while !from.values.is_empty() {
            operations.push(O::decode(&mut from, types, 0)?);
        }
        match operations.len() == command.count as usize {
            true => Ok(operations),
            false => Err(unknown_variant()),
        }
    };
    decode(false).map_err(|error| match (error, decode(true)) {
        (error @ ElementDecodeError::Malformed(_), _)
        | (_, Err(error @ ElementDecodeError::Malformed(_))) => error,
        (error, _) => error,
    })
}

/// Downcasts contents to their concrete kind.
pub fn downcast_contents<K: Contents>(contents: Arc<dyn Contents>) -> Arc<K> {
    let contents: Arc<dyn Any + Send + Sync> = contents;
    contents.downcast().unwrap_or_else(|_| type_mismatch())
}
