//! The events that state machines emit, and the protocol with which other nodes read them.
//!
//! Events are not replicated separately. Every member derives the same events from the Raft log,
//! and stores them outside its snapshots. A snapshot contains only the [`EventLineage`] and
//! the [`EventDigest`].

mod follower;
mod protocol;
mod scan;
mod tracker;

pub use self::follower::{EventFollower, FollowStep};
pub use self::protocol::{EventReply, FilteredEvents, SelectedEvent};
pub use self::scan::ScanReports;
pub(crate) use self::tracker::{EventTracker, SyncPoint};
pub use crate::common::events::{
    BatchDigests, EVENT_LEN_MAX, EventBatch, EventDigest, EventEpoch, EventLineage, EventPosition,
    EventRange, EventStart, EventStatus, EventWrite, EventsWritten, ExcessEvents, ForeignEvents,
    PositionError,
};
