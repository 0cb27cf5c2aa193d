//! The queue of pending storage requests.
//!
//! The queue has no dedicated task. A request that arrives while the storage is idle starts a
//! round, and each round starts the next one when it completes. A write therefore requires only two
//! thread wake-ups: the blocking thread and the group's thread.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::limits::{DiskLevel, DiskLimits};
use smalti_consensus::storage::{Recovered, StorageEngine, StorageError};
use tokio::sync::Notify;

use super::round::{CompletionGuard, JobReply, Round, StoreJob, close, is_transient};
use super::{DurabilityCallback, RETRY_DELAYS};
use crate::meters::{Histogram, HistogramSnapshot};
use crate::runtime::{Runtime, oneshot};
use crate::task::tasks::TaskGuard;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The maximum number of jobs per sync, so that a long queue cannot delay acknowledgements
/// indefinitely.
const ROUND_MAX: usize = 1_024;

/// The approximate limit on the snapshot bytes that one group writes per round. The snapshot of a
/// recovery is queued as a whole, and would otherwise delay the writes of other groups.
const STAGED_PER_ROUND_MAX: usize = 1 << 20;

/// The duration from which a round that writes is reported. Replies to heartbeats wait for pending
/// writes, so such rounds can cause elections.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// A request to the store.
pub(super) enum StoreRequest {
    Open {
        group: GroupId,
        number: u64,
        on_durable: DurabilityCallback,
        reply: JobReply<Option<Recovered>>,
    },
    /// Runs a write or a deletion.
    Run(StoreJob),
    /// Reports that the handle with this number was dropped.
    Release { group: GroupId, number: u64 },
    /// Closes the store. The sender, if any, is notified on completion.
    Close(Option<oneshot::Sender<()>>),
}

impl StoreRequest {
    /// Returns the group whose data the request accesses.
    const fn group(&self) -> Option<GroupId> {
        match self {
            Self::Open { group, .. }
            | Self::Release { group, .. }
            | Self::Run(
                StoreJob::Load { group, .. }
                | StoreJob::Download { group, .. }
                | StoreJob::Write { group, .. }
                | StoreJob::Forget { group, .. },
            ) => Some(*group),
            Self::Run(StoreJob::Read { group, .. }) => *group,
            Self::Close(_) => None,
        }
    }
}

/// A notification that runs after the lock is released. It may wake a task of any executor, which
/// may run arbitrary code inline and re-enter the queue.
type DeferredReply = Box<dyn FnOnce() + Send>;

/// Batches the requests of all groups into rounds. See the [module](self) documentation.
pub(super) struct WriteQueue {
    tasks: Tasks,
    runtime: Arc<dyn Runtime>,
    state: Mutex<WriteQueueState>,
    writes: Histogram,
    slow_syncs: AtomicU64,
    round_started: Notify,
    /// The space on the disk after the last round.
    pub(super) limits: watch::Sender<DiskLimits>,
}

struct WriteQueueState {
    queue: VecDeque<StoreRequest>,
    storage: StorageState,
    has_failed: bool,
    /// Whether a round is repeated after a disk error.
    retries: bool,
    /// The open groups, by handle number.
    open: BTreeMap<u64, Open>,
    replies: Vec<DeferredReply>,
    /// Notifies the caller that requested the close.
    closer: Option<oneshot::Sender<()>>,
    /// Makes the node's shutdown wait until the store is closed.
    running: Option<TaskGuard>,
    /// The start time of the latest round.
    round_started_at: Instant,
}

/// The state of the storage.
enum StorageState {
    /// The storage is idle. A failed storage is retained, so that its directory stays locked while
    /// the node runs.
    Idle(Box<dyn StorageEngine>),
    /// A running round owns the storage.
    Busy,
    /// The storage was dropped by a round that did not complete.
    Lost,
    /// The storage is being closed. New requests are answered when that is complete.
    Closing,
    Closed,
}

struct Open {
    group: GroupId,
    on_durable: DurabilityCallback,
    /// Whether a write has failed permanently.
    has_failed: bool,
}

impl Open {
    fn fail(&mut self, error: &StorageError) {
        if !std::mem::replace(&mut self.has_failed, true) {
            (self.on_durable)(Err(error.clone()));
        }
    }
}

/// The next blocking operation.
enum NextOperation {
    Round(Round),
    Close(Option<Box<dyn StorageEngine>>),
}

