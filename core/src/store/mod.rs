//! The durable store that all groups of a node share.
//!
//! The store implements group commit. All groups submit their writes to one queue. Each *round*
//! takes the queued writes, executes them on a blocking thread and makes them durable with one
//! sync. The queue refills in the meantime, so each sync covers more writes as the load increases.
//!
//! A round that fails with a disk error is repeated until it succeeds, so the groups experience a
//! full or failing disk as a slow one. Data that cannot be read affects only its own group.

pub(crate) mod events;
pub(crate) mod files;
#[cfg_attr(
    not(feature = "testing"),
    expect(unreachable_pub, reason = "only the fuzz targets import these items")
)]
pub(crate) mod records;
mod round;
mod snapshots;
#[cfg(test)]
mod tests;
pub(crate) mod verification;
pub(crate) mod wal;
mod watchdog;
mod write_queue;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::backoff::Backoff;
use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_consensus::driver::WriteId;
use smalti_consensus::ids::Position;
use smalti_consensus::limits::{DiskLevel, DiskLimits};
use smalti_consensus::storage::{
    DownloadPart, Recovered, StorageEngine, StorageError, Verified, VerifyCursor, Write,
};

use self::round::{StoreJob, TypedRead, is_transient};
#[cfg(feature = "testing")]
pub(crate) use self::snapshots::StoredSnapshot;
pub(crate) use self::watchdog::ReadWatchdog;
use self::write_queue::{StoreRequest, WriteQueue};
use super::meters::HistogramSnapshot;
use crate::runtime::oneshot;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The delays before an operation is repeated after a disk error.
pub(crate) const RETRY_DELAYS: Backoff =
    Backoff::exponential(Duration::from_millis(50), Duration::from_secs(1));

/// The number of attempts of [`retry_briefly`], which take about ten seconds.
const BRIEF_ATTEMPTS: u32 = 15;

/// Runs `attempt`, and repeats it for a limited time while the disk fails.
pub(crate) async fn retry_briefly<T, F: Future<Output = Result<T, StorageError>>>(
    tasks: &Tasks,
    mut attempt: impl FnMut() -> F,
) -> Result<T, StorageError> {
    let runtime = tasks.runtime();
    for retries in 0..BRIEF_ATTEMPTS - 1 {
        match attempt().await {
            Err(error) if is_transient(&error) => {
                warn_limited!(tasks, %error, "failed to access stored data; retrying");
            }
            result => return result,
        }
        let due = runtime.now() + RETRY_DELAYS.nth(retries);
        runtime.sleep_until(due, "retry a disk operation").await;
    }
    attempt().await
}

/// A callback that receives the id of a group's last durable write after each sync. All earlier
/// writes of the group are then durable too. If a write fails permanently, the callback is called
/// once with the error. It must not block or call the store.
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
    /// The time for which the watchdog has observed the current round.
    pending: Arc<Mutex<Duration>>,
}

impl Store {
    /// Creates a store that stays open until [`close`](Self::close) is called or all handles are
    /// dropped. While the store is open, it counts as one of the running `tasks`.
    pub(crate) fn new(tasks: &Tasks, storage: Box<dyn StorageEngine>) -> Self {
        Self {
            write_queue: Arc::new(CloseOnDrop(WriteQueue::new(tasks, storage))),
            opened: Arc::default(),
            pending: Arc::default(),
        }
    }

    /// Opens `group` and returns its stored state.
    ///
    /// `on_durable` is called for the group's writes until the handle is dropped, and possibly once
    /// more for writes that are in flight at that time.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or if the group is already open. Returns
    /// [`StorageError::Closed`] if the store is closed.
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

    /// Returns the space on the disk, which is measured after each round.
    pub(crate) fn limits(&self) -> &watch::Sender<DiskLimits> {
        &self.write_queue.0.limits
    }

    /// Starts to measure the space on the disk, and resumes any cleaning that has failed. A busy
    /// store does both anyway.
    pub(crate) fn probe(&self) {
        if self.write_queue.0.busy_since().is_none() {
            // A round that writes reports its own errors.
            drop(self.write_queue.read(None, |storage| storage.sync()));
        }
    }

