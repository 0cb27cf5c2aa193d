//! The durable store that all groups of a node share.
//!
//! The store implements group commit. All groups submit their writes to one queue. Each *round*
//! takes the queued writes, executes them on a blocking thread and makes them durable with one
//! sync. The queue refills in the meantime, so each sync covers more writes as the load increases.
//!
//! The first failure closes the store permanently. The contents of the disk are then unknown, and a
//! successful retry would not prove that the earlier writes are durable, so no further write may be
//! acknowledged. Every group is notified and stops until the node restarts.

pub(crate) mod events;
#[cfg_attr(
    not(feature = "testing"),
    expect(unreachable_pub, reason = "only the fuzz targets import these items")
)]
pub(crate) mod records;
mod round;
#[cfg(test)]
mod tests;
pub(crate) mod text_file;
mod watchdog;
mod write_queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use smalti_base::id::GroupId;
use smalti_consensus::{DownloadPart, Position, Recovered, Storage, StorageError, Write, WriteId};

use self::round::StoreJob;
pub(crate) use self::watchdog::ReadWatchdog;
use self::write_queue::{StoreRequest, WriteQueue};
use super::meters::HistogramSnapshot;
use crate::runtime::oneshot;
use crate::task::Tasks;

/// A callback that receives the id of a group's last durable write after each sync. All earlier
/// writes of the group are then durable too. If the store fails, the callback is called once with
/// the error. It must not block or call the store.
pub(crate) type DurabilityCallback = Box<dyn Fn(Result<WriteId, StorageError>) + Send + Sync>;

/// A cloneable handle to the node's store.
///
/// The queue needs no limit, because each protocol bounds its unacknowledged writes:
///
/// - A leader rejects commands while too many entries or bytes are not both committed and durable.
/// - A follower acknowledges only durable entries, and receives only a few appends beyond them.
/// - Catch-up pauses while the disk is behind.
/// - A group writes a snapshot in parts of a few mebibytes, and waits for each part.
///
/// A queued write is small, because it shares its commands and chunks with the in-memory log.
#[derive(Clone)]
pub(crate) struct Store {
    write_queue: Arc<CloseOnDrop>,
    /// The number of calls to `open`, which is the number of the next handle.
    opened: Arc<AtomicU64>,
}

impl Store {
    /// Creates a store that stays open until [`close`](Self::close) is called or all handles are
    /// dropped. While the store is open, it counts as one of the running `tasks`.
    pub(crate) fn new(tasks: &Tasks, storage: Box<dyn Storage>) -> Self {
        Self {
            write_queue: Arc::new(CloseOnDrop(WriteQueue::new(tasks, storage))),
            opened: Arc::default(),
        }
    }

    /// Opens `group` and returns its stored state.
    ///
    /// `on_durable` is called for the group's writes until the handle is dropped, and possibly once
    /// more for writes that are in flight at that time.
    ///
    /// # Errors
    /// Fails if the state cannot be read, which also closes the store. Fails if the group is
    /// already open, in which case the store stays open. Returns [`StorageError::Closed`] if the
    /// store is closed.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped, the group is closed again.
    pub(crate) async fn open(
        &self,
        group: GroupId,
        on_durable: DurabilityCallback,
    ) -> Result<(GroupStore, Option<Recovered>), StorageError> {
        let handle = GroupStore {
            group,
            number: self.opened.fetch_add(1, Ordering::Relaxed),
            write_queue: self.write_queue.clone(),
        };
        let (reply, found) = oneshot::channel();
        handle.request(StoreRequest::Open {
            group,
            number: handle.number,
            on_durable,
            reply,
        });
        let found = found.await.unwrap_or(Err(StorageError::Closed))?;
        Ok((handle, found))
    }

    /// Returns the latency of the rounds that made writes durable, excluding the time in the queue.
    pub(crate) fn writes(&self) -> HistogramSnapshot {
        self.write_queue.0.writes()
    }

    /// Makes all queued writes durable, and waits until the store is closed. Groups that are still
    /// open are notified.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The store continues to close if the future is dropped.
    pub(crate) async fn close(&self) {
        let (reply, closed) = oneshot::channel();
        self.write_queue.0.request(StoreRequest::Close(Some(reply)));
        // There is no reply if the store was already closed.
        let _ = closed.await;
    }
}

/// The state that all handles share. Dropping it closes the store.
struct CloseOnDrop(Arc<WriteQueue>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.request(StoreRequest::Close(None));
    }
}

/// One group's handle to the store. Dropping it closes the group, but queued writes are still
/// executed.
pub(crate) struct GroupStore {
    group: GroupId,
    number: u64,
    write_queue: Arc<CloseOnDrop>,
}

impl GroupStore {
    /// Queues a write. Writes are executed in the order of the calls.
    pub(crate) fn write(&self, id: WriteId, write: Box<Write>) {
        self.request(StoreRequest::Run(StoreJob::Write {
            group: self.group,
            number: self.number,
            id,
            write,
        }));
    }

    /// Queues a read of one chunk of the snapshot at `position`. The read runs after all earlier
    /// writes. The result is `None` if the store lacks the chunk or has failed.
    pub(crate) fn read_chunk(
        &self,
        position: Position,
        number: u32,
    ) -> impl Future<Output = Option<Bytes>> + use<> {
        let (reply, found) = oneshot::channel();
        self.request(StoreRequest::Run(StoreJob::ReadChunk {
            group: self.group,
            position,
            number,
            found: None,
            reply,
        }));
        async { found.await.ok()?.ok()? }
    }

    /// Queues a call of [`Storage::write_download`]. The result is `None` if the store has failed.
    pub(crate) fn write_download(
        &self,
        part: DownloadPart,
    ) -> impl Future<Output = Option<DownloadPart>> + use<> {
        let (reply, written) = oneshot::channel();
        let group = self.group;
        self.request(StoreRequest::Run(StoreJob::Download { group, part, reply }));
        async { written.await.ok()?.ok() }
    }

    /// Permanently deletes the group's data, and waits until the deletion is durable.
    ///
    /// # Errors
    /// Fails if the deletion cannot be made durable, which closes the store. Returns
    /// [`StorageError::Closed`] if the store is closed.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The deletion continues if the future is dropped.
    pub(crate) async fn forget(self) -> Result<(), StorageError> {
        let (reply, forgotten) = oneshot::channel();
        self.request(StoreRequest::Run(StoreJob::Forget {
            group: self.group,
            reply,
        }));
        forgotten.await.unwrap_or(Err(StorageError::Closed))
    }

    /// Queues a request. A closed store drops the request, and has already notified the group.
    fn request(&self, request: StoreRequest) {
        self.write_queue.0.request(request);
    }
}

impl Drop for GroupStore {
    fn drop(&mut self) {
        self.request(StoreRequest::Release {
            group: self.group,
            number: self.number,
        });
    }
}
