//! Rejects requests during a conflict between generations.

use super::GroupMachine;
use crate::{ReadError, Rejection};

impl GroupMachine {
    /// Updates the reported conflict, and fails the requests that the conflict blocks.
    pub(super) fn update_conflict(&mut self) {
        let found = self.group.find_conflict();
        self.group.merging.conflict = found.map(|(conflict, _)| conflict);
        let Some(conflict) = self.group.blocking_conflict() else {
            return;
        };
        self.client.reject_queued(Rejection::Conflict(conflict));
        self.complete_calls();
        let outputs = &mut self.group.ctx.outputs;
        self.reads.fail_all(ReadError::Conflict(conflict), outputs);
    }
}
