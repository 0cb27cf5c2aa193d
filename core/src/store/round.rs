//! Executes one round, which is a batch of jobs followed by one sync.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_consensus::driver::WriteId;
use smalti_consensus::limits::{DiskLevel, DiskLimits};
use smalti_consensus::storage::{DownloadPart, Recovered, StorageEngine, StorageError, Write};

use super::write_queue::WriteQueue;
use crate::runtime::{BlockingWork, oneshot};

/// The channel for the result of a job.
pub(super) type JobReply<T> = oneshot::Sender<Result<T, StorageError>>;

/// An operation with its result and its reply channel.
pub(super) trait ReadJob: Send {
    fn run(&mut self, storage: &mut dyn StorageEngine);

    /// Sends the result, or the error of the round.
    fn reply(self: Box<Self>, round: Result<(), StorageError>);
}

/// The only implementation of [`ReadJob`].
pub(super) struct TypedRead<T, F> {
    pub(super) read: F,
    pub(super) found: Result<T, StorageError>,
    pub(super) reply: JobReply<T>,
}

impl<T: Send, F> ReadJob for TypedRead<T, F>
where
    F: Fn(&mut dyn StorageEngine) -> Result<T, StorageError> + Send,
{
    fn run(&mut self, storage: &mut dyn StorageEngine) {
        self.found = (self.read)(storage);
    }

    fn reply(self: Box<Self>, round: Result<(), StorageError>) {
        // The caller may no longer be waiting.
        let _ = self.reply.send(round.and(self.found));
    }
}

/// A storage operation, which also holds its result after it has run.
pub(super) enum StoreJob {
    /// Reads the stored state of a group.
    Load {
        group: GroupId,
        found: Box<Result<Option<Recovered>, StorageError>>,
        reply: JobReply<Option<Recovered>>,
    },
    /// Runs an operation that changes no group.
    Read {
        group: Option<GroupId>,
        read: Box<dyn ReadJob>,
    },
    /// Writes downloaded chunks, and replaces them with handles.
    Download {
        group: GroupId,
        number: u64,
        part: Result<DownloadPart, StorageError>,
        reply: JobReply<DownloadPart>,
    },
    /// Executes a write, which is moved out of the job.
    Write {
        group: GroupId,
        number: u64,
        id: WriteId,
        write: Box<Write>,
    },
    /// Deletes the data of a group.
    Forget { group: GroupId, reply: JobReply<()> },
}

impl StoreJob {
    /// Returns the number of the handle whose later writes depend on this job.
    pub(super) const fn writer(&self) -> Option<u64> {
        match self {
            Self::Download { number, .. } | Self::Write { number, .. } => Some(*number),
            Self::Load { .. } | Self::Read { .. } | Self::Forget { .. } => None,
        }
    }
}

/// The deletions that have ended before the rest of their round.
struct CompletedDeletions {
    replies: Vec<JobReply<()>>,
    result: Result<(), StorageError>,
}

/// The storage and the jobs of a round. After a disk error, the round continues where it has
/// failed.
pub(super) struct Round {
    pub(super) storage: Box<dyn StorageEngine>,
    pub(super) jobs: Vec<StoreJob>,
    /// The handles whose writes have failed permanently.
    pub(super) failed: BTreeMap<u64, StorageError>,
    /// The number of disk errors so far.
    pub(super) retries: u32,
    /// The number of jobs that have run.
    executed: usize,
    has_changed: bool,
}

impl Round {
    pub(super) fn new(storage: Box<dyn StorageEngine>, jobs: Vec<StoreJob>) -> Self {
        Self {
            storage,
            jobs,
            failed: BTreeMap::new(),
            retries: 0,
            executed: 0,
            has_changed: false,
        }
    }

