//! Applies entries and installs snapshots outside the task that runs consensus.
//!
//! The member lends its application state to a [`StateJob`], and continues to send heartbeats,
//! vote and replicate. If anything else requires the state in the meantime, the member *pauses*
//! until the job has returned. To the other members, that is indistinguishable from a slow process,
//! so a pause never affects safety.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::Machine;
use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::slow_steps::SlowStep;
use crate::replica::{Applied, Replica};
use crate::{
    Entry, Event, Index, Input, InstallError, Member, Payload, ReplicatedState, RestoreStep,
    Snapshot, StopReason, Summary,
};

/// If the unapplied entries exceed this multiple of [`ReplicatedState::small_len_max`], they are
/// applied in the background even without [`blocking_apply`](crate::Config::blocking_apply). Such a
/// backlog occurs after a restart or a catch-up.
const INLINE_BACKLOG_FACTOR: u64 = 16;

/// The size of the backlog in bytes above which the member accepts no further entries. This is the
/// backpressure that bounds the log of a member that applies too slowly.
const BACKLOG_MAX: u64 = 128 << 20;

/// The size in bytes at which a job takes no further entries.
const JOB_BYTES: u64 = 8 << 20;

/// The work on a member's state that must not block its consensus task.
///
/// The driver obtains a job from [`GroupMachine::poll_state_job`], runs it on another thread, and
/// returns it to [`GroupMachine::state_job_finished`].
pub struct StateJob {
    replica: Replica,
    work: StateWork,
}

enum StateWork {
    Apply(Vec<Entry>, Vec<Applied>),
    Install(Arc<Snapshot>, Result<(), InstallError>),
}

impl StateJob {
    /// Returns the state that the job changes.
    #[must_use]
    pub fn state(&self) -> &dyn ReplicatedState {
        self.replica.state()
    }

    /// Performs the work, which can take arbitrarily long.
    #[must_use]
    pub fn run(mut self) -> FinishedStateJob {
        match &mut self.work {
            StateWork::Apply(entries, reports) => {
                for entry in entries.drain(..) {
                    self.replica.apply(&entry, &mut |it| reports.push(it));
                    if self.replica.effects().is_full() {
                        break;
                    }
                }
            }
            StateWork::Install(snapshot, result) => *result = self.replica.install(snapshot),
        }
        FinishedStateJob(self)
    }
}

/// A [`StateJob`] that has run.
pub struct FinishedStateJob(StateJob);

/// The work that waits for the application's state.
#[derive(Default)]
pub(super) struct Background {
    /// The downloaded snapshot that the next or the running job installs.
    pub(super) installing: Option<Arc<Snapshot>>,
    pub(super) slow_step: Option<SlowStep>,
    /// Whether committed entries are waiting for a job to apply them.
    has_entries: bool,
    /// The start time of the latest job.
    lent_at: Instant,
    /// The inputs that arrived during a pause. The driver stops passing inputs when the member
    /// pauses, which bounds this queue.
    deferred: Vec<Input>,
    /// The latest request of each peer for a snapshot to switch to, which may require the state.
    pub(super) state_requests: BTreeMap<PeerId, (Member, Option<Summary>)>,
    /// A committed index, and the total size of the log up to it.
    pub(super) counted: (Index, u64),
}

impl GroupMachine {
    /// Returns whether a job holds the application's state. [`state`](Self::state) must not be
    /// called in that case.
    #[must_use]
    pub const fn is_state_lent(&self) -> bool {
        self.replica.is_lent()
    }

