//! The events that a member can provide to readers.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_consensus::event_log::{
    EventBatch, EventEpoch, EventPosition, EventRange, EventStart, EventStatus,
};

use crate::runtime::Disk;
use crate::store::ReadWatchdog;
use crate::store::events::budget::EventBudget;
use crate::store::events::file::{EventFile, FileRead, READ_LEN, covering, read_across_files};
use crate::store::verification::evict_or_warn;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The maximum size in bytes of the newest events that are read from memory.
const TAIL_LEN_MAX: usize = 4 << 20;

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
    /// The group's budget for the tail in bytes, once it is known.
    tail_budget: Option<usize>,
}

/// The reader of events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadPurpose {
    /// A consumer, whose read takes no further batch at this size in bytes.
    Consumer(usize),
    /// A backup, which also reads the events that only its pin retains.
    Backup,
    /// A verification, which ignores the events in memory.
    Verification,
}

impl ReadPurpose {
    const fn len_max(self) -> usize {
        match self {
            Self::Consumer(len_max) => len_max,
            Self::Backup | Self::Verification => READ_LEN,
        }
    }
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
        self.trim_tail();
    }

    pub(super) fn limit_tail(&mut self, bytes: usize) {
        // The queue and the buffer of each batch grow by doubling, so up to half of them is unused.
        self.tail_budget = Some(bytes / 2);
        self.trim_tail();
    }

    fn trim_tail(&mut self) {
        while self.tail_len > TAIL_LEN_MAX.min(self.tail_budget.unwrap_or(usize::MAX))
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
    fn read_tail(&self, range: EventRange, len_max: usize) -> Vec<EventBatch> {
        let at = self
            .tail
            .partition_point(|batch| batch.end() <= range.first);
        let mut next = range.first;
        let mut len = 0;
        let batches = self.tail.range(at..).map_while(|batch| {
            let is_taken = batch.first <= next && len < len_max;
            let taken = batch.slice(next, range.end).filter(|_| is_taken);
            next = batch.end();
            len += batch.len_in_memory();
            taken
        });
        batches.collect()
    }

    /// Returns the next step of a read, or `None` if the read must wait for a write.
    fn plan(&self, offsets: &Range<u64>, purpose: ReadPurpose) -> Option<ReadPlan> {
        let offset = offsets.start;
        let done = |read| Some(ReadPlan::Done(read));
        let status = &self.status;
        if self.is_stopped {
            return done(EventRead::Stopped);
        }
        // Safety: only the replicated limits justify the absence of an event. Any other missing
        // event is damaged on this member, and readers must try the other members.
        if offset < status.first && purpose != ReadPurpose::Backup {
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
        let batches = self.read_tail(range, purpose.len_max());
        if !batches.is_empty() && purpose != ReadPurpose::Verification {
            return done(EventRead::Events(batches));
        }
        let mut missing = status.missing.iter();
        if let Some(missing) = missing.find(|missing| missing.offsets().contains(&offset)) {
            return done(EventRead::Damaged(missing.end));
        }
        // A power failure can leave gaps among the unsynced events, which the member emits again.
        // If it does not, the status reports them as missing.
        let has_event = |file: &EventFile| !file.has_gap_at(offset) || mutant!(TornGapIsDamage);
        let is_written = offset < range.end && covering(&self.files, range).any(has_event);
        // The member does not track the events that the group no longer retains.
        let is_awaited = offset >= status.first
            || self
                .files
                .last()
                .is_none_or(|last| last.range.end <= offset);
        (is_written || !is_awaited).then_some(ReadPlan::Files(range))
    }
}

/// The retained events of a group on this node.
pub(crate) struct EventStore {
    pub(crate) tasks: Tasks,
    /// The group's name in logs.
    pub(super) name: Name,
    /// The directory, which readers must not keep open after the group has stopped.
    pub(super) disk: Weak<dyn Disk>,
    pub(crate) view: watch::Sender<StoreView>,
    /// Runs all reads of the files for consumers and for other members.
    pub(crate) reads: ReadWatchdog,
    pub(crate) budget: EventBudget,
    /// The first offset that each running backup needs.
    pub(super) pins: Mutex<Vec<Weak<AtomicU64>>>,
    pub(super) report_damage: DamageReporter,
}

/// The result of reading at an offset.
pub(crate) enum EventRead {
    /// Contiguous batches that start at the offset.
    Events(Vec<EventBatch>),
    /// The events before this offset are no longer retained.
    Trimmed(u64),
    /// The events up to this offset are damaged or missing on this node, which fetches them from
    /// other members.
    Damaged(u64),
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

    /// Returns the size of the files in bytes.
    pub(crate) fn stored_len(&self) -> u64 {
        self.view.borrow().files.iter().map(|file| file.len).sum()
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
    pub(super) async fn read_files(&self, range: EventRange, len_max: usize) -> Option<FileRead> {
        let permit = self.budget.reads.clone().acquire_owned().await.ok()?;
        let files = self.view.borrow().files.clone();
        let disk = self.disk.clone();
        let read = self.reads.run("read events", move || {
            let _permit = permit;
            Some(read_across_files(&*disk.upgrade()?, &files, range, len_max))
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
        let mut read = read.ok()?;
        // A replay that is running writes the later events again.
        if let FileRead::Missing(missing) = &mut read
            && let Some(unverified_from) = self.view.borrow().status.unverified_from
        {
            missing.end = missing.end.min(unverified_from.max(range.end));
        }
        Some(read)
    }

    /// Reads about `len_max` bytes from the start of `offsets`. Cancel safe.
    pub(crate) async fn read(&self, offsets: Range<u64>, len_max: usize) -> EventRead {
        let purpose = ReadPurpose::Consumer(len_max);
        self.read_for(offsets, purpose, &*self.report_damage).await
    }

    /// Returns a pin, which prevents the removal of the events from its value on.
    pub(crate) fn pin(&self) -> Arc<AtomicU64> {
        let mut pins = self.pins.lock().ignore_poison();
        let pin = Arc::default();
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        pin
    }

    /// Returns the lowest pinned offset.
    pub(super) fn pinned_from(&self) -> u64 {
        let pins = self.pins.lock().ignore_poison();
        let pins = pins.iter().filter_map(Weak::upgrade);
        pins.map(|pin| pin.load(Ordering::Relaxed))
            .fold(u64::MAX, u64::min)
    }

    /// Reads the first events of `offsets`, which must be [pinned](Self::pin). Cancel safe.
    pub(crate) async fn read_pinned(&self, offsets: Range<u64>) -> EventRead {
        self.read_for(offsets, ReadPurpose::Backup, &*self.report_damage)
            .await
    }

    /// Evicts the files from the cache, so that the next reads reach the device. Cancel safe.
    pub(crate) async fn evict(&self) {
        let names = Vec::from_iter(self.view.borrow().files.iter().map(EventFile::name));
        for name in names {
            let Some(disk) = self.disk.upgrade() else {
                return;
            };
            evict_or_warn(&self.tasks, disk, name).await;
        }
    }

    /// Reads the first events of `offsets` from the files, and passes any new damage to `report`.
    /// Cancel safe.
    pub(crate) async fn verify(
        &self,
        offsets: Range<u64>,
        report: &(dyn Fn(EventRange) + Sync),
    ) -> EventRead {
        self.read_for(offsets, ReadPurpose::Verification, report)
            .await
    }

    async fn read_for(
        &self,
        offsets: Range<u64>,
        purpose: ReadPurpose,
        report: &(dyn Fn(EventRange) + Sync),
    ) -> EventRead {
        let range = match self.plan(&offsets, purpose).await {
            ReadPlan::Done(read) => return read,
            ReadPlan::Files(range) => range,
        };
        let missing = match self.read_files(range, purpose.len_max()).await {
            Some(FileRead::Events(batches)) => return EventRead::Events(batches),
            Some(FileRead::Missing(missing)) => Some(missing),
            None => None,
        };
        // Retention or a generation change may have removed the file during the read.
        match (self.plan(&offsets, purpose).await, missing) {
            (ReadPlan::Done(read), _) => read,
            (ReadPlan::Files(now), Some(missing)) if now.epoch == range.epoch => {
                for file in covering(&self.view.borrow().files, range) {
                    tracing::warn!(group = %self.name, file = file.name(), "a file is damaged or missing");
                }
                report(missing);
                EventRead::Damaged(missing.end)
            }
            (ReadPlan::Files(_), _) => EventRead::Failed,
        }
    }

    /// Waits until the store knows whether it has the first event of `offsets`.
    async fn plan(&self, offsets: &Range<u64>, purpose: ReadPurpose) -> ReadPlan {
        let mut view = self.view.subscribe();
        loop {
            if let Some(plan) = view.borrow_and_update().plan(offsets, purpose) {
                return plan;
            }
            if view.changed().await.is_err() {
                return ReadPlan::Done(EventRead::Stopped);
            }
        }
    }
}
