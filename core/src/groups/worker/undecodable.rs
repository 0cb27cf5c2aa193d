//! The status of a member whose state contains values that this node cannot decode.

use super::GroupWorker;
use crate::groups::GroupStatus;
use crate::task::warn_limited;
use smalti_consensus::application::ReplicatedState;
use smalti_consensus::ids::Index;

impl GroupWorker {
    /// Updates the number of undecodable values, unless a job has the state.
    pub(super) fn count_undecodable_values(&mut self) {
        if let Some(state) = self.state() {
            self.undecodable_values = state.undecodable_values();
        }
    }

    /// Marks `status` as offline while there are undecodable values. Consensus is unaffected.
    pub(super) fn report_undecodable_values(&self, status: &mut GroupStatus) {
        let before = &self.published;
        let group = &self.member.name;
        let count = self.undecodable_values;
        // Old entries often contain values that later entries replace, so nothing is logged while
        // this node is catching up.
        let was_reported = before.flags.is_ready && before.undecodable_values > 0;
        if count == 0 {
            if was_reported {
                tracing::info!(%group, "all values can be decoded again");
            }
            return;
        }
        if status.flags.is_ready && !was_reported {
            let tasks = &self.context.tasks;
            warn_limited!(tasks, %group, count, "offline because of undecodable values");
        }
        status.undecodable_values = count;
        status.is_online = false;
        // A caller that waits for an applied index expects its next read to include that entry.
        status.applied = if status.generation == before.generation {
            before.applied
        } else {
            Index::ZERO
        };
    }
}