    /// Returns whether the member cannot make progress until its [`StateJob`] or its [slow
    /// step](Self::has_slow_step) has finished. The driver should not pass further inputs in the
    /// meantime.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        if self.group.is_stopped() {
            return false;
        }
        let needs_state = || {
            !self.background.deferred.is_empty()
                || self.client.owner().member != self.group.raft.me()
                || self.group.recovering.has_decided()
        };
        self.has_slow_step()
            || self.background.installing.is_some()
            || (self.replica.is_lent() && needs_state())
    }

    /// Returns the next job. The driver calls this after it has drained the outputs and has
    /// finished reading the state.
    pub fn poll_state_job(&mut self) -> Option<StateJob> {
        if self.replica.is_lent() || self.group.is_stopped() || self.has_slow_step() {
            return None;
        }
        let work = match &self.background.installing {
            Some(snapshot) => StateWork::Install(snapshot.clone(), Ok(())),
            None if std::mem::take(&mut self.background.has_entries) => {
                StateWork::Apply(self.next_entries(), Vec::new())
            }
            None => return None,
        };
        self.background.lent_at = self.now;
        let replica = self.replica.lend();
        Some(StateJob { replica, work })
    }

    /// Takes back the state, and handles the inputs that have waited for it.
    pub fn state_job_finished(&mut self, now: Instant, FinishedStateJob(job): FinishedStateJob) {
        (self.now, self.is_turn_open) = (now, true);
        self.replica.take_back(job.replica);
        self.background.installing = None;
        match job.work {
            _ if self.group.is_stopped() => {}
            StateWork::Apply(_, reports) => {
                if let Some(generation) = self.replica.generation() {
                    for applied in reports {
                        self.client.applied(now, generation, applied);
                    }
                }
                self.finish_applying(true);
                self.sync_generation_status(now);
            }
            StateWork::Install(snapshot, result) => self.installed(now, &snapshot, result),
        }
        let requests = std::mem::take(&mut self.background.state_requests);
        if !self.group.is_stopped() {
            for (from, above) in requests.into_values() {
                self.serve_snapshot(now, from, above.as_ref());
            }
        }
        self.resume(now);
    }

    /// Handles the inputs that arrived during a pause.
    pub fn resume(&mut self, now: Instant) {
        (self.now, self.is_turn_open) = (now, true);
        for input in std::mem::take(&mut self.background.deferred) {
            self.handle(now, input);
        }
    }

    /// Returns `input` if it can be handled now, and otherwise queues it until the job finishes.
    pub(super) fn unless_deferred(&mut self, input: Input) -> Option<Input> {
        let needs_state = matches!(input, Input::Deleted(_));
        if self.is_paused() || (needs_state && self.replica.is_lent()) {
            self.background.deferred.push(input);
            return None;
        }
        Some(input)
    }

    /// Applies the committed entries, or leaves them to a job.
    pub(super) fn apply(&mut self, now: Instant) {
        let Some(generation) = self.group.raft.generation() else {
            return;
        };
        self.count_backlog();
        // A backlogged leader accepts no commands, but its heartbeats prevent an election.
        let is_stuck = now.since(self.background.lent_at) >= self.group.config.election_timeout;
        if self.is_backlogged() && self.replica.is_lent() && is_stuck {
            self.group.raft.step_down(&mut self.group.ctx, now);
        }
        let inline_max = self.replica.small_len_max();
        // The driver delays a job to apply backpressure, so the entries must wait for that job.
        let is_inline = !std::mem::take(&mut self.background.has_entries)
            && !self.group.config.blocking_apply
            && self.backlog() <= inline_max.saturating_mul(INLINE_BACKLOG_FACTOR);
        let before = self.replica.applied().index;
        let mut next = before.next();
        while next <= self.group.raft.commit() && !self.replica.is_lent() {
            let Some(entry) = self.group.raft.log().entry(next) else {
                debug_assert!(false, "committed entry {next} is missing from the log");
                break;
            };
            if let Some(difference) = self.group.capabilities.difference_from(entry) {
                self.group.stop(StopReason::Differs(difference));
                return;
            }
            let is_slow_restore =
                |it| RestoreStep::is_restore(it) && self.replica.is_restore_large();
            let needs_job = match &entry.payload {
                Payload::Commands(batch) => !is_inline || is_slow_restore(&batch.commands),
                Payload::Tick(..) => !is_inline,
                _ => false,
            };
            // A snapshot point copies the state, and encodes it if its size is unknown.
            let is_slow_point =
                || self.replica.is_snapshot_point(entry) && self.replica.state().may_be_large();
            if needs_job || is_slow_point() || self.replica.effects().is_full() {
                self.background.has_entries = true;
                break;
            }
            let client = &mut self.client;
            self.replica.apply(entry, &mut |applied| {
                client.applied(now, generation, applied);
            });
            next = next.next();
        }
        self.finish_applying(self.replica.applied().index > before);
    }

    fn finish_applying(&mut self, has_advanced: bool) {
        self.back_up_restored();
        if has_advanced {
            let applied = self.replica.applied().index;
            self.group.event(Event::Committed(applied));
            self.group.report_voting_change();
        }
        self.complete_calls();
    }

    /// Returns the size in bytes of the entries that are committed but not applied.
    fn backlog(&self) -> u64 {
        let (_, committed) = self.background.counted;
        committed.saturating_sub(self.replica.log_bytes())
    }

    /// Returns whether the member must apply entries before it accepts more.
    pub(super) fn is_backlogged(&self) -> bool {
        self.backlog() > BACKLOG_MAX
    }

    fn count_backlog(&mut self) {
        let (index, bytes) = &mut self.background.counted;
        if *index <= self.replica.applied().index {
            (*index, *bytes) = (self.replica.applied().index, self.replica.log_bytes());
        }
        while *index < self.group.raft.commit()
            && let Some(entry) = self.group.raft.log().entry(index.next())
        {
            (*index, *bytes) = (entry.index, bytes.saturating_add(entry.size() as u64));
        }
    }

    /// Returns the committed entries for the next job.
    fn next_entries(&self) -> Vec<Entry> {
        let mut left = JOB_BYTES;
        let indexes = self.replica.applied().index.next().0..=self.group.raft.commit().0;
        let entries = indexes.map_while(|index| self.group.raft.log().entry(Index(index)));
        let entries = entries.take_while(|entry| {
            let has_room = left > 0;
            left = left.saturating_sub(entry.size() as u64);
            has_room && self.group.capabilities.difference_from(entry).is_none()
        });
        entries.cloned().collect()
    }
}
