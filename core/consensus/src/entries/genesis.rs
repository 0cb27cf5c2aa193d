//! The first entry of a generation.

use serde::{Deserialize, Serialize};
use smalti_base::id::GroupId;
use smalti_base::time::WallTime;

use super::rules::Rules;
use crate::ids::{Generation, Member};

/// The contents of the genesis entry, which is the first entry of a generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Genesis {
    /// The group.
    pub group: GroupId,
    /// Random bytes that make the generation id unique. Without them, a group that the same members
    /// create again would accept messages from its earlier generation.
    pub nonce: [u8; 32],
    /// The member that creates the group, and is its first voter and the leader of term 1.
    pub creator: Member,
    /// The generation that this one continues.
    pub parent: Option<Generation>,
    /// The epoch. It exceeds the epochs of the generations that an operator has replaced.
    pub epoch: u32,
    /// The creator's wall-clock time.
    pub created_at: WallTime,
    /// The initial rules.
    pub rules: Rules,
    /// The initial limits on the retained events.
    pub retention: crate::entries::Retention,
}