    /// Returns blocking work that runs the round and then reports the result to the write queue.
    pub(super) fn into_work(mut self, guard: CompletionGuard) -> BlockingWork {
        Box::new(move || {
            let result = self.execute();
            let mut limits = self.storage.limits();
            let mut deletions = None;
            if let Err(error @ StorageError::Full { .. }) = &result {
                deletions = self.complete_deletions();
                // Liveness: the groups abandon their downloads, whose files must not stay in use.
                for job in &mut self.jobs {
                    if let StoreJob::Download { part, .. } = job {
                        *part = Err(error.clone());
                    }
                }
                // A quota can be exceeded although the volume has space.
                limits = DiskLimits {
                    level: DiskLevel::Exhausted,
                    free: 0,
                    spare: 0,
                    ..limits
                };
            }
            Box::new(move || {
                guard.complete(|queue| {
                    queue.set_limits(limits);
                    queue.round_ended(self, &result);
                });
                if let Some(CompletedDeletions { replies, result }) = deletions {
                    for reply in replies {
                        // The caller may no longer be waiting.
                        let _ = reply.send(result.clone());
                    }
                }
            })
        })
    }

    /// Completes the deletions of a round whose sync has failed for lack of space, and removes
    /// them from the round. Blocks.
    ///
    /// Liveness: a deletion is how an operator frees space, so it must not wait for space.
    fn complete_deletions(&mut self) -> Option<CompletedDeletions> {
        let is_deletion = |job: &StoreJob| matches!(job, StoreJob::Forget { .. });
        let has_run = self.executed == self.jobs.len();
        if !has_run || !self.jobs.iter().any(is_deletion) || mutant!(DeletionAwaitsSpace) {
            return None;
        }
        let result = self.storage.sync_deletions();
        if matches!(result, Err(StorageError::Disk { .. })) {
            return None;
        }
        let mut replies = Vec::new();
        for job in std::mem::take(&mut self.jobs) {
            match job {
                StoreJob::Forget { reply, .. } => replies.push(reply),
                job => self.jobs.push(job),
            }
        }
        self.executed = self.jobs.len();
        Some(CompletedDeletions { replies, result })
    }

    /// Runs the remaining jobs in order, and syncs the storage if it has changed. Blocks.
    fn execute(&mut self) -> Result<(), StorageError> {
        let storage = &mut *self.storage;
        while let Some(job) = self.jobs.get_mut(self.executed) {
            let writer = job.writer();
            self.has_changed |= writer.is_some() || matches!(job, StoreJob::Forget { .. });
            match job {
                // A member's stored state must remain a prefix of its writes.
                _ if writer.is_some_and(|number| self.failed.contains_key(&number)) => {}
                StoreJob::Load { group, found, .. } => **found = storage.load(group),
                StoreJob::Read { read, .. } => read.run(storage),
                StoreJob::Download { group, part, .. } => {
                    if let Ok(chunks) = part {
                        match storage.write_download(group, chunks) {
                            Err(error @ StorageError::Disk { .. }) => return Err(error),
                            Err(error) => *part = Err(error),
                            Ok(()) => {}
                        }
                    }
                }
                StoreJob::Write {
                    group,
                    number,
                    write,
                    ..
                } => {
                    if let Err(error) = storage.write(group, std::mem::take(&mut **write)) {
                        self.failed.insert(*number, error);
                    }
                }
                StoreJob::Forget { group, .. } => storage.forget(group)?,
            }
            self.executed += 1;
        }
        if self.has_changed || storage.needs_sync() {
            storage.sync()?;
        }
        Ok(())
    }
}

/// Returns whether the operation that has failed with `error` may succeed if it is repeated.
pub(super) const fn is_transient(error: &StorageError) -> bool {
    matches!(error, StorageError::Disk { .. } | StorageError::Full { .. })
}

/// Returns blocking work that closes the storage and then notifies the write queue. If an
/// incomplete round has already dropped the storage, the work only notifies the queue.
pub(super) fn close(
    guard: CompletionGuard,
    storage: Option<Box<dyn StorageEngine>>,
) -> BlockingWork {
    Box::new(move || {
        drop(storage);
        Box::new(move || guard.complete(WriteQueue::closed))
    })
}

/// Notifies the write queue if blocking work is dropped before it completes, which happens if the
/// storage panics or the runtime shuts down.
pub(super) struct CompletionGuard(Option<Arc<WriteQueue>>);

impl CompletionGuard {
    pub(super) fn new(write_queue: &Arc<WriteQueue>) -> Self {
        Self(Some(write_queue.clone()))
    }

    fn complete(mut self, notify: impl FnOnce(&Arc<WriteQueue>)) {
        if let Some(write_queue) = self.0.take() {
            notify(&write_queue);
        }
    }
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        if let Some(write_queue) = self.0.take() {
            write_queue.lost();
        }
    }
}
