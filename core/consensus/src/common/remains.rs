//! The remains of a generation that has lost its quorum.

use serde::{Deserialize, Serialize};

use super::configuration::VoterChange;
use super::conflict::Seal;
use super::types::{Generation, Member, Position};

/// Why a member's group has lost its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stalled {
    /// Its generation.
    pub generation: Generation,
    /// The incarnations that may still go on with it: they neither answer nor are proved to be over. Empty where nobody
    /// that is left has a log to know that by.
    pub missing: Vec<Member>,
}

/// Incarnations named in one answer, at most. A group that names more is not recovered without an operator.
pub(crate) const NAMED_MAX: usize = 512;

/// What a peer knows of a generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Remains {
    /// It hears a leader, or leads.
    pub goes_on: bool,
    /// It belongs to a generation that was recovered from this one.
    pub has_gone_over: bool,
    /// It knows that the generation was discarded for another.
    pub sealed: Option<Seal>,
    /// What it has, where it is a member.
    pub part: Option<Part>,
    /// The members that it has a bond with.
    pub knows: Vec<Member>,
    /// Members that have said [farewell](crate::Message::Farewell).
    pub departed: Vec<Member>,
    /// Voters whose store it knows to have been rolled back: it does not vote for them, nor counts their votes.
    pub rolled_back: Vec<Member>,
}

/// What a member has of its generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Part {
    /// Where its log ends.
    pub last: Position,
    /// The last entry that it knows to be committed.
    pub commit: Position,
    /// Its log has the entry that was asked for, or it is known to be committed there.
    pub has_floor: bool,
    /// The voters, by the last configuration in its log.
    pub voters: Vec<Member>,
    /// The change in progress, if that configuration is joint.
    pub change: VoterChange,
    /// All that vote by the configuration that it knows to be committed, or by one after it.
    pub named: Vec<Member>,
    /// It leads only where nobody else can, or is about to leave.
    pub is_observer: bool,
}

impl Remains {
    /// Whether it is of a size that can be handled; asked of all that comes from elsewhere.
    pub(crate) fn is_sound(&self) -> bool {
        let part = self.part.as_ref();
        let named = part.map_or(0, |part| {
            let voters = part.voters.len().max(part.change.largest_set());
            part.named.len().max(voters)
        });
        let listed = [&self.knows, &self.rolled_back, &self.departed];
        let listed = listed.map(Vec::len).into_iter().max().unwrap_or(0);
        listed <= NAMED_MAX && named <= NAMED_MAX
    }
}
