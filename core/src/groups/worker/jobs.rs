//! Runs the jobs of a group's state machine. The state machine decides when each job starts.

use std::io;
use std::sync::{Arc, Mutex};

use smalti_base::Machine;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::driver::{Computation, Input, Job, JobId, JobResult, Replaced};
use smalti_consensus::storage::StorageError;

use tokio_util::sync::CancellationToken;

use super::GroupWorker;
use crate::groups::admin::backup::BackupInfo;
use crate::groups::error::Stopped;
use crate::groups::state::guarded::GuardedState;
use crate::runtime::{BoxFuture, run_blocking};
use crate::store::verification::Verification;
use crate::store::{RETRY_DELAYS, files, retry_briefly};
use crate::task::future_set::FutureSet;
use crate::task::warn_limited;

/// The time for which applying commands may block the group's task without a warning.
const SLOW_APPLY: Duration = Duration::from_millis(250);

/// The interval at which the progress of a transfer is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct FinishedJob {
    id: JobId,
    /// `None` if the job has panicked or was not run.
    result: Option<JobResult>,
}

/// The jobs of a group.
#[derive(Default)]
pub(super) struct Jobs {
    /// The job that holds the state, until the end of the turn in which it was emitted.
    unstarted: Option<(JobId, Computation)>,
    /// The running job that holds the state, and its start time.
    applying: Option<(JobId, Instant)>,
    /// The jobs that change the state or the group's files.
    writing: FutureSet<'static, FinishedJob>,
    reading: FutureSet<'static, FinishedJob>,
    /// The time at which the progress of the current transfer is logged next.
    log_progress_at: Option<Instant>,
    /// Ends the jobs that wait for disk space.
    stopping: CancellationToken,
}

impl Jobs {
    /// Waits until a job has finished. Cancel safe.
    pub(super) async fn finished(&mut self) -> FinishedJob {
        crate::select! {
            job = self.writing.next() => job,
            job = self.reading.next() => job,
        }
    }

    /// Waits until no job changes anything. Otherwise, a command could still take effect after the
    /// application has left the group and joined it again.
    pub(super) async fn stop_writing(&mut self) {
        self.stopping.cancel();
        while !self.writing.is_empty() {
            self.writing.next().await;
        }
    }
}

impl GroupWorker {
    /// Returns the application's state, unless a running job holds it.
    pub(super) fn state(&self) -> Option<&GuardedState> {
        let unstarted = || self.jobs.unstarted.as_ref()?.1.state();
        let state = self.parts.machine.state().or_else(unstarted);
        Some(state?.downcast())
    }

    pub(super) fn start_job(&mut self, id: JobId, job: Job) {
        let outputs = &self.parts.outputs;
        let store = || {
            self.parts
                .store
                .as_ref()
                .expect("only durable members use their store")
        };
        let (is_writing, job): (_, BoxFuture<'static, _>) = match job {
            Job::Compute(job) if job.uses_state() => {
                self.jobs.unstarted = Some((id, job));
                return;
            }
            Job::Compute(job) => (false, self.compute("group: encode", job)),
            Job::ReadChunk(position, number) => {
                let read = store().read_chunk(position, number);
                let tasks = self.context.tasks.clone();
                let group = self.member.name.clone();
                let read = async move {
                    // The peer fetches a chunk that is unavailable from another member.
                    let read = read.await.inspect_err(|error| {
                        warn_limited!(tasks, %group, %error, "failed to read a snapshot for a peer");
                    });
                    Some(match read {
                        Err(StorageError::Corrupt { .. }) => JobResult::ChunkDamaged,
                        read => JobResult::Chunk(read.unwrap_or_default()),
                    })
                };
                (false, Box::pin(read))
            }
            Job::WriteDownload(part) => {
                let write = store().write_download(part);
                let write = async {
                    let written = write.await;
                    Some(written.map_or_else(JobResult::DownloadFailed, JobResult::DownloadWritten))
                };
                (false, Box::pin(write))
            }
            Job::WriteBackup(replaced) => (true, self.write_backup(*replaced)),
            Job::WriteEvents(write) => {
                // Copied events have no log entries, whose commits would measure the free space.
                let is_copy = self.parts.store.is_some() && !write.copied.is_empty();
                let store = self.context.resources.store.clone().filter(|_| is_copy);
                let write = outputs.write(write);
                let job = async move {
                    let written = write.await;
                    if let Some(store) = store {
                        store.probe();
                    }
                    Some(written)
                };
                (true, Box::pin(job))
            }
            Job::ReadEvents(range) => {
                let read = outputs.read(range);
                (false, Box::pin(async { Some(read.await) }))
            }
            Job::Verify => (false, self.verify()),
        };
        let jobs = if is_writing {
            &mut self.jobs.writing
        } else {
            &mut self.jobs.reading
        };
        jobs.push(Box::pin(async move {
            FinishedJob {
                id,
                result: job.await,
            }
        }));
    }

    /// Starts the job that holds the state. Returns whether the job was cheap and has finished.
    pub(super) fn start_state_job(&mut self) -> bool {
        let Some((id, job)) = self.jobs.unstarted.take() else {
            return false;
        };
        self.jobs.applying = Some((id, self.now()));
        if job.cost() <= self.config().inline_bytes_max && !self.config().blocking_apply {
            self.job_finished(FinishedJob {
                id,
                result: Some(job.run()),
            });
            return true;
        }
        let job = self.compute("group: apply", job);
        let job = Box::pin(async move {
            FinishedJob {
                id,
                result: job.await,
            }
        });
        self.jobs.writing.push(job);
        false
    }

