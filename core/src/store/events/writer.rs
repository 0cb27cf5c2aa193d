//! Runs the jobs that read and write a group's event files.

use std::io;
use std::sync::{Arc, Mutex, Weak};

use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_consensus::events::{EventBatch, EventRange, EventStatus, EventWrite};
use smalti_consensus::{JobResult, StorageError};

use super::reader::{DamageReporter, EventStore, StoreView};
use crate::runtime::{BoxFuture, Disk, run_blocking};
use crate::store::events::file::{FileCursor, FileRead};
use crate::store::events::files::{EventFiles, remove_all};
use crate::store::events::memory_disk::MemoryDisk;
use crate::store::events::retention::Retention;
use crate::task::Tasks;
use crate::watch;

/// The number of members that can copy events at the same time without a search in each request.
const CURSORS_MAX: usize = 8;

/// The time after which written events are synced. If a power loss removed delivered events, a
/// restart would have nothing with which to compare the events that it emits again.
const SYNC_DELAY: Duration = Duration::from_secs(1);

/// The side of an [`EventStore`] that the group's worker owns.
pub(crate) struct EventWriter {
    store: Arc<EventStore>,
    group: GroupId,
    disk: Arc<dyn Disk>,
    /// The files, which a write locks. They are `None` after a failure.
    files: Arc<tokio::sync::Mutex<Option<EventFiles>>>,
    /// The cursors of the latest reads for other members.
    cursors: Arc<Mutex<Vec<FileCursor>>>,
}

impl EventStore {
    /// Creates an empty store and its writer. `disk` is `None` for an in-memory group.
    pub(crate) fn new(
        tasks: &Tasks,
        (group, name): (GroupId, Arc<str>),
        disk: Option<Arc<dyn Disk>>,
        retention: Retention,
        report_damage: DamageReporter,
    ) -> (Arc<Self>, EventWriter) {
        let is_durable = disk.is_some();
        let disk = disk.unwrap_or_else(|| Arc::new(MemoryDisk::default()));
        let store = Arc::new(Self {
            tasks: tasks.clone(),
            name,
            disk: Arc::downgrade(&disk),
            view: watch::Sender::new(StoreView::default()),
            reads: crate::store::ReadWatchdog::new(tasks),
            report_damage,
        });
        let files = EventFiles::new(disk.clone(), is_durable, group, retention);
        let writer = EventWriter {
            store: store.clone(),
            group,
            disk,
            files: Arc::new(tokio::sync::Mutex::new(Some(files))),
            cursors: Arc::default(),
        };
        (store, writer)
    }
}

impl EventWriter {
    /// Publishes the state machine's `status` and its new events.
    pub(crate) fn publish(&self, status: EventStatus, batches: Vec<EventBatch>) {
        let view = &self.store.view;
        view.send_modify(|view| view.update(status, batches));
    }

    /// Sets whether readers that have caught up can expect further events from this member.
    pub(crate) fn set_current(&self, is_current: bool) {
        self.store.view.send_if_modified(|view| {
            view.has_caught_up |= is_current;
            std::mem::replace(&mut view.is_current, is_current) != is_current
        });
    }

    /// Returns the job that performs `write`. Jobs run in the order in which they are first polled.
    pub(crate) fn write(&self, write: Box<EventWrite>) -> BoxFuture<'static, JobResult> {
        let (store, slot) = (self.store.clone(), self.files.clone());
        Box::pin(async move {
            let unlocked = Arc::downgrade(&slot);
            let mut slot = slot.lock().await;
            let Some(mut files) = slot.take() else {
                return JobResult::Failed(StorageError::Closed);
            };
            let work = move || files.write(&write).map(|written| (files, written));
            let result = run_blocking(&**store.tasks.runtime(), "write events", work).await;
            match result.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into())) {
                Ok((mut files, written)) => {
                    store
                        .view
                        .send_modify(|view| view.files.clone_from(&files.files));
                    if files.schedule_sync() {
                        let sync = sync_later(store.tasks.clone(), unlocked);
                        store.tasks.spawn("sync events", sync);
                    }
                    *slot = Some(files);
                    JobResult::EventsWritten(Box::new(written))
                }
                Err(error) => JobResult::Failed(storage_error("writing events", &error)),
            }
        })
    }

    /// Returns the job that reads the first events of `range` for another member.
    pub(crate) fn read(&self, range: EventRange) -> BoxFuture<'static, JobResult> {
        let (store, cursors) = (self.store.clone(), self.cursors.clone());
        Box::pin(async move {
            let mut cursor = {
                let mut cursors = cursors.lock().ignore_poison();
                let near = cursors.iter().position(|cursor| cursor.is_near(&range));
                near.map(|index| cursors.remove(index))
            };
            match store.read_files(&mut cursor, range).await {
                Some(FileRead::Events(batches)) => {
                    let is_last = batches.last().is_some_and(|last| last.end() == range.end);
                    let mut cursors = cursors.lock().ignore_poison();
                    cursors.splice(..0, cursor.filter(|_| !is_last));
                    cursors.truncate(CURSORS_MAX);
                    JobResult::Events(batches)
                }
                Some(FileRead::Missing(end)) => JobResult::EventsDamaged(end),
                None => JobResult::Events(Vec::new()),
            }
        })
    }

    /// Ends all reads, because the group has stopped.
    pub(crate) fn stop(&self) {
        self.store.view.send_modify(StoreView::stop);
    }

    /// Returns a future that removes the files. It must run after the Raft state is deleted.
    pub(crate) fn removal(&self) -> BoxFuture<'static, Result<(), StorageError>> {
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

/// Syncs the files after [`SYNC_DELAY`].
async fn sync_later(tasks: Tasks, slot: Weak<tokio::sync::Mutex<Option<EventFiles>>>) {
    let runtime = tasks.runtime();
    let due = runtime.now() + SYNC_DELAY;
    runtime.sleep_until(due, "sync events").await;
    let Some(slot) = slot.upgrade() else { return };
    let mut slot = slot.lock().await;
    let Some(mut files) = slot.take() else { return };
    let sync = move || files.run_scheduled_sync().map(|()| files);
    match run_blocking(&**runtime, "sync events", sync).await {
        Some(Ok(files)) => *slot = Some(files),
        Some(Err(error)) => tracing::error!(%error, "failed to sync events"),
        None => {}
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
        self.stop();
    }
}
