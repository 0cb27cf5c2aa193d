//! The durable history of a producer.
//!
//! A background task writes segments to disk in batches, independently of live delivery. The
//! producer applies backpressure only when 64 MiB of messages are not durable yet. Durable messages
//! are evicted from memory, and are read from disk for late consumers.

mod files;
mod reading;
#[cfg(feature = "testing")]
pub(crate) mod testing;

#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::id::Digest;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_messaging::streams::ProducerInstance;
use smalti_messaging::streams::history::{Follower, History, Index, ScanResult};
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::files::HistoryFiles;
pub(super) use self::reading::ArchiveReader;
use super::fanout::Fanout;
use crate::runtime::{Disk, Runtime, TimeSource, run_blocking};
use crate::task::log_limit::LogLimit;
use crate::watch;

/// The maximum time for which a message is buffered before its write starts.
const SYNC_INTERVAL: Duration = Duration::from_millis(100);
/// The approximate maximum size of a write in bytes.
const WRITE_LEN: usize = 8 << 20;
/// The delay before retrying after a disk error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of attempts for a read, which are one second apart.
const READ_ATTEMPTS_MAX: u32 = 10;
/// The time for which a closed producer retries failed writes.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A shared reference to the node's data directory, which keeps the directory open until the node
/// closes it.
#[derive(Clone, Default)]
pub(super) struct DataDir(Arc<Mutex<Option<Arc<dyn Disk>>>>);

impl DataDir {
    pub(super) fn new(disk: Option<Arc<dyn Disk>>) -> Self {
        Self(Arc::new(Mutex::new(disk)))
    }

    pub(super) fn get(&self) -> Option<Arc<dyn Disk>> {
        self.0.lock().ignore_poison().clone()
    }

    pub(super) fn close(&self) {
        *self.0.lock().ignore_poison() = None;
    }
}

/// The durable history of a producer.
pub(super) struct Archive {
    runtime: Arc<dyn Runtime>,
    read_errors: Mutex<LogLimit>,
    disk: DataDir,
    name: String,
    limits: History,
    state: watch::Sender<ArchiveState>,
    /// The number of messages of this run that a caller is waiting for. They are synced without a
    /// batching delay.
    sync_target: AtomicU64,
    /// Notified when `sync_target` changes.
    sync_requested: Notify,
}

#[derive(Clone, Default)]
struct ArchiveState {
    /// The index of the readable messages, once the files are open.
    index: Option<Arc<Index>>,
    /// Whether the writer task has ended.
    has_ended: bool,
}

impl ArchiveState {
    /// Returns the number of durable messages of the current run.
    fn synced(&self) -> u64 {
        let index = self.index.as_ref();
        index.map_or(0, |index| index.end() - index.base())
    }
}

/// The parameters of the task that writes the files.
pub(super) struct ArchiveWriterParams {
    pub(super) fanout: Arc<Fanout>,
    /// Cancelled when the producer starts to drain.
    pub(super) retire: CancellationToken,
    pub(super) schema: Digest,
    pub(super) instance: ProducerInstance,
    /// Cancelled when the previous producer with this history has finished writing.
    pub(super) predecessor: Option<CancellationToken>,
    /// Dropping this guard lets the next producer with this history start writing.
    pub(super) _finished: DropGuard,
}

impl Archive {
    pub(super) fn new(
        runtime: Arc<dyn Runtime>,
        disk: DataDir,
        name: String,
        limits: History,
    ) -> Self {
        Self {
            runtime,
            read_errors: Mutex::default(),
            disk,
            name,
            limits,
            state: watch::Sender::new(ArchiveState::default()),
            sync_target: AtomicU64::new(0),
            sync_requested: Notify::new(),
        }
    }

    /// Returns the index of the readable messages, or `None` if the files are not open yet.
    pub(super) fn index(&self) -> Option<Arc<Index>> {
        self.state.borrow().index.clone()
    }

    pub(super) const fn limits(&self) -> &History {
        &self.limits
    }

    /// Waits until the files are open or the writer task has ended.
    pub(super) async fn opened(&self) {
        let mut state = self.state.subscribe();
        // The sender lives in `self`, so waiting cannot fail.
        let _ = state
            .wait_for(|it| it.index.is_some() || it.has_ended)
            .await;
    }

    /// Waits until the first `messages` messages of this run are durable. Returns `false` if the
    /// writer task ends first.
    pub(super) async fn synced(&self, messages: u64) -> bool {
        self.sync_target.fetch_max(messages, Ordering::Relaxed);
        self.sync_requested.notify_one();
        let mut state = self.state.subscribe();
        let done = state.wait_for(|it| it.has_ended || it.synced() >= messages);
        done.await.is_ok_and(|state| state.synced() >= messages)
    }

    /// Reads messages starting at `offset`, like [`ArchiveReader::read`]. If the disk error
    /// persists, the rest of the file is skipped.
    pub(super) async fn read(
        &self,
        reader: &mut ArchiveReader,
        offset: u64,
        limit: usize,
    ) -> ScanResult {
        for _ in 0..READ_ATTEMPTS_MAX {
            let (Some(index), Some(disk)) = (self.index(), self.disk.get()) else {
                break;
            };
            let (mut taken, name) = (std::mem::take(reader), self.name.clone());
            // The read must not prevent the node from closing its data directory.
            let disk = Arc::downgrade(&disk);
            let reading = run_blocking(&*self.runtime, "read a history", move || {
                let open = |file: &str| {
                    let disk = disk.upgrade().ok_or(io::ErrorKind::NotFound)?;
                    disk.open(file)
                };
                let found = taken.read(open, &name, &index, offset, limit);
                (taken, found)
            });
            match reading.await {
                Some((taken, Ok(found))) => {
                    *reader = taken;
                    return found;
                }
                Some((_, Err(error))) => {
                    let now = self.runtime.now();
                    if self.read_errors.lock().ignore_poison().admit(now).is_some() {
                        tracing::warn!(
                            history = %self.name,
                            %error,
                            "failed to read a history; retrying"
                        );
                    }
                }
                None => {}
            }
            self.pause().await;
        }
        ScanResult::Nothing((self.index()).map_or(offset + 1, |index| index.skip_file(offset)))
    }

