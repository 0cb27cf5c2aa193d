//! The messages with which a node reads events from a member.
//!
//! The reader sends one [`EventRequest`]. The member proves that it is a writer, names the start
//! position, and then sends [replies](EventReply) until either side closes the stream.

use serde::{Deserialize, Serialize};
use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;

use super::batch::EventBatch;
use super::lineage::{EventPosition, PositionError};
use crate::keys::{MemberProof, OperatorProof};

/// The ALPN of the protocol.
pub const EVENTS_ALPN: Alpn = Alpn::new("/smalti/events/1");

/// The time without further events after which a member sends [`EventReply::Idle`].
pub const IDLE_INTERVAL: Duration = Duration::from_secs(2);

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

/// A request for the events of a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EventRequest {
    /// The group.
    pub group: GroupId,
    /// The proof of the group key.
    pub proof: OperatorProof,
    /// The first event.
    pub start: EventStart,
}

/// The reason why a member ends a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventRefusal {
    /// The reader lacks the group key or a ticket.
    Unauthorized,
    /// The member lacks the write key, so the reader cannot trust its events.
    ReadOnly,
    /// The member has stopped, is behind or sealed, has no leader, or has a stalled disk.
    Unavailable,
    /// The member should have the next events, but cannot read them.
    Damaged,
    /// The start position is not part of the group's current history.
    Invalid(PositionError),
}

/// A message from the member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EventReply {
    /// The proof that the member is a writer. Only a refusal may precede it.
    Proof(MemberProof),
    /// The position at which the subscription starts.
    Started(EventPosition),
    /// The next events.
    Events(EventBatch),
    /// The events before this position are no longer retained.
    Trimmed(EventPosition),
    /// The reader has caught up for the first time.
    Live,
    /// The subscription has ended.
    Refused(EventRefusal),
    /// The member is healthy, and has no further events.
    Idle,
}
