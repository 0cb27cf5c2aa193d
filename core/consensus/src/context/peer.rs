//! The announcement of this node, and its record of each connected peer.

use smalti_base::id::Incarnation;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::WireVersion;

use crate::config::LeadershipPreference;
use crate::ids::{Generation, Index, Run, Zone};
use crate::limits::DiskLevel;
use crate::messages::Intent;

/// The properties of the local node by which a leader selects the voters and its successor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalProfile {
    pub(crate) preference: LeadershipPreference,
    pub(crate) intent: Intent,
    pub(crate) zone: Option<Zone>,
    /// See [`Hello::is_standby`](crate::messages::Hello::is_standby).
    pub(crate) is_standby: bool,
    /// See [`AppendReply::lacks_events`](crate::messages::AppendReply::lacks_events).
    pub(crate) lacks_events: bool,
}

impl LocalProfile {
    pub(crate) const fn is_observer(&self) -> bool {
        matches!(self.preference, LeadershipPreference::Observer)
    }
}

/// The failure detector's view of a peer's node, independent of the group's messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The failure detector has not reported on the node.
    #[default]
    Unknown,
    /// The node is reachable, and a failure will be reported.
    Reachable,
    /// The node has become unreachable.
    Unreachable,
}

/// The announced state of a connected peer. The default is a peer that has not sent a hello yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct RaftPeer {
    /// The peer's current incarnation, or `None` before its first hello.
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) run: Run,
    pub(crate) generation: Option<Generation>,
    pub(crate) preference: LeadershipPreference,
    pub(crate) intent: Intent,
    pub(crate) disk: DiskLevel,
    pub(crate) zone: Option<Zone>,
    pub(crate) is_standby: bool,
    pub(crate) commit: Index,
    /// The minimum time that followers wait for a heartbeat while this peer leads.
    pub(crate) leader_timeout: Duration,
    /// The latest release of the rules that the peer supports.
    pub(crate) supported_release: u16,
    /// The wire version of the bond.
    pub(crate) wire_version: WireVersion,
    pub(crate) liveness: Liveness,
    /// The time of its last message, or a later time at which it was certainly alive.
    pub(crate) last_contact: Instant,
}
