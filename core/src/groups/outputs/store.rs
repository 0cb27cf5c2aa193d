//! The events that a member can provide to readers.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use smalti_consensus::events::{EventBatch, EventEpoch, EventLineage, EventPosition, EventStart};
use smalti_consensus::group::EventStatus;

use super::files::{EventFile, FileCursor};
use crate::runtime::Disk;
use crate::store::ReadWatchdog;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The size in bytes at which a read takes no further batch.
const READ_LEN: usize = 512 << 10;

/// The size in bytes of the newest events that are read from memory.
const TAIL_LEN: usize = 4 << 20;

/// The approximate memory overhead of a batch in bytes.
const BATCH_OVERHEAD: usize = 128;

/// Returns the approximate memory use of `batch` in bytes.
pub(super) const fn cost(batch: &EventBatch) -> usize {
    batch.bytes.len() + BATCH_OVERHEAD
}

/// The contents of a store, as its writer has published them.
#[derive(Default)]
pub(super) struct StoreView {
    pub(super) status: EventStatus,
    pub(super) files: im::Vector<EventFile>,
    /// The offset up to which the files are complete, or `None` while they are being aligned.
    pub(super) written: Option<u64>,
    /// Whether the member has a leader and applies its entries.
    pub(super) is_current: bool,
    /// Whether the member has been current at any time.
    pub(super) has_caught_up: bool,
    pub(super) is_stopped: bool,
    tail: VecDeque<EventBatch>,
    tail_len: usize,
}

impl StoreView {
    /// Adds the newest events, which are readable before they are written.
    pub(super) fn push(&mut self, batch: EventBatch) {
        self.tail_len += cost(&batch);
        self.tail.push_back(batch);
        while self.tail_len > TAIL_LEN
            && let Some(oldest) = self.tail.pop_front()
        {
            self.tail_len -= cost(&oldest);
        }
    }

    /// Makes readers wait until the files have been aligned with another history.
    pub(super) fn invalidate(&mut self) {
        (self.tail, self.tail_len, self.written) = (VecDeque::new(), 0, None);
    }

    /// Returns the contiguous events from `offset` on that are in memory.
    fn read_tail(&self, offset: u64) -> Vec<EventBatch> {
        let at = self.tail.partition_point(|batch| batch.end() <= offset);
        let (mut next, mut len) = (offset, 0);
        let batches = self.tail.range(at..).map_while(|batch| {
            let is_taken = batch.first <= next && len < READ_LEN;
            let taken = batch.slice(next, u64::MAX).filter(|_| is_taken);
            next = batch.end();
            len += cost(batch);
            taken
        });
        batches.collect()
    }
}

/// The retained events of a group on this node.
pub(crate) struct EventStore {
    pub(super) tasks: Tasks,
    /// The group's name in logs.
    pub(super) name: Arc<str>,
    /// The directory, which readers must not keep open after the group has stopped.
    pub(super) disk: Weak<dyn Disk>,
    /// Runs all reads of the files for consumers.
    pub(crate) reads: ReadWatchdog,
    pub(super) view: watch::Sender<StoreView>,
}

/// The result of reading at an offset.
pub(crate) enum EventRead {
    /// Contiguous batches that start at the offset.
    Events(Vec<EventBatch>),
    /// The events before this offset are no longer retained.
    Trimmed(u64),
    /// The events before this offset are damaged or missing on this node.
    Damaged(u64),
    /// The read has failed, but the events before this offset may be intact.
    Failed(u64),
    /// This node has not applied the event yet.
    End,
    /// The group has stopped on this node.
    Stopped,
}

impl EventStore {
    /// Returns the status of the applied events.
    pub(crate) fn status(&self) -> EventStatus {
        self.view.borrow().status.clone()
    }

    /// Returns the position of `start` in the applied events, or `None` if this member has not
    /// caught up since it joined.
    pub(crate) fn resolve(&self, start: EventStart) -> Option<EventPosition> {
        let view = self.view.borrow();
        let position = view.status.lineage.resolve(start, view.status.first);
        position.ok().filter(|_| view.has_caught_up)
    }
}

/// Reads a store. Reading ascending offsets is fastest, because a file has no index.
pub(crate) struct EventReader {
    store: Arc<EventStore>,
    cursor: Option<FileCursor>,
}

/// The next step of a read.
enum ReadPlan {
    Done(EventRead),
    /// Read the file, whose events end at the offset.
    File(EventFile, u64, EventLineage),
}

impl EventReader {
    pub(crate) const fn new(store: Arc<EventStore>) -> Self {
        let cursor = None;
        Self { store, cursor }
    }

