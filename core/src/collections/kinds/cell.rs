//! `Cell`: one value, or none.

use std::fmt;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Value};
use smalti_collections::contents;
use smalti_collections::contents::{AnyChange, Contents};
use smalti_collections::element::{TypeOf, mixed};
use smalti_collections::types::Types;
use smalti_collections::value::AnyValue;

use crate::collections::kinds::typed::Typed;

/// A replicated cell: one value, or none.
///
/// As a value this is what such a cell holds at one moment.
#[derive(Clone, PartialEq, Eq)]
pub struct Cell<T: Value>(Typed<contents::Cell, T>);

impl<T: Value> Cell<T> {
    /// The value.
    #[must_use]
    pub fn read(&self) -> Option<&T> {
        self.0.value.as_ref().map(AnyValue::get)
    }

    /// The value, as it was written.
    pub(crate) fn into_any(self) -> Option<AnyValue> {
        self.0.value.clone()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.value.is_none()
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
    const KIND: &'static str = "smalti cell 2";
    /// What the cell holds now.
    type Change = Option<T>;

    fn types() -> Types {
        Types::new::<T>(Vec::new())
    }

    fn empty() -> Box<dyn Contents> {
        Box::new(contents::Cell::new(TypeOf::value::<T>()))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(Typed::of(contents))
    }

    fn change(change: AnyChange) -> Option<T> {
        match change {
            AnyChange::Cell(value) => value.map(AnyValue::into_owned),
            _ => mixed(),
        }
    }
}
