//! Tracks which events a member stores, and decides what its event store does next.
//!
//! The Raft log makes an event durable, so the store is synced only before a snapshot is saved.
//! After a restart, the member emits the events after that snapshot again. The stored events may
//! have been delivered, so they take precedence, and the new ones are only compared with them.

use crate::event_log::{
    EventBatch, EventHistory, EventPosition, EventRange, EventSet, EventStatus, EventWrite,
    EventsWritten, ExcessEvents, ForeignEvents,
};
use crate::ids::{Generation, Index, Position, Term};

/// The size in bytes of the queued events above which no further entry is applied and no further
/// event is fetched. This is the backpressure that bounds the memory if the disk is slow.
const QUEUED_MAX: usize = 32 << 20;

/// Identifies the events that were queued up to some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SyncPoint(u64);

/// The progress of comparing the emitted events with those of an earlier run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replay {
    /// The stored events are not known yet.
    Opening,
    /// The member has not applied the entry with this index, which has emitted the last stored
    /// events.
    Until(EventRange, Option<Index>),
    /// All stored events were emitted again, and the next write compares the remaining ones.
    Ending,
}

/// The running [`EventWrite`].
#[derive(Debug)]
struct RunningWrite {
    /// The size in bytes of the events from other members.
    copied_len: usize,
    ranges: Vec<EventRange>,
    /// The events that are durable afterwards.
    synced: SyncPoint,
    ends_replay: bool,
    generation: Option<Generation>,
}

/// The sans-IO side of a member's event store.
#[derive(Debug, Default)]
pub(crate) struct EventTracker {
    applied: EventHistory,
    elapsed: u64,
    /// The history of a downloaded snapshot that the applied state does not include yet.
    target: Option<EventHistory>,
    /// The events that are stored or queued.
    stored: EventSet,
    is_open: bool,
    /// The events of `applied` and of `target` that are not in `stored`.
    missing: Vec<EventRange>,
    missing_of_target: Vec<EventRange>,
    /// The events that a passive member does not need, because entries that it has not applied have
    /// removed them.
    waived: Vec<EventRange>,
    replay: Option<Replay>,
    /// The offset from which the member emits events again. Until the replay is complete, such an
    /// offset may denote another event than it did in the earlier run.
    replayed_from: u64,
    /// The highest [`EventsWritten::order_unknown_until`].
    order_unknown_until: u64,
    emitted: Vec<EventBatch>,
    copied: Vec<EventBatch>,
    queued_len: usize,
    running: Option<RunningWrite>,
    /// Whether a write must run even if no event is queued.
    is_dirty: bool,
    queued: SyncPoint,
    sync_wanted: SyncPoint,
    synced: SyncPoint,
    /// The point after the last copied event. No replay could emit such an event again.
    copied_until: SyncPoint,
    /// The offset before which `stored` is empty.
    trimmed: u64,
    /// The first retained offset of a snapshot that the member has had no space to install.
    discarded_until: u64,
    /// Whether the store may hold events of another generation.
    may_have_foreign: bool,
    foreign: ForeignEvents,
    excess: ExcessEvents,
    /// Whether the status has changed since it was last taken.
    has_news: bool,
}

impl EventTracker {
    /// Creates the tracker of a member whose earlier run may have stored events. The member's
    /// snapshot includes the events before the offset `end`.
    pub(crate) fn restarted(end: u64) -> Self {
        let mut tracker = Self {
            replay: Some(Replay::Opening),
            replayed_from: end,
            ..Self::default()
        };
        tracker.open();
        tracker
    }

    /// Schedules the first write. A group without events never opens its store.
    const fn open(&mut self) {
        if self.queued.0 == 0 {
            self.queued.0 = 1;
            self.is_dirty = true;
            self.may_have_foreign = true;
        }
    }

    // ---- The applied state ----

    /// Records the `history` of the applied state at the time `elapsed`, and the `batches` that the
    /// state has emitted since the last call.
    pub(crate) fn record(&mut self, history: EventHistory, elapsed: u64, batches: &[EventBatch]) {
        self.elapsed = elapsed;
        let has_expired = self.excess.next_expiry.take_if(|at| *at <= elapsed);
        self.is_dirty |= has_expired.is_some();
        if history == self.applied {
            return;
        }
        self.store_emitted(batches);
        let emitted: u64 = batches.iter().map(|batch| u64::from(batch.count)).sum();
        let mut is_continued = history.lineage.end() == self.applied.lineage.end() + emitted;
        if history.generation != self.applied.generation {
            is_continued = false;
            self.may_have_foreign = self.queued.0 > 0;
            self.excess = ExcessEvents::default();
            self.trimmed = 0;
            self.discarded_until = 0;
            if self.applied.generation.is_some() && self.replay.is_some() {
                self.replay = Some(Replay::Ending);
            }
        }
        if history.lineage.end() > 0 {
            self.open();
        }
        self.applied = history;
        self.is_dirty = self.queued.0 > 0;
        self.has_news = true;
        if !is_continued || !self.missing.is_empty() {
            self.update_missing();
        }
    }

