//! The surviving state of a generation that has lost its quorum.

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire::bounded_list;

use crate::entries::{Seal, VoterChange};
use crate::ids::{Generation, Member, Position};

/// The reason why a member's group has lost its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumLoss {
    /// The member's generation.
    pub generation: Generation,
    /// The unresponsive members that could still continue the generation, because there is no proof
    /// that their incarnations have ended, and the suspended members. The list is empty if no such
    /// member is known, in particular if a durable group has proved that the loss is permanent.
    pub missing: Vec<Member>,
}

/// The maximum number of incarnations in one probe response. A group with more can only be
/// recovered by an operator.
pub(crate) const NAMED_MAX: usize = 512;

/// The maximum length of a list of a group's members, which is the capacity of the catalog. A probe
/// response with more than 512 members is ignored, but is not a protocol violation.
pub const MEMBERS_MAX: usize = 65_536;

/// A peer's knowledge of a generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SurvivingState {
    /// Whether the peer leads or has a live leader.
    pub has_leader: bool,
    /// Whether the peer belongs to a generation that was recovered from this one.
    pub has_switched: bool,
    /// Whether the peer is [suspended](crate::storage::HardState::is_suspended).
    pub is_suspended: bool,
    /// The seal, if the peer knows that the generation was discarded in favor of another one.
    pub sealed: Option<Seal>,
    /// The peer's log, if it is a member of the generation.
    pub log: Option<SurvivingLog>,
    /// The members with which the peer has a bond.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
    pub bonded: Vec<Member>,
    /// The members that have sent a [leave message](crate::messages::Message::Leave).
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
    pub departed: Vec<Member>,
    /// The voters whose store the peer knows to be rolled back. The peer neither votes for them nor
    /// counts their votes.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
    pub rolled_back: Vec<Member>,
    /// The members that the peer has met, each with the process that has replaced it under the same
    /// name.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
    pub successors: Vec<(PeerId, PeerId)>,
}

/// A summary of a surviving member's log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SurvivingLog {
    /// The position of the last entry.
    pub last: Position,
    /// The last entry that the member knows to be committed.
    pub commit: Position,
    /// Whether the requested entry is in the member's log or in its committed prefix.
    pub has_floor: bool,
    /// The voters of the last configuration in the log.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
    pub voters: Vec<Member>,
    /// The change in progress, if that configuration is joint.
    pub change: VoterChange,
    /// The voters of the last known committed configuration and of all later configurations, and
    /// the leader or candidate of a term that the log has not reached.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MEMBERS_MAX>")]
    pub named: Vec<Member>,
    /// Whether the member leads only as a last resort, is passive, or is about to leave.
    pub is_observer: bool,
}

impl SurvivingState {
    /// Returns whether the lists are within the size limit. Every response from another member must
    /// pass this check.
    pub(crate) fn is_valid(&self) -> bool {
        let log = self.log.as_ref();
        let named = log.map_or(0, |log| {
            let voters = log.voters.len().max(log.change.largest_set());
            log.named.len().max(voters)
        });
        let listed = [&self.bonded, &self.rolled_back, &self.departed];
        let listed = listed.map(Vec::len).into_iter().max().unwrap_or(0);
        listed.max(self.successors.len()) <= NAMED_MAX && named <= NAMED_MAX
    }
}