impl WriteQueue {
    pub(super) fn new(tasks: &Tasks, storage: Box<dyn StorageEngine>) -> Arc<Self> {
        Arc::new(Self {
            tasks: tasks.clone(),
            runtime: tasks.runtime().clone(),
            state: Mutex::new(WriteQueueState {
                queue: VecDeque::new(),
                storage: StorageState::Idle(storage),
                has_failed: false,
                retries: true,
                open: BTreeMap::new(),
                replies: Vec::new(),
                closer: None,
                running: Some(tasks.running()),
                round_started_at: Instant::ZERO,
            }),
            writes: Histogram::default(),
            slow_syncs: AtomicU64::new(0),
            round_started: Notify::new(),
            limits: watch::Sender::new(DiskLimits::default()),
        })
    }

    /// Queues a request. If the store is closed, the request is dropped, which closes its reply
    /// channel.
    pub(super) fn request(self: &Arc<Self>, request: StoreRequest) {
        if matches!(request, StoreRequest::Close(_)) {
            self.stop_retrying();
        }
        self.update(|state| match state.storage {
            StorageState::Closed => state.replies.push(Box::new(|| drop(request))),
            _ => state.queue.push_back(request),
        });
    }

    /// See [`Store::stop_retrying`](super::Store::stop_retrying).
    pub(super) fn stop_retrying(&self) {
        self.lock().retries = false;
    }

    pub(super) fn set_limits(&self, limits: DiskLimits) {
        let was_full = self.limits.borrow().level != DiskLevel::Normal;
        let free = limits.free;
        let required = limits.reserve.saturating_add(limits.free - limits.spare);
        match (was_full, limits.level != DiskLevel::Normal) {
            (false, true) => {
                warn_limited!(self.tasks, free, required, "disk full; rejecting new data");
            }
            (true, false) => tracing::info!("disk has space again"),
            _ => {}
        }
        self.limits
            .send_if_modified(|before| std::mem::replace(before, limits) != limits);
    }

    /// Completes a round, or repeats it after a disk error.
    pub(super) fn round_ended(
        self: &Arc<Self>,
        mut round: Round,
        result: &Result<(), StorageError>,
    ) {
        match result {
            Err(error) if is_transient(error) && self.lock().retries => {
                warn_limited!(self.tasks, %error, "failed to write to the disk; retrying");
                if matches!(error, StorageError::Full { .. }) {
                    self.update(|state| round.jobs.extend(state.take_deletions()));
                }
                return self.retry(round);
            }
            Ok(()) if round.retries > 0 => tracing::info!("the disk accepts writes again"),
            _ => {}
        }
        let mut jobs = round.jobs.iter();
        if jobs.any(|job| matches!(job, StoreJob::Write { .. })) {
            self.record_write(&round);
        }
        self.update(|state| {
            state.storage = StorageState::Idle(round.storage);
            for (number, error) in &round.failed {
                if let Some(open) = state.open.get_mut(number) {
                    open.fail(error);
                }
            }
            state.complete_jobs(round.jobs, &round.failed, result);
            if let Err(error) = result {
                state.fail(error);
            }
        });
    }

    /// Records the latency of `round`, which has written data and has just ended.
    fn record_write(&self, round: &Round) {
        let now = self.runtime.now();
        let started_at = self.lock().round_started_at;
        let duration = now.since(started_at);
        self.writes.record(duration, 1);
        // Errors and pauses have their own warnings, and the speed of the disk is not their cause.
        if duration > SLOW_SYNC
            && round.retries == 0
            && !self.tasks.pauses().has_paused_since(started_at, now)
        {
            self.slow_syncs.fetch_add(1, Ordering::Relaxed);
            warn_limited!(
                self.tasks,
                ?duration,
                "slow disk sync; durable groups may lose their leaders and leases"
            );
        }
    }

    fn retry(self: &Arc<Self>, mut round: Round) {
        let runtime = self.runtime.clone();
        let guard = CompletionGuard::new(self);
        let due = runtime.now() + RETRY_DELAYS.nth(round.retries);
        round.retries = round.retries.saturating_add(1);
        self.tasks.spawn_until_done("repeat a write", async move {
            runtime.sleep_until(due, "repeat a write").await;
            runtime.blocking("store", round.into_work(guard));
        });
    }

    /// See [`Store::writes`](super::Store::writes).
    pub(super) fn writes(&self) -> HistogramSnapshot {
        self.writes.read()
    }

    /// See [`Store::slow_syncs`](super::Store::slow_syncs).
    pub(super) fn slow_syncs(&self) -> u64 {
        self.slow_syncs.load(Ordering::Relaxed)
    }

