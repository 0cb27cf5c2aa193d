//! The type-erased contents and operations of a vec.

use std::vec::Vec as StdVec;

use super::AnyChange;
use super::kind::ContentsKind;
use super::map::Entries;
use crate::caller::CommandCaller;
use crate::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field,
    unknown_variant,
};
use crate::command::OperationFailure;
use crate::cost::CostMeter;
use crate::history::ChangeCollector;
use crate::value::{AnyValue, ValueType};
use crate::{OutOfBounds, Reply, VecChange};

/// The cost in steps of an insertion or a removal between two items, which splits the tree and
/// joins the halves again.
const SPLIT_STEPS: usize = 128;

/// The collector of changes.
type VecChanges = ChangeCollector<AnyChange>;

/// The type-erased contents of a vector.
#[derive(Clone)]
pub struct Vec {
    items: im::Vector<AnyValue>,
    /// The number of values that the local type cannot decode.
    undecodable: u64,
    item: ValueType,
}

impl Vec {
    /// Creates an empty collection.
    pub fn new(item: ValueType) -> Self {
        let items = im::Vector::new();
        Self {
            items,
            undecodable: 0,
            item,
        }
    }

    /// Returns whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns the item at `index`.
    pub fn get(&self, index: usize) -> Option<&AnyValue> {
        self.items.get(index)
    }

    /// Returns an iterator over the elements, in order.
    pub fn iter(&self) -> Entries<'_, &AnyValue> {
        Box::new(self.items.iter())
    }

    /// Converts the collection into an iterator over its items.
    pub fn into_items(self) -> Entries<'static, AnyValue> {
        Box::new(self.items.into_iter())
    }

    /// Converts `index` to `usize` after checking that it is below `end`.
    fn position(&self, index: u64, end: usize) -> Result<usize, OutOfBounds> {
        let position = usize::try_from(index)
            .ok()
            .filter(|position| *position < end);
        let len = self.len() as u64;
        position.ok_or(OutOfBounds { index, len })
    }

    /// Appends items and returns the index of the first appended item.
    fn extend(
        &mut self,
        items: impl IntoIterator<Item = AnyValue>,
        changes: &mut VecChanges,
    ) -> u64 {
        let first = self.len() as u64;
        for item in items {
            let position = self.len();
            changes.push(|| AnyChange::Vec(VecChange::Inserted(position, item.clone())));
            self.undecodable += item.undecodable_count();
            self.items.push_back(item);
        }
        first
    }

    /// Shortens the vec to `len` and returns the number of removed items.
    fn truncate(&mut self, len: u64, changes: &mut VecChanges) -> u64 {
        let before = self.len() as u64;
        if len < before {
            // The cast is lossless, because `len` is below the current length.
            let removed = self.items.split_off(len as usize);
            if self.undecodable > 0 {
                self.undecodable -= removed.iter().map(AnyValue::undecodable_count).sum::<u64>();
            }
            changes.push(|| AnyChange::Vec(VecChange::Truncated(len as usize)));
        }
        before.saturating_sub(len)
    }
}

impl PartialEq for Vec {
    fn eq(&self, other: &Self) -> bool {
        self.items == other.items
    }
}

/// An operation on a vec.
pub enum VecOperation {
    /// Appends an item.
    PushBack(AnyValue),
    /// Prepends an item.
    PushFront(AnyValue),
    /// Removes the last item.
    PopBack,
    /// Removes the first item.
    PopFront,
    /// Inserts an item at an index, shifting later items to the right.
    Insert(u64, AnyValue),
    /// Removes the item at an index, shifting later items to the left.
    Remove(u64),
    /// Swaps two items.
    Swap(u64, u64),
    /// Shortens the vec to this length.
    Truncate(u64),
    /// Appends several items.
    Extend(StdVec<AnyValue>),
    /// Removes all items.
    Clear,
}

impl Encode for VecOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        to.count_condition(matches!(
            self,
            Self::Insert(..) | Self::Remove(_) | Self::Swap(..)
        ));
        to.count_removal(matches!(
            self,
            Self::PopBack | Self::PopFront | Self::Remove(_) | Self::Truncate(_) | Self::Clear
        ));
        match self {
            Self::PushBack(item) => (0_u32, item).encode(to),
            Self::PushFront(item) => (1_u32, item).encode(to),
            Self::PopBack => to.pop(2),
            Self::PopFront => to.pop(3),
            Self::Insert(index, item) => (4_u32, index, item).encode(to),
            Self::Remove(index) => to.pop(5).and_then(|()| index.encode(to)),
            Self::Swap(a, b) => (6_u32, a, b).encode(to),
            Self::Truncate(len) => (7_u32, len).encode(to),
            Self::Extend(items) => (8_u32, items).encode(to),
            Self::Clear => 9_u32.encode(to),
        }
    }
}

