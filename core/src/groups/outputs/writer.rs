//! Writes a group's events in the background, and delays the Raft writes that depend on them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_consensus::events::{EventBatch, EventLineage};
use smalti_consensus::group::{EventStatus, ExcessEvents};
use smalti_consensus::{StorageError, Write, WriteId};

use super::files::{EventFiles, remove_all};
use super::memory_disk::MemoryDisk;
use super::retention::Retention;
use super::store::{EventStore, StoreView, cost};
use crate::runtime::{BoxFuture, Disk, run_blocking};
use crate::task::Tasks;
use crate::watch;

/// The size in bytes of the unwritten events above which the Raft log waits for them. This is the
/// backpressure that bounds the memory if the disk is slow.
const QUEUED_MAX: usize = 64 << 20;

/// A write to the Raft store that waits for the event files.
pub(in crate::groups) type HeldWrite = (WriteId, Box<Write>);

enum FileOperation {
    Align(EventLineage),
    Stage(EventLineage),
    Unstage,
    Append(EventBatch),
}

/// A running job.
struct WriteJob {
    result: BoxFuture<'static, Option<io::Result<EventFiles>>>,
    /// The offset up to which the files are complete afterwards.
    end: u64,
    /// The number of held writes that the job releases.
    releases: usize,
}

/// The side of an [`EventStore`] that the group's worker owns.
pub(in crate::groups) struct EventWriter {
    store: Arc<EventStore>,
    retention: Retention,
    group: GroupId,
    disk: Arc<dyn Disk>,
    is_durable: bool,
    status: EventStatus,
    /// Whether the group has had events. A group without events causes no file operation.
    is_active: bool,
    /// `None` before the first job, and while a job runs.
    files: Option<EventFiles>,
    job: Option<WriteJob>,
    queue: Vec<FileOperation>,
    queued_len: usize,
    /// Whether a job must run even if the queue is empty.
    is_dirty: bool,
    /// Whether the member copies the events of a snapshot, which its status does not cover yet.
    is_copying: bool,
    held: VecDeque<HeldWrite>,
    excess: ExcessEvents,
}

impl EventStore {
    /// Creates an empty store and its writer. `disk` is `None` for an in-memory group.
    pub(in crate::groups) fn new(
        tasks: &Tasks,
        (group, name): (GroupId, Arc<str>),
        disk: Option<Arc<dyn Disk>>,
        retention: Retention,
    ) -> (Arc<Self>, EventWriter) {
        let is_durable = disk.is_some();
        let disk = disk.unwrap_or_else(|| Arc::new(MemoryDisk::default()));
        let mut view = StoreView::default();
        view.written = Some(0);
        let store = Arc::new(Self {
            tasks: tasks.clone(),
            name,
            disk: Arc::downgrade(&disk),
            reads: crate::store::ReadWatchdog::new(tasks),
            view: watch::Sender::new(view),
        });
        let writer = EventWriter {
            store: store.clone(),
            retention,
            group,
            disk,
            is_durable,
            status: EventStatus::default(),
            is_active: false,
            files: None,
            job: None,
            queue: Vec::new(),
            queued_len: 0,
            is_dirty: false,
            is_copying: false,
            held: VecDeque::new(),
            excess: ExcessEvents::default(),
        };
        (store, writer)
    }
}

impl EventWriter {
    /// Publishes the state machine's `status` and its new events. The first call must report the
    /// state from which the member has started.
    pub(in crate::groups) fn record(&mut self, status: EventStatus, batches: Vec<EventBatch>) {
        let (before, end) = (&self.status, status.lineage.end());
        let is_new_generation = status.generation != before.generation;
        let has_expired = self
            .excess
            .next_expiry
            .is_some_and(|at| at <= status.elapsed);
        if !(is_new_generation
            || has_expired
            || (end, status.first) != (before.lineage.end(), before.first))
        {
            return;
        }
        if !self.is_active && !batches.is_empty() {
            // The member has started without events, so any files are from an earlier run.
            self.align(EventLineage::default());
        } else if (is_new_generation || !self.is_active) && (self.is_active || end > 0) {
            self.align(status.lineage.clone());
        }
        self.store.view.send_modify(|view| {
            view.status.clone_from(&status);
            batches.iter().for_each(|batch| view.push(batch.clone()));
        });
        batches.into_iter().for_each(|batch| self.append(batch));
        (self.status, self.is_dirty) = (status, self.is_active);
    }

    /// Drops the stored events that do not belong to `lineage`.
    fn align(&mut self, lineage: EventLineage) {
        self.is_active = true;
        self.queue.push(FileOperation::Align(lineage));
        self.store.view.send_modify(StoreView::invalidate);
    }

    pub(in crate::groups) fn append(&mut self, batch: EventBatch) {
        self.queued_len += cost(&batch);
        self.queue.push(FileOperation::Append(batch));
    }

    /// Returns the size in bytes of the events that no job has taken yet.
    pub(in crate::groups) const fn queued_len(&self) -> usize {
        self.queued_len
    }

    /// Returns the offset after the stored events. No job may be running.
    pub(in crate::groups) fn stored_end(&self) -> u64 {
        self.files.as_ref().map_or(0, EventFiles::end)
    }

    /// Returns the events that exceed this member's limits.
    pub(in crate::groups) const fn excess(&self) -> ExcessEvents {
        self.excess
    }

    /// Sets whether readers that have caught up can expect further events from this member.
    pub(in crate::groups) fn set_current(&self, is_current: bool) {
        let (view, is_current) = (&self.store.view, is_current && !self.is_copying);
        view.send_if_modified(|it| {
            it.has_caught_up |= is_current;
            std::mem::replace(&mut it.is_current, is_current) != is_current
        });
    }

