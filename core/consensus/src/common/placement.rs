//! The input and the result of automatic leader placement.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;

/// The measurements of a node that a group needs to place its leader.
///
/// The driver passes a survey to each group at a fixed interval. A leader moves only after several
/// consecutive surveys, so the interval determines how long a difference must last.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Survey {
    /// The round-trip times to the connected voters. The map may contain other peers too.
    pub rtts: Arc<BTreeMap<PeerId, Duration>>,
    /// Whether queues inflate any of those times.
    pub is_queueing: bool,
    /// Whether the node leads clearly more than its share of its groups.
    pub leads_too_many: bool,
    /// Whether the node's rate limit allows this group to move its leader now.
    pub may_move: bool,
}

/// The reason for an automatic leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveReason {
    /// The target reaches a majority much faster than the leader.
    Distance,
    /// The leader's node leads too many groups.
    Load,
}
