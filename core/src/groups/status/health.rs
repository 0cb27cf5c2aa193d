//! The reasons why a group cannot serve on a node.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::text::DisplayText;
use smalti_base::time::Duration;
use smalti_base::wire::bounded_list;
use smalti_consensus::creation::Waiting;
use smalti_consensus::entries::Conflict;
use smalti_consensus::ids::Generation;
use smalti_consensus::messages::MEMBERS_MAX;

use super::GroupStatus;
use crate::groups::Stopped;

/// The reason why a group cannot serve on a node.
///
/// The metrics and `smalti inspect` report this value, and so does `/readyz` if the reason
/// [affects readiness](crate::monitoring::MetricsSnapshot::not_ready). `Display` describes the
/// condition, and [`remedy`](Self::remedy) describes what an operator can do about it.
///
/// # Examples
/// ```
/// # fn report(network: &smalti::Network) {
/// for group in network.metrics().read().groups {
///     if let Some(reason) = &group.unavailable {
///         println!("{}: {reason}; {}", group.name, reason.remedy());
///     }
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Unavailable {
    /// The group has stopped on this node. The text is the [cause](crate::groups::Stopped), without
    /// panic messages and decoding errors, which can quote data. The node logs those.
    Stopped(DisplayText),
    /// The group is durable, and an operation on the node's disk has been pending for this long.
    /// Reported after 5 s.
    DiskStalled(Duration),
    /// The node has not joined or created a generation of the group yet.
    Forming(Option<Waiting>),
    /// The node cannot reach a majority of the voters. These voters are unreachable. The list is
    /// empty if the missing voters have left or lost their data.
    QuorumLost(
        #[serde(deserialize_with = "bounded_list::shared::<_, _, MEMBERS_MAX>")] Arc<[PeerId]>,
    ),
    /// The node's generation has lost this conflict, and is sealed until an operator resolves it.
    Conflict(Conflict),
    /// The node knows no leader, usually because an election is in progress.
    NoLeader,
    /// The node follows a leader, but has not applied all acknowledged writes yet.
    CatchingUp,
    /// The node has caught up, and is waiting either to become a voter or to learn that the group
    /// needs no further voter.
    AwaitingVote,
    /// The collection contains this number of values that the node cannot decode. The node still
    /// replicates and votes.
    UndecodableValues(u64),
    /// The node lacks the events at these offsets, and possibly [further
    /// ones](GroupStatus::missing_events). It fetches them from other members.
    MissingEvents(std::ops::Range<u64>),
    /// The node's stored data is [damaged](crate::groups::MemberFlags::is_suspended), and it has
    /// not caught up.
    Suspended,
    /// The node does not replicate the group, because its disk is full or has no room for the
    /// group's snapshot. It resumes automatically once it has space.
    DiskFull,
    /// A [restore](crate::groups::MemberFlags::is_restoring) is running or was interrupted.
    Restoring,
    /// The node is a [passive](crate::groups::MemberFlags::is_passive) member, and needs the state
    /// machine to recover the group, to switch to another generation or to compact its log.
    Passive,
    /// The in-memory group [was created again](Waiting::CreatedAgain), and the node has a copy of
    /// an earlier generation.
    CreatedAgain {
        /// The current generation.
        generation: Generation,
        /// Whether the current generation has writes. If not, `recover` can replace it.
        has_writes: bool,
        /// The unreachable members of the earlier generation. Empty if all of them have ended.
        #[serde(deserialize_with = "bounded_list::shared::<_, _, MEMBERS_MAX>")]
        missing: Arc<[PeerId]>,
    },
}

/// The time for which a starting node waits for the leader of a group that its application has not
/// opened.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The circumstances that determine whether a group affects the readiness of its node.
#[derive(Clone, Copy)]
pub(in crate::groups) struct ReadinessScope {
    /// Whether the node has not been ready yet.
    pub(in crate::groups) is_starting: bool,
    /// Whether the application has a handle of the group.
    pub(in crate::groups) is_open: bool,
    pub(in crate::groups) is_hosted: bool,
    /// The time since the node joined the group.
    pub(in crate::groups) age: Duration,
}

