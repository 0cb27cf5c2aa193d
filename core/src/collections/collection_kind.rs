//! Identifies the kind of a collection whose types are unknown.

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_collections::Collection;

use super::{Cell, Map, Once, PriorityQueue, Set};
use crate::groups::FeatureReport;

/// The kind of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CollectionKind {
    /// A [`Map`].
    Map,
    /// A [`Set`].
    Set,
    /// A [`Vec`](super::Vec).
    Vec,
    /// A [`PriorityQueue`].
    PriorityQueue,
    /// A [`Cell`].
    Cell,
    /// A [`Once`].
    Once,
    /// The map of [`Leases`](crate::leases::Leases).
    Leases,
}

impl CollectionKind {
    /// Returns the kind whose state machine has `signature`.
    pub(super) fn of(signature: UniqueId) -> Option<Self> {
        let kinds = [
            Self::Map,
            Self::Leases,
            Self::Set,
            Self::Vec,
            Self::PriorityQueue,
            Self::Cell,
            Self::Once,
        ];
        let has_signature = |kind: &Self| UniqueId::from(kind.identifier()) == signature;
        kinds.into_iter().find(has_signature)
    }

    /// Returns the string from which the signature and the key of a collection are derived.
    pub(crate) const fn identifier(self) -> &'static str {
        match self {
            Self::Map => Map::<u8, u8>::KIND,
            Self::Leases => super::kinds::TypedLeases::<u8, u8>::KIND,
            Self::Set => Set::<u8>::KIND,
            Self::Vec => super::Vec::<u8>::KIND,
            Self::PriorityQueue => PriorityQueue::<u8, u8, u8>::KIND,
            Self::Cell => Cell::<u8>::KIND,
            Self::Once => Once::<u8>::KIND,
        }
    }

    /// Returns the kind of the collection in `report`, or `None` if the group is no collection.
    pub(crate) fn reported(report: &FeatureReport) -> Option<Self> {
        match report {
            FeatureReport::Collection(signature) => Self::of(*signature),
            _ => None,
        }
    }
}
