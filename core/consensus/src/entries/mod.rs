//! Log entries, and the values that they contain.
//!
//! The log of a generation starts with a [`Genesis`] entry. The [`Payload`] of a later [`Entry`] is
//! a [`Batch`] of commands, a [`Configuration`] of voters, or another decision of the group, such
//! as its [`Rules`] or the resolution of a [`Conflict`].

mod capabilities;
mod commands;
mod configuration;
mod conflict;
mod deletions;
mod entry;
mod genesis;
mod retention;
mod rules;

pub(crate) use self::capabilities::Capabilities;
pub(crate) use self::commands::{BATCH_COUNT_MAX, CommandKind};
pub use self::commands::{COMMAND_LEN_MAX, Commands, CommandsBuilder, CommandsIter};
pub(crate) use self::configuration::is_majority;
pub use self::configuration::{Configuration, VoterChange};
pub use self::conflict::{
    Ancestor, Conflict, GenerationPhase, LastWrite, SEALS, Seal, Seals, Summary, Winner,
};
pub(crate) use self::conflict::{ConflictDecision, LoserPolicy};
pub use self::deletions::Deletions;
pub(crate) use self::entry::SEQUENCE_MAX;
pub use self::entry::{Batch, Entry, EventLimits, Payload, SessionId, SessionOwner};
pub use self::genesis::Genesis;
pub use self::retention::Retention;
pub(crate) use self::rules::RETAINING_SEAL_RELEASE;
pub use self::rules::{
    Difference, INITIAL_RELEASE, RULES_RELEASE, ReleaseBlocker, Rules, SharedOptions,
};
