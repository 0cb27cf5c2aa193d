//! The rules that `wait_for` follows on a member and on a client.

use smalti_base::mutant;
use smalti_consensus::ids::Version;

use super::commands::CommandQueue;
use crate::groups::status::GroupStatus;
use crate::task::condition::Condition;

/// Decides which results a wait may pass to the application.
#[derive(Default)]
pub(in crate::groups) struct WaitProgress {
    seen: Option<Version>,
}

impl WaitProgress {
    /// Returns the version of the last result, or `None` if the next query must be strong.
    pub(in crate::groups) const fn seen(&self) -> Option<Version> {
        self.seen
    }

    /// Records the version of the next result, and returns whether that result may be used.
    ///
    /// Safety: a weak query is recent enough only because it follows a strong one. A replica that
    /// has switched to another generation starts with an old or empty state, which could satisfy
    /// the condition although the group has long left that state.
    pub(in crate::groups) fn accept(&mut self, version: Option<Version>) -> bool {
        let continues = |seen: Version| {
            version.is_some_and(|it| it.generation == seen.generation && it.index >= seen.index)
        };
        let is_accepted = self.seen.is_none_or(continues) || mutant!(WaitTrustsNewGeneration);
        self.seen = version.filter(|_| is_accepted);
        is_accepted
    }
}

/// Returns a condition that is met once the member has left the version `seen`.
pub(in crate::groups) fn changed_since(member: &CommandQueue, seen: Version) -> Condition {
    // The status is published at the end of a turn, so it can be behind the result of a query.
    let has_changed = move |status: &GroupStatus| {
        status.generation != Some(seen.generation) || status.applied > seen.index
    };
    Condition::when(&member.status, has_changed)
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;
    use smalti_base::{Mutant, assert_noticed};
    use smalti_consensus::ids::{Generation, Index};

    use super::*;

    fn version(generation: u8, index: u64) -> Version {
        Version {
            generation: Generation(Digest::from_bytes([generation; 32])),
            index: Index(index),
        }
    }

    #[test]
    fn a_wait_reads_each_generation_linearizably_first() {
        for other in [None, Some(version(2, 9)), Some(version(1, 6))] {
            let mut progress = WaitProgress::default();
            assert_eq!(progress.seen(), None);
            for index in [5, 5, 7] {
                assert!(progress.accept(Some(version(1, index))));
                assert_eq!(progress.seen(), Some(version(1, index)));
            }
            assert!(!progress.accept(other), "a stale result is used");
            assert_eq!(progress.seen(), None);
            assert!(progress.accept(Some(version(2, 3))));
        }
    }

    #[test]
    fn a_wait_that_trusts_a_new_generation_is_detected() {
        let test = |()| a_wait_reads_each_generation_linearizably_first();
        assert_noticed(
            &[(Mutant::WaitTrustsNewGeneration, test, "a stale result")],
            |mutant| Mutant::enable_on_thread(Some(mutant)),
        );
    }
}
