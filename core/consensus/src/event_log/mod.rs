//! The sequence of events that a state machine emits, and the interface to its store.
//!
//! An [`EventBatch`] holds consecutive events of one log entry. The [`EventLineage`] records the
//! epoch of each offset, and an [`EventDigest`] detects events that differ between members.
//! [`events`](crate::events) contains the state machines that store and read the events.

mod batch;
mod digest;
mod lineage;
mod ranges;
mod store;

pub use self::batch::{EVENT_LEN_MAX, EventBatch};
pub use self::digest::{BatchDigests, EventDigest, EventMatch, OrderDigest};
pub(crate) use self::lineage::EventHistory;
pub use self::lineage::{EventEpoch, EventLineage, EventPosition, EventStart, PositionError};
pub use self::ranges::EventRange;
pub(crate) use self::ranges::EventSet;
pub use self::store::{EventStatus, EventWrite, EventsWritten, ExcessEvents, ForeignEvents};
