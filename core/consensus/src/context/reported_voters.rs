//! Tracks the latest voters that the peers have reported, for a member whose log is behind.

use std::collections::BTreeSet;

use super::Context;
use crate::config::Storage;
use crate::ids::{Generation, Index, Member};
use crate::messages::NAMED_MAX;

/// The voters of a generation at a committed index, and those of the changes then in progress.
#[derive(Debug)]
pub(crate) struct ReportedVoters {
    pub(crate) generation: Generation,
    pub(crate) commit: Index,
    pub(crate) voters: BTreeSet<Member>,
}

impl Context {
    /// Records a peer's report in an in-memory group, unless a later one is known.
    pub(crate) fn record_reported_voters(&mut self, mut report: ReportedVoters) {
        let is_foreign = self.generation().is_some_and(|it| it != report.generation);
        if is_foreign || report.voters.is_empty() || self.config.storage == Storage::Durable {
            return;
        }
        let known = self.reported_voters.as_ref();
        match known.filter(|it| it.generation == report.generation) {
            Some(known) if known.commit > report.commit => return,
            // Either report may lack a change that has not committed yet.
            Some(known) if known.commit == report.commit => report.voters.extend(&known.voters),
            _ => {}
        }
        // The answer to a probe also needs room for the voters in the log.
        if report.voters.len() <= NAMED_MAX / 2 {
            self.reported_voters = Some(report);
        }
    }

    /// Returns the latest report for this member's generation, if it is for an index above `index`.
    pub(crate) fn voters_reported_after(&self, index: Index) -> Option<&ReportedVoters> {
        let report = self.reported_voters.as_ref();
        report.filter(|it| Some(it.generation) == self.generation() && it.commit > index)
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::{Digest, Incarnation, PeerId};

    use super::*;

    #[test]
    fn a_later_report_replaces_the_known_one_and_an_equal_one_extends_it() {
        let mut ctx = crate::context::test_samples::context();
        let member = |byte| Member {
            peer: PeerId::from_bytes([byte; 32]),
            incarnation: Incarnation::from_bytes([byte; 16]),
        };
        let generation = Generation(Digest::of("test", &[]));
        let mut record = |commit, voter| {
            ctx.record_reported_voters(ReportedVoters {
                generation,
                commit: Index(commit),
                voters: [member(voter)].into(),
            });
            ctx.reported_voters.as_ref().unwrap().voters.clone()
        };
        assert_eq!(record(5, 1), [member(1)].into());
        assert_eq!(record(4, 2), [member(1)].into());
        assert_eq!(record(5, 3), [member(1), member(3)].into());
        assert_eq!(record(6, 4), [member(4)].into());
    }
}
