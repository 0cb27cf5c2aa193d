//! The traits that all kinds of contents implement.

use std::any::Any;
use std::sync::Arc;

use smalti_consensus::application::ApplyContext;

use super::AnyChange;
use crate::caller::CommandCaller;
use crate::codec::{Decode, Decoder, ElementDecodeError, Encode, Encoder};
use crate::command::{Command, OperationFailure, Outcome, RESULTS_LEN_MAX, Response};
use crate::cost::CostMeter;
use crate::element::{AnyKey, KeyType, type_mismatch};
use crate::history::ChangeCollector;
use crate::{AnyValue, ElementEncodeError, Reply};

/// The contents of a collection of any kind and any element types.
///
/// Contents are persistent data structures, so a copy is cheap and later commands do not affect it.
pub trait Contents: Any + Send + Sync {
    /// Returns a copy that shares its structure with these contents.
    fn copy(&self) -> Arc<dyn Contents>;

    /// Applies a command atomically and records its changes. `now` is the time on the group's
    /// monotonic clock, and `from` reads the command's operations. If these contain an undecodable
    /// value, an empty `last_complete` receives the previous contents.
    ///
    /// # Errors
    /// Fails without a change if the operations cannot be decoded.
    fn apply(
        &mut self,
        command: &Command<'_>,
        from: &mut Decoder<'_>,
        entry: ApplyContext<'_>,
        changes: &mut ChangeCollector<AnyChange>,
        last_complete: &mut Option<Arc<dyn Contents>>,
    ) -> Result<Response, ElementDecodeError>;