impl Unavailable {
    /// Returns the reason why a group with this status cannot serve. If several apply, the root
    /// cause is returned: a stalled disk, for example, also prevents a node from catching up.
    pub(in crate::groups) fn of(status: &GroupStatus, disk: Option<Self>) -> Option<Self> {
        if let Some(cause) = &status.stopped {
            return Some(Self::Stopped(cause.public_description()));
        }
        if disk.is_some() {
            return disk;
        }
        if status.flags.needs_state_machine {
            return Some(Self::Passive);
        }
        if status.flags.is_suspended && !status.is_online {
            return Some(Self::Suspended);
        }
        if status.flags.is_left_behind {
            return Some(Self::DiskFull);
        }
        if let Some(Waiting::CreatedAgain {
            generation,
            has_writes,
            missing,
        }) = status.waiting.clone()
        {
            return Some(Self::CreatedAgain {
                generation,
                has_writes,
                missing,
            });
        }
        if let Some(unreachable) = &status.quorum_lost {
            return Some(Self::QuorumLost(unreachable.clone()));
        }
        if let Some(conflict) = status.conflict.filter(|_| status.is_sealed()) {
            return Some(Self::Conflict(conflict));
        }
        if status.flags.is_restoring {
            return Some(Self::Restoring);
        }
        if status.generation.is_none() || status.waiting.is_some() {
            return Some(Self::Forming(status.waiting.clone()));
        }
        if status.leader.is_none() {
            return Some(Self::NoLeader);
        }
        if status.flags.awaits_vote {
            return Some(Self::AwaitingVote);
        }
        if let Some(offsets) = status.missing_events.first() {
            return Some(Self::MissingEvents(offsets.clone()));
        }
        if status.flags.is_ready && status.undecodable_values > 0 {
            return Some(Self::UndecodableValues(status.undecodable_values));
        }
        (!status.is_online).then_some(Self::CatchingUp)
    }

    /// Returns whether this reason makes the whole node unready.
    ///
    /// A starting node waits for its groups, so that an orchestrator does not stop the next node
    /// too early. Afterwards, only a fault of this node counts. A fault of the whole group would
    /// remove all nodes from the load balancer, although their other groups work.
    pub(in crate::groups) fn blocks_readiness(
        &self,
        status: &GroupStatus,
        scope: ReadinessScope,
    ) -> bool {
        match self {
            Self::DiskStalled(_) => true,
            // All nodes of one release have this problem, and must stay reachable for its repair.
            Self::UndecodableValues(_) => false,
            // The node would otherwise hide that it no longer replicates the group.
            Self::Stopped(_) if scope.is_hosted => !matches!(
                status.stopped,
                Some(Stopped::Left | Stopped::ShutDown | Stopped::Deleted)
            ),
            _ if scope.is_open && scope.is_starting => true,
            // A group that the application does not use must not block a rollout indefinitely.
            _ if !scope.is_open => {
                scope.is_starting
                    && match self {
                        Self::CatchingUp | Self::AwaitingVote => true,
                        Self::Suspended if status.leader.is_some() => true,
                        Self::Forming(_) | Self::NoLeader | Self::Suspended => {
                            scope.age < LEADER_TIMEOUT
                        }
                        _ => false,
                    }
            }
            Self::Stopped(_)
            | Self::Conflict(_)
            | Self::CreatedAgain { .. }
            | Self::MissingEvents(_)
            | Self::Suspended
            | Self::DiskFull => true,
            // The other members are ahead, so this node has been slow or disconnected.
            Self::CatchingUp => status.has_been_online && status.flags.is_catching_up,
            Self::AwaitingVote => status.has_been_online,
            Self::Forming(_)
            | Self::QuorumLost(_)
            | Self::NoLeader
            | Self::Restoring
            | Self::Passive => false,
        }
    }

