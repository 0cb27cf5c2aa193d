//! The open defects that the worlds find.
//!
//! Each defect has a saved world that must fail, and a predicate that excuses the violations which
//! it causes, so that frequent failures do not hide rare ones. The fix of a defect moves its world
//! to the regression tests, and deletes its entry here.

use super::journal::Journal;
use crate::Excuse;

pub(super) struct OpenDefect {
    /// The name is the beginning of the defect's entry in `limits.md`.
    pub(super) excuse: Excuse,
    /// The name of the saved world in `worlds/open`.
    pub(super) world: &'static str,
    /// Returns whether the defect explains a violation of a run.
    pub(super) explains: fn(&Journal, &str) -> bool,
}

pub(super) const OPEN_DEFECTS: &[OpenDefect] = &[];
