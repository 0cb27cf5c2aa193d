//! The contents of a collection at one moment.

use std::fmt;
use std::ops::Deref;

use smalti_collections::{Collection, Frozen, Machine};
use smalti_consensus::Version;

/// The contents of a collection at one moment, unmoved by later writes. A clone costs nothing to speak of.
///
/// It reads like the collection's own type, for example [`Map`](crate::collections::Map), which it
/// dereferences to. It shares its structure with the present contents: the first write after it to each part of them
/// copies that part.
#[derive(Clone)]
pub struct View<C: Collection> {
    contents: C,
    version: Option<Version>,
}

/// The contents of a [`View`] of any element types.
#[derive(Clone)]
pub(crate) struct Seen {
    pub(crate) contents: Frozen,
    pub(crate) version: Option<Version>,
}

impl Seen {
    /// What `machine` holds, which is at `version`.
    pub(super) fn of(machine: &Machine, version: Option<Version>) -> Self {
        Self {
            contents: machine.visible(),
            version,
        }
    }
}

impl<C: Collection> View<C> {
    /// A view of these contents, which are such a collection's.
    pub(super) fn of(seen: Seen) -> Self {
        Self {
            contents: seen.contents.into_collection(),
            version: seen.version,
        }
    }

    /// Where in the history of the collection it is: all up to here is in it. `None` before anything was written, as far as
    /// this node knows.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// The contents as a value of their own. O(1).
    #[must_use]
    pub fn contents(&self) -> C {
        self.contents.clone()
    }
}

impl<C: Collection> Deref for View<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.contents
    }
}

impl<C: Collection + fmt::Debug> fmt::Debug for View<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View")
            .field("version", &self.version)
            .field("contents", &self.contents)
            .finish()
    }
}
