//! Passes the state machine's events to the driver, which stores them.

use bytes::Bytes;

use super::GroupMachine;
use crate::events::{EventBatch, EventLineage};
use crate::{EffectsState, Generation};

/// The replicated state that describes a group's events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventStatus {
    /// The generation of the applied state.
    pub generation: Option<Generation>,
    /// The offsets and epochs of the events.
    pub lineage: EventLineage,
    /// The first retained offset. The driver may remove the earlier events.
    pub first: u64,
    /// The [`LogTime::elapsed`](crate::LogTime::elapsed) of the last applied entry.
    pub elapsed: u64,
}

/// The events that exceed a member's limits on size and age, according to its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExcessEvents {
    /// The generation to which the other fields refer.
    pub generation: Option<Generation>,
    /// The offset after the events that exceed the limits.
    pub floor: u64,
    /// The [`LogTime::elapsed`](crate::LogTime::elapsed) at which further events expire.
    pub next_expiry: Option<u64>,
}

impl GroupMachine {
    /// Returns the status of the events at the applied index.
    #[must_use]
    pub fn event_status(&self) -> EventStatus {
        self.replica.effects().with_state(|state| EventStatus {
            generation: self.replica.generation(),
            lineage: state.lineage.clone(),
            first: state.first_retained(0),
            elapsed: state.time.elapsed,
        })
    }

    /// Returns the events that were emitted since the last call.
    ///
    /// A restart regenerates the events after the stored snapshot from the log. The driver must
    /// therefore make all returned events durable before it persists a snapshot.
    pub fn take_events(&mut self) -> Vec<EventBatch> {
        self.replica.effects().take_batches()
    }

    /// Returns the [effects](crate::Replaced::effects) for a backup of the current state.
    #[must_use]
    pub fn encode_effects(&self) -> Bytes {
        self.replica.effects().with_state(EffectsState::encode)
    }
}
