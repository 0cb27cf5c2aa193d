//! Reports the voters of an in-memory group to the bootstrap peers.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_consensus::config::Storage;
use smalti_consensus::creation::{GroupInput, VoterReport};
use smalti_consensus::driver::{Role, Status};

use super::GroupWorker;

impl GroupWorker {
    /// Reports the voters if this node leads the group, and they have changed.
    pub(super) fn report_voters(&mut self) {
        if self.config().storage != Storage::InMemory {
            return;
        }
        let status = self.parts.machine.status();
        let led = status.generation.filter(|_| status.role == Role::Leader);
        let is_current = match (&self.reported_voters, led) {
            (Some(report), Some(generation)) => {
                (report.generation, report.term) == (generation, status.term)
                    && voters(&status).all(|it| report.voters.contains(&it))
                    && (report.voters.iter()).all(|it| voters(&status).any(|voter| voter == *it))
            }
            (report, led) => report.is_none() && led.is_none(),
        };
        if is_current {
            return;
        }
        self.reported_voters = led.map(|generation| VoterReport {
            generation,
            term: status.term,
            voters: BTreeSet::from_iter(voters(&status)).into_iter().collect(),
        });
        let input = GroupInput::Voters(self.reported_voters.clone());
        self.context.creation.send(self.member.group, input);
    }
}

/// Returns the previous and the incoming voters, which can overlap.
fn voters<'a>(status: &Status<'a>) -> impl Iterator<Item = PeerId> + 'a {
    let configuration = status.configuration;
    let all = configuration.old_voters().chain(configuration.new_voters());
    all.map(|voter| voter.peer)
}
