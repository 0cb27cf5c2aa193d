//! The events that state machines emit, and the protocol with which other nodes read them.
//!
//! Events are not replicated separately. Every member derives the same events from the Raft log,
//! and stores them outside its snapshots. A snapshot contains only the [`EventLineage`] and
//! the [`EventDigest`].

mod batch;
mod digest;
mod follower;
mod lineage;
mod protocol;
mod ranges;
mod store;
mod tracker;

pub use self::batch::{EVENT_LEN_MAX, EventBatch};
pub use self::digest::{BatchDigests, EventDigest};
pub use self::follower::{EventFollower, FollowEnd, FollowStep};
pub use self::lineage::{EventEpoch, EventLineage, EventPosition, PositionError};
pub use self::protocol::{EventReply, EventStart};
pub use self::ranges::EventRange;
#[cfg(feature = "testing")]
pub(crate) use self::ranges::EventSet;
pub use self::store::{EventStatus, EventWrite, EventsWritten, ExcessEvents, ForeignEvents};
pub(crate) use self::tracker::{EventHistory, EventTracker, SyncPoint};
