//! Brings a replica up to date with the log, either in the turn that commits an entry or in a job.
//!
//! Lending the state to a job copies the sessions and the timers. The member avoids that cost for
//! entries that are known to be cheap, and applies them itself. The state estimates the cost of
//! each entry, and the entries of one turn share an [`ApplyBudget`].

use std::sync::Arc;

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::apply::{Applied, Replica};
use super::conflict_state::ConflictState;
use super::jobs::StateWork;
use super::snapshot::DownloadedSnapshot;
use crate::application::ApplyBudget;
use crate::backup::RestoreStep;
use crate::config::Config;
use crate::context::{Context, JobPurpose};
use crate::driver::Event;
use crate::entries::{CommandKind, Difference, Entry, Payload, Rules};
use crate::ids::{Index, LogTime};
use crate::raft::{Log, Raft};
use crate::storage::{Snapshot, StorageError};

/// If the unapplied entries exceed this multiple of [`Config::inline_bytes_max`], they are applied
/// by a job even without [`Config::blocking_apply`]. Such a backlog occurs after a restart or a
/// catch-up.
const INLINE_BACKLOG_FACTOR: u64 = 16;

/// The size of the backlog in bytes above which the member accepts no further entries. This is the
/// backpressure that bounds the log of a member that applies too slowly.
const BACKLOG_MAX: u64 = 128 << 20;

/// The size in bytes at which a job takes no further entries.
const JOB_BYTES: u64 = 8 << 20;

/// The pause before a snapshot is restored again after a read error.
const RESTORE_PAUSE: Duration = Duration::from_secs(1);

/// The reason why an installed snapshot is not being restored.
enum RestoreDelay {
    /// A read has failed. The restore is repeated at this time.
    Until(Instant),
    /// A chunk is corrupt, so the member needs another copy of the snapshot.
    Corrupt(StorageError),
}

/// A summary of a member's applied entries, or of an installed snapshot that is newer. The
/// member must know of a seal in the compacted entries before it could lead.
#[derive(Clone, Copy)]
pub(crate) struct AppliedLog<'a> {
    pub(crate) index: Index,
    /// The number of client commands up to `index`.
    pub(crate) commands: u64,
    pub(crate) status: &'a ConflictState,
    /// The active rules, or `None` before the first entry is applied.
    pub(crate) rules: Option<Rules>,
}

impl AppliedLog<'_> {
    /// Returns the entries of `log` that are not applied yet.
    pub(crate) fn remaining<'l>(&self, log: &'l Log) -> impl Iterator<Item = &'l Entry> + use<'l> {
        let indexes = self.index.0 + 1..=log.last().index.0;
        indexes.filter_map(|index| log.entry(Index(index)))
    }
}

/// A replica, and the committed entries and the snapshot that it does not include yet.
pub(crate) struct Applier {
    replica: Replica,
    /// The installed snapshot from which the state has not been restored yet.
    unrestored: Option<DownloadedSnapshot>,
    restore_delay: Option<RestoreDelay>,
    /// A committed index, and the total size of the log up to it.
    counted: (Index, u64),
    /// The size in bytes of the committed entries that are not applied.
    backlog: u64,
    /// The size in bytes of the last restored snapshot.
    restored_len: u64,
    /// Whether the next entry waits for a job.
    needs_job: bool,
    /// The time at which the member last applied an entry or started a job on its state.
    progress_at: Instant,
}

impl Applier {
    /// Creates the applier of a replica that was restored from `snapshot`, or is empty.
    pub(crate) fn new(replica: Replica, snapshot: Option<&Snapshot>) -> Self {
        Self {
            replica,
            unrestored: None,
            restore_delay: None,
            counted: (Index::ZERO, 0),
            backlog: 0,
            restored_len: snapshot.map_or(0, Snapshot::len_bytes),
            needs_job: false,
            progress_at: Instant::ZERO,
        }
    }

    pub(crate) const fn replica(&self) -> &Replica {
        &self.replica
    }

    pub(crate) const fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    pub(crate) const fn unrestored(&self) -> Option<&DownloadedSnapshot> {
        self.unrestored.as_ref()
    }

    /// Returns whether no job holds the state, and no installed snapshot is newer than the state.
    pub(crate) const fn has_state(&self) -> bool {
        !self.replica.is_lent() && self.unrestored.is_none()
    }

