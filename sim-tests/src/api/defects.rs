//! The open defects that the worlds find.
//!
//! Each defect has a saved world that must fail, and a predicate that excuses the runs with that
//! defect, so that frequent failures do not hide rare ones. The fix of a defect moves its world to
//! the regression tests, and deletes its entry here.

use super::journal::Journal;
use crate::Excuse;

pub(super) struct OpenDefect {
    /// The name is the beginning of the defect's entry in `limits.md`.
    pub(super) excuse: Excuse,
    /// The name of the saved world in `worlds/open`.
    pub(super) world: &'static str,
    /// Returns whether the defect explains the violation of a run.
    pub(super) explains: fn(&Journal, &str) -> bool,
}

const fn excuse(name: &'static str, limit_ppm: u32) -> Excuse {
    Excuse {
        name,
        basis: "an open defect",
        out_of: None,
        limit_ppm,
    }
}

pub(super) const OPEN_DEFECTS: &[OpenDefect] = &[OpenDefect {
    excuse: excuse("A guest can use up the groups of a host", 100_000),
    world: "guest-fills-host",
    explains: |journal, violation| {
        journal.has_guest_groups && violation.contains("joined the maximum")
    },
}];
