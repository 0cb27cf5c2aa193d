//! The metrics of one group, and of the disk that the groups share.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use smalti_base::id::GroupId;
use smalti_base::text::Name;

use crate::groups::status::GroupStatus;
use crate::groups::status::health::Unavailable;
use crate::meters::HistogramSnapshot;
use crate::runtime::DiskSpace;

/// A node's status and latency histograms for one of its groups.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupMetrics {
    /// The id of the group.
    pub group: GroupId,
    /// The name of the group, or the short form of its id if it has no name.
    pub name: Name,
    /// The node's status in the group.
    pub status: GroupStatus,
    /// Why the group cannot serve on this node, or `None` if it can.
    pub unavailable: Option<Unavailable>,
    /// Whether that reason makes the node [unready](crate::monitoring::MetricsSnapshot::not_ready).
    pub blocks_readiness: bool,
    /// Whether the group is durable and has [lost a replica](GroupStatus::has_lost_replica), or has
    /// a single replica although the network has other nodes.
    pub is_under_replicated: bool,
    /// The messages and the consumer groups, if the group is a log that is open or hosted.
    pub log: Option<smalti_collections::log::LogStats>,
    /// The versions, the timers and the events, if this node runs an application's state machine.
    pub state_machine: Option<StateMachineReport>,
    /// The latency of this node's commands, from submission until they are applied locally.
    pub commands: HistogramSnapshot,
    /// The latency of this node's strong reads.
    pub strong_reads: HistogramSnapshot,
    /// The time that this node has taken to apply each batch of committed entries.
    pub applies: HistogramSnapshot,
    /// The duration of each period in which this node knew no leader.
    pub elections: HistogramSnapshot,
}

/// The state of an application's [`StateMachine`](crate::groups::StateMachine) on one member.
///
/// Collections, logs and [passive](crate::groups::MemberFlags::is_passive) members have no such
/// report. A member that has stopped reports its last state.
///
/// # Examples
/// ```
/// fn can_roll_back(report: &smalti::admin::StateMachineReport, previous_version: u32) -> bool {
///     report.highest_required_version <= previous_version
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateMachineReport {
    /// The [`VERSION`](crate::groups::StateMachine::VERSION) that the member runs.
    pub version: u32,
    /// The highest version that an applied command has
    /// [required](crate::groups::StateMachine::required_version). A member with a lower version
    /// stops.
    pub highest_required_version: u32,
    /// The number of timers that are set.
    pub timers: u64,
    /// The offsets of the retained events. The end is the offset of the next event.
    pub events: Range<u64>,
}

/// The state of a node's data directory. The sizes are measured every 10 s.
///
/// # Examples
/// ```
/// fn is_running_out(disk: &smalti::monitoring::DiskMetrics) -> bool {
///     disk.space.is_some_and(|space| space.free < disk.used + space.capacity / 4)
/// }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskMetrics {
    /// The total size of the files in bytes, without the application's [own](crate::files).
    pub used: u64,
    /// The size of the volume and its free space, if the platform reports them.
    pub space: Option<DiskSpace>,
    /// Whether the node [rejects new data](crate::groups::CommandError::DiskFull).
    pub is_full: bool,
    /// How often the node has found damage in a group or in a shared file since it started.
    pub damage_found: u64,
    /// How often the node has completed the repair of such damage.
    pub repairs: u64,
}
