//! What nodes and the [decider](crate::creation) of a group say to each other.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smalti_base::id::Incarnation;
use smalti_base::time::Duration;

use super::config::StorageClass;
use super::types::{Charter, Generation, Member, Term};

/// Where a node stands in a group. Each replaces the one before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// The node's present incarnation in the group.
    pub incarnation: Incarnation,
    /// Earlier incarnations of the node that the decider still [listed](Created::voters) when it last answered. They are
    /// over: a node knows of them only if they came before the present one.
    pub over: BTreeSet<Incarnation>,
    /// Whether members of the group keep what they promise on a disk.
    pub storage: StorageClass,
    /// What it does there.
    pub standing: Standing,
}

/// What a node does in a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// It belongs to no generation yet, and would create this one.
    Candidate(Option<Box<Charter>>),
    /// It votes in a generation.
    Voter(Box<Report>),
    /// It has some of the log of a generation that few vote in, and does not vote itself.
    Learner(Generation),
    /// It has left for good, or ends without keeping anything. The present incarnation is over, too.
    Gone,
    /// It may only read, and has what it could give back to a [writer that begins anew](crate::Certificate).
    Keeper,
}

/// What a voter says of its generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The generation.
    pub generation: Generation,
    /// The generations that it was recovered from.
    pub continues: BTreeSet<Generation>,
    /// How it began, while the voter's log still says so.
    pub charter: Option<Box<Charter>>,
    /// The term that the voter is in.
    pub term: Term,
    /// Whether it leads in that term.
    pub is_leader: bool,
    /// The voters as far as its log goes, and those that a leader is about to add.
    pub voters: BTreeSet<Member>,
}

/// What a decider says of a group, whenever that has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// How many statements of the node it had heard by then.
    pub heard: u64,
    /// What it has decided.
    pub verdict: Verdict,
}

/// What a decider has decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The group exists, as far as it knows. A voter is told of its own generation.
    Created(Created),
    /// It does not exist: a creation would be taken.
    Nothing,
    /// The decider has started without its memory, and listens for living members for so long before it takes a creation.
    Listening(Duration),
    /// The group is durable, and the decider has no disk to keep its creation on.
    NotDurable,
    /// It has no voter any more: a creation would be taken. But members that may only read say that they have kept its state.
    Kept,
}

/// A generation that was created.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Created {
    /// The generation.
    pub generation: Generation,
    /// How it began. `None` where the decider has heard of it later, by a voter that no longer knew.
    pub charter: Option<Box<Charter>>,
    /// Its voters, but for those that are gone.
    pub voters: BTreeSet<Member>,
    /// The generations that it was recovered from.
    pub continues: BTreeSet<Generation>,
    /// Another generation may live that this one was not recovered from.
    pub has_rival: bool,
}
