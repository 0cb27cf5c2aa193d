//! Deferred validation of a state that this node may be unable to use.
//!
//! A snapshot or an old log entry can contain values that the local types cannot decode. Later
//! entries may replace those values, so a member stops only if they are still present once it has
//! caught up.

use super::GroupWorker;

impl GroupWorker {
    /// Validates the state if this node has caught up, and announces the local command type once
    /// the state is valid. Returns whether the group may have new outputs.
    pub(super) fn validate_state(&mut self) -> bool {
        let machine = &mut self.parts.machine;
        let state = machine.state();
        if state.needs_validation() {
            let status = machine.status();
            if status.is_ready || status.awaits_vote {
                state.validate();
            }
        }
        let was_unvalidated = std::mem::replace(&mut self.is_unvalidated, state.needs_validation());
        if self.is_unvalidated && !was_unvalidated {
            tracing::info!(
                group = %self.parts.backups.name,
                "found values that cannot be decoded; checking again after catching up"
            );
        }
        // Do not announce the command type while this node may be about to stop. Once this node has
        // announced its type, the other members refuse all writes that the type cannot decode. They
        // would continue to refuse those writes after this node had stopped.
        if self.is_unvalidated || state.failed().is_some() {
            return false;
        }
        let command_type = self.parts.writer.command_type();
        command_type.is_some_and(|it| machine.announce_command_type(it))
    }
}
