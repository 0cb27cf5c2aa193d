//! The interface between a group's state machine and group creation.

use serde::{Deserialize, Serialize};
use smalti_base::time::WallTime;
use smalti_base::wire::bounded_list;

use crate::ids::Generation;

/// The maximum number of generations that a registration replaces. It exceeds the number of
/// ancestors and seals that a member retains.
const REPLACED_MAX: usize = 32;

/// A node's status in a group, which the node reports to its bootstrap peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Claim {
    /// The node neither holds the group's log nor can create the group.
    #[default]
    None,
    /// The node belongs to no generation and can create one.
    Candidate,
    /// The node holds the log of a generation.
    Member(Registration),
}

/// The statement that a generation exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The generation.
    pub generation: Generation,
    /// The generation's epoch, which operator commands increment.
    pub epoch: u32,
    /// The generations that this one replaces. These are the generations from which it was
    /// recovered, and the generations that the node has left in order to join it.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, REPLACED_MAX>")]
    pub replaces: Vec<Generation>,
    /// Set if the generation rejects commands until it is
    /// [confirmed](crate::driver::Input::Confirm).
    pub unconfirmed: Option<Unconfirmed>,
}

/// The origin of a generation that waits for confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unconfirmed {
    /// The generation was created empty.
    Created,
    /// The generation was recovered automatically.
    Recovered,
}

/// The parameters of a new generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Creation {
    /// The epoch, which exceeds that of every deleted generation.
    pub epoch: u32,
    /// The creator's wall-clock time.
    pub time: WallTime,
    /// Whether the creator restores a backup first. The generation then accepts commands before it
    /// is confirmed, but no member becomes ready.
    pub is_restore: bool,
}
