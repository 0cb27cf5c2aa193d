//! Repairs damaged data, and detects a history that contradicts the member's own.
//!
//! A running member has its log and its state in memory, and writes them again. It fetches damaged
//! [events](super::events) from other members. A member that finds damage when it starts is
//! *suspended*: it continues as a learner in a new incarnation, and catches up like a new member.

use std::collections::BTreeSet;

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::GroupMachine;
use super::jobs::JobPurpose;
use crate::snapshots::SnapshotCache;
use crate::{Append, Damage, Job, Member, StopReason, WriteId};

/// The time for which a verification lets a member leave. A verification can take longer than a
/// request to leave waits, in which case the next request succeeds.
const VERIFIED_FOR: Duration = Duration::from_secs(60);

/// The repairs and the verification that are in progress.
#[derive(Default)]
pub(super) struct Repairs {
    /// The write that has last replaced the log.
    log_write: WriteId,
    /// The members that were leaving when the running verification began.
    leavers: BTreeSet<Member>,
}

impl GroupMachine {
    pub(super) fn damaged(&mut self, damage: Damage) {
        let (log, disk) = (self.group.raft.log(), &mut self.group.ctx.disk);
        match damage {
            _ if mutant!(self.group.config, DamageNotRepaired) => {}
            Damage::Events(range) => self.events_damaged(range),
            // A suspended member retains its files. The next verification reports the damage again.
            _ if disk.is_deferred() => {}
            Damage::Entries => {
                disk.rewrite(log.slice(log.first_retained(), usize::MAX, usize::MAX));
                self.repairs.log_write = disk.latest();
            }
            Damage::Snapshot => {
                self.saving.record_damage();
                self.snapshot_cache = SnapshotCache::new(&self.group.config);
            }
        }
        self.report_missing_events();
    }

    /// Returns whether the stored log or the stored snapshot is known to be damaged.
    pub(super) fn is_repairing(&self) -> bool {
        self.saving.is_repairing() || !self.group.ctx.disk.is_durable(self.repairs.log_write)
    }

    /// Ends a suspension once the group no longer depends on the lost data, and starts the
    /// verification for which leaving members wait.
    pub(super) fn advance_repairs(&mut self) {
        let raft = &self.group.raft;
        let is_earlier = |voter: &Member| voter.peer == raft.me().peer && *voter != raft.me();
        // The acknowledgements of an earlier incarnation count until its removal is committed.
        if raft.is_suspended()
            && self.has_current_log()
            && raft.is_stable()
            && !raft.configuration().voters.iter().any(is_earlier)
        {
            self.group.raft.end_suspension(&mut self.group.ctx);
        }
        let leading = self.group.raft.leader_state();
        if let Some(leading) = leading.filter(|leading| !leading.unverified.is_empty())
            && !self.is_running(JobPurpose::Verify)
        {
            self.repairs.leavers.clone_from(&leading.unverified);
            self.start_job(JobPurpose::Verify, Job::Verify);
        }
    }

    pub(super) fn verified(&mut self, now: Instant, found: Vec<Damage>) {
        for damage in found {
            self.damaged(damage);
        }
        let leavers = std::mem::take(&mut self.repairs.leavers);
        if let Some(leading) = self.group.raft.leader_state_mut() {
            for leaver in leavers {
                leading.unverified.remove(&leaver);
                leading.verified.insert(leaver, now + VERIFIED_FOR);
            }
            leading.is_review_due = true;
        }
    }

    /// Returns whether `append` contradicts the committed log. The member then backs up its state
    /// and stops, because a snapshot would otherwise replace the writes that the others have lost.
    pub(super) fn is_contradicted_by(&mut self, append: &Append) -> bool {
        let raft = &self.group.raft;
        let index = raft.contradiction(append);
        let Some(index) = index.filter(|_| !mutant!(self.group.config, ContradictionIgnored))
        else {
            return false;
        };
        // The leader repeats its append until the backup can include all committed entries.
        if self.group.is_passive {
            // The files remain, and the member writes the backup once it has the state machine.
            self.group.stop(StopReason::HistoryConflict(index));
        } else if !self.replica.is_lent() && self.replica.applied().index == raft.commit() {
            // The files remain even if the state cannot be encoded.
            self.replica.back_up();
            let replaced = self.replica.take_replaced();
            self.write_backups(replaced);
            self.group.stop(StopReason::HistoryConflict(index));
        }
        true
    }
}