impl Decode for VecOperation {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, item: ValueType) -> Result<Self, ElementDecodeError> {
        Ok(match from.next()? {
            0_u32 => Self::PushBack(field(from, item)?),
            1 => Self::PushFront(field(from, item)?),
            2 => Self::PopBack,
            3 => Self::PopFront,
            4 => Self::Insert(from.next()?, field(from, item)?),
            5 => Self::Remove(from.next()?),
            6 => Self::Swap(from.next()?, from.next()?),
            7 => Self::Truncate(from.next()?),
            8 => Self::Extend(field(from, item)?),
            9 => Self::Clear,
            _ => return Err(unknown_variant()),
        })
    }
}

impl ContentsKind for Vec {
    type Operation = VecOperation;
    type Item = AnyValue;

    fn types(&self) -> (ValueType, ValueType) {
        (self.item, self.item)
    }

    fn undecodable_count(&self) -> u64 {
        self.undecodable
    }

    fn charge_operation(&self, operation: &VecOperation, meter: &mut CostMeter<'_>) {
        match operation {
            VecOperation::Insert(..) | VecOperation::Remove(_) => meter.charge_steps(SPLIT_STEPS),
            VecOperation::Truncate(len) => {
                meter.charge_elements((self.len() as u64).saturating_sub(*len) as usize);
            }
            VecOperation::Clear => meter.charge_elements(self.len()),
            VecOperation::PushBack(_)
            | VecOperation::PushFront(_)
            | VecOperation::PopBack
            | VecOperation::PopFront
            | VecOperation::Swap(..)
            | VecOperation::Extend(_) => {}
        }
    }

    fn execute_operation(
        &mut self,
        operation: VecOperation,
        _caller: &mut CommandCaller<'_>,
        changes: &mut VecChanges,
    ) -> Result<Reply, OperationFailure> {
        let len = self.len();
        let removed = |index| move || AnyChange::Vec(VecChange::Removed(index));
        // Check every index before changing anything, because `im::Vector` panics on an index that
        // is out of bounds.
        Ok(match operation {
            VecOperation::PushBack(item) => encoded(&self.extend([item], changes)),
            VecOperation::Extend(items) => encoded(&self.extend(items, changes)),
            VecOperation::PushFront(item) => {
                changes.push(|| AnyChange::Vec(VecChange::Inserted(0, item.clone())));
                self.undecodable += item.undecodable_count();
                self.items.push_front(item);
                encoded(&())
            }
            VecOperation::PopBack => {
                let popped = self.items.pop_back();
                if let Some(item) = &popped {
                    self.undecodable -= item.undecodable_count();
                    changes.push(removed(len - 1));
                }
                encoded(&popped)
            }
            VecOperation::PopFront => {
                let popped = self.items.pop_front();
                if let Some(item) = &popped {
                    self.undecodable -= item.undecodable_count();
                    changes.push(removed(0));
                }
                encoded(&popped)
            }
            VecOperation::Insert(index, item) => {
                let position = self.position(index, len.saturating_add(1))?;
                changes.push(|| AnyChange::Vec(VecChange::Inserted(position, item.clone())));
                self.undecodable += item.undecodable_count();
                self.items.insert(position, item);
                encoded(&())
            }
            VecOperation::Remove(index) => {
                let position = self.position(index, len)?;
                changes.push(removed(position));
                let item = self.items.remove(position);
                self.undecodable -= item.undecodable_count();
                encoded(&item)
            }
            VecOperation::Swap(a, b) => {
                let position_a = self.position(a, len)?;
                let position_b = self.position(b, len)?;
                if position_a != position_b {
                    changes.push(|| AnyChange::Vec(VecChange::Swapped(position_a, position_b)));
                    self.items.swap(position_a, position_b);
                }
                encoded(&())
            }
            VecOperation::Truncate(len) => encoded(&self.truncate(len, changes)),
            VecOperation::Clear => encoded(&self.truncate(0, changes)),
        })
    }

    fn element_count(&self) -> usize {
        self.items.len()
    }

    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static {
        self.items.into_iter()
    }

    fn restore_item(&mut self, item: AnyValue) -> Result<(), ElementDecodeError> {
        self.undecodable += item.undecodable_count();
        self.items.push_back(item);
        Ok(())
    }
}
