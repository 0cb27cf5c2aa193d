//! The outcomes that the contract accepts although `guarantees.md` does not permit them, or a user
//! would not accept them. No checker may excuse such an outcome without an entry in this list.

/// A known defect that the contract tolerates.
#[derive(Clone, Copy, Debug)]
pub(super) enum Exclusion {
    /// TTLs and timers pause during restarts, so only their eventual expiry is checked.
    TimersPause,
}

impl Exclusion {
    /// Returns the description, which names the issue that covers the defect, if there is one.
    const fn description(self) -> &'static str {
        match self {
            Self::TimersPause => "exclusion: timers pause during restarts (issue 73)",
        }
    }

    /// Records that the run relies on this exclusion. The campaign reports the number of such runs.
    pub(super) fn apply(self) {
        smalti_sim::reached(self.description());
    }
}
