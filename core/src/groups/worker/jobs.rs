//! Runs the work that would block a group's task: applying commands, encoding and installing large
//! snapshots, and reading and writing the chunks of a transfer.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::group::{EncodedPart, FinishedStateJob};
use smalti_consensus::{DownloadPart, ReplicatedState as _};

use super::GroupWorker;
use super::events::PROGRESS_INTERVAL;
use crate::groups::error::Stopped;
use crate::groups::guarded::GuardedState;
use crate::runtime::{BoxFuture, run_blocking};
use crate::task::warn_limited;

/// The time for which applying commands may block the group's task without a warning.
const SLOW_APPLY: Duration = Duration::from_millis(250);

/// The result of a blocking job, which is `None` if the job has panicked or was not run.
type Running<T> = Option<BoxFuture<'static, Option<T>>>;

/// The running jobs of a group.
#[derive(Default)]
pub(super) struct Jobs {
    state: Running<Box<FinishedStateJob>>,
    state_started_at: Instant,
    encode: Running<EncodedPart>,
    download: Running<DownloadPart>,
    /// The time at which the progress of the current download is logged next.
    log_download_at: Option<Instant>,
    reads: VecDeque<BoxFuture<'static, Option<Bytes>>>,
}

pub(super) enum FinishedJob {
    State(Box<FinishedStateJob>),
    Encode(EncodedPart),
    Download(Option<DownloadPart>),
    Read(Option<Bytes>),
    Lost,
}

impl Jobs {
    /// Waits until a job has finished. Cancel safe.
    pub(super) async fn finished(&mut self) -> FinishedJob {
        poll_fn(|cx| {
            if let Some(job) = &mut self.state
                && let Poll::Ready(job) = job.as_mut().poll(cx)
            {
                self.state = None;
                return Poll::Ready(job.map_or(FinishedJob::Lost, FinishedJob::State));
            }
            if let Some(job) = &mut self.encode
                && let Poll::Ready(part) = job.as_mut().poll(cx)
            {
                self.encode = None;
                return Poll::Ready(part.map_or(FinishedJob::Lost, FinishedJob::Encode));
            }
            if let Some(job) = &mut self.download
                && let Poll::Ready(part) = job.as_mut().poll(cx)
            {
                self.download = None;
                return Poll::Ready(FinishedJob::Download(part));
            }
            if let Some(read) = self.reads.front_mut()
                && let Poll::Ready(bytes) = read.as_mut().poll(cx)
            {
                self.reads.pop_front();
                return Poll::Ready(FinishedJob::Read(bytes));
            }
            Poll::Pending
        })
        .await
    }

    /// Waits until no job applies commands. Otherwise, a command could still take effect after the
    /// application has left the group and joined it again.
    pub(super) async fn stop_applying(&mut self) {
        if let Some(job) = self.state.take() {
            job.await;
        }
    }
}

impl GroupWorker {
    /// Returns the application's state, unless a job holds it.
    pub(super) fn state(&self) -> Option<&GuardedState> {
        let machine = &self.parts.machine;
        (!machine.is_state_lent()).then(|| GuardedState::of(machine))
    }

    pub(super) fn start_jobs(&mut self) {
        self.parts.outputs.start_job();
        let (machine, runtime) = (&mut self.parts.machine, &**self.parts.tasks.runtime());
        if !self.parts.outputs.is_backlogged()
            && let Some(job) = machine.poll_state_job()
        {
            job.state().prepare_for_job();
            self.jobs.state_started_at = runtime.now();
            let run = || Box::new(job.run());
            self.jobs.state = Some(run_blocking(runtime, "group: apply", run));
        }
        if let Some(job) = machine.poll_encode_job() {
            let run = || job.run();
            self.jobs.encode = Some(run_blocking(runtime, "group: encode a snapshot", run));
        }
        if let Some(store) = &self.parts.store
            && let Some(part) = machine.poll_download_part()
        {
            self.jobs.download = Some(Box::pin(store.write_download(part)));
        }
        while let Some(store) = &self.parts.store
            && let Some(read) = machine.poll_chunk_read()
        {
            let read = store.read_chunk(read.position, read.number);
            self.jobs.reads.push_back(Box::pin(read));
        }
    }

    /// Periodically logs the progress of a snapshot download that takes long.
    pub(super) fn log_download_progress(&mut self) {
        let Some(percent) = self.parts.machine.download_percent() else {
            self.jobs.log_download_at = None;
            return;
        };
        let now = self.now();
        if self.jobs.log_download_at.take_if(|at| *at <= now).is_some() {
            tracing::info!(group = %self.parts.name, percent, "downloading a snapshot");
        }
        self.jobs
            .log_download_at
            .get_or_insert(now + PROGRESS_INTERVAL);
    }

    /// Moves the worker to a blocking thread for the state machine's slow step. Returns `None` if
    /// the step has panicked or was not run, in which case dropping the worker has ended the group.
    pub(super) async fn run_slow_step(self) -> Option<Box<Self>> {
        let (runtime, now) = (self.parts.tasks.runtime().clone(), self.now());
        self.state().inspect(|state| state.prepare_for_job());
        let mut worker = Box::new(self);
        let step = move || {
            worker.parts.machine.run_slow_step(now);
            worker
        };
        let mut worker = run_blocking(&*runtime, "group: replace the state", step).await?;
        worker.record_events();
        worker.parts.outputs.end_copy();
        worker.parts.machine.resume(runtime.now());
        Some(worker)
    }

    pub(super) fn job_finished(&mut self, job: FinishedJob) {
        let now = self.read_clocks();
        match job {
            FinishedJob::State(job) => {
                let took = now.since(self.jobs.state_started_at);
                self.parts.meter.applies.record(took, 1);
                self.parts.machine.state_job_finished(now, *job);
            }
            FinishedJob::Encode(part) => self.parts.machine.encode_job_finished(now, part),
            FinishedJob::Download(Some(part)) => {
                self.parts.machine.download_part_written(now, &part);
            }
            // The store has failed, and reports its error to the group separately.
            FinishedJob::Download(None) => {}
            FinishedJob::Read(bytes) => self.parts.machine.chunk_read_finished(bytes),
            FinishedJob::Lost => {
                let reason = Stopped::Panicked("a background job did not finish".to_owned());
                self.stopped.get_or_insert(reason);
            }
        }
    }

    /// Records that the group's task has applied entries since `started`.
    pub(super) fn record_inline_apply(&self, started: Instant) {
        let took = self.now().since(started);
        self.parts.meter.applies.record(took, 1);
        if took >= SLOW_APPLY && !self.config().blocking_apply {
            warn_limited!(
                self.parts.tasks,
                group = %self.parts.name,
                ?took,
                "slow apply has blocked the executor; enable `ConsensusConfig::blocking_apply`"
            );
        }
    }
}
