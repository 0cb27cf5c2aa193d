//! The collections that store their contents as a map.

use super::{AnyChange, MapChange, MapOperation, SetChange};
use crate::element::AnyKey;
use crate::value::AnyValue;

/// The collection that a [`Map`](super::Map) represents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MapShape {
    /// A map, which is the only shape with TTLs.
    Map,
    /// A set, whose items are keys with the value [`AnyValue::UNIT`].
    Set,
    /// A cell, whose value has the key [`AnyKey::UNIT`].
    Cell,
    /// A cell that can be written only once.
    Once,
}

impl MapShape {
    /// Returns whether the collection has `operation`. Members reject any other operation, so that
    /// a faulty writer cannot, for example, change the value of a `Once`.
    pub(super) const fn allows(self, operation: &MapOperation) -> bool {
        use MapOperation::{
            Clear, CompareExchange, Extend, Insert, InsertIfAbsent, Remove, RemoveMany,
        };
        match self {
            Self::Map => true,
            Self::Set => matches!(
                operation,
                Insert(..) | Extend(_) | Remove(_) | RemoveMany(_) | Clear
            ),
            Self::Cell => matches!(operation, Insert(..) | Remove(_) | CompareExchange { .. }),
            Self::Once => matches!(operation, InsertIfAbsent(_, _, None)),
        }
    }

    /// Converts a change of the map into a change of the collection.
    pub(crate) fn change(self, change: MapChange<AnyKey, AnyValue>) -> AnyChange {
        match (self, change) {
            (Self::Map, change) => AnyChange::Map(change),
            (Self::Set, MapChange::Inserted(item, _)) => AnyChange::Set(SetChange::Inserted(item)),
            (Self::Set, MapChange::Removed(item)) => AnyChange::Set(SetChange::Removed(item)),
            (Self::Set, MapChange::Cleared) => AnyChange::Set(SetChange::Cleared),
            (Self::Cell | Self::Once, MapChange::Inserted(_, value)) => {
                AnyChange::Cell(Some(value))
            }
            (Self::Cell | Self::Once, _) => AnyChange::Cell(None),
        }
    }
}
