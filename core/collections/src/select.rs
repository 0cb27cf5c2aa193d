//! Reads several keys and ranges of a map at one version.

use std::any::Any;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::{AnyChange, AnyKey, AnyValue, FrozenContents, MapChange, Row, contents};

/// The maximum number of keys and ranges in one query, and in one attempt of a transaction.
pub const SELECTORS_MAX: usize = 1_024;

/// The order in which a range is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// From the lowest key.
    Ascending,
    /// From the highest key.
    Descending,
}

/// One read of a map, whose keys are either encoded or decoded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Selector<K> {
    /// The entry with this key.
    Key(K),
    /// The entries at one end of a range.
    Range {
        /// The range.
        keys: (Bound<K>, Bound<K>),
        /// The maximum number of entries.
        limit: u64,
        /// The order of the entries.
        direction: Direction,
    },
}

impl<K> Selector<K> {
    /// Converts each key with `convert`.
    pub(crate) fn try_map<T, E>(
        &self,
        convert: impl Fn(&K) -> Result<T, E>,
    ) -> Result<Selector<T>, E> {
        Ok(match self {
            Self::Key(key) => Selector::Key(convert(key)?),
            Self::Range {
                keys,
                limit,
                direction,
            } => Selector::Range {
                keys: try_map_bounds(keys, convert)?,
                limit: *limit,
                direction: *direction,
            },
        })
    }
}

/// Converts both bounds of a range with `convert`.
pub(crate) fn try_map_bounds<K, T, E>(
    (start, end): &(Bound<K>, Bound<K>),
    convert: impl Fn(&K) -> Result<T, E>,
) -> Result<(Bound<T>, Bound<T>), E> {
    let bound = |bound: &Bound<K>| {
        Ok::<_, E>(match bound {
            Bound::Included(key) => Bound::Included(convert(key)?),
            Bound::Excluded(key) => Bound::Excluded(convert(key)?),
            Bound::Unbounded => Bound::Unbounded,
        })
    };
    Ok((bound(start)?, bound(end)?))
}

/// An entry of a map.
#[derive(Clone, Debug)]
pub struct MapEntry {
    /// The key.
    pub key: AnyKey,
    /// The value.
    pub value: AnyValue,
}

impl MapEntry {
    pub(crate) fn to_row(&self) -> Row {
        let change = MapChange::Inserted(self.key.clone(), self.value.clone());
        Row::of(&AnyChange::Map(change), true)
    }
}

/// An entry in the result of a [`Select`](crate::remote::CollectionQuery::Select).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SelectedRow {
    /// The index of the selector that has found the entry.
    pub selector: u32,
    /// The entry.
    pub row: Row,
}

impl FrozenContents {
    /// Returns the contents if they are stored as a map.
    pub(crate) fn as_map(&self) -> Option<&contents::Map> {
        (&*self.contents as &dyn Any).downcast_ref()
    }
}

/// Returns the rows of each selector in turn.
pub(crate) fn select_rows(
    map: &contents::Map,
    selectors: Vec<Selector<AnyKey>>,
) -> Box<dyn Iterator<Item = SelectedRow> + Send + '_> {
    Box::new((0..).zip(selectors).flat_map(move |(index, selector)| {
        map.select(selector).map(move |entry| SelectedRow {
            selector: index,
            row: entry.to_row(),
        })
    }))
}
