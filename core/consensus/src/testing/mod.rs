//! What all tests of consensus work with: two state machines, what is on a disk, and a ledger of what members have
//! agreed on.
//!
//! The scripts of this package, the simulated campaign and the fuzzers each run members in a world of their own. They
//! tell one [`Ledger`] what happens there, and the ledger holds the rules of safety, each once. A broken rule is a panic
//! that says which.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `list` | a state machine that remembers its commands |
//! | `registers` | a state machine of a few numbers, of which histories can be judged |
//! | `record` | what a state machine has applied, as a ledger reads it |
//! | `image` | what is on a disk |
//! | `ledger` | all generations of a run, and what holds between them |
//! | `agreed` | what the members of one generation have agreed on |
//! | `merging` | generations that end for others |
//! | `seen` | what a member was after its last step |
//! | `promises` | what a member may say, given what is on its disk |
//! | `calls` | what applications are told |
//!
//! Only the feature `testing` has this module; no program asks for it.

mod agreed;
mod calls;
mod image;
mod ledger;
mod list;
mod merging;
mod promises;
mod record;
mod registers;
mod seen;
#[cfg(test)]
mod tests;

// All that the kit takes of consensus.
pub use agreed::Agreed;
pub use calls::Floor;
pub use image::Image;
pub use ledger::{Expected, Ledger};
pub use list::{FrozenList, List};
pub use merging::Merging;
pub use record::{Effect, Recorded};
pub use registers::{Command, CommandId, FrozenRegisters, Operation, Registers, Rules, value_of};
pub use seen::{Seen, is_in_order};

use crate::group::GroupMachine;
use crate::raft::StoreImage;
use crate::{
    AppendOutcome, ApplyContext, Config, Configuration, CreationRule, Discarded, Entry, Envelope,
    FrozenState, Generation, HardState, Index, Manifest, Member, Message, Outcome, Payload, Phase,
    Position, Recovered, Recovery, Relay, RestoreError, Role, Seal, StateMachine, Status, Term,
    Version, Vote, Weight, Write,
};

/// The default configuration, for members that are driven without a [decider](crate::creation): whoever is there
/// creates the group.
#[must_use]
pub fn without_decider() -> Config {
    Config {
        creation: CreationRule::MayLoseWrites,
        ..Config::default()
    }
}
