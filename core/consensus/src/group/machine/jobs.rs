//! Starts jobs, and passes their results to the components that wait for them.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::events::EventRange;
use crate::group::jobs::{ComputeOutcome, StateOutcome, StateWork};
use crate::replica::Replica;
use crate::{
    Computation, Generation, Job, JobId, JobResult, Message, Output, Position, Replaced, StopReason,
};

/// The reason for which a job was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobPurpose {
    Compute,
    ServeChunk(PeerId, Position, u32),
    ServeEvents(PeerId, Generation, EventRange),
    WriteDownload,
    WriteBackup,
    WriteEvents,
    Verify,
}

impl GroupMachine {
    pub(super) fn start_job(&mut self, purpose: JobPurpose, job: Job) {
        self.last_job.0 += 1;
        self.jobs.insert(self.last_job, purpose);
        let output = Output::Job(self.last_job, job);
        self.group.ctx.outputs.push_back(output);
    }

    /// Returns the number of running jobs that satisfy `is_counted`.
    pub(super) fn count_jobs(&self, is_counted: impl Fn(&JobPurpose) -> bool) -> usize {
        self.jobs.values().filter(|job| is_counted(job)).count()
    }

    pub(super) fn is_running(&self, purpose: JobPurpose) -> bool {
        self.jobs.values().any(|running| *running == purpose)
    }

    /// Lends the state to the next job that needs it. Returns whether there was such a job.
    ///
    /// This runs after all other outputs, because the driver reads the state when it handles them.
    pub(super) fn start_state_job(&mut self) -> bool {
        if self.replica.is_lent() || self.group.is_stopped() {
            return false;
        }
        let work = match &self.unrestored {
            Some(installed) => Some(StateWork::Restore(installed.snapshot.clone())),
            None if self.is_replacing_state() => self.first_work_of_transition(),
            None => self.next_entries().map(StateWork::Apply),
        };
        let Some(work) = work else {
            return false;
        };
        self.backlog.progress_at = self.now;
        let computation = Computation::on_state(self.replica.lend(), work, true);
        self.start_job(JobPurpose::Compute, Job::Compute(computation));
        true
    }

    /// Requests a backup of each durable state in `replaced`.
    pub(super) fn write_backups(&mut self, replaced: Vec<Replaced>) {
        for state in replaced {
            self.start_job(JobPurpose::WriteBackup, Job::WriteBackup(Box::new(state)));
        }
    }

    pub(super) fn job_finished(&mut self, now: Instant, id: JobId, result: JobResult) {
        let Some(purpose) = self.jobs.remove(&id) else {
            debug_assert!(false, "{id:?} is not running");
            return;
        };
        match (purpose, result) {
            (_, JobResult::Failed(error)) => self.group.stop(StopReason::Storage(error)),
            (JobPurpose::Compute, JobResult::Computed(computed)) => match *computed.0 {
                ComputeOutcome::Encoded(part) => {
                    self.encoder.step_finished(&mut self.group.ctx, part);
                }
                ComputeOutcome::State(replica, outcome) => {
                    self.state_job_finished(now, replica, outcome);
                }
            },
            (JobPurpose::ServeChunk(peer, position, number), result) => {
                let bytes = if let JobResult::Chunk(bytes) = result {
                    bytes
                } else {
                    self.damaged(crate::Damage::Snapshot);
                    None
                };
                let chunk = Message::Chunk {
                    position,
                    number,
                    bytes,
                };
                self.group.send(peer, chunk);
            }
            (JobPurpose::ServeEvents(peer, _, range), JobResult::Events(batches)) => {
                // A read error may be transient. If it counted as damage, an operator could declare
                // intact events lost.
                if batches.is_empty() && mutant!(self.group.config, ReadErrorIsDamage) {
                    self.events_damaged(range);
                }
                self.events_read(peer, range, batches);
            }
            (JobPurpose::ServeEvents(peer, generation, range), JobResult::EventsDamaged(end)) => {
                self.events_damaged(EventRange { end, ..range });
                self.event_requests
                    .entry(peer)
                    .or_insert((generation, range));
            }
            (JobPurpose::WriteDownload, JobResult::DownloadWritten(part)) => {
                for catch_up in self.catch_ups() {
                    catch_up.part_written(now, &part);
                }
            }
            (JobPurpose::WriteBackup, JobResult::BackupWritten) => {}
            (JobPurpose::WriteEvents, JobResult::EventsWritten(written)) => {
                self.events_written(&written);
            }
            (JobPurpose::Verify, JobResult::Verified(damage)) => self.verified(now, damage),
            (purpose, result) => debug_assert!(false, "{purpose:?} has ended with {result:?}"),
        }
    }

    fn state_job_finished(&mut self, now: Instant, replica: Box<Replica>, outcome: StateOutcome) {
        match outcome {
            StateOutcome::Applied(reports) => {
                self.replica.take_back(replica);
                self.entries_applied(now, reports);
            }
            StateOutcome::Restored(snapshot, result) if self.unrestored.is_some() => {
                self.replica.take_back(replica);
                self.restored(now, &snapshot, result);
            }
            outcome => self.stage_finished(now, replica, outcome),
        }
    }
}
