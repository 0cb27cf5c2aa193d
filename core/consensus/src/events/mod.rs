//! The events that state machines emit, and the protocol with which other nodes read them.
//!
//! Events are not replicated separately. Every member derives the same events from the Raft log,
//! and stores them outside its snapshots. A snapshot contains only the
//! [`EventLineage`](crate::event_log::EventLineage) and the
//! [`EventDigest`](crate::event_log::EventDigest).

mod follower;
mod protocol;
mod scan;
mod tracker;

pub use self::follower::{EventFollower, FollowStep};
pub use self::protocol::{EventReply, FilteredEvents, SelectedEvent};
pub use self::scan::ScanReports;
pub(crate) use self::tracker::{EventTracker, SyncPoint};