    /// Queues events that this member has emitted.
    pub(crate) fn store_emitted(&mut self, batches: &[EventBatch]) {
        for batch in batches {
            self.count_queued(batch);
            self.emitted.push(batch.clone());
        }
    }

    /// Checks that the member has emitted the last stored events again, once it has applied their
    /// entry. `term_at` returns the term of an entry in the log.
    ///
    /// # Errors
    ///
    /// Returns the first replayed offset if the member has emitted fewer events than it stores.
    pub(crate) fn check_replay(
        &mut self,
        applied: Position,
        term_at: impl FnOnce(Index) -> Option<Term>,
    ) -> Result<(), u64> {
        let Some(Replay::Until(newest, index)) = self.replay else {
            return Ok(());
        };
        let history = &self.applied;
        let term = newest.epoch.term();
        let is_reached = match index {
            Some(index) => applied.index >= index,
            None => history.lineage.end() >= newest.end,
        };
        let is_own = history.generation.is_none_or(|own| newest.epoch.is_of(own));
        if is_own && !is_reached && applied.term <= term {
            return Ok(());
        }
        let position = EventPosition {
            epoch: newest.epoch,
            next: newest.end,
        };
        // An interrupted recovery can leave the events of an entry that was never committed.
        let is_applied = is_own && index.and_then(term_at) == Some(term);
        let is_missing = is_applied && history.lineage.check(position).is_err();
        self.replay = Some(Replay::Ending);
        if is_missing {
            Err(self.replayed_from)
        } else {
            Ok(())
        }
    }

    /// Returns whether the emitted events may still differ from those of an earlier run.
    pub(crate) const fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Returns the offset from which the emitted events have the order that this member serves, or
    /// `None` until a replay has shown that.
    pub(crate) fn order_known_from(&self) -> Option<u64> {
        (!self.is_replaying()).then_some(self.order_unknown_until)
    }

    /// Returns the status if it has changed since the last call.
    pub(crate) fn poll_status(&mut self) -> Option<EventStatus> {
        std::mem::take(&mut self.has_news).then(|| EventStatus {
            generation: self.applied.generation,
            lineage: self.applied.lineage.clone(),
            first: self.applied.first,
            retention: self.applied.retention,
            missing: self.missing.clone(),
            unverified_from: self.replay.map(|_| self.replayed_from),
        })
    }

    pub(crate) const fn applied(&self) -> &EventHistory {
        &self.applied
    }

    /// Returns the events that exceed the limits, according to this member's files.
    pub(crate) const fn excess(&self) -> ExcessEvents {
        self.excess
    }

    // ---- Missing events ----

    /// Sets the history of the snapshot that the member is about to restore.
    pub(crate) fn set_target(&mut self, target: Option<EventHistory>) {
        if let Some(target) = target.as_ref().filter(|target| target.lineage.end() > 0) {
            self.open();
            self.may_have_foreign |= target.generation != self.applied.generation;
        }
        self.target = target;
        self.update_missing();
    }

    /// Returns the retained events of the applied state that the member does not have.
    pub(crate) fn missing(&self) -> &[EventRange] {
        &self.missing
    }

    /// Returns the number of events that the pending snapshot still requires.
    pub(crate) fn count_to_copy(&self) -> u64 {
        let ranges = self.missing_of_target.iter();
        ranges.map(|range| range.end - range.first).sum()
    }

    /// Returns the events to fetch, and the generation that has them. Returns `None` until the
    /// stored events are known.
    pub(crate) fn wanted(&self) -> Option<(Generation, &[EventRange])> {
        let is_known = |history: &EventHistory| self.is_open || history.lineage.end() == 0;
        match &self.target {
            Some(target) if is_known(target) => Some((target.generation?, &self.missing_of_target)),
            // Retention has removed events that the state retains until the replay is complete.
            None if !self.is_replaying() => Some((self.applied.generation?, &self.missing)),
            _ => None,
        }
    }

