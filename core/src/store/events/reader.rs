//! The events that a member can provide to readers.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use smalti_consensus::events::{
    EventBatch, EventEpoch, EventPosition, EventRange, EventStart, EventStatus,
};
use tokio::sync::Semaphore;

use crate::runtime::Disk;
use crate::store::ReadWatchdog;
use crate::store::events::file::{EventFile, FileRead, READ_LEN, covering, read_range};
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The size in bytes of the newest events that are read from memory.
const TAIL_LEN: usize = 4 << 20;

/// The maximum number of concurrent reads of a group's files. Each read occupies a thread and a
/// file descriptor, and an idle reader occupies neither.
pub(super) const READS_MAX: usize = 8;

/// Notifies the group of events that a reader has found to be damaged, so that it repairs them.
pub(crate) type DamageReporter = Box<dyn Fn(EventRange) + Send + Sync>;

/// The contents of a store, as its writer has published them.
#[derive(Default)]
pub(crate) struct StoreView {
    pub(crate) status: EventStatus,
    pub(super) files: im::Vector<EventFile>,
    /// Whether the member has a leader and applies its entries.
    pub(crate) is_current: bool,
    /// Whether the member has been current at any time.
    pub(crate) has_caught_up: bool,
    pub(crate) is_stopped: bool,
    tail: VecDeque<EventBatch>,
    tail_len: usize,
}

impl StoreView {
    /// Sets the status and adds the newest events, which are readable before they are written.
    pub(super) fn update(&mut self, status: EventStatus, batches: Vec<EventBatch>) {
        if status.generation != self.status.generation {
            self.clear_tail();
        }
        self.status = status;
        self.tail_len += batches.iter().map(EventBatch::len_in_memory).sum::<usize>();
        self.tail.extend(batches);
        while self.tail_len > TAIL_LEN
            && let Some(oldest) = self.tail.pop_front()
        {
            self.tail_len -= oldest.len_in_memory();
        }
    }

    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
        self.files.clear();
        self.clear_tail();
    }

    fn clear_tail(&mut self) {
        self.tail = VecDeque::new();
        self.tail_len = 0;
    }

    /// Returns the first events of `range` that are in memory.
    fn read_tail(&self, range: EventRange) -> Vec<EventBatch> {
        let at = self
            .tail
            .partition_point(|batch| batch.end() <= range.first);
        let (mut next, mut len) = (range.first, 0);
        let batches = self.tail.range(at..).map_while(|batch| {
            let is_taken = batch.first <= next && len < READ_LEN;
            let taken = batch.slice(next, range.end).filter(|_| is_taken);
            next = batch.end();
            len += batch.len_in_memory();
            taken
        });
        batches.collect()
    }

    /// Returns the next step of a read, or `None` if the read must wait for a write.
    fn plan(&self, offsets: &Range<u64>) -> Option<ReadPlan> {
        let offset = offsets.start;
        let done = |read| Some(ReadPlan::Done(read));
        let status = &self.status;
        if self.is_stopped {
            return done(EventRead::Stopped);
        }
        // Safety: only the replicated limits justify the absence of an event. Any other missing
        // event is damaged on this member, and readers must try the other members.
        if offset < status.first {
            return done(EventRead::Trimmed(status.first));
        }
        let (epoch, end) = status.lineage.epoch_at(offset);
        let Some(epoch) = epoch.filter(|_| offset < end) else {
            return done(EventRead::End);
        };
        if epoch == EventEpoch::NONE {
            return done(EventRead::Trimmed(end));
        }
        let range = EventRange {
            epoch,
            first: offset,
            end: offsets
                .end
                .min(end)
                .min(status.unverified_from.unwrap_or(end)),
        };
        let batches = self.read_tail(range);
        if !batches.is_empty() {
            return done(EventRead::Events(batches));
        }
        let mut missing = status.missing.iter();
        if missing.any(|missing| missing.offsets().contains(&offset)) {
            return done(EventRead::Damaged);
        }
        let is_written = offset < range.end && covering(&self.files, range).next().is_some();
        is_written.then_some(ReadPlan::Files(range))
    }
}

/// The retained events of a group on this node.
pub(crate) struct EventStore {
    pub(crate) tasks: Tasks,
    /// The group's name in logs.
    pub(super) name: Arc<str>,
    /// The directory, which readers must not keep open after the group has stopped.
    pub(super) disk: Weak<dyn Disk>,
    pub(crate) view: watch::Sender<StoreView>,
    /// Runs all reads of the files for consumers and for other members.
    pub(crate) reads: ReadWatchdog,
    pub(super) read_permits: Arc<Semaphore>,
    pub(super) report_damage: DamageReporter,
}

/// The result of reading at an offset.
pub(crate) enum EventRead {
    /// Contiguous batches that start at the offset.
    Events(Vec<EventBatch>),
    /// The events before this offset are no longer retained.
    Trimmed(u64),
    /// The event is damaged or missing on this node, which fetches it from other members.
    Damaged,
    /// The read has failed, but the events may be intact.
    Failed,
    /// This node has not applied the event yet.
    End,
    /// The group has stopped on this node.
    Stopped,
}

/// The next step of a read.
enum ReadPlan {
    Done(EventRead),
    Files(EventRange),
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

    /// Reads the first events of `range` from the files. Logs the error and returns `None` if the
    /// read has failed for a reason that may be transient. Cancel safe.
    pub(super) async fn read_files(&self, range: EventRange) -> Option<FileRead> {
        let permit = self.read_permits.clone().acquire_owned().await.ok()?;
        let (files, disk) = (self.view.borrow().files.clone(), self.disk.clone());
        let read = self.reads.run("read events", move || {
            let _permit = permit;
            Some(read_range(&*disk.upgrade()?, &files, &mut None, range))
        });
        let read = read.await??;
        let read = read.inspect_err(|error| {
            warn_limited!(
                self.tasks,
                group = %self.name,
                offset = range.first,
                %error,
                "failed to read stored events; readers use another member"
            );
        });
        read.ok()
    }

    /// Reads about one mebibyte from the start of `offsets`. Cancel safe.
    pub(crate) async fn read(&self, offsets: Range<u64>) -> EventRead {
        let range = match self.plan(&offsets).await {
            ReadPlan::Done(read) => return read,
            ReadPlan::Files(range) => range,
        };
        let missing_until = match self.read_files(range).await {
            Some(FileRead::Events(batches)) => return EventRead::Events(batches),
            Some(FileRead::Missing(end)) => Some(end),
            None => None,
        };
        // Retention or a generation change may have removed the file during the read.
        match (self.plan(&offsets).await, missing_until) {
            (ReadPlan::Done(read), _) => read,
            (ReadPlan::Files(now), Some(end)) if now.epoch == range.epoch => {
                (self.report_damage)(EventRange { end, ..range });
                EventRead::Damaged
            }
            (ReadPlan::Files(_), _) => EventRead::Failed,
        }
    }

    /// Waits until the store knows whether it has the first event of `offsets`.
    async fn plan(&self, offsets: &Range<u64>) -> ReadPlan {
        let mut view = self.view.subscribe();
        loop {
            if let Some(plan) = view.borrow_and_update().plan(offsets) {
                return plan;
            }
            if view.changed().await.is_err() {
                return ReadPlan::Done(EventRead::Stopped);
            }
        }
    }
}
