//! Executes one round, which is a batch of jobs followed by one sync.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::GroupId;
use smalti_consensus::{DownloadPart, Position, Recovered, Storage, StorageError, Write, WriteId};

use super::write_queue::WriteQueue;
use crate::runtime::{BlockingWork, oneshot};

/// The channel for the result of a job.
pub(super) type JobReply<T> = oneshot::Sender<Result<T, StorageError>>;

/// A storage operation, which also holds its result after it has run.
pub(super) enum StoreJob {
    /// Reads the stored state of a group.
    Load {
        group: GroupId,
        found: Box<Option<Recovered>>,
        reply: JobReply<Option<Recovered>>,
    },
    /// Reads a chunk of a group's snapshot.
    ReadChunk {
        group: GroupId,
        position: Position,
        number: u32,
        found: Option<Bytes>,
        reply: JobReply<Option<Bytes>>,
    },
    /// Writes downloaded chunks, and replaces them with handles.
    Download {
        group: GroupId,
        part: DownloadPart,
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

/// Returns blocking work that runs one round and then reports the result to `write_queue`.
pub(super) fn round(
    write_queue: Arc<WriteQueue>,
    mut storage: Box<dyn Storage>,
    mut jobs: Vec<StoreJob>,
) -> BlockingWork {
    let guard = CompletionGuard(Some(write_queue));
    Box::new(move || {
        let result = execute(&mut *storage, &mut jobs);
        Box::new(move || {
            guard.complete(|write_queue| write_queue.round_completed(storage, jobs, &result));
        })
    })
}

/// Returns blocking work that closes the storage and then notifies `write_queue`. If an incomplete
/// round has already dropped the storage, the work only notifies the queue.
pub(super) fn close(
    write_queue: Arc<WriteQueue>,
    storage: Option<Box<dyn Storage>>,
) -> BlockingWork {
    let guard = CompletionGuard(Some(write_queue));
    Box::new(move || {
        drop(storage);
        Box::new(move || guard.complete(WriteQueue::closed))
    })
}

/// Notifies the write queue if blocking work is dropped before it completes, which happens if the
/// storage panics or the runtime shuts down.
struct CompletionGuard(Option<Arc<WriteQueue>>);

impl CompletionGuard {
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

/// Runs the jobs in order, and stops at the first failure. If all jobs succeed and at least one has
/// changed the storage, syncs the storage. This function blocks.
fn execute(storage: &mut dyn Storage, jobs: &mut [StoreJob]) -> Result<(), StorageError> {
    let mut has_changed = false;
    for job in jobs {
        match job {
            StoreJob::Load { group, found, .. } => **found = storage.load(group)?,
            StoreJob::ReadChunk {
                group,
                position,
                number,
                found,
                ..
            } => *found = storage.read_chunk(group, *position, *number)?,
            StoreJob::Download { group, part, .. } => {
                storage.write_download(group, part)?;
                has_changed = true;
            }
            StoreJob::Write { group, write, .. } => {
                storage.write(group, std::mem::take(&mut **write))?;
                has_changed = true;
            }
            StoreJob::Forget { group, .. } => {
                storage.forget(group)?;
                has_changed = true;
            }
        }
    }
    if has_changed {
        storage.sync()?;
    }
    Ok(())
}
