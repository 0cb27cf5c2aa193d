//! One round: all that is queued, and one sync.

use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_consensus::{Recovered, Storage, StorageError, Write, WriteId};
use tokio::sync::oneshot;

use super::write_queue::WriteQueue;
use crate::runtime::BlockingWork;

/// Where an answer goes.
pub(super) type Reply<T> = oneshot::Sender<Result<T, StorageError>>;

/// Something to do with the storage, and afterwards what came of it.
pub(super) enum Job {
    /// Reads what is there of a group.
    Load {
        group: GroupId,
        found: Box<Option<Recovered>>,
        reply: Reply<Option<Recovered>>,
    },
    /// Writes. The write is taken out.
    Write {
        group: GroupId,
        number: u64,
        id: WriteId,
        write: Box<Write>,
    },
    /// Forgets a group.
    Forget { group: GroupId, reply: Reply<()> },
}

/// One round, and then its end, which `write_queue` is told of.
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

/// Closes the storage, where it is not lost, and tells `write_queue`.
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

/// Work that has not come to its end. Where it never does, the code that writes has panicked, or the runtime has
/// ended: the write queue learns of that too.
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

/// Does the jobs in order, up to the first that fails, and makes durable what they have written. Blocks.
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
