//! The type-erased contents and operations of a cell.

use super::AnyChange;
use super::kind::ContentsKind;
use crate::Reply;
use crate::caller::CommandCaller;
use crate::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field,
    unknown_variant,
};
use crate::command::OperationFailure;
use crate::element::AnyKey;
use crate::history::ChangeCollector;
use crate::value::{AnyValue, ExpectedValue, ValueType};

/// The type-erased contents of a cell.
#[derive(Clone)]
pub struct Cell {
    /// The current value.
    pub value: Option<AnyValue>,
    value_type: ValueType,
}

impl Cell {
    /// Creates an empty collection.
    pub const fn new(value_type: ValueType) -> Self {
        Self {
            value: None,
            value_type,
        }
    }

    fn write(
        &mut self,
        new: Option<AnyValue>,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Option<AnyValue> {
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
        expected: Option<ExpectedValue>,
        /// The new value.
        new: Option<AnyValue>,
    },
}

impl Encode for CellOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self {
            Self::Write(new) => (0_u32, new).encode(to),
            Self::CompareExchange { expected, new } => {
                ExpectedValue::register(expected.as_ref(), None, to)?;
                (1_u32, expected.is_some(), new).encode(to)
            }
        }
    }
}

impl Decode for CellOperation {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, value_type: ValueType) -> Result<Self, ElementDecodeError> {
        Ok(match from.next()? {
            0_u32 => Self::Write(field(from, value_type)?),
            1 => Self::CompareExchange {
                expected: field(from, ())?,
                new: field(from, value_type)?,
            },
            _ => return Err(unknown_variant()),
        })
    }
}

impl ContentsKind for Cell {
    type Operation = CellOperation;
    type Item = AnyValue;

    fn types(&self) -> (ValueType, ValueType) {
        (self.value_type, self.value_type)
    }

    fn compared_value(&self, _key: Option<&AnyKey>) -> Option<&AnyValue> {
        self.value.as_ref()
    }

    fn undecodable_count(&self) -> u64 {
        self.value.as_ref().map_or(0, AnyValue::undecodable_count)
    }

    fn execute_operation(
        &mut self,
        operation: CellOperation,
        caller: &mut CommandCaller<'_>,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Result<Reply, OperationFailure> {
        Ok(match operation {
            CellOperation::Write(new) => encoded(&self.write(new, changes)),
            CellOperation::CompareExchange { expected, new } => {
                let result = if caller.expects(expected.as_ref(), self.value.as_ref()) {
                    Ok(self.write(new, changes))
                } else {
                    Err(&self.value)
                };
                encoded(&result)
            }
        })
    }

    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static {
        self.value.into_iter()
    }

    fn restore_item(&mut self, item: AnyValue) -> Result<(), ElementDecodeError> {
        match self.value.replace(item) {
            None => Ok(()),
            Some(_) => Err(ElementDecodeError::Malformed(
                "the cell has more than one value",
            )),
        }
    }
}
