//! The messages with which a member sends events to a [client](crate::clients).
//!
//! The member names the start position, and then sends [replies](EventReply) until either side
//! closes the stream.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::time::WallTime;
use smalti_base::wire::bounded_list;

use crate::clients::GatewayRefusal;
use crate::event_log::{EventBatch, EventDigest, EventPosition};

/// The maximum number of selected events in a reply. A reply covers a fragment of 32 KiB and one
/// further batch of about 64 KiB, in which each event has a prefix of four bytes.
const SELECTED_MAX: usize = 32_768;

/// The events that a [filter](crate::clients::KeyFilter) has selected from consecutive offsets of
/// one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilteredEvents {
    /// The first scanned offset.
    pub first: u64,
    /// The position after the last scanned event.
    pub end: EventPosition,
    /// The running digest before the scanned events.
    pub before: EventDigest,
    /// The running digest after the scanned events.
    pub after: EventDigest,
    /// The selected events, in order.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, SELECTED_MAX>")]
    pub selected: Vec<SelectedEvent>,
}

/// An event that a [filter](crate::clients::KeyFilter) has selected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectedEvent {
    /// The offset of the event.
    pub offset: u64,
    /// The wall-clock time of its entry.
    pub time: WallTime,
    /// The encoded message, without its key.
    pub message: Bytes,
}

impl FilteredEvents {
    /// Returns whether the selected events are in order, and within a scanned range that is not
    /// empty. Events from another node must pass this check.
    pub(super) fn is_well_formed(&self) -> bool {
        let scanned = self.first..self.end.next;
        let is_valid = |it: &SelectedEvent| {
            scanned.contains(&it.offset) && it.message.len() <= crate::entries::COMMAND_LEN_MAX
        };
        !scanned.is_empty()
            && self.selected.iter().all(is_valid)
            && self.selected.is_sorted_by(|a, b| a.offset < b.offset)
    }
}

/// A message from the member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EventReply {
    /// The position at which the subscription starts.
    Started(EventPosition),
    /// The next events.
    Events(EventBatch),
    /// The next events of a subscription with a filter.
    Filtered(FilteredEvents),
    /// The events before this position are no longer retained.
    Trimmed(EventPosition),
    /// The reader has caught up for the first time.
    Live,
    /// The subscription has ended.
    Refused(GatewayRefusal),
    /// The member is healthy, and has no further events.
    Idle,
}
