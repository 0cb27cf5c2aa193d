//! What members of groups hold, for simulators that compare it.

use std::cell::Cell;

use smalti_base::id::{Digest, GroupId};
use smalti_consensus::Version;

/// The state that a member of a group has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The group.
    pub group: GroupId,
    /// The last entry that was applied.
    pub version: Version,
    /// The type of the member's commands: applications of two versions may write the same state differently.
    pub commands: Digest,
    /// The state.
    pub state: Digest,
}

/// Is told what members hold.
pub type Witness = fn(Held);

thread_local! {
    static WITNESS: Cell<Option<Witness>> = const { Cell::new(None) };
}

/// Has `witness` be told what the members on this thread hold, now and then; `None` for nobody. Gives who was told before. For simulators.
pub fn witnessed_by(witness: Option<Witness>) -> Option<Witness> {
    WITNESS.replace(witness)
}

/// The witness that is told, if there is one.
pub(crate) fn witness() -> Option<Witness> {
    WITNESS.get()
}
