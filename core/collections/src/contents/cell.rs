//! The type-erased contents and operations of a cell.

use smalti_consensus::RestoreError;

use super::AnyChange;
use super::kind::Kind;
use crate::Reply;
use crate::caller::Caller;
use crate::codec::{
    Decode, Decoder, Encode, Encoder, Unreadable, Unwritable, field, only, unknown,
};
use crate::command::Failure;
use crate::history::Noted;
use crate::snapshot::malformed;
use crate::value::{AnyValue, Expected, ValueType};

/// The type-erased contents of a cell.
#[derive(Clone)]
pub struct Cell {
    /// The current value.
    pub value: Option<AnyValue>,
    of: ValueType,
}

impl Cell {
    /// Creates an empty collection.
    pub const fn new(of: ValueType) -> Self {
        Self { value: None, of }
    }

    fn write(&mut self, new: Option<AnyValue>, changes: &mut Noted<AnyChange>) -> Option<AnyValue> {
        if self.value.is_some() || new.is_some() {
            changes.push(|| AnyChange::Cell(new.clone()));
        }
        std::mem::replace(&mut self.value, new)
    }
}

impl PartialEq for Cell {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

/// An operation on a cell.
pub enum CellOperation {
    /// Sets or clears the value.
    Write(Option<AnyValue>),
    /// Sets or clears the value if the current value equals `expected`.
    CompareExchange {
        /// The expected current value.
        expected: Option<Expected>,
        /// The new value.
        new: Option<AnyValue>,
    },
}

impl Encode for CellOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        match self {
            Self::Write(new) => (0_u32, new).encode(to),
            Self::CompareExchange { expected, new } => (1_u32, expected, new).encode(to),
        }
    }
}

impl Decode for CellOperation {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, of: ValueType, _depth: u32) -> Result<Self, Unreadable> {
        Ok(match from.next()? {
            0_u32 => Self::Write(only(from, of)?),
            1 => Self::CompareExchange {
                expected: field(from, of)?,
                new: field(from, of)?,
            },
            _ => return Err(unknown()),
        })
    }
}

impl Kind for Cell {
    type Operation = CellOperation;
    type Item = AnyValue;

    fn types(&self) -> (ValueType, ValueType) {
        (self.of, self.of)
    }

    fn carry_out(
        &mut self,
        operation: CellOperation,
        caller: &mut Caller,
        changes: &mut Noted<AnyChange>,
    ) -> Result<Reply, Failure> {
        Ok(match operation {
            CellOperation::Write(new) => caller.reply(&self.write(new, changes)),
            CellOperation::CompareExchange { expected, new } => {
                let result = if caller.expects_at(expected.as_ref(), self.value.as_ref()) {
                    Ok(self.write(new, changes))
                } else {
                    Err(&self.value)
                };
                caller.reply(&result)
            }
        })
    }

    fn items(&self) -> impl Iterator<Item = impl Encode> {
        self.value.iter()
    }

    fn put_item(&mut self, item: AnyValue) -> Result<(), RestoreError> {
        match self.value.replace(item) {
            None => Ok(()),
            Some(_) => Err(malformed("the cell has more than one value")),
        }
    }
}
