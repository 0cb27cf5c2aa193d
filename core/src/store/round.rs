//! Executes one round, which is a batch of jobs followed by one sync.

use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_consensus::{Recovered, Storage, StorageError, Write, WriteId};
use tokio::sync::oneshot;

use super::write_queue::WriteQueue;
use crate::runtime::BlockingWork;

/// The channel for the result of a job.
pub(super) type Reply<T> = oneshot::Sender<Result<T, StorageError>>;

/// A storage operation, which also holds its result after it has run.
pub(super) enum Job {
    /// Reads the stored state of a group.
    Load {
        group: GroupId,
        found: Box<Option<Recovered>>,
        reply: Reply<Option<Recovered>>,
    },
    /// Executes a write, which is moved out of the job.
    Write {
        group: GroupId,
        number: u64,
        id: WriteId,
        write: Box<Write>,
    },
    /// Deletes the data of a group.
    Forget { group: GroupId, reply: Reply<()> },
}

/// Returns blocking work that runs one round and then reports the result to `write_queue`.
pub(super) fn round(
    write_queue: Arc<WriteQueue>,
    mut storage: Box<dyn Storage>,
    mut jobs: Vec<Job>,
) -> BlockingWork {
    let under_way = UnderWay(Some(write_queue));
    Box::new(move || {
        let result = carry_out(&mut *storage, &mut jobs);
        Box::new(move || under_way.ends(|write_queue| write_queue.ended(storage, jobs, &result)))
    })
}

/// Returns blocking work that closes the storage, unless it was lost, and then notifies
/// `write_queue`.
pub(super) fn close(
    write_queue: Arc<WriteQueue>,
    storage: Option<Box<dyn Storage>>,
) -> BlockingWork {
    let under_way = UnderWay(Some(write_queue));
    Box::new(move || {
        drop(storage);
        Box::new(move || under_way.ends(WriteQueue::closed))
    })
}

/// Notifies the write queue if blocking work is dropped before it completes, which happens if the
/// storage panics or the runtime shuts down.
struct UnderWay(Option<Arc<WriteQueue>>);

impl UnderWay {
    fn ends(mut self, tell: impl FnOnce(&Arc<WriteQueue>)) {
        if let Some(write_queue) = self.0.take() {
            tell(&write_queue);
        }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        if let Some(write_queue) = self.0.take() {
            write_queue.lost();
        }
    }
}

/// Runs the jobs in order until one fails, and syncs if all succeed and any has changed the
/// storage. Blocks.
fn carry_out(storage: &mut dyn Storage, jobs: &mut [Job]) -> Result<(), StorageError> {
    let mut has_changed = false;
    for job in jobs {
        match job {
            Job::Load { group, found, .. } => **found = storage.load(group)?,
            Job::Write { group, write, .. } => {
                storage.write(group, std::mem::take(&mut **write))?;
                has_changed = true;
            }
            Job::Forget { group, .. } => {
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