    /// Returns whether no job holds the state, and no restore can make it newer.
    pub(crate) const fn can_leave(&self) -> bool {
        self.has_state() || (!self.replica.is_lent() && self.damage().is_some())
    }

    pub(crate) fn applied(&self) -> AppliedLog<'_> {
        match &self.unrestored {
            Some(installed) => AppliedLog {
                index: installed.position().index,
                commands: installed.header.commands,
                status: &installed.header.conflict_state,
                rules: Some(installed.header.rules),
            },
            None => AppliedLog {
                index: self.replica.applied().index,
                commands: self.replica.commands(),
                status: self.replica.conflict_state(),
                rules: self.replica.generation().map(|_| self.replica.rules()),
            },
        }
    }

    /// Returns the time at the [applied](Self::applied) index.
    pub(crate) fn time(&self) -> LogTime {
        match &self.unrestored {
            Some(installed) => installed.header.time,
            None => self.replica.effects().time(),
        }
    }

    // ---- Entries ----

    /// Applies the committed entries up to the first one that needs a job. `is_blocked` specifies
    /// whether the event store has no room for further events.
    ///
    /// # Errors
    ///
    /// Fails at an entry whose rules this node does not support.
    pub(crate) fn apply(
        &mut self,
        ctx: &Context,
        raft: &Raft,
        is_blocked: bool,
        report: &mut impl FnMut(Applied),
    ) -> Result<(), Difference> {
        self.needs_job = false;
        if is_blocked || !self.has_state() {
            return Ok(());
        }
        let inline_max = ctx
            .config
            .inline_bytes_max
            .saturating_mul(INLINE_BACKLOG_FACTOR);
        let is_inline = !ctx.config.blocking_apply && self.backlog <= inline_max;
        let mut budget = ApplyBudget::new(&ctx.config);
        for next in self.replica.applied().index.next().0..=raft.commit().0 {
            let Some(entry) = raft.log().entry(Index(next)) else {
                debug_assert!(false, "committed entry {next} is missing from the log");
                break;
            };
            if let Some(difference) = ctx.capabilities.difference_from(entry) {
                return Err(difference);
            }
            let is_cheap = match &entry.payload {
                Payload::Deleted => break,
                Payload::Commands(batch) => is_inline && !RestoreStep::is_restore(&batch.commands),
                Payload::Tick(..) => is_inline,
                _ => true,
            };
            // At a snapshot point, an application may copy its whole state.
            if !is_cheap
                || self.replica.is_snapshot_point(entry)
                || self.replica.effects().is_full()
                || self.exceeds_budget(&ctx.config, entry, &mut budget)
            {
                self.needs_job = true;
                break;
            }
            self.replica.apply(entry, report);
        }
        Ok(())
    }

    /// Charges the next `entry` to `budget`, and returns whether that exceeds the budget.
    ///
    /// Liveness: the member sends no heartbeats and no votes while it applies an entry itself.
    fn exceeds_budget(&self, config: &Config, entry: &Entry, budget: &mut ApplyBudget) -> bool {
        let state = self.replica.state();
        let time = match &entry.payload {
            Payload::Commands(batch) => {
                if batch.commands.kind() == CommandKind::Application {
                    state.charge_commands(&mut batch.commands.iter().flatten(), budget);
                }
                batch.time
            }
            Payload::Tick(time, _) => *time,
            _ => return false,
        };
        let effects = self.replica.effects();
        if let Some(elapsed) = effects.with_state(|it| it.clock_if_due(time)) {
            state.charge_timers(elapsed, budget);
        }
        budget.is_exceeded() && !mutant!(config, CostlyEntryAppliedInline)
    }

    /// Records that entries were applied.
    pub(crate) fn record_progress(&mut self, now: Instant, raft: &Raft) {
        self.progress_at = now;
        self.count_backlog(raft);
    }

    /// Updates the size of the backlog after the commit index has advanced.
    pub(crate) fn count_backlog(&mut self, raft: &Raft) {
        let start = match &self.unrestored {
            Some(installed) => (installed.position().index, installed.header.log_bytes),
            None => (self.replica.applied().index, self.replica.log_bytes()),
        };
        let counted = &mut self.counted;
        if counted.0 <= start.0 {
            *counted = start;
        }
        while counted.0 < raft.commit()
            && let Some(entry) = raft.log().entry(counted.0.next())
        {
            *counted = (entry.index, counted.1.saturating_add(entry.size() as u64));
        }
        self.backlog = counted.1.saturating_sub(start.1);
    }

    /// Returns the size in bytes of the committed entries that are not applied.
    pub(crate) const fn backlog(&self) -> u64 {
        self.backlog
    }

    /// Returns whether the member must apply entries before it accepts more.
    pub(crate) fn is_backlogged(&self, ctx: &Context) -> bool {
        // A passive member depends on the snapshots of others, which save one only after the log
        // has grown by the size of the previous one.
        let allowance = 2 * u64::from(ctx.is_passive) * self.restored_len;
        self.backlog > BACKLOG_MAX + allowance
    }

    /// Returns whether the member has been unable to apply an entry for an election timeout.
    pub(crate) fn is_stuck(&self, now: Instant, config: &Config, is_blocked: bool) -> bool {
        (is_blocked || !self.has_state()) && now.since(self.progress_at) >= config.election_timeout
    }

    // ---- Snapshots ----

    /// Records that the log now continues from `installed`, which the next job restores.
    pub(crate) fn install(&mut self, installed: DownloadedSnapshot) {
        self.unrestored = Some(installed);
        self.restore_delay = None;
    }

    /// Records that a job could not read `snapshot`, which has left the state unchanged.
    pub(crate) fn read_failed(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        snapshot: &Arc<Snapshot>,
        error: StorageError,
    ) {
        ctx.event(Event::RestoreFailed(error.clone()));
        let installed = self.unrestored.as_ref();
        if installed.is_some_and(|it| Arc::ptr_eq(&it.snapshot, snapshot)) {
            self.restore_delay = Some(match error {
                StorageError::Corrupt { .. } => RestoreDelay::Corrupt(error),
                _ => RestoreDelay::Until(now + RESTORE_PAUSE),
            });
        }
    }

    /// Returns the damage of the installed snapshot, if it cannot be restored.
    pub(crate) const fn damage(&self) -> Option<&StorageError> {
        match &self.restore_delay {
            Some(RestoreDelay::Corrupt(error)) => Some(error),
            _ => None,
        }
    }

    /// Returns when a failed restore is repeated.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        match self.restore_delay {
            Some(RestoreDelay::Until(at)) => Some(at),
            _ => None,
        }
    }

    /// Records that a job has restored `snapshot`. A newer one may have been installed since.
    pub(crate) fn restored(&mut self, snapshot: &Arc<Snapshot>) {
        self.restored_len = snapshot.len_bytes();
        self.unrestored
            .take_if(|installed| Arc::ptr_eq(&installed.snapshot, snapshot));
    }

    // ---- Jobs ----

    /// Lends the state to a job that restores the installed snapshot. Returns whether it did.
    pub(crate) fn start_restore(&mut self, now: Instant, ctx: &mut Context) -> bool {
        self.restore_delay
            .take_if(|delay| matches!(delay, RestoreDelay::Until(at) if *at <= now));
        let may_start = !self.replica.is_lent() && self.restore_delay.is_none();
        let Some(installed) = self.unrestored.as_ref().filter(|_| may_start) else {
            return false;
        };
        self.lend(now, ctx, StateWork::Restore(installed.snapshot.clone()));
        true
    }

    /// Lends the state to a job if committed entries wait for one. Returns whether it did.
    pub(crate) fn start_apply(&mut self, now: Instant, ctx: &mut Context, raft: &Raft) -> bool {
        if !self.has_state() || !std::mem::take(&mut self.needs_job) {
            return false;
        }
        let mut left = JOB_BYTES;
        let indexes = self.replica.applied().index.next().0..=raft.commit().0;
        let entries = indexes.map_while(|index| raft.log().entry(Index(index)));
        let entries = entries.take_while(|entry| {
            let has_room = left > 0;
            left = left.saturating_sub(entry.size() as u64);
            has_room
                && !matches!(entry.payload, Payload::Deleted)
                && ctx.capabilities.difference_from(entry).is_none()
        });
        let work = StateWork::Apply(entries.cloned().collect());
        self.lend(now, ctx, work);
        true
    }

    fn lend(&mut self, now: Instant, ctx: &mut Context, work: StateWork) {
        self.progress_at = now;
        let job = work.into_job(self.replica.lend(), true);
        ctx.start_job(JobPurpose::AdvanceState, job);
    }
}
