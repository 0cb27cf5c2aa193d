//! The identifiers and counters that all other modules use.
//!
//! A [`Position`] identifies an entry within a [`Generation`] of a group, and a [`Version`]
//! identifies a state across generations. A [`Member`] identifies a replica, and a [`Run`] one
//! start of that replica. A [`NodeName`] identifies a node even if its key changes.

mod name;
mod types;

pub(crate) use self::name::SharedNames;
pub use self::name::{LocalName, NodeName, ReportedName, ReportedVoter, Zone};
pub use self::types::{
    Generation, Index, LogTime, Member, Position, Run, Runs, Sequence, Term, Version,
};
pub(crate) use self::types::{Origin, TERM_MAX};
