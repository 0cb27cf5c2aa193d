//! The collection behind [`Leases`](crate::leases::Leases).

use std::sync::Arc;

use smalti_collections::element::{KeyType, type_mismatch};
use smalti_collections::leases::LeaseTable;
use smalti_collections::value::ValueType;
use smalti_collections::{AnyChange, Collection, Contents, Key, MapChange, QueueChange, Value};

use super::typed::TypedContents;

/// A [`LeaseTable`] with keys of type `K` and values of type `V`.
#[derive(Clone)]
pub(crate) struct TypedLeases<K, V>(TypedContents<LeaseTable, (K, V)>);

impl<K: Key, V: Value> TypedLeases<K, V> {
    pub(crate) fn table(&self) -> &LeaseTable {
        &self.0
    }
}

impl<K: Key, V: Value> Default for TypedLeases<K, V> {
    fn default() -> Self {
        Self::of(Self::empty().into())
    }
}

impl<K: Key, V: Value> Collection for TypedLeases<K, V> {
    const KIND: &'static str = "smalti leases 1";
    type Change = MapChange<K, V>;

    fn empty() -> Box<dyn Contents> {
        Box::new(LeaseTable::new((KeyType::of::<K>(0), ValueType::of::<V>())))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(TypedContents::of(contents))
    }

    fn change(change: AnyChange) -> MapChange<K, V> {
        match change {
            AnyChange::Queue(QueueChange::Inserted(_holder, key, value)) => {
                MapChange::Inserted(key.into_owned(), value.into_owned())
            }
            AnyChange::Queue(QueueChange::Removed(key)) => MapChange::Removed(key.into_owned()),
            _ => type_mismatch(),
        }
    }
}
