//! Runs the jobs that read and write a group's event files.

use std::io;
use std::sync::{Arc, Weak};

use smalti_base::id::GroupId;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_consensus::driver::JobResult;
use smalti_consensus::event_log::{EventBatch, EventRange, EventStatus, EventWrite};
use smalti_consensus::storage::StorageError;
use tokio::sync::OwnedSemaphorePermit;

use super::budget::EventBudget;
use super::reader::{DamageReporter, EventStore, StoreView};
use crate::runtime::{BoxFuture, Disk, run_blocking};
use crate::store::RETRY_DELAYS;
use crate::store::events::file::{FileRead, READ_LEN};
use crate::store::events::files::{EventFiles, remove_all};
use crate::store::events::memory_disk::MemoryDisk;
use crate::store::files::disk_error;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The time after which written events are synced. If a power loss removed delivered events, a
/// restart would have nothing with which to compare the events that it emits again.
const SYNC_DELAY: Duration = Duration::from_secs(1);

/// The files of a group with the permit to keep them open, or `None` after an operation on them was
/// abandoned.
type FilesSlot = tokio::sync::Mutex<Option<(EventFiles, Option<OwnedSemaphorePermit>)>>;

/// The side of an [`EventStore`] that the group's worker owns.
pub(crate) struct EventWriter {
    store: Arc<EventStore>,
    group: GroupId,
    disk: Arc<dyn Disk>,
    /// The files, which a write locks.
    files: Arc<FilesSlot>,
}

impl EventStore {
    /// Creates an empty store and its writer. `disk` is `None` for an in-memory group.
    pub(crate) fn new(
        tasks: &Tasks,
        group: GroupId,
        name: Name,
        disk: Option<Arc<dyn Disk>>,
        budget: &EventBudget,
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
            budget: if is_durable {
                budget.clone()
            } else {
                budget.in_memory()
            },
            pins: std::sync::Mutex::default(),
            report_damage,
        });
        let files = EventFiles::new(disk.clone(), is_durable, group);
        let writer = EventWriter {
            store: store.clone(),
            group,
            disk,
            files: Arc::new(tokio::sync::Mutex::new(Some((files, None)))),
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

    /// Limits the memory in bytes that the newest events occupy.
    pub(crate) fn set_cache_limit(&self, bytes: u64) {
        self.store.view.send_if_modified(|view| {
            view.limit_tail(bytes.try_into().unwrap_or(usize::MAX));
            false
        });
    }

    pub(crate) const fn store(&self) -> &Arc<EventStore> {
        &self.store
    }

    /// Returns the job that performs `write`. Jobs run in the order in which they are first polled.
    pub(crate) fn write(&self, mut write: Box<EventWrite>) -> BoxFuture<'static, JobResult> {
        write.trim = write.trim.min(self.store.pinned_from());
        let store = self.store.clone();
        let slot = self.files.clone();
        Box::pin(async move {
            let step = move |files: &mut EventFiles| {
                let written = files.write(&write)?;
                Ok((written, files.files.clone(), files.schedule_sync()))
            };
            let (written, files, needs_sync) = match store.change(&slot, "write events", step).await
            {
                Ok(result) => result,
                Err(error) => return JobResult::Failed(error),
            };
            store.view.send_modify(|view| view.files = files);
            if needs_sync {
                let sync = sync_later(store.clone(), Arc::downgrade(&slot));
                store.tasks.spawn("sync events", sync);
            }
            JobResult::EventsWritten(Box::new(written))
        })
    }

    /// Returns the job that reads the first events of `range` for another member.
    pub(crate) fn read(&self, range: EventRange) -> BoxFuture<'static, JobResult> {
        let store = self.store.clone();
        Box::pin(async move {
            match store.read_files(range, READ_LEN).await {
                Some(FileRead::Events(batches)) => JobResult::Events(batches),
                Some(FileRead::Missing(damaged)) => JobResult::EventsDamaged(damaged),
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
        remove_events(&self.store.tasks, self.disk.clone(), self.group)
    }
}

/// Returns a future that removes the event files of `group`. It must run after the Raft state is
/// deleted.
pub(crate) fn remove_events(
    tasks: &Tasks,
    disk: Arc<dyn Disk>,
    group: GroupId,
) -> BoxFuture<'static, Result<(), StorageError>> {
    let runtime = tasks.runtime().clone();
    Box::pin(async move {
        let remove = move || remove_all(&*disk, group);
        let removed = run_blocking(&*runtime, "remove events", remove).await;
        let removed = removed.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()));
        removed.map_err(|error| disk_error(&error, "removing events"))
    })
}

impl EventStore {
    /// Runs `change` on a blocking thread, and repeats it after each error until the group stops.
    /// The disk counts as stalled in the meantime.
    async fn change<T: Send + 'static>(
        &self,
        slot: &FilesSlot,
        name: &'static str,
        change: impl Fn(&mut EventFiles) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StorageError> {
        let runtime = self.tasks.runtime();
        let mut slot = slot.lock().await;
        let (files, mut permit) = slot.take().ok_or(StorageError::Closed)?;
        if permit.is_none() {
            permit = self.budget.writers.clone().acquire_owned().await.ok();
        }
        let mut work = (files, change);
        let mut stall = None;
        let mut retries = 0_u32;
        loop {
            let attempt = run_blocking(&**runtime, name, move || (work.1(&mut work.0), work));
            let (result, returned) = attempt.await.ok_or(StorageError::Closed)?;
            work = returned;
            let error = match result {
                Ok(output) => {
                    let permit = permit.filter(|_| !work.0.close_if_synced());
                    *slot = Some((work.0, permit));
                    return Ok(output);
                }
                Err(error) => disk_error(&error, "writing events"),
            };
            if self.view.borrow().is_stopped {
                return Err(error);
            }
            warn_limited!(self.tasks, group = %self.name, %error, "failed to write to the disk; retrying");
            stall.get_or_insert_with(|| self.reads.begin());
            let due = runtime.now() + RETRY_DELAYS.nth(retries);
            runtime.sleep_until(due, "repeat a write").await;
            retries = retries.saturating_add(1);
        }
    }
}

/// Syncs the files after [`SYNC_DELAY`].
async fn sync_later(store: Arc<EventStore>, slot: Weak<FilesSlot>) {
    let runtime = store.tasks.runtime();
    let due = runtime.now() + SYNC_DELAY;
    runtime.sleep_until(due, "sync events").await;
    if let Some(slot) = slot.upgrade() {
        // The sync fails only if the group has stopped.
        let _ = store
            .change(&slot, "sync events", EventFiles::run_scheduled_sync)
            .await;
    }
}

impl Drop for EventWriter {
    fn drop(&mut self) {
        self.stop();
    }
}
