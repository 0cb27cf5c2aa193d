//! Reports the state and the status of a member to the simulator.

use smalti_consensus::application::ReplicatedState as _;
use smalti_consensus::ids::Index;

use super::GroupWorker;
use crate::groups::status::GroupStatus;
use crate::observer::{self, Activity, Event, Outcome, ReplicaState, Span};

/// The minimum number of log entries between two reports of the state.
const REPORT_INTERVAL_MIN: u64 = 8;
/// Digesting a large state is slow, so the interval grows by one entry per this many bytes.
const BYTES_PER_ENTRY: u64 = 64;

impl GroupWorker {
    /// Reports a digest of the state every few log entries.
    pub(super) fn report_state(&mut self) {
        let Some(version) = self.version() else {
            return;
        };
        if version.index < self.next_report {
            return;
        }
        if let Some(guarded) = self.state()
            && let encoding_version = guarded.encoding_version()
            && let Some((state, len)) = guarded.digest()
        {
            // Round the interval up to a power of two. Members with different intervals then still
            // report at some of the same indexes, where their states can be compared.
            let every = (len as u64 / BYTES_PER_ENTRY).next_power_of_two();
            let every = every.max(REPORT_INTERVAL_MIN);
            self.next_report = Index((version.index.0 / every + 1) * every);
            observer::report(Event::State(ReplicaState {
                group: self.member.group,
                version,
                encoding_version,
                state,
            }));
        }
    }

    /// Reports changes of leadership and quorum between the published status and `status`.
    pub(super) fn report_status(&mut self, status: &GroupStatus) {
        let leadership = |it: &GroupStatus| it.is_leader().then_some((it.generation, it.term));
        if leadership(status) != leadership(&self.published) {
            self.leadership.end(Outcome::Ok);
            if status.is_leader() {
                self.leadership = Span::start(Activity::Leadership {
                    group: self.member.group,
                    name: &self.member.name,
                    term: status.term,
                });
            }
        }
        if status.quorum_lost.is_some() && self.published.quorum_lost.is_none() {
            observer::report(Event::QuorumLost(&self.member.name));
        }
    }
}
