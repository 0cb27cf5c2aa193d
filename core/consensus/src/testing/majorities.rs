//! Counts quorums for the checks.

use crate::entries::Configuration;
use crate::ids::Member;

/// Whether a set of members is a majority of the old voters and of the new voters. Both are the
/// same unless the configuration is joint.
///
/// This type shares no code with the quorums of [`Configuration`], because a bug in shared code
/// would make the checks accept the same wrong quorums as the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Majorities {
    /// Whether the members are more than half of the voters before the change.
    pub of_old_voters: bool,
    /// Whether the members are more than half of the voters after the change.
    pub of_new_voters: bool,
}

impl Majorities {
    /// Counts the voters for which `agrees` returns `true`.
    pub fn of(configuration: &Configuration, agrees: impl Fn(&Member) -> bool) -> Self {
        let mut old_lead = 0;
        let mut new_lead = 0;
        for voter in &configuration.voters {
            let vote = if agrees(voter) { 1 } else { -1 };
            if !configuration.change.incoming.contains(voter) {
                old_lead += vote;
            }
            if !configuration.change.outgoing.contains(voter) {
                new_lead += vote;
            }
        }
        Self {
            of_old_voters: old_lead > 0,
            of_new_voters: new_lead > 0,
        }
    }

    /// Returns whether the members have both majorities.
    #[must_use]
    pub const fn is_quorum(self) -> bool {
        self.of_old_voters && self.of_new_voters
    }
}
