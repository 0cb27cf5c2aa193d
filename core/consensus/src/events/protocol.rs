//! The messages with which a member sends events to a [client](crate::clients).
//!
//! The member names the start position, and then sends [replies](EventReply) until either side
//! closes the stream.

use serde::{Deserialize, Serialize};

use crate::clients::GatewayRefusal;
use crate::{EventBatch, EventPosition};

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
