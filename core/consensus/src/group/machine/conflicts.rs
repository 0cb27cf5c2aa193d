//! Protects durable writes: rejects requests during a conflict, and requests backups.

use smalti_base::mutant;

use super::GroupMachine;
use crate::{Output, ReadError, Rejection, StopReason};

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

    /// Requests a backup of each durable state that a restore has replaced.
    pub(super) fn back_up_restored(&mut self) {
        let replaced = self.replica.take_replaced().into_iter();
        let backups = replaced.map(|it| Output::Backup(Box::new(it)));
        self.group.ctx.outputs.extend(backups);
    }

    /// Requests a backup of a durable log before the snapshot of another generation replaces it.
    pub(super) fn back_up_log(&mut self) -> Result<(), StopReason> {
        if !self.group.ctx.disk.is_persistent() {
            return Ok(());
        }
        // Include the unapplied entries in the backup. A member that has restarted and has no
        // leader does not know which of them are committed.
        if !mutant!(self.group.config, BackupLacksUnappliedEntries) {
            self.apply_remaining_log()?;
        }
        if self.replica.needs_backup() {
            let reason =
                "the local state cannot be backed up before another generation replaces it";
            let backup = self.replica.backup();
            let backup = backup.ok_or_else(|| StopReason::Snapshot(reason.to_owned()))?;
            let outputs = &mut self.group.ctx.outputs;
            outputs.push_back(Output::Backup(Box::new(backup)));
        }
        Ok(())
    }
}
