//! The externally visible status of a member.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};

use super::config::LeadershipPreference;
use super::configuration::Configuration;
use super::conflict::{Conflict, GenerationPhase};
use super::name::LocalName;
use super::surviving_state::QuorumLoss;
use super::types::{Generation, Index, Member, Position, Term};

/// The identity and leadership preference of a member.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The group.
    pub group: GroupId,
    /// The node.
    pub peer: PeerId,
    /// The initial leadership preference.
    pub preference: LeadershipPreference,
    /// The node's name. It lets an in-memory group recognize the node after a restart with a new
    /// key. Durable groups ignore it.
    pub name: Option<LocalName>,
}

/// The status of a member, for its driver, for inspection and for invariant checks.
#[derive(Clone, Copy, Debug)]
pub struct Status<'a> {
    /// The local member.
    pub me: Member,
    /// The member's generation.
    pub generation: Option<Generation>,
    /// The member's current role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The current leader, which may be this member.
    pub leader: Option<Member>,
    /// The current leadership preference.
    pub preference: LeadershipPreference,
    /// The position of the last log entry.
    pub last: Position,
    /// The commit index.
    pub commit: Index,
    /// The index of the last applied entry.
    pub applied: Index,
    /// The number of applied client commands, which is equal on all members at the same index.
    pub commands: u64,
    /// Whether the member is fetching missing entries from other members.
    pub is_catching_up: bool,
    /// Whether the member has a leader and has applied all writes that were acknowledged before it
    /// found that leader. The first time, there is one more condition: a member that is eligible to
    /// vote must have become a voter, unless the group does not need its vote. Always `false` if
    /// the readiness check is disabled.
    pub is_ready: bool,
    /// Whether the member is caught up, but not ready because the group may need its vote.
    pub awaits_vote: bool,
    /// The release of the rules under which the next entry is applied.
    pub release: u16,
    /// The generation's phase, according to the applied log.
    pub phase: GenerationPhase,
    /// The conflict between the member's generation and another one, if an operator must resolve
    /// it.
    pub conflict: Option<Conflict>,
    /// The reason for the loss of quorum, if the member has detected one.
    pub quorum_loss: Option<&'a QuorumLoss>,
    /// The peers that have been missing at any time since the loss of quorum, and that the
    /// surviving members still name as members. The node tries to stay connected to these peers,
    /// although they may have left the group.
    pub missing_peers: &'a BTreeSet<PeerId>,
    /// Whether the leader has confirmed that the group stays available if this node stops now.
    pub may_stop: bool,
    /// The first log index that has not been compacted.
    pub first_retained: Index,
    /// The current configuration.
    pub configuration: &'a Configuration,
}

/// The Raft role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Role {
    /// The member has not joined or created a generation yet.
    Forming,
    /// The member follows a leader or waits for one. Learners and observers also have this role.
    Follower,
    /// The member is running a pre-vote, to check whether it could win an election.
    PreCandidate,
    /// The member has started an election and is requesting votes.
    Candidate,
    /// The member is the leader.
    Leader,
    /// The group has stopped on this node.
    Stopped,
}
