//! The type-erased contents and operations of a set.

use super::kind::ContentsKind;
use super::map::Entries;
use super::{AnyChange, Probe};
use crate::caller::CommandCaller;
use crate::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field,
    unknown_variant,
};
use crate::command::OperationFailure;
use crate::element::{AnyKey, KeyType};
use crate::history::ChangeCollector;
use crate::{Reply, SetChange};

/// The collector of changes.
type SetChanges = ChangeCollector<AnyChange>;

/// The type-erased contents of a set.
#[derive(Clone)]
pub struct Set {
    items: im::OrdSet<AnyKey>,
    item: KeyType,
}

impl Set {
    /// Creates an empty collection.
    pub fn new(item: KeyType) -> Self {
        let items = im::OrdSet::new();
        Self { items, item }
    }

    /// Returns whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns whether the set contains `item`.
    pub fn contains(&self, item: &Probe<'_>) -> bool {
        self.items.contains(item)
    }

    /// Returns whether `other` contains every item of this set.
    pub fn is_subset(&self, other: &Self) -> bool {
        self.items.is_subset(&other.items)
    }

    /// Returns an iterator over the elements, in order.
    pub fn iter(&self) -> Entries<'_, &AnyKey> {
        Box::new(self.items.iter())
    }

    /// Converts the collection into an iterator over its items.
    pub fn into_items(self) -> Entries<'static, AnyKey> {
        Box::new(self.items.into_iter())
    }

    fn insert(&mut self, item: AnyKey, changes: &mut SetChanges) -> bool {
        let is_new = self.items.insert(item.clone()).is_none();
        if is_new {
            changes.push(|| AnyChange::Set(SetChange::Inserted(item)));
        }
        is_new
    }

    fn remove(&mut self, item: AnyKey, changes: &mut SetChanges) -> bool {
        let was_present = self.items.remove(&item).is_some();
        if was_present {
            changes.push(|| AnyChange::Set(SetChange::Removed(item)));
        }
        was_present
    }
}

impl PartialEq for Set {
    fn eq(&self, other: &Self) -> bool {
        self.items == other.items
    }
}

/// An operation on a set.
pub enum SetOperation {
    /// Inserts an item.
    Insert(AnyKey),
    /// Inserts several items.
    Extend(Vec<AnyKey>),
    /// Removes an item.
    Remove(AnyKey),
    /// Removes items.
    RemoveMany(Vec<AnyKey>),
    /// Removes all items.
    Clear,
}

impl Encode for SetOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self {
            Self::Insert(item) => (0_u32, item).encode(to),
            Self::Extend(items) => (1_u32, items).encode(to),
            Self::Remove(item) => (2_u32, item).encode(to),
            Self::RemoveMany(items) => (3_u32, items).encode(to),
            Self::Clear => 4_u32.encode(to),
        }
    }
}

impl Decode for SetOperation {
    type Types = KeyType;

    fn decode(from: &mut Decoder<'_>, item: KeyType) -> Result<Self, ElementDecodeError> {
        Ok(match from.next()? {
            0_u32 => Self::Insert(field(from, item)?),
            1 => Self::Extend(field(from, item)?),
            2 => Self::Remove(field(from, item)?),
            3 => Self::RemoveMany(field(from, item)?),
            4 => Self::Clear,
            _ => return Err(unknown_variant()),
        })
    }
}

impl ContentsKind for Set {
    type Operation = SetOperation;
    type Item = AnyKey;

    fn types(&self) -> (KeyType, KeyType) {
        (self.item, self.item)
    }

    fn ordered_types(&self) -> Vec<KeyType> {
        vec![self.item]
    }

    fn undecodable_count(&self) -> u64 {
        0
    }

    fn execute_operation(
        &mut self,
        operation: SetOperation,
        _caller: &mut CommandCaller<'_>,
        changes: &mut SetChanges,
    ) -> Result<Reply, OperationFailure> {
        let mut count =
            |items: Vec<AnyKey>, one: fn(&mut Self, AnyKey, &mut SetChanges) -> bool| {
                let items = items.into_iter();
                let changed = items.filter_map(|item| one(self, item, changes).then_some(()));
                encoded(&(changed.count() as u64))
            };
        Ok(match operation {
            SetOperation::Extend(items) => count(items, Self::insert),
            SetOperation::RemoveMany(items) => count(items, Self::remove),
            SetOperation::Insert(item) => encoded(&self.insert(item, changes)),
            SetOperation::Remove(item) => encoded(&self.remove(item, changes)),
            SetOperation::Clear => {
                let before = self.len();
                if before > 0 {
                    self.items = im::OrdSet::new();
                    changes.push(|| AnyChange::Set(SetChange::Cleared));
                }
                encoded(&(before as u64))
            }
        })
    }

    fn element_count(&self) -> usize {
        self.items.len()
    }

    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static {
        self.items.into_iter()
    }

    fn restore_item(&mut self, item: AnyKey) -> Result<(), ElementDecodeError> {
        if self.items.get_max().is_some_and(|last| *last >= item) {
            return Err(ElementDecodeError::Malformed(
                "the items do not ascend in the order of the local type",
            ));
        }
        self.items.insert(item);
        Ok(())
    }
}
