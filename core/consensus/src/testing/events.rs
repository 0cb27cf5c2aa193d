//! A simulated event store.

use std::collections::BTreeMap;

use crate::driver::JobResult;
use crate::event_log::{
    EventBatch, EventEpoch, EventRange, EventSet, EventWrite, EventsWritten, ForeignEvents,
};

/// The maximum number of events that one read returns, so that a copy takes several requests.
const READ_MAX: usize = 16;

#[derive(Clone, Debug)]
struct StoredEvent {
    /// A batch with only this event.
    batch: EventBatch,
    is_synced: bool,
    is_damaged: bool,
}

/// The events of one node.
#[derive(Clone, Debug, Default)]
pub struct EventDisk {
    events: BTreeMap<(EventEpoch, u64), StoredEvent>,
    is_open: bool,
}

/// Splits batches into batches of one event.
pub(super) fn each_event(batches: &[EventBatch]) -> impl Iterator<Item = EventBatch> {
    batches.iter().flat_map(|batch| {
        let offsets = batch.range().offsets();
        offsets.filter_map(|offset| batch.slice(offset, offset + 1))
    })
}

impl EventDisk {
    /// Returns the intact events, ordered by their epochs and offsets.
    pub fn intact(&self) -> impl Iterator<Item = &EventBatch> {
        let intact = self.events.values().filter(|event| !event.is_damaged);
        intact.map(|event| &event.batch)
    }

    /// Returns the damaged events.
    pub(super) fn damaged(&self) -> impl Iterator<Item = EventRange> {
        let damaged = self.events.values().filter(|event| event.is_damaged);
        damaged.map(|event| event.batch.range())
    }

    /// Returns whether an event would survive a power failure.
    pub(super) fn is_durable(&self, epoch: EventEpoch, offset: u64) -> bool {
        let event = self.events.get(&(epoch, offset));
        event.is_some_and(|event| event.is_synced)
    }

    /// Damages an event, and returns it. Returns `None` if no such event is stored.
    pub(super) fn damage(&mut self, offset: u64) -> Option<EventRange> {
        let mut events = self.events.values_mut();
        let event = events.rfind(|event| event.batch.first == offset)?;
        event.is_damaged = true;
        Some(event.batch.range())
    }

    /// Closes the store. The events that are not synced survive only if `is_cached` is set.
    pub(super) fn crash(&mut self, is_cached: bool) {
        self.is_open = false;
        self.events.retain(|_, event| event.is_synced || is_cached);
    }

    pub(super) fn write(&mut self, write: &EventWrite) -> EventsWritten {
        let mut written = EventsWritten::default();
        if !std::mem::replace(&mut self.is_open, true) {
            self.sync();
            let mut found = EventSet::default();
            for event in self.events.values() {
                found.insert(event.batch.range());
                if write
                    .generation
                    .is_some_and(|own| event.batch.epoch.is_of(own))
                {
                    let index = (!event.is_damaged).then_some(event.batch.index);
                    written.newest = Some((event.batch.range(), index));
                }
            }
            written.found = found.ranges().collect();
        }
        for batch in each_event(&write.emitted) {
            let stored = self.events.get(&(batch.epoch, batch.first));
            match stored.filter(|stored| !stored.is_damaged) {
                Some(stored) if stored.batch.bytes != batch.bytes => {
                    written.difference = Some(batch.first);
                    return written;
                }
                Some(_) => {}
                None => self.insert(batch),
            }
        }
        for batch in each_event(&write.copied) {
            // The real store puts a copy in another file, so a durable event remains durable.
            let stored = self.events.get(&(batch.epoch, batch.first));
            if stored.is_none_or(|it| it.is_damaged || it.batch.bytes != batch.bytes) {
                self.insert(batch);
            }
        }
        if write.sync {
            self.sync();
        }
        self.events.retain(|(_, offset), event| {
            if write.is_own(&event.batch.range()) {
                *offset >= write.trim
            } else {
                write.foreign == ForeignEvents::Retain
            }
        });
        written
    }

    pub(super) fn read(&self, range: EventRange) -> JobResult {
        let intact = |offset| {
            let event = self.events.get(&(range.epoch, offset));
            event.filter(|event| !event.is_damaged)
        };
        let events = range.offsets().map_while(intact).take(READ_MAX);
        let batches: Vec<_> = events.map(|event| event.batch.clone()).collect();
        if batches.is_empty() {
            let end = range.offsets().find(|offset| intact(*offset).is_some());
            let end = end.unwrap_or(range.end);
            return JobResult::EventsDamaged(EventRange { end, ..range });
        }
        JobResult::Events(batches)
    }

    fn insert(&mut self, batch: EventBatch) {
        let event = StoredEvent {
            batch,
            is_synced: false,
            is_damaged: false,
        };
        self.events
            .insert((event.batch.epoch, event.batch.first), event);
    }

    fn sync(&mut self) {
        for event in self.events.values_mut() {
            event.is_synced = true;
        }
    }
}
