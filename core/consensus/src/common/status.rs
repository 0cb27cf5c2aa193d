//! What can be seen of a machine from outside.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};

use super::config::LeadershipPreference;
use super::configuration::Configuration;
use super::conflict::{Conflict, Phase};
use super::name::LocalName;
use super::remains::Stalled;
use super::types::{Generation, Index, Member, Position, Term};

/// The names of a member, and how eagerly it leads.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The group.
    pub group: GroupId,
    /// The node.
    pub peer: PeerId,
    /// How eagerly it leads.
    pub preference: LeadershipPreference,
    /// The node's name. It lets an in-memory group recognize the node after a restart with a new
    /// key. Durable groups ignore it.
    pub name: Option<LocalName>,
}

/// Where a member stands, for its node, for inspection and for checks.
#[derive(Clone, Copy, Debug)]
pub struct Status<'a> {
    /// The member itself.
    pub me: Member,
    /// The generation that it belongs to.
    pub generation: Option<Generation>,
    /// What it does at present.
    pub role: Role,
    /// The latest term that it has seen.
    pub term: Term,
    /// The leader that it follows, or itself.
    pub leader: Option<Member>,
    /// Its current leadership preference.
    pub preference: LeadershipPreference,
    /// Where its log ends.
    pub last: Position,
    /// How far it knows the log to be committed.
    pub commit: Index,
    /// How far its state machine has come.
    pub applied: Index,
    /// How many commands of clients have been applied, by all members alike.
    pub commands: u64,
    /// It lacks entries that others have, and asks them.
    pub is_catching_up: bool,
    /// Whether the member has a leader and has applied all writes that were acknowledged before it
    /// found that leader. A member that can vote first becomes ready only once it votes or the
    /// group does not need its vote. Always `false` unless the readiness check is enabled.
    pub is_ready: bool,
    /// Whether the member is caught up, but not ready because the group may need its vote.
    pub awaits_vote: bool,
    /// The release of the rules by which it applies the next entry.
    pub release: u16,
    /// Whether its generation goes on, as far as that is applied.
    pub phase: Phase,
    /// The conflict between its generation and another one that waits for an operator.
    pub conflict: Option<Conflict>,
    /// Why the group has lost its quorum, where it does as far as the member knows.
    pub stalled: Option<&'a Stalled>,
    /// The peers that were missing at any time since the group lost its quorum, and still matter. The node stays connected with them, or tries to, though they
    /// may have left the group.
    pub sought: &'a BTreeSet<PeerId>,
    /// The leader has said that this node may be stopped now: the others go on without it.
    pub may_stop: bool,
    /// The lowest index of which it has the entry.
    pub first_retained: Index,
    /// The voters in force.
    pub configuration: &'a Configuration,
}

/// What a member does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Role {
    /// It belongs to no generation yet.
    Forming,
    /// It follows, or looks for a leader.
    Follower,
    /// It asks whether it would be elected.
    PreCandidate,
    /// It stands for election.
    Candidate,
    /// It leads.
    Leader,
    /// It has stopped.
    Stopped,
}
