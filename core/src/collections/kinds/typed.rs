//! Attaches element types to type-erased contents.

use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use smalti_collections::contents::{Contents, shared};

/// Type-erased contents of kind `C` whose elements have the types `T`.
pub(super) struct Typed<C, T> {
    contents: Arc<C>,
    types: PhantomData<fn() -> T>,
}

impl<C: Contents, T> Typed<C, T> {
    /// Wraps contents, which must have the kind `C` and the element types `T`.
    pub(super) fn of(contents: Arc<dyn Contents>) -> Self {
        Self {
            contents: shared(contents),
            types: PhantomData,
        }
    }
}

impl<C: Clone, T> Typed<C, T> {
    /// Returns the owned contents.
    pub(super) fn into_contents(self) -> C {
        Arc::unwrap_or_clone(self.contents)
    }
}

impl<C, T> Deref for Typed<C, T> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.contents
    }
}

impl<C, T> Clone for Typed<C, T> {
    fn clone(&self) -> Self {
        Self {
            contents: self.contents.clone(),
            types: PhantomData,
        }
    }
}

impl<C: PartialEq, T> PartialEq for Typed<C, T> {
    fn eq(&self, other: &Self) -> bool {
        self.contents == other.contents
    }
}

/// The wrapping collection types add the required bounds on the elements.
impl<C: PartialEq, T> Eq for Typed<C, T> {}