    /// Writes messages until the producer has ended and all of them are durable. Failed writes are
    /// retried, and their messages stay in memory.
    pub(super) async fn write(self: Arc<Self>, writing: ArchiveWriterParams) {
        // Wait for the previous producer of this history, so that producers write in the order of
        // their creation, whichever task is polled first.
        if let Some(predecessor) = &writing.predecessor {
            predecessor.cancelled().await;
        }
        let mut files: Option<HistoryFiles> = None;
        let (mut begun, mut is_failing, mut ended) = (Instant::ZERO, false, None);
        loop {
            if files.is_some() {
                if !poll_fn(|cx| writing.fanout.poll_backlog(Follower::Disk, cx)).await {
                    break;
                }
                self.wait_for_batch(begun, &writing).await;
            }
            begun = self.runtime.now();
            let (returned_files, done) = match files {
                None => self.open(&writing).await,
                Some(files) => self.store(files, &writing.fanout).await,
            };
            files = returned_files;
            let Err(error) = done else {
                is_failing = false;
                continue;
            };
            if !std::mem::replace(&mut is_failing, true) {
                tracing::error!(
                    history = %self.name,
                    %error,
                    "failed to write a history; buffering messages and retrying"
                );
            }
            if writing.retire.is_cancelled()
                && begun.since(*ended.get_or_insert(begun)) > FINAL_WRITE_TIMEOUT
            {
                tracing::error!(
                    history = %self.name,
                    "producer closed before its last messages were stored"
                );
                break;
            }
            self.pause().await;
        }
        self.state.send_modify(|state| state.has_ended = true);
    }

    /// Waits for a batch to accumulate, unless it is already large or a caller is waiting for a
    /// sync.
    async fn wait_for_batch(&self, begun: Instant, writing: &ArchiveWriterParams) {
        let is_sync_requested =
            || self.sync_target.load(Ordering::Relaxed) > self.state.borrow().synced();
        let delay = self.runtime.variation().write_delay.unwrap_or_default();
        let due = (begun + SYNC_INTERVAL).max(self.runtime.now() + delay);
        let pause = self.runtime.sleep_until(due, "history batch delay");
        let mut pause = pin!(pause);
        while !is_sync_requested() && writing.fanout.backlog(Follower::Disk) < WRITE_LEN as u64 {
            crate::select! {
                () = writing.retire.cancelled() => return,
                () = &mut pause => return,
                () = self.sync_requested.notified() => {},
            }
        }
    }

    fn publish(&self, files: &HistoryFiles) {
        let index = Arc::new(files.index.clone());
        self.state.send_modify(|state| state.index = Some(index));
    }

    /// Opens the files and starts a run, unless an earlier attempt has already started it.
    async fn open(&self, writing: &ArchiveWriterParams) -> (Option<HistoryFiles>, io::Result<()>) {
        let Some(disk) = self.disk.get() else {
            return (None, Err(io::Error::other("the node has shut down")));
        };
        let name = self.name.clone();
        let schema = writing.schema;
        let (instance, limits) = (writing.instance, self.limits.clone());
        let now = TimeSource::wall(&*self.runtime);
        let opening = run_blocking(&*self.runtime, "open a history", move || {
            let mut files = HistoryFiles::open(disk, &name)?;
            files.begin(instance, schema, &limits, now)?;
            Ok::<_, io::Error>(files)
        });
        match opening.await.unwrap_or_else(|| Err(unfinished())) {
            Ok(files) => {
                writing.fanout.set_base_offset(files.index.base());
                self.publish(&files);
                (Some(files), Ok(()))
            }
            Err(error) => (None, Err(error)),
        }
    }

    /// Writes a batch, which stays in memory if the write fails. Returns the files for the next
    /// write, or `None` if they must be reopened.
    async fn store(
        &self,
        mut files: HistoryFiles,
        fanout: &Fanout,
    ) -> (Option<HistoryFiles>, io::Result<()>) {
        let batch = fanout.take_backlog(Follower::Disk, WRITE_LEN);
        let (segments, end) = batch.unwrap_or_default();
        let (limits, now) = (self.limits.clone(), TimeSource::wall(&*self.runtime));
        let writing = run_blocking(&*self.runtime, "write a history", move || {
            let written = files.append(&segments, end, &limits, now);
            (files, written)
        });
        let Some((files, written)) = writing.await else {
            return (None, Err(unfinished()));
        };
        if written.is_ok() {
            // Publish the index first, so that evicted messages are always readable from disk.
            self.publish(&files);
            fanout.mark_processed(Follower::Disk, end);
        }
        (Some(files), written)
    }

    async fn pause(&self) {
        let at = self.runtime.now() + RETRY_INTERVAL;
        self.runtime.sleep_until(at, "history retry delay").await;
    }
}

fn unfinished() -> io::Error {
    io::Error::other("the file operation did not complete")
}