    /// Reads the events from `offset` on. Cancel safe.
    pub(crate) async fn read(&mut self, offset: u64) -> EventRead {
        let (read, error) = self.try_read(offset).await;
        if matches!(read, EventRead::Damaged(_) | EventRead::Failed(_)) {
            let error = error.map_or("the file is missing or damaged".into(), |it| it.to_string());
            warn_limited!(
                self.store.tasks,
                group = %self.store.name,
                offset,
                %error,
                "failed to read stored events; readers use another member"
            );
        }
        read
    }

    async fn try_read(&mut self, offset: u64) -> (EventRead, Option<io::Error>) {
        let (info, until, lineage) = match self.plan(offset).await {
            ReadPlan::Done(read) => return (read, None),
            ReadPlan::File(info, until, lineage) => (info, until, lineage),
        };
        let (store, name) = (self.store.clone(), info.name.clone());
        let is_usable = |it: &FileCursor| Arc::ptr_eq(&it.name, &name) && it.next <= offset;
        let (mut cursor, disk) = (self.cursor.take().filter(is_usable), store.disk.clone());
        let read = store.reads.run("read events", move || {
            let read = read_file(&mut cursor, &disk, &info, offset..until, &lineage);
            (cursor, read)
        });
        let error = match read.await {
            None => return (EventRead::Stopped, None),
            Some((cursor, Ok(batches))) if !batches.is_empty() => {
                self.cursor = cursor;
                return (EventRead::Events(batches), None);
            }
            Some((_, result)) => result
                .err()
                .map(|it| io::Error::new(it.kind(), format!("{name}: {it}"))),
        };
        // Safety: readers and new members skip events that are damaged on all voters. An error that
        // may be transient, such as a lack of file descriptors, must not count as damage.
        let is_lost = error.as_ref().is_none_or(|it| {
            matches!(
                it.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
            )
        });
        // Retention may have removed the file during the read.
        match self.plan(offset).await {
            ReadPlan::Done(read) => (read, error),
            ReadPlan::File(info, ..) if is_lost && Arc::ptr_eq(&info.name, &name) => {
                (EventRead::Damaged(until), error)
            }
            ReadPlan::File(..) => (EventRead::Failed(until), error),
        }
    }

    /// Waits until the store knows whether it has the event at `offset`.
    async fn plan(&self, offset: u64) -> ReadPlan {
        let mut view = self.store.view.subscribe();
        loop {
            if let Some(plan) = plan(&view.borrow_and_update(), offset) {
                return plan;
            }
            if view.changed().await.is_err() {
                return ReadPlan::Done(EventRead::Stopped);
            }
        }
    }
}

fn plan(view: &StoreView, offset: u64) -> Option<ReadPlan> {
    let done = |read| Some(ReadPlan::Done(read));
    if view.is_stopped {
        return done(EventRead::Stopped);
    }
    let lineage = &view.status.lineage;
    // Safety: only the replicated limits justify the absence of an event. Any other missing event
    // is damaged on this member, and readers must try the other members.
    if offset < view.status.first {
        return done(EventRead::Trimmed(view.status.first));
    }
    if offset >= lineage.end() {
        return done(EventRead::End);
    }
    if let (Some(EventEpoch::NONE), end) = lineage.epoch_at(offset) {
        return done(EventRead::Trimmed(end));
    }
    let batches = view.read_tail(offset);
    if !batches.is_empty() {
        return done(EventRead::Events(batches));
    }
    let written = view.written.filter(|written| offset < *written)?;
    let next = match view.files.binary_search_by_key(&offset, |it| it.first) {
        Ok(at) => at + 1,
        Err(next) => next,
    };
    let until = view.files.get(next).map_or(written, |it| it.first);
    let until = until.min(written);
    match next.checked_sub(1).and_then(|at| view.files.get(at)) {
        Some(info) => Some(ReadPlan::File(info.clone(), until, lineage.clone())),
        None => done(EventRead::Damaged(until)),
    }
}

/// Reads the first events of `range` from a file. The result is empty if the first one is missing.
fn read_file(
    cursor: &mut Option<FileCursor>,
    disk: &Weak<dyn Disk>,
    info: &EventFile,
    range: Range<u64>,
    lineage: &EventLineage,
) -> io::Result<Vec<EventBatch>> {
    let cursor = match cursor {
        Some(cursor) => cursor,
        None => {
            let disk = disk.upgrade().ok_or(io::ErrorKind::NotFound)?;
            cursor.insert(FileCursor::open(&*disk, info)?)
        }
    };
    let (mut batches, mut next, mut len) = (Vec::new(), range.start, 0);
    while next < range.end
        && len < READ_LEN
        && cursor.next <= next
        && let Some(batch) = cursor.next_batch(info)?
    {
        // A file can end with events of another history, which a later file has replaced.
        let valid = lineage.valid_until(batch.epoch, batch.first);
        if let Some(batch) = batch.slice(next, range.end.min(valid)) {
            next = batch.end();
            len += cost(&batch);
            batches.push(batch);
        }
    }
    Ok(batches)
}
