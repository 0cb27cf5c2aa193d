//! Attaches element types to type-erased contents.

use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use smalti_collections::contents::{Contents, downcast_contents};

/// Type-erased contents of kind `C` whose elements have the types `T`.
pub(super) struct TypedContents<C, T> {
    contents: Arc<C>,
    types: PhantomData<fn() -> T>,
}

impl<C: Contents, T> TypedContents<C, T> {
    /// Wraps contents, which must have the kind `C` and the element types `T`.
    pub(super) fn of(contents: Arc<dyn Contents>) -> Self {
        Self {
            contents: downcast_contents(contents),
            types: PhantomData,
        }
    }
}

impl<C: Clone, T> TypedContents<C, T> {
    /// Returns the owned contents.
    pub(super) fn into_contents(self) -> C {
        Arc::unwrap_or_clone(self.contents)
    }
}

impl<C, T> Deref for TypedContents<C, T> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.contents
    }
}

impl<C, T> Clone for TypedContents<C, T> {
    fn clone(&self) -> Self {
        Self {
            contents: self.contents.clone(),
            types: PhantomData,
        }
    }
}

impl<C: PartialEq, T> PartialEq for TypedContents<C, T> {
    fn eq(&self, other: &Self) -> bool {
        self.contents == other.contents
    }
}

/// `T` needs no bound here, because the public collection types that wrap this type add the bounds
/// on their elements.
impl<C: PartialEq, T> Eq for TypedContents<C, T> {}
