//! `Once`: a value that is written once.

use std::fmt;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Value};
use smalti_collections::contents;
use smalti_collections::contents::{AnyChange, Contents};
use smalti_collections::element::{TypeOf, mixed};
use smalti_collections::types::Types;
use smalti_collections::value::AnyValue;

use crate::collections::kinds::typed::Typed;

/// A replicated value that is written once: the first to write it decides what it is, for ever.
///
/// As a value this is what is known of it at one moment.
#[derive(Clone, PartialEq, Eq)]
pub struct Once<T: Value>(Typed<contents::Once, T>);

impl<T: Value> Once<T> {
    /// The value, once it was written.
    #[must_use]
    pub fn read(&self) -> Option<&T> {
        self.0.value().map(AnyValue::get)
    }

    /// The value, as it was written.
    pub(crate) fn into_any(self) -> Option<AnyValue> {
        self.0.value().cloned()
    }

    /// Whether it was not written yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.value().is_none()
    }
}

impl<T: Value + fmt::Debug> fmt::Debug for Once<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Once").field(&self.read()).finish()
    }
}

impl<T: Value> Default for Once<T> {
    fn default() -> Self {
        Self::of(Self::empty().into())
    }
}

impl<T: Value> Collection for Once<T> {
    const KIND: &'static str = "smalti once 2";
    /// The value that was written.
    type Change = T;

    fn types() -> Types {
        Types::new::<T>(Vec::new())
    }

    fn empty() -> Box<dyn Contents> {
        Box::new(contents::Once::new(TypeOf::value::<T>()))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(Typed::of(contents))
    }

    fn change(change: AnyChange) -> T {
        match change {
            AnyChange::Once(value) => value.into_owned(),
            _ => mixed(),
        }
    }
}