    /// Prepares the files for copying the events of a snapshot with `lineage`.
    pub(in crate::groups) fn begin_copy(&mut self, lineage: &EventLineage, is_switch: bool) {
        self.set_current(false);
        self.is_copying = true;
        if !self.is_active {
            // The files of an earlier run may hold a part of the same copy.
            let own = &self.status.lineage;
            self.align(if is_switch { own } else { lineage }.clone());
        }
        if is_switch {
            self.queue.push(FileOperation::Stage(lineage.clone()));
        }
    }

    /// Ends the copying, after any generation switch has been [recorded](Self::record).
    pub(in crate::groups) fn end_copy(&mut self) {
        if std::mem::take(&mut self.is_copying) {
            self.queue.push(FileOperation::Unstage);
        }
    }

    /// Returns `write` if it may be submitted now, and otherwise holds it until a job has finished.
    ///
    /// Safety: a snapshot allows the log to be compacted, after which the events before the
    /// snapshot cannot be regenerated. Those events must therefore be durable first.
    pub(in crate::groups) fn admit(&mut self, write: HeldWrite) -> Option<HeldWrite> {
        if self.held.is_empty() && !self.must_hold(&write.1) {
            return Some(write);
        }
        self.held.push_back(write);
        None
    }

    const fn must_hold(&self, write: &Write) -> bool {
        (self.is_active && write.snapshot.is_some()) || self.is_backlogged()
    }

    /// Returns whether the member must write its events before it stores or replays more entries.
    pub(in crate::groups) const fn is_backlogged(&self) -> bool {
        self.queued_len > QUEUED_MAX
    }

    /// Starts a job unless one is running. Returns whether a job is running afterwards.
    pub(in crate::groups) fn start_job(&mut self) -> bool {
        let has_work = self.is_dirty || !self.queue.is_empty() || !self.held.is_empty();
        if self.job.is_some() || !has_work {
            return self.job.is_some();
        }
        let (files, queue) = (self.files.take(), std::mem::take(&mut self.queue));
        let (disk, group, retention) = (self.disk.clone(), self.group, self.retention);
        let (is_durable, sync) = (self.is_durable, !self.held.is_empty());
        // During a switch, the offset belongs to the old generation.
        let first = if self.is_copying {
            0
        } else {
            self.status.first
        };
        let work = move || {
            let mut files = files.map_or_else(|| EventFiles::open(disk, group, retention), Ok)?;
            for operation in queue {
                match operation {
                    FileOperation::Align(lineage) => files.align(&lineage, is_durable)?,
                    FileOperation::Stage(lineage) => files.stage(&lineage)?,
                    FileOperation::Unstage => files.unstage()?,
                    FileOperation::Append(batch) => files.append(&batch)?,
                }
            }
            files.flush(sync)?;
            files.trim(first)?;
            Ok(files)
        };
        (self.queued_len, self.is_dirty) = (0, false);
        self.job = Some(WriteJob {
            result: run_blocking(&**self.store.tasks.runtime(), "write events", work),
            end: self.status.lineage.end(),
            releases: self.held.len(),
        });
        true
    }

    /// Waits for the running job, and returns the writes that it has released. Never completes if
    /// no job is running, or after a failure. Cancel safe.
    pub(in crate::groups) async fn finished(&mut self) -> Result<Vec<HeldWrite>, StorageError> {
        let Some(job) = &mut self.job else {
            return std::future::pending().await;
        };
        let result = job.result.as_mut().await;
        let (end, releases) = (job.end, job.releases);
        let files = match result.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into())) {
            Ok(files) => files,
            Err(error) => {
                // No further job may run, and the held writes must never reach the store.
                job.result = Box::pin(std::future::pending());
                self.store.view.send_modify(|view| view.is_stopped = true);
                return Err(storage_error("writing events", &error));
            }
        };
        let is_aligning = |it: &FileOperation| matches!(it, FileOperation::Align(_));
        if !self.queue.iter().any(is_aligning) {
            self.store.view.send_modify(|view| {
                view.files.clone_from(&files.files);
                view.written = Some(end);
            });
            self.excess = files.excess(&self.status);
        }
        (self.files, self.job) = (Some(files), None);
        let mut released: Vec<_> = self.held.drain(..releases).collect();
        while self.held.front().is_some_and(|it| !self.must_hold(&it.1)) {
            released.extend(self.held.pop_front());
        }
        Ok(released)
    }

    /// Waits until no job uses the files, so that the node can join the group again.
    pub(in crate::groups) async fn stop(&mut self) {
        let has_failed = self.store.view.borrow().is_stopped;
        self.store.view.send_modify(|view| view.is_stopped = true);
        if let Some(job) = self.job.take().filter(|_| !has_failed) {
            job.result.await;
        }
    }

    /// Returns a future that removes the files. It must run after the Raft state is deleted.
    pub(in crate::groups) fn removal(&self) -> BoxFuture<'static, Result<(), StorageError>> {
        let (disk, group) = (self.disk.clone(), self.group);
        let runtime = self.store.tasks.runtime().clone();
        Box::pin(async move {
            let remove = move || remove_all(&*disk, group);
            let removed = run_blocking(&*runtime, "remove events", remove).await;
            let removed = removed.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()));
            removed.map_err(|error| storage_error("removing events", &error))
        })
    }
}

fn storage_error(operation: &'static str, error: &io::Error) -> StorageError {
    match error.kind() {
        io::ErrorKind::StorageFull => StorageError::Full { operation },
        _ => StorageError::Disk {
            operation,
            cause: error.to_string(),
        },
    }
}

impl Drop for EventWriter {
    fn drop(&mut self) {
        self.store.view.send_modify(|view| {
            view.invalidate();
            view.is_stopped = true;
        });
    }
}