    /// Returns whether the node has used up its reserve, or a write is failing for lack of space.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.limits().borrow().level == DiskLevel::Exhausted
    }

    /// Queues the permanent deletion of the data of `group`, which must not be open. The future
    /// completes once the deletion is durable.
    pub(crate) fn forget(
        &self,
        group: GroupId,
    ) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let (reply, forgotten) = oneshot::channel();
        let forget = StoreJob::Forget { group, reply };
        self.write_queue.0.request(StoreRequest::Run(forget));
        async { forgotten.await.unwrap_or(Err(StorageError::Closed)) }
    }

    /// Queues a call of [`StorageEngine::verify`].
    pub(crate) fn verify(
        &self,
        group: GroupId,
        at: VerifyCursor,
    ) -> impl Future<Output = Result<Verified, StorageError>> + use<> {
        let verify = move |storage: &mut dyn StorageEngine| storage.verify(&group, at);
        self.write_queue.read(Some(group), verify)
    }

    /// Queues a call of [`StorageEngine::verify_shared`].
    pub(crate) fn verify_shared(&self) -> impl Future<Output = Result<u64, StorageError>> + use<> {
        self.write_queue.read(None, |it| it.verify_shared())
    }

    /// Returns the latency of the rounds that made writes durable, excluding the time in the queue.
    pub(crate) fn writes(&self) -> HistogramSnapshot {
        self.write_queue.0.writes()
    }

    /// Returns the number of [writes](Self::writes) that a slow disk has delayed.
    pub(crate) fn slow_syncs(&self) -> u64 {
        self.write_queue.0.slow_syncs()
    }

    /// Stops repeating writes that fail, so that a failing disk cannot block a shutdown.
    pub(crate) fn stop_retrying(&self) {
        self.write_queue.0.stop_retrying();
    }

    /// Makes all queued writes durable, and waits until the store is closed. Groups that are still
    /// open are notified. Writes that fail are no longer repeated.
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

impl CloseOnDrop {
    /// Queues `read`, which runs after all earlier writes of `group`.
    fn read<T, F>(
        &self,
        group: Option<GroupId>,
        read: F,
    ) -> impl Future<Output = Result<T, StorageError>> + use<T, F>
    where
        T: Send + 'static,
        F: Fn(&mut dyn StorageEngine) -> Result<T, StorageError> + Send + 'static,
    {
        let (reply, result) = oneshot::channel();
        let found = Err(StorageError::Closed);
        let read = Box::new(TypedRead { read, found, reply });
        self.0
            .request(StoreRequest::Run(StoreJob::Read { group, read }));
        async { result.await.unwrap_or(Err(StorageError::Closed)) }
    }
}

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
    /// writes. The result is `None` if the store lacks the chunk.
    pub(crate) fn read_chunk(
        &self,
        position: Position,
        number: u32,
    ) -> impl Future<Output = Result<Option<Bytes>, StorageError>> + use<> {
        let group = self.group;
        let read =
            move |storage: &mut dyn StorageEngine| storage.read_chunk(&group, position, number);
        self.write_queue.read(Some(group), read)
    }

    /// Queues a call of [`StorageEngine::write_download`]. Only [`StorageError::Disk`] is retried,
    /// because a download must return its space if the disk is full.
    pub(crate) fn write_download(
        &self,
        part: DownloadPart,
    ) -> impl Future<Output = Result<DownloadPart, StorageError>> + use<> {
        let (reply, written) = oneshot::channel();
        self.request(StoreRequest::Run(StoreJob::Download {
            group: self.group,
            number: self.number,
            part: Ok(part),
            reply,
        }));
        async { written.await.unwrap_or(Err(StorageError::Closed)) }
    }

    /// Queues a call of [`StorageEngine::set_descriptor`].
    pub(crate) fn set_descriptor(&self, descriptor: Bytes) {
        let group = self.group;
        let set = move |storage: &mut dyn StorageEngine| {
            storage.set_descriptor(&group, descriptor.clone());
            Ok(())
        };
        // The call fails only if the store is closed, which the group's next write reports.
        drop(self.write_queue.read(Some(group), set));
    }

    /// Waits until the group's queued writes are durable.
    ///
    /// # Errors
    /// Fails if the disk fails, or if the store is closed.
    pub(crate) async fn sync(&self) -> Result<(), StorageError> {
        self.write_queue
            .read(Some(self.group), |it| it.sync())
            .await
    }

    /// Permanently deletes the group's data, and waits until the deletion is durable.
    ///
    /// # Errors
    /// Fails if the store is closed before the deletion is durable.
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
