//! The type-erased contents and operations of a write-once cell.

use super::kind::ContentsKind;
use super::{AnyChange, Cell};
use crate::Reply;
use crate::caller::CommandCaller;
use crate::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field,
    unknown_variant,
};
use crate::command::OperationFailure;
use crate::history::ChangeCollector;
use crate::value::{AnyValue, ValueType};

/// The type-erased contents of a cell that can be written only once.
#[derive(Clone, PartialEq)]
pub struct Once(Cell);

impl Once {
    /// Creates an empty collection.
    pub const fn new(of: ValueType) -> Self {
        Self(Cell::new(of))
    }

    /// Returns the value, if one was written.
    pub const fn value(&self) -> Option<&AnyValue> {
        self.0.value.as_ref()
    }
}

/// An operation on a write-once cell.
pub enum OnceOperation {
    /// Sets the value unless it is already set.
    Write(AnyValue),
}

impl Encode for OnceOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        let Self::Write(value) = self;
        (0_u32, value).encode(to)
    }
}

impl Decode for OnceOperation {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, of: ValueType) -> Result<Self, ElementDecodeError> {
        match from.next()? {
            0_u32 => Ok(Self::Write(field(from, of)?)),
            _ => Err(unknown_variant()),
        }
    }
}

impl ContentsKind for Once {
    type Operation = OnceOperation;
    type Item = AnyValue;

    fn types(&self) -> (ValueType, ValueType) {
        self.0.types()
    }

    fn undecodable_count(&self) -> u64 {
        self.0.undecodable_count()
    }

    fn execute_operation(
        &mut self,
        OnceOperation::Write(value): OnceOperation,
        _caller: &mut CommandCaller<'_>,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Result<Reply, OperationFailure> {
        let written = match &self.0.value {
            Some(winner) => Err(winner),
            None => {
                changes.push(|| AnyChange::Once(value.clone()));
                self.0.value = Some(value);
                Ok(())
            }
        };
        Ok(encoded(&written))
    }

    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static {
        self.0.into_items()
    }

    fn restore_item(&mut self, item: AnyValue) -> Result<(), ElementDecodeError> {
        self.0.restore_item(item)
    }
}