    /// Returns the start time of the current round, or `None` if the storage is idle.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        let state = self.lock();
        matches!(state.storage, StorageState::Busy).then_some(state.round_started_at)
    }

    /// Waits until a round starts. Returns immediately if one has started since the last call.
    pub(super) async fn round_started(&self) {
        self.round_started.notified().await;
    }

    /// Records that the storage has been closed.
    pub(super) fn closed(self: &Arc<Self>) {
        self.update(WriteQueueState::closed);
    }

    /// Records that blocking work was dropped, together with the storage, before it completed.
    pub(super) fn lost(self: &Arc<Self>) {
        self.update(|state| {
            if matches!(state.storage, StorageState::Closing) {
                return state.closed();
            }
            state.storage = StorageState::Lost;
            state.fail(&StorageError::Disk {
                operation: "writing to the store",
                cause: "the storage panicked or the runtime shut down".to_owned(),
            });
        });
    }

    /// Applies `change`, starts the next operation if possible, and then sends the pending replies.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut WriteQueueState)) {
        // A commit lies in one segment, and cleaning a segment must fit into the reserve.
        let round_len_max = (self.limits.borrow().reserve / 8).max(1);
        let (next, replies) = {
            let mut state = self.lock();
            change(&mut state);
            let next = state.next(round_len_max);
            if matches!(next, Some(NextOperation::Round(..))) {
                state.round_started_at = self.runtime.now();
            }
            (next, std::mem::take(&mut state.replies))
        };
        // The lock must be released here. If the runtime rejects the work, it drops the work
        // immediately, which re-enters this method.
        match next {
            Some(NextOperation::Round(round)) => {
                self.round_started.notify_one();
                let work = round.into_work(CompletionGuard::new(self));
                self.runtime.blocking("store", work);
            }
            Some(NextOperation::Close(storage)) => {
                let close = close(CompletionGuard::new(self), storage);
                self.runtime.blocking("close the store", close);
            }
            None => {}
        }
        for answer in replies {
            answer();
        }
    }

    /// Ignores poisoning, because no panic under the lock leaves the state inconsistent.
    fn lock(&self) -> MutexGuard<'_, WriteQueueState> {
        self.state.lock().ignore_poison()
    }
}

impl WriteQueueState {
    /// Returns the next operation that can start. A round ends with the write at which its entries
    /// reach `len_max` bytes.
    fn next(&mut self, len_max: u64) -> Option<NextOperation> {
        let needs_sync = match &self.storage {
            StorageState::Idle(storage) => !self.has_failed && storage.needs_sync(),
            StorageState::Lost => false,
            StorageState::Busy | StorageState::Closing | StorageState::Closed => return None,
        };
        let mut jobs = Vec::new();
        let mut skipped = Vec::new();
        let mut staged = BTreeMap::<GroupId, usize>::new();
        let mut len = 0;
        while jobs.len() < ROUND_MAX && len < len_max {
            let has_had_its_share = |group| staged.get(&group) >= Some(&STAGED_PER_ROUND_MAX);
            match self.queue.pop_front() {
                Some(StoreRequest::Close(reply)) if jobs.is_empty() => {
                    return Some(self.close(reply));
                }
                Some(close @ StoreRequest::Close(_)) => {
                    self.queue.push_front(close);
                    break;
                }
                // All later requests of a group are skipped too, which preserves their order.
                Some(request) if request.group().is_some_and(has_had_its_share) => {
                    skipped.push(request);
                }
                Some(request) => {
                    let job = self.job(request);
                    if let Some(StoreJob::Write { group, write, .. }) = &job {
                        len += write.entries.iter().map(|it| it.size() as u64).sum::<u64>();
                        if let Some(bytes) =
                            write.staged.as_ref().and_then(|it| it.bytes.in_memory())
                        {
                            *staged.entry(*group).or_default() += bytes.len();
                        }
                    }
                    jobs.extend(job);
                }
                None => break,
            }
        }
        for request in skipped.into_iter().rev() {
            self.queue.push_front(request);
        }
        if jobs.is_empty() && !needs_sync {
            return None;
        }
        match std::mem::replace(&mut self.storage, StorageState::Busy) {
            StorageState::Idle(storage) => Some(NextOperation::Round(Round::new(storage, jobs))),
            StorageState::Busy
            | StorageState::Lost
            | StorageState::Closing
            | StorageState::Closed => {
                unreachable!("jobs are created only while the storage is idle")
            }
        }
    }

