//! The interface to the store of a member's events.

use super::batch::EventBatch;
use super::lineage::EventLineage;
use super::ranges::EventRange;
use crate::entries::Retention;
use crate::ids::{Generation, Index};

/// The events of a member's applied state, as the readers on its node may see them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventStatus {
    /// The generation of the applied state.
    pub generation: Option<Generation>,
    /// The offsets and epochs of the events.
    pub lineage: EventLineage,
    /// The first retained offset.
    pub first: u64,
    /// The retention limits.
    pub retention: Retention,
    /// The retained events that this member does not have, in ascending order.
    pub missing: Vec<EventRange>,
    /// The offset from which readers must wait, while a restarted member compares the events that
    /// it emits again with the stored ones.
    pub unverified_from: Option<u64>,
}

/// One step of the event store. The store is opened by the first step.
///
/// The fields are applied in declaration order.
#[derive(Clone, Debug, Default)]
pub struct EventWrite {
    /// The member's generation.
    pub generation: Option<Generation>,
    /// The history of the applied state.
    pub lineage: EventLineage,
    /// Events that this member has emitted. An event that is already stored and intact is compared
    /// instead of written, and the step ends at the first difference.
    pub emitted: Vec<EventBatch>,
    /// Events from other members, which repair any stored copy. An intact event that is durable
    /// must remain so, because a snapshot may already depend on it.
    pub copied: Vec<EventBatch>,
    /// Whether to make all stored events durable.
    pub sync: bool,
    /// The offset before which the events of this history may be removed.
    pub trim: u64,
    /// The treatment of the events that belong to neither `generation` nor `lineage`.
    pub foreign: ForeignEvents,
    /// The [`LogTime::elapsed`](crate::ids::LogTime::elapsed) of the last applied entry.
    pub elapsed: u64,
    /// The retention limits of the applied state.
    pub retention: Retention,
}

impl EventWrite {
    /// Returns whether any event of `range` is, or may become, a part of the member's history.
    #[must_use]
    pub fn is_own(&self, range: &EventRange) -> bool {
        let is_listed = |listed: EventRange| listed.overlaps(range);
        self.generation.is_some_and(|own| range.epoch.is_of(own))
            || self.lineage.ranges_from(range.first).any(is_listed)
    }
}

/// The treatment of stored events that belong to another history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ForeignEvents {
    /// Retain the events, because the member may switch to their generation.
    #[default]
    Retain,
    /// Move the events out of the store without deleting them. They may belong to a discarded
    /// generation that has acknowledged them.
    SetAside,
    /// Delete the events, because their generation was deleted.
    Delete,
}

/// The result of an [`EventWrite`].
#[derive(Clone, Debug, Default)]
pub struct EventsWritten {
    /// The events that the store has found, if this step has opened it. They are durable.
    pub found: Vec<EventRange>,
    /// The last found events of the member's generation, and the index of the entry that has
    /// emitted the last one, unless that event is damaged.
    pub newest: Option<(EventRange, Option<Index>)>,
    /// The offset of an emitted event that differs from the stored one.
    pub difference: Option<u64>,
    /// The offset after the last emitted event whose [order](super::EventMatch::OrderUnknown) could
    /// not be compared with that of the stored one, or zero.
    pub order_unknown_until: u64,
    /// The events that exceed the limits.
    pub excess: ExcessEvents,
}

/// The events that exceed the limits on size and age, according to a member's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExcessEvents {
    /// The offset after the events that exceed the limits.
    pub floor: u64,
    /// The limits from which `floor` was computed.
    pub retention: Retention,
    /// The [`LogTime::elapsed`](crate::ids::LogTime::elapsed) at which further events expire.
    pub next_expiry: Option<u64>,
}
