//! Applies committed entries, either in the turn that commits them or in a job.
//!
//! Lending the state to a job copies the sessions and the timers. The member avoids that cost for
//! entries that are known to be cheap, and applies them itself.

use smalti_base::time::Instant;

use super::GroupMachine;
use crate::replica::Applied;
use crate::{Entry, Event, Index, Payload, RestoreStep, StopReason};

/// If the unapplied entries exceed this multiple of [`Config::inline_bytes_max`], they are applied
/// by a job even without [`blocking_apply`](crate::Config::blocking_apply). Such a backlog occurs
/// after a restart or a catch-up.
///
/// [`Config::inline_bytes_max`]: crate::Config::inline_bytes_max
const INLINE_BACKLOG_FACTOR: u64 = 16;

/// The size of the backlog in bytes above which the member accepts no further entries. This is the
/// backpressure that bounds the log of a member that applies too slowly.
const BACKLOG_MAX: u64 = 128 << 20;

/// The size in bytes at which a job takes no further entries.
const JOB_BYTES: u64 = 8 << 20;

/// The entries that are committed but not applied.
#[derive(Default)]
pub(super) struct ApplyBacklog {
    /// A committed index, and the total size of the log up to it.
    counted: (Index, u64),
    /// The size of the entries in bytes.
    len: u64,
    /// Whether the next entry waits for a job.
    needs_job: bool,
    /// The time at which the member last applied an entry or started a job on its state.
    pub(super) progress_at: Instant,
}

impl GroupMachine {
    /// Applies the committed entries, or leaves them to a job.
    pub(super) fn apply(&mut self, now: Instant) {
        let Some(generation) = self.group.raft.generation() else {
            return;
        };
        self.count_backlog();
        if self.group.is_passive {
            return;
        }
        let config = &self.group.config;
        let is_inline = !config.blocking_apply
            && self.backlog.len
                <= config
                    .inline_bytes_max
                    .saturating_mul(INLINE_BACKLOG_FACTOR);
        let must_wait =
            self.replica.is_lent() || self.unrestored.is_some() || self.events.is_backlogged();
        // A backlogged leader accepts no commands, but its heartbeats prevent an election.
        let is_stuck = now.since(self.backlog.progress_at) >= config.election_timeout;
        if self.is_backlogged() && must_wait && is_stuck {
            self.group.raft.step_down(&mut self.group.ctx, now);
        }
        self.backlog.needs_job = false;
        let before = self.replica.applied().index;
        let mut next = before.next();
        while next <= self.group.raft.commit() && !must_wait {
            let Some(entry) = self.group.raft.log().entry(next) else {
                debug_assert!(false, "committed entry {next} is missing from the log");
                break;
            };
            if let Some(difference) = self.group.capabilities.difference_from(entry) {
                self.complete_calls();
                self.group.stop(StopReason::Differs(difference));
                return;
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
            {
                self.backlog.needs_job = true;
                break;
            }
            let (client, gateway) = (&mut self.client, &mut self.gateway);
            self.replica.apply(entry, &mut |applied| {
                gateway.applied(generation, &applied);
                client.applied(now, generation, applied);
            });
            next = next.next();
        }
        self.finish_applying(self.replica.applied().index > before);
    }

    /// Returns the committed entries for the next job, if they wait for one.
    pub(super) fn next_entries(&mut self) -> Option<Vec<Entry>> {
        if !std::mem::take(&mut self.backlog.needs_job) {
            return None;
        }
        let mut left = JOB_BYTES;
        let indexes = self.replica.applied().index.next().0..=self.group.raft.commit().0;
        let entries = indexes.map_while(|index| self.group.raft.log().entry(Index(index)));
        let entries = entries.take_while(|entry| {
            let has_room = left > 0;
            left = left.saturating_sub(entry.size() as u64);
            has_room
                && !matches!(entry.payload, Payload::Deleted)
                && self.group.capabilities.difference_from(entry).is_none()
        });
        Some(entries.cloned().collect())
    }

    /// Reports the effects of the entries that a job has applied.
    pub(super) fn entries_applied(&mut self, now: Instant, reports: Vec<Applied>) {
        if let Some(generation) = self.replica.generation() {
            for applied in reports {
                self.gateway.applied(generation, &applied);
                self.client.applied(now, generation, applied);
            }
        }
        self.finish_applying(true);
        self.sync_generation_status(now);
    }

    fn finish_applying(&mut self, has_advanced: bool) {
        let replaced = self.replica.take_replaced();
        self.write_backups(replaced);
        // A caller that receives an outcome must find the events of its command.
        self.record_events();
        if self.group.is_stopped() {
            return;
        }
        if has_advanced {
            self.backlog.progress_at = self.now;
            self.count_backlog();
            let applied = self.replica.applied().index;
            self.group.event(Event::Committed(applied));
            self.group.report_voting_change();
        }
        self.complete_calls();
    }

    /// Returns whether the member must apply entries before it accepts more.
    pub(super) fn is_backlogged(&self) -> bool {
        // A passive member depends on the snapshots of others, which save one only after the log
        // has grown by the size of the previous one.
        let allowance = 2 * u64::from(self.group.is_passive) * self.encoder.last_len();
        self.backlog.len > BACKLOG_MAX + allowance
    }

    /// Returns the size in bytes of the committed entries that are not applied.
    pub(super) const fn backlog_len(&self) -> u64 {
        self.backlog.len
    }

    fn count_backlog(&mut self) {
        let start = match &self.unrestored {
            Some(installed) => (installed.position().index, installed.header.log_bytes),
            None => (self.replica.applied().index, self.replica.log_bytes()),
        };
        let counted = &mut self.backlog.counted;
        if counted.0 <= start.0 {
            *counted = start;
        }
        while counted.0 < self.group.raft.commit()
            && let Some(entry) = self.group.raft.log().entry(counted.0.next())
        {
            *counted = (entry.index, counted.1.saturating_add(entry.size() as u64));
        }
        self.backlog.len = counted.1.saturating_sub(start.1);
    }
}