    fn compute(
        &self,
        name: &'static str,
        job: Computation,
    ) -> BoxFuture<'static, Option<JobResult>> {
        run_blocking(&**self.context.tasks.runtime(), name, || job.run())
    }

    /// Returns the job that writes a backup file into the data directory, once that has room for
    /// it. If the member stops before, it repeats the job when it replays its log.
    fn write_backup(&self, replaced: Replaced) -> BoxFuture<'static, Option<JobResult>> {
        let runtime = self.context.tasks.runtime();
        let disk = self.parts.data_dir.clone();
        let info = BackupInfo::new(
            self.member.group,
            &self.member.name,
            self.signature,
            runtime.wall(),
            &replaced,
            0..0,
        );
        let len: u64 = replaced.state.iter().map(|chunk| chunk.len() as u64).sum();
        let write = Arc::new(move || {
            let disk = disk.as_ref().ok_or(io::ErrorKind::NotFound)?;
            let file = info.file_name();
            let is_replay = disk.open(&file).is_ok();
            files::replace(&**disk, &file, &info.encode_with(replaced.state.clone()))?;
            if is_replay {
                return Ok(());
            }
            let group = info.name();
            let directory = disk.describe();
            tracing::warn!(
                %group,
                directory,
                file,
                "backed up state before replacing it"
            );
            io::Result::Ok(())
        });
        let tasks = self.context.tasks.clone();
        let name = self.member.name.clone();
        let limits = self
            .context
            .resources
            .store
            .as_ref()
            .map(|store| store.limits().subscribe());
        let stopping = self.jobs.stopping.clone();
        Box::pin(async move {
            if let Some(mut limits) = limits.filter(|limits| limits.borrow().room() < len) {
                tracing::warn!(group = %name, bytes = len, "waiting for disk space for a backup");
                crate::select! {
                    _ = limits.wait_for(|limits| limits.room() >= len) => {},
                    () = stopping.cancelled() => return None,
                }
            }
            let attempt = || {
                let write = write.clone();
                let write =
                    move || write().map_err(|it| files::disk_error(&it, "writing a backup"));
                let written = run_blocking(&**tasks.runtime(), "write a backup", write);
                async { written.await.unwrap_or(Err(StorageError::Closed)) }
            };
            let written = retry_briefly(&tasks, attempt).await;
            Some(written.map_or_else(JobResult::Failed, |()| JobResult::BackupWritten))
        })
    }

    /// Returns the job that reads all stored data of the group. It starts again after an error.
    fn verify(&self) -> BoxFuture<'static, Option<JobResult>> {
        let resources = self.context.resources.clone();
        let runtime = self.context.tasks.runtime().clone();
        let group = self.member.group;
        let events = self.parts.outputs.store().clone();
        Box::pin(async move {
            let verification = Verification {
                store: resources.store.clone()?,
                group,
                events,
                is_background: false,
            };
            let found = Mutex::new(Vec::new());
            let report = |damage| found.lock().ignore_poison().push(damage);
            for retries in 0.. {
                if resources.verify_shared().await && verification.run(&report).await.is_some() {
                    break;
                }
                let due = runtime.now() + RETRY_DELAYS.nth(retries);
                runtime.sleep_until(due, "verify the disk").await;
            }
            Some(JobResult::Verified(found.into_inner().ignore_poison()))
        })
    }

    pub(super) fn job_finished(&mut self, FinishedJob { id, result }: FinishedJob) {
        let now = self.read_clocks();
        if let Some((_, started)) = self.jobs.applying.take_if(|(job, _)| *job == id) {
            self.member.meter.applies.record(now.since(started), 1);
        }
        match result {
            Some(result) => self
                .parts
                .machine
                .handle(now, Input::JobFinished(id, result)),
            None => {
                let reason = Stopped::Panicked("a background job did not finish".into());
                self.stopped.get_or_insert(reason);
            }
        }
    }

    /// Periodically logs the progress of a transfer that takes long.
    pub(super) fn log_transfer_progress(&mut self) {
        let status = self.parts.machine.status();
        let percent = status.download_percent;
        let remaining = status.events_to_copy;
        if percent.is_none() && remaining == 0 {
            self.jobs.log_progress_at = None;
            return;
        }
        let now = self.now();
        let group = &self.member.name;
        if self.jobs.log_progress_at.take_if(|at| *at <= now).is_some() {
            match percent {
                Some(percent) => tracing::info!(%group, percent, "downloading a snapshot"),
                None => tracing::info!(%group, remaining, "copying events"),
            }
        }
        let next = now + PROGRESS_INTERVAL;
        self.jobs.log_progress_at.get_or_insert(next);
    }

    /// Records that the group's task has applied entries since `started`.
    pub(super) fn record_inline_apply(&self, started: Instant) {
        let took = self.now().since(started);
        self.member.meter.applies.record(took, 1);
        if took >= SLOW_APPLY && !self.config().blocking_apply {
            warn_limited!(
                self.context.tasks,
                group = %self.member.name,
                ?took,
                "slow apply has blocked the executor; see `ConsensusConfig::with_blocking_apply`"
            );
        }
    }
}
