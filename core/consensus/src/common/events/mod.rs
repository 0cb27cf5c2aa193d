//! The values that describe [events](crate::events) in entries, messages and jobs.

mod batch;
mod digest;
mod lineage;
mod ranges;
mod store;

pub use self::batch::{EVENT_LEN_MAX, EventBatch};
pub use self::digest::{BatchDigests, EventDigest};
pub(crate) use self::lineage::EventHistory;
pub use self::lineage::{EventEpoch, EventLineage, EventPosition, EventStart, PositionError};
pub use self::ranges::EventRange;
pub(crate) use self::ranges::EventSet;
pub use self::store::{EventStatus, EventWrite, EventsWritten, ExcessEvents, ForeignEvents};
