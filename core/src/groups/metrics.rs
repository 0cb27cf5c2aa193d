//! The metrics of one group.

use std::sync::Arc;

use smalti_base::id::GroupId;

use super::health::Unavailable;
use super::view::GroupStatus;
use crate::meters::HistogramSnapshot;

/// How a node stands in one of its groups, and what it has measured there.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupMetrics {
    /// The group.
    pub group: GroupId,
    /// The name that the application has given it, or the short form of its id.
    pub name: Arc<str>,
    /// Where the node stands.
    pub status: GroupStatus,
    /// Why the group cannot serve on this node, or `None` if it can.
    pub unavailable: Option<Unavailable>,
    /// How long commands of this node took, from when they were sent until they were applied here.
    pub commands: HistogramSnapshot,
    /// How long strong reads of this node took.
    pub strong_reads: HistogramSnapshot,
    /// How long this node knew of no leader, each time that there was none.
    pub elections: HistogramSnapshot,
}
