//! The messages with which a member sends events to a [client](crate::clients).
//!
//! The member names the start position, and then sends [replies](EventReply) until either side
//! closes the stream.

use serde::{Deserialize, Serialize};

use super::batch::EventBatch;
use super::lineage::EventPosition;
use crate::clients::GatewayRefusal;

/// The first event of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventStart {
    /// This many events before the end, according to a linearizable read.
    Last(u64),
    /// The oldest retained event.
    Oldest,
    /// The event at this position.
    At(EventPosition),
}

/// A message from the member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EventReply {
    /// The position at which the subscription starts.
    Started(EventPosition),
    /// The next events.
    Events(EventBatch),
    /// The events before this position are no longer retained.
    Trimmed(EventPosition),
    /// The reader has caught up for the first time.
    Live,
    /// The subscription has ended.
    Refused(GatewayRefusal),
    /// The member is healthy, and has no further events.
    Idle,
}
