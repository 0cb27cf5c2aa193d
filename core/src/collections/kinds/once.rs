//! The `Once` collection.

use std::fmt;
use std::sync::Arc;

use smalti_collections::collection::{Collection, Value};
use smalti_collections::contents;
use smalti_collections::contents::{AnyChange, Contents};
use smalti_collections::element::type_mismatch;
use smalti_collections::value::{AnyValue, ValueType};

use crate::collections::kinds::typed::TypedContents;

/// A replicated write-once register. The first write determines the value permanently.
///
/// A `Once` value is an immutable snapshot of the contents. Use [`Once::writer`] or
/// [`Once::reader`] to open the collection.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::Once;
///
/// let seed = Once::<u64>::writer(&network, "seed").await?;
/// let is_first = seed.write(42).await?.is_ok();
/// println!("all nodes agree on {}", seed.await_value().await?);
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Once<T: Value>(TypedContents<contents::Map, T>);

impl<T: Value> Once<T> {
    /// Returns the value, or `None` if it has not been written.
    #[must_use]
    pub fn read(&self) -> Option<&T> {
        self.0.cell_value().map(AnyValue::get)
    }

    /// Returns whether the value has not been written yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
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
    const KIND: &'static str = "smalti once 3";
    /// The value that was written.
    type Change = T;

    fn empty() -> Box<dyn Contents> {
        Box::new(contents::Map::once(ValueType::of::<T>()))
    }

    fn of(contents: Arc<dyn Contents>) -> Self {
        Self(TypedContents::of(contents))
    }

    fn change(change: AnyChange) -> T {
        match change {
            AnyChange::Cell(Some(value)) => value.into_owned(),
            _ => type_mismatch(),
        }
    }
}