    /// Returns whether the member is known to have all retained events, even after a crash.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_replaying()
            && self.missing.is_empty()
            && self.missing_of_target.is_empty()
            && self.is_synced(self.copied_until)
    }

    /// Queues events that another member has sent.
    pub(crate) fn store_copied(&mut self, batches: Vec<EventBatch>) {
        for batch in batches {
            self.count_queued(&batch);
            self.copied.push(batch);
        }
        self.copied_until = self.queued;
        self.update_missing();
    }

    /// Stops waiting for the [wanted](Self::wanted) events, which the group no longer retains.
    pub(crate) fn waive_wanted(&mut self) {
        let wanted = self.wanted().map(|(_, wanted)| wanted.to_vec());
        self.waived.extend(wanted.into_iter().flatten());
        self.update_missing();
    }

    /// Records that the stored copy of `range` cannot be read.
    pub(crate) fn damaged(&mut self, range: EventRange) {
        // A reader may report damage that a queued copy is about to repair.
        if !self.is_unwritten(&range) {
            self.stored.remove(range);
            self.update_missing();
        }
    }

    /// Returns the longest prefix of `range` that is stored or queued.
    pub(crate) fn stored_prefix(&self, range: EventRange) -> Option<EventRange> {
        let stored = self.stored.prefix_of(range);
        stored.filter(|_| self.is_verified(range.first))
    }

    /// Returns whether a replay cannot change which event `offset` denotes.
    pub(crate) const fn is_verified(&self, offset: u64) -> bool {
        !self.is_replaying() || offset < self.replayed_from
    }

    /// Returns whether the first event of `range` cannot be read from the store yet.
    pub(crate) fn is_unwritten(&self, range: &EventRange) -> bool {
        let queued = self.emitted.iter().chain(&self.copied);
        let running = self.running.iter().flat_map(|write| &write.ranges);
        let mut unwritten = queued.map(EventBatch::range).chain(running.copied());
        unwritten.any(|other| other.epoch == range.epoch && other.offsets().contains(&range.first))
    }

    fn update_missing(&mut self) {
        if !self.is_open {
            return;
        }
        self.waived.retain(|range| range.end > self.applied.first);
        let mut known = self.stored.clone();
        self.waived.iter().for_each(|range| known.insert(*range));
        let of = |history: &EventHistory| known.missing(&history.lineage, history.first);
        let missing = of(&self.applied);
        self.missing_of_target = self.target.as_ref().map(of).unwrap_or_default();
        self.has_news |= missing != self.missing;
        self.missing = missing;
        if self.missing.is_empty() && self.missing_of_target.is_empty() {
            self.sync_wanted = self.sync_wanted.max(self.copied_until);
        }
    }

    // ---- Other generations ----

    /// Sets the events of other generations aside. The member's generation must be durable.
    pub(crate) fn set_foreign_aside(&mut self) {
        if self.may_have_foreign && self.is_open && self.is_complete() && self.target.is_none() {
            self.may_have_foreign = false;
            self.foreign = ForeignEvents::SetAside;
            self.stored = EventSet::default();
            for range in self.applied.lineage.ranges_from(self.applied.first) {
                self.stored.insert(range);
            }
        }
    }

    /// Returns whether the next write deletes all events.
    pub(crate) fn is_deleting(&self) -> bool {
        self.foreign == ForeignEvents::Delete
    }

    /// Deletes all events, because their generation was deleted.
    pub(crate) fn delete(&mut self) {
        if self.queued.0 > 0 {
            self.foreign = ForeignEvents::Delete;
            self.replay = self.replay.map(|_| Replay::Ending);
            self.emitted.clear();
            self.copied.clear();
        }
    }

    // ---- Writes ----

    fn count_queued(&mut self, batch: &EventBatch) {
        self.open();
        self.queued.0 += 1;
        self.queued_len += batch.len_in_memory();
        self.stored.insert(batch.range());
        self.is_dirty = true;
    }

    pub(crate) const fn is_backlogged(&self) -> bool {
        self.queued_len > QUEUED_MAX
    }

    /// Returns the size in bytes of the events from other members that are not written yet.
    pub(crate) fn unwritten_copies_len(&self) -> u64 {
        let queued: usize = self.copied.iter().map(EventBatch::len_in_memory).sum();
        (queued + self.running.as_ref().map_or(0, |it| it.copied_len)) as u64
    }

    /// Requests that all events so far become durable.
    pub(crate) const fn request_sync(&mut self) -> SyncPoint {
        self.sync_wanted = self.queued;
        self.queued
    }

    pub(crate) fn is_synced(&self, point: SyncPoint) -> bool {
        point <= self.synced
    }

    /// Returns the next write of a member of `generation`, unless a write is running.
    pub(crate) fn poll_write(&mut self, generation: Option<Generation>) -> Option<EventWrite> {
        let has_work = self.is_dirty
            || !self.is_synced(self.sync_wanted)
            || self.foreign != ForeignEvents::Retain
            || self.replay == Some(Replay::Ending);
        (has_work && self.running.is_none()).then(|| self.next_write(generation))
    }

    /// Returns the write that must follow the running one when the member shuts down. It stores the
    /// remaining events, because they may have been delivered.
    pub(crate) fn last_write(&mut self, generation: Option<Generation>) -> Option<EventWrite> {
        let point = self.request_sync();
        (!self.is_replaying() && !self.is_synced(point)).then(|| self.next_write(generation))
    }

    fn next_write(&mut self, generation: Option<Generation>) -> EventWrite {
        let mut write = EventWrite {
            generation,
            lineage: self.applied.lineage.clone(),
            elapsed: self.elapsed,
            retention: self.applied.retention,
            ..EventWrite::default()
        };
        // No event is written before the end of the stored events has been checked.
        let is_opening = self.replay == Some(Replay::Opening);
        if !is_opening {
            write.emitted = std::mem::take(&mut self.emitted);
            write.copied = std::mem::take(&mut self.copied);
            write.sync = !self.is_synced(self.sync_wanted);
            write.foreign = std::mem::take(&mut self.foreign);
            write.trim = self.trim();
            self.queued_len = 0;
        }
        self.is_dirty = is_opening && !self.emitted.is_empty();
        let batches = write.emitted.iter().chain(&write.copied);
        self.running = Some(RunningWrite {
            copied_len: write.copied.iter().map(EventBatch::len_in_memory).sum(),
            ranges: batches.map(EventBatch::range).collect(),
            synced: if write.sync { self.queued } else { self.synced },
            ends_replay: self.replay == Some(Replay::Ending),
            generation: self.applied.generation,
        });
        write
    }

    /// Returns the offset before which the store may remove events, and forgets those events.
    fn trim(&mut self) -> u64 {
        // Another generation may retain events that it shares with this one for longer.
        let is_foreign = |target: &EventHistory| target.generation != self.applied.generation;
        if self.target.as_ref().is_some_and(is_foreign) {
            self.trimmed = 0;
            return 0;
        }
        let first = self.applied.first.max(self.discarded_until);
        if self.trimmed < first {
            self.trimmed = first;
            self.stored.remove_before(first);
            if first > self.applied.first {
                self.update_missing();
            }
        }
        first
    }

    /// Removes the events that the pending snapshot no longer retains, to make room for the others.
    /// The snapshot is committed, so no member needs those events.
    pub(crate) fn trim_to_target(&mut self) {
        if let Some(target) = &self.target
            && target.generation == self.applied.generation
            && target.first > self.discarded_until
        {
            self.discarded_until = target.first;
            self.trim_again();
        }
    }

    /// Schedules a write that removes the events that are no longer retained.
    pub(crate) const fn trim_again(&mut self) {
        self.is_dirty = self.queued.0 > 0;
    }

    /// Handles the result of the running write, which has found no difference.
    pub(crate) fn written(&mut self, written: &EventsWritten) {
        let Some(write) = self.running.take() else {
            return;
        };
        self.order_unknown_until = self.order_unknown_until.max(written.order_unknown_until);
        // Opening the store has synced its files.
        self.synced = write.synced.max(SyncPoint(1));
        // An offset of another generation could remove events that are within the limits.
        if write.generation == self.applied.generation {
            self.excess = written.excess;
        }
        if !std::mem::replace(&mut self.is_open, true) {
            for range in &written.found {
                self.stored.insert(*range);
            }
            self.stored.remove_before(self.trimmed);
            self.update_missing();
        }
        let Some(replay) = self.replay else {
            return;
        };
        self.has_news = true;
        let newest = written
            .newest
            .filter(|(range, _)| range.end > self.replayed_from);
        self.replay = match (replay, newest) {
            (Replay::Opening, Some((range, index))) => Some(Replay::Until(range, index)),
            (Replay::Opening, None) => None,
            _ => Some(replay).filter(|_| !write.ends_replay),
        };
    }
}