    /// Takes the deletions out of the queue, so that they can join a round that waits for space.
    /// The jobs that precede the deletion of their group are dropped, because a write that ran
    /// afterwards would create the group again.
    fn take_deletions(&mut self) -> Vec<StoreJob> {
        let mut deletions = Vec::new();
        let mut deleted = BTreeSet::new();
        for request in std::mem::take(&mut self.queue).into_iter().rev() {
            let group = request.group();
            match request {
                StoreRequest::Run(job @ StoreJob::Forget { .. }) => {
                    deleted.extend(group);
                    deletions.push(job);
                }
                StoreRequest::Run(job) if group.is_some_and(|it| deleted.contains(&it)) => {
                    self.replies.push(Box::new(|| drop(job)));
                }
                request => self.queue.push_front(request),
            }
        }
        deletions
    }

    /// Processes a request, and returns a job if the request requires the storage.
    fn job(&mut self, request: StoreRequest) -> Option<StoreJob> {
        let writer = match &request {
            StoreRequest::Run(job) => job.writer().and_then(|number| self.open.get(&number)),
            _ => None,
        };
        let has_failed = self.has_failed || writer.is_some_and(|open| open.has_failed);
        match request {
            StoreRequest::Open { .. } | StoreRequest::Run(_) if has_failed => {
                // Dropping the reply channel tells the caller that the store is closed.
                self.replies.push(Box::new(|| drop(request)));
                None
            }
            StoreRequest::Open {
                group,
                number,
                on_durable,
                reply,
            } => {
                if self.open.values().any(|open| open.group == group) {
                    let how = format!("group {group} is open twice");
                    self.reply_with(reply, Err(StorageError::Inconsistent { detail: how }));
                    return None;
                }
                let open = Open {
                    group,
                    on_durable,
                    has_failed: false,
                };
                self.open.insert(number, open);
                Some(StoreJob::Load {
                    group,
                    found: Box::new(Ok(None)),
                    reply,
                })
            }
            StoreRequest::Run(job) => Some(job),
            StoreRequest::Release { number, .. } => {
                self.open.remove(&number);
                None
            }
            StoreRequest::Close(_) => None,
        }
    }

    /// Replies to the completed jobs, and notifies each group of its last durable write.
    fn complete_jobs(
        &mut self,
        jobs: Vec<StoreJob>,
        failed: &BTreeMap<u64, StorageError>,
        result: &Result<(), StorageError>,
    ) {
        let mut durable = BTreeMap::new();
        for job in jobs {
            match job {
                StoreJob::Load { found, reply, .. } => {
                    self.reply_with(reply, result.clone().and(*found));
                }
                StoreJob::Read { read, .. } => {
                    let result = result.clone();
                    self.replies.push(Box::new(|| read.reply(result)));
                }
                StoreJob::Download {
                    number,
                    part,
                    reply,
                    ..
                } => {
                    let written = failed.get(&number).cloned().map_or(part, Err);
                    self.reply_with(reply, result.clone().and(written));
                }
                StoreJob::Write { number, id, .. } => drop(durable.insert(number, id)),
                StoreJob::Forget { reply, .. } => self.reply_with(reply, result.clone()),
            }
        }
        if result.is_ok() {
            for (number, id) in durable {
                if let Some(open) = self.open.get(&number).filter(|open| !open.has_failed) {
                    (open.on_durable)(Ok(id));
                }
            }
        }
    }

    /// Marks the store as failed, and reports the error to every open group.
    fn fail(&mut self, error: &StorageError) {
        self.has_failed = true;
        for open in self.open.values_mut() {
            open.fail(error);
        }
    }

    /// Starts to close the idle store.
    fn close(&mut self, closer: Option<oneshot::Sender<()>>) -> NextOperation {
        self.fail(&StorageError::Closed);
        self.closer = closer;
        match std::mem::replace(&mut self.storage, StorageState::Closing) {
            StorageState::Idle(storage) => NextOperation::Close(Some(storage)),
            StorageState::Busy
            | StorageState::Lost
            | StorageState::Closing
            | StorageState::Closed => NextOperation::Close(None),
        }
    }

    /// Marks the store as closed and notifies the caller. Requests that arrived in the meantime are
    /// dropped, which closes their reply channels.
    fn closed(&mut self) {
        self.storage = StorageState::Closed;
        let queue = std::mem::take(&mut self.queue);
        let closer = self.closer.take();
        let running = self.running.take();
        self.replies.push(Box::new(move || {
            drop((running, queue));
            let _ = closer.map(|closer| closer.send(()));
        }));
    }

    /// Defers a reply until the lock is released. The caller may no longer be waiting.
    fn reply_with<T: Send + 'static>(
        &mut self,
        reply: JobReply<T>,
        answer: Result<T, StorageError>,
    ) {
        self.replies.push(Box::new(|| drop(reply.send(answer))));
    }
}
