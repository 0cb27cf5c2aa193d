//! Contents with the types of their elements.

use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use smalti_collections::contents::{Contents, shared};

/// Contents of one kind, whose elements are of the types `T`.
pub(super) struct Typed<C, T> {
    contents: Arc<C>,
    types: PhantomData<fn() -> T>,
}

impl<C: Contents, T> Typed<C, T> {
    /// Contents whose elements are of these types.
    pub(super) fn of(contents: Arc<dyn Contents>) -> Self {
        Self {
            contents: shared(contents),
            types: PhantomData,
        }
    }
}

impl<C: Clone, T> Typed<C, T> {
    /// The contents as a value of their own.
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

/// Where those who hold it say so of the elements.
impl<C: PartialEq, T> Eq for Typed<C, T> {}