    /// Returns a stable identifier of the variant, such as `quorum_lost`. It is the `reason` label
    /// of the metric `smalti_group_unavailable`.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Stopped(_) => "stopped",
            Self::DiskStalled(_) => "disk_stalled",
            Self::Forming(_) => "forming",
            Self::QuorumLost(_) => "quorum_lost",
            Self::Conflict(_) => "conflict",
            Self::NoLeader => "no_leader",
            Self::CatchingUp => "catching_up",
            Self::AwaitingVote => "awaiting_vote",
            Self::UndecodableValues(_) => "undecodable_values",
            Self::MissingEvents(_) => "missing_events",
            Self::Suspended => "suspended",
            Self::DiskFull => "disk_full",
            Self::Restoring => "restoring",
            Self::Passive => "passive",
            Self::CreatedAgain { .. } => "created_again",
        }
    }

    /// Returns advice for the operator. The wording may change between releases.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Stopped(_) => "fix the cause, then restart this node",
            Self::DiskStalled(_) => "check the disk of this node, or replace the node",
            // The message of a `Waiting` contains the specific remedy.
            Self::Forming(_) => {
                "if this persists, see \"A group that is not created\" in the user guide"
            }
            Self::QuorumLost(voters) if voters.is_empty() => "run `smalti group recover`",
            Self::QuorumLost(_) => {
                "restart or reconnect the unreachable voters; if they are permanently lost or \
                 suspended, run `smalti group recover`"
            }
            Self::Conflict(_) => {
                "choose a generation with `smalti group resolve GROUP --keep GENERATION`"
            }
            Self::CreatedAgain {
                has_writes: false, ..
            } => {
                "discard the stale copy with `smalti group resolve GROUP --keep GENERATION`, or \
                 replace the empty generation by it with `smalti group recover`"
            }
            Self::CreatedAgain { .. } => {
                "discard the stale copy with `smalti group resolve GROUP --keep GENERATION`"
            }
            Self::NoLeader => {
                "if this persists, look for problems of the voters in `smalti inspect`"
            }
            Self::UndecodableValues(_) => "upgrade this node, or replace or remove the values",
            Self::MissingEvents(_) => {
                "if this persists, start a member that has the events; if no copy exists, run \
                 `smalti group declare-lost`"
            }
            Self::Suspended => {
                "a majority of intact voters repairs this node; if none exists, see \"Corruption\" \
                 in the user guide"
            }
            Self::DiskFull => "free up space on this node, or enlarge its volume",
            Self::Restoring => "if the restore has failed, repeat it or delete the group",
            Self::Passive => "open or host the group on this node, or delete the group",
            Self::CatchingUp | Self::AwaitingVote => {
                "wait, and do not stop another node until this one is ready"
            }
        }
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped(cause) => write!(f, "stopped: {cause}"),
            Self::DiskStalled(duration) => {
                write!(f, "disk stalled for {} s", duration.as_secs())
            }
            Self::Forming(None) => f.write_str("forming"),
            Self::Forming(Some(waiting)) => write!(f, "forming: {waiting}"),
            Self::QuorumLost(voters) if voters.is_empty() => {
                f.write_str("quorum lost: too many voters have left or lost their data")
            }
            Self::QuorumLost(voters) => {
                let voters: Vec<String> = voters.iter().map(PeerId::short).collect();
                write!(f, "quorum lost: cannot reach {}", voters.join(", "))
            }
            Self::Conflict(Conflict { sealed, active }) => write!(
                f,
                "conflict: generation {sealed} is sealed, because it and the active generation \
                 {active} have different writes"
            ),
            Self::CreatedAgain {
                generation,
                missing,
                ..
            } => {
                write!(f, "created again as generation {generation}: ")?;
                let voters: Vec<String> = missing.iter().map(PeerId::short).collect();
                match voters.join(", ").as_str() {
                    "" => f.write_str("the earlier voters have ended"),
                    voters => write!(f, "cannot reach the earlier voters {voters}"),
                }
            }
            Self::Suspended => f.write_str("suspended: the stored data is damaged"),
            Self::DiskFull => f.write_str("disk full"),
            Self::Restoring => f.write_str("restoring a backup"),
            Self::Passive => f.write_str("passive: the state machine is required"),
            Self::NoLeader => f.write_str("no leader"),
            Self::CatchingUp => f.write_str("catching up"),
            Self::AwaitingVote => f.write_str("waiting to become a voter"),
            Self::UndecodableValues(count) => write!(f, "undecodable values: {count}"),
            Self::MissingEvents(offsets) => write!(f, "missing events: offsets {offsets:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;
    use crate::groups::Stopped;

    #[test]
    fn each_status_has_its_reason_and_quorum_flag() {
        let check = |status: &GroupStatus, code: Option<&str>, has_quorum: bool| {
            assert_eq!(Unavailable::of(status, None).map(|it| it.code()), code);
            assert_eq!(status.has_quorum(), has_quorum, "{code:?}");
        };
        let peer = PeerId::from_bytes([1; 32]);
        let mut status = GroupStatus::new();
        check(&status, Some("forming"), false);
        status.generation = Some(Generation(Digest::from_bytes([1; 32])));
        check(&status, Some("no_leader"), false);
        status.leader = Some(peer);
        check(&status, Some("catching_up"), true);
        status.flags.awaits_vote = true;
        check(&status, Some("awaiting_vote"), true);
        status.flags.awaits_vote = false;
        status.is_online = true;
        check(&status, None, true);
        check(&status.after_stop(Stopped::Left), Some("stopped"), false);

        let stall = Some(Unavailable::DiskStalled(Duration::from_secs(7)));
        assert_eq!(Unavailable::of(&status, stall.clone()), stall);

        status.quorum_lost = Some([peer].into());
        check(&status, Some("quorum_lost"), false);
        let permanent = Unavailable::QuorumLost([].into());
        assert_eq!(permanent.remedy(), "run `smalti group recover`");
    }
}