    /// Decodes the operations of a command without applying them.
    ///
    /// # Errors
    /// Fails if the operations cannot be decoded.
    fn check(&self, from: &mut Decoder<'_>) -> Result<(), ElementDecodeError>;

    /// Charges the estimated cost of the encoded `operations`, until the budget is exceeded.
    ///
    /// # Errors
    /// Fails if the operations cannot be decoded.
    fn charge(
        &self,
        operations: &[u8],
        meter: &mut CostMeter<'_>,
    ) -> Result<(), ElementDecodeError>;

    /// Returns the number of elements, or zero for a kind that is never large.
    fn item_count(&self) -> usize;

    /// Returns the number of elements that dropping the contents frees.
    fn stored_elements(&self) -> usize;

    /// Returns a cursor over the current snapshot items, whose order depends only on the contents.
    fn item_cursor(&self) -> ItemCursor;

    /// Decodes and adds the next [snapshot item](Self::item_cursor).
    ///
    /// # Errors
    /// Fails if the item is malformed, is out of order, or is rejected by the local types.
    fn restore_next(&mut self, from: &mut Decoder<'_>) -> Result<(), ElementDecodeError>;

    /// Returns the types of priorities and keys, in the order of their indexes.
    fn key_types(&self) -> Vec<KeyType>;

    /// Returns the value that a condition on `key` refers to.
    fn value(&self, key: Option<&AnyKey>) -> Option<&AnyValue>;

    /// Returns the number of values that the local type cannot decode. O(1).
    fn undecodable_values(&self) -> u64;
}

/// Encodes the next snapshot item on each call, and returns `None` after the last one.
pub(crate) type ItemCursor =
    Box<dyn FnMut(&mut Encoder) -> Option<Result<(), ElementEncodeError>> + Send>;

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

    /// See [`Contents::stored_elements`].
    fn stored_count(&self) -> usize {
        self.element_count()
    }

    /// See [`Contents::key_types`]. The default is for kinds without keys.
    fn ordered_types(&self) -> Vec<KeyType> {
        Vec::new()
    }

    /// See [`Contents::value`]. The default is for kinds without conditions.
    fn compared_value(&self, _key: Option<&AnyKey>) -> Option<&AnyValue> {
        None
    }

    /// See [`Contents::undecodable_values`].
    fn undecodable_count(&self) -> u64;

    /// Charges the work of an operation beyond that on the elements which it contains. These are
    /// units, apart from the bounds of a range.
    fn charge_operation(&self, operation: &Self::Operation, meter: &mut CostMeter<'_>);

    /// Executes an operation and records its changes.
    ///
    /// # Errors
    /// Fails without a change if the operation aborts the whole command.
    fn execute_operation(
        &mut self,
        operation: Self::Operation,
        caller: &mut CommandCaller<'_>,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Result<Reply, OperationFailure>;

    /// See [`Contents::item_cursor`].
    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static;

    /// See [`Contents::restore_next`].
    ///
    /// # Errors
    /// Fails if the item is out of order.
    fn restore_item(&mut self, item: Self::Item) -> Result<(), ElementDecodeError>;
}

impl<K: ContentsKind> Contents for K {
    fn copy(&self) -> Arc<dyn Contents> {
        Arc::new(self.clone())
    }

    fn apply(
        &mut self,
        command: &Command<'_>,
        from: &mut Decoder<'_>,
        entry: ApplyContext<'_>,
        changes: &mut ChangeCollector<AnyChange>,
        last_complete: &mut Option<Arc<dyn Contents>>,
    ) -> Result<Response, ElementDecodeError> {
        let mut operations = Vec::new();
        while !from.rest.is_empty() {
            from.count_items(1)?;
            operations.push(K::Operation::decode(from, self.types().0)?);
        }
        if operations.len() != command.count as usize || from.conditions != command.conditions.len()
        {
            return Err(ElementDecodeError::Malformed("the command is incomplete"));
        }
        if from.undecodable.is_some() {
            last_complete.get_or_insert_with(|| self.copy());
        }
        // A single operation changes nothing if it fails or finds a mismatch. A longer batch needs
        // a copy for rollback, which is cheap because the contents are a persistent data structure.
        let before = (operations.len() > 1).then(|| self.clone());
        let mut caller = CommandCaller {
            now: entry.elapsed,
            timestamp: entry.timestamp,
            conditions: &command.conditions,
            mismatches: Vec::new(),
        };
        if smalti_base::mutant!(BatchAppliedInPart) {
            operations.drain(..operations.len() / 2);
        }
        let mut outcome = execute_all(self, operations, &mut caller, changes);
        let mismatches = caller.mismatches;
        if let Some(before) = before {
            if matches!(outcome, Outcome::Applied(_)) && !mismatches.is_empty() {
                outcome = Outcome::Resubmit;
            }
            if !matches!(outcome, Outcome::Applied(_)) {
                *self = before;
            }
        }
        Ok(Response {
            outcome,
            mismatches,
        })
    }

    fn check(&self, from: &mut Decoder<'_>) -> Result<(), ElementDecodeError> {
        while !from.rest.is_empty() {
            from.count_items(1)?;
            K::Operation::decode(from, self.types().0)?;
        }
        Ok(())
    }

    fn charge(
        &self,
        operations: &[u8],
        meter: &mut CostMeter<'_>,
    ) -> Result<(), ElementDecodeError> {
        let mut from = Decoder {
            skips_elements: true,
            ..Decoder::new(operations)
        };
        while !from.rest.is_empty() && !meter.is_exceeded() {
            let items_before = from.items;
            from.count_items(1)?;
            let operation = K::Operation::decode(&mut from, self.types().0)?;
            meter.charge_elements(from.items - items_before);
            self.charge_operation(&operation, meter);
        }
        Ok(())
    }

    fn item_count(&self) -> usize {
        self.element_count()
    }

    fn stored_elements(&self) -> usize {
        self.stored_count()
    }

    fn item_cursor(&self) -> ItemCursor {
        let mut items = ContentsKind::into_items(self.clone());
        Box::new(move |to| Some(items.next()?.encode(to)))
    }

    fn restore_next(&mut self, from: &mut Decoder<'_>) -> Result<(), ElementDecodeError> {
        self.restore_item(K::Item::decode(from, self.types().1)?)
    }

    fn key_types(&self) -> Vec<KeyType> {
        self.ordered_types()
    }

    fn value(&self, key: Option<&AnyKey>) -> Option<&AnyValue> {
        self.compared_value(key)
    }

    fn undecodable_values(&self) -> u64 {
        self.undecodable_count()
    }
}

/// Executes operations until one fails.
fn execute_all<K: ContentsKind>(
    contents: &mut K,
    operations: Vec<K::Operation>,
    caller: &mut CommandCaller<'_>,
    changes: &mut ChangeCollector<AnyChange>,
) -> Outcome {
    let count = operations.len();
    let mut replies = Vec::with_capacity(count);
    let mut replies_len = 0;
    for (index, operation) in (0..).zip(operations) {
        let reply = match contents.execute_operation(operation, caller, changes) {
            Ok(reply) => reply,
            Err(failure) => return failure.at(index),
        };
        replies_len += reply.len();
        if count > 1 && replies_len > RESULTS_LEN_MAX {
            return Outcome::ResultsTooLong;
        }
        replies.push(reply);
    }
    Outcome::Applied(replies)
}

/// Downcasts contents to their concrete kind.
pub fn downcast_contents<K: Contents>(contents: Arc<dyn Contents>) -> Arc<K> {
    let contents: Arc<dyn Any + Send + Sync> = contents;
    contents.downcast().unwrap_or_else(|_| type_mismatch())
}
