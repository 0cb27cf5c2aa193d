//! The type-erased contents and operations of a write-once cell.

use smalti_consensus::RestoreError;

use super::kind::Kind;
use super::{AnyChange, Cell};
use crate::Reply;
use crate::caller::Caller;
use crate::codec::{Decode, Decoder, Encode, Encoder, Unreadable, Unwritable, only, unknown};
use crate::command::Failure;
use crate::history::Noted;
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
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        let Self::Write(value) = self;
        (0_u32, value).encode(to)
    }
}

impl Decode for OnceOperation {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, of: ValueType, _depth: u32) -> Result<Self, Unreadable> {
        match from.next()? {
            0_u32 => Ok(Self::Write(only(from, of)?)),
            _ => Err(unknown()),
        }
    }
}

impl Kind for Once {
    type Operation = OnceOperation;
    type Item = AnyValue;

    fn types(&self) -> (ValueType, ValueType) {
        self.0.types()
    }

    fn carry_out(
        &mut self,
        OnceOperation::Write(value): OnceOperation,
        caller: &mut Caller,
        changes: &mut Noted<AnyChange>,
    ) -> Result<Reply, Failure> {
        let written = match &self.0.value {
            Some(winner) => Err(winner),
            None => {
                changes.push(|| AnyChange::Once(value.clone()));
                self.0.value = Some(value);
                Ok(())
            }
        };
        Ok(caller.reply(&written))
    }

    fn items(&self) -> impl Iterator<Item = impl Encode> {
        self.0.items()
    }

    fn put_item(&mut self, item: AnyValue) -> Result<(), RestoreError> {
        self.0.put_item(item)
    }
}
