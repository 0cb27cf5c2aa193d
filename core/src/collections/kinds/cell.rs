//! The `Cell` collection.

use std::fmt;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Value};
use smalti_collections::contents;
use smalti_collections::contents::{AnyChange, Contents};
use smalti_collections::element::type_mismatch;
use smalti_collections::value::{AnyValue, ValueType};

use crate::collections::kinds::typed::TypedContents;

/// A replicated register that holds at most one value.
///
/// A `Cell` value is an immutable snapshot of the contents. Use [`Cell::writer`] or
/// [`Cell::reader`] to open the collection.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::Cell;
///
/// let limit = Cell::<u64>::writer(&network, "rate_limit").await?;
/// limit.write(500).await?;
/// assert_eq!(limit.read(), Some(500));
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Cell<T: Value>(TypedContents<contents::Map, T>);

impl<T: Value> Cell<T> {
    /// Returns the value, or `None` if the cell is empty.
    #[must_use]
    pub fn read(&self) -> Option<&T> {
        self.0.cell_value().map(AnyValue::get)
    }

    /// Returns whether the cell has no value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T: Value + fmt::Debug> fmt::Debug for Cell<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cell").field(&self.read()).finish()
    }
}

impl<T: Value> Default for Cell<T> {
    fn default() -> Self {
        Self::of(Self::empty().into())
    }
}

impl<T: Value> Collection for Cell<T> {
    const KIND: &'static str = "smalti cell 3";
    /// The new value of the cell.
    type Change = Option<T>;

    fn empty() -> Box<dyn Contents> {
        Box::new(contents::Map::cell(ValueType::of::<T>()))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(TypedContents::of(contents))
    }

    fn change(change: AnyChange) -> Option<T> {
        match change {
            AnyChange::Cell(value) => value.map(AnyValue::into_owned),
            _ => type_mismatch(),
        }
    }
}
