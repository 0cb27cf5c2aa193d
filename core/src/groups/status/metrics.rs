//! The metrics of one group.

use std::sync::Arc;

use smalti_base::id::GroupId;

use crate::groups::status::GroupStatus;
use crate::groups::status::health::Unavailable;
use crate::meters::HistogramSnapshot;

/// A node's status and latency histograms for one of its groups.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupMetrics {
    /// The id of the group.
    pub group: GroupId,
    /// The name of the group, or the short form of its id if it has no name.
    pub name: Arc<str>,
    /// The node's status in the group.
    pub status: GroupStatus,
    /// Why the group cannot serve on this node, or `None` if it can.
    pub unavailable: Option<Unavailable>,
    /// The latency of this node's commands, from submission until they are applied locally.
    pub commands: HistogramSnapshot,
    /// The latency of this node's strong reads.
    pub strong_reads: HistogramSnapshot,
    /// The time that this node has taken to apply each batch of committed entries.
    pub applies: HistogramSnapshot,
    /// The duration of each period in which this node knew no leader.
    pub elections: HistogramSnapshot,
}
