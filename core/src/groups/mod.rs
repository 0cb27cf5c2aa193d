//! Groups of nodes that agree on one history of commands.

// Groups on a node: members that agree on one history of commands.
//
// | file | what it does |
// | --- | --- |
// | `registry` | the node's groups, what the catalog says of them, how they end |
// | `builder`, `join` | what is said of a group before it is joined, and how it is |
// | `handle` | what applications do with one |
// | `pending`, `query` | commands and queries, from the handle to their answers |
// | `creation`, `waiting` | who creates a group, and what a node waits for that looks for one |
// | `view`, `event` | where the node stands in one and conditions on that; what happens to it |
// | `generation_changes` | from one generation of a group to another, for whoever looks for it |
// | `machine` | what applications replicate |
// | `bytewise`, `erased` | how consensus runs that, whatever its type is |
// | `membership` | what all handles of one group share with its worker |
// | `worker`, `inbox`, `calls` | the task that runs one group's consensus |
// | `transfers` | the callers that wait for a leadership transfer |
// | `log` | the log lines for operators |
// | `error` | what can go wrong with a group, a command or a query |
// | `backup` | the state of a group outside the group, and how it comes back |
// | `authorization` | the credentials that admin commands require |
// | `skipped` | the entries that an operator has this node pass over |
// | `level` | whether the node has what its leader had when it was first heard |
// | `switchboard`, `links`, `peers` | bonds with the members of all groups |
//
// A program compiles `machine`, `bytewise` and `pending` anew for each of its state machines, and
// a few lines of `builder`, `handle`, `query` and `erased`. All else, consensus included, is
// compiled once, in this crate.

mod announcement;
mod authorization;
mod backup;
mod builder;
mod bytewise;
mod calls;
mod commands;
mod creation;
mod erased;
mod error;
mod event;
mod generation_changes;
mod handle;
mod health;
mod inbox;
mod join;
mod links;
mod log;
mod machine;
mod membership;
pub(crate) mod metrics;
mod operation;
mod peers;
mod pending;
mod query;
mod registry;
mod skipped;
mod switchboard;
#[cfg(test)]
mod tests;
mod transfers;
mod view;
mod waiting;
mod worker;

pub use authorization::GroupCredentials;
pub(crate) use authorization::Keyring;
pub use backup::{Backup, BackupError, InvalidBackup};
pub(crate) use builder::COMMAND_TIMEOUT;
pub use builder::GroupBuilder;
pub(crate) use creation::{Registrations, Setup as CreationSetup, read_registrations};
pub use error::{CommandError, DeleteError, JoinError, LeaveError, QueryError, Stopped};
pub use event::{Discarded, GroupEvent, Recovery};
pub use generation_changes::GenerationChange;
pub use handle::Group;
pub use health::Unavailable;
pub use join::Storage;
pub(crate) use links::Groups as BondLinks;
pub use machine::{NoOp, Serialized, Snapshot, StateMachine};
pub use operation::{Operation, OperationRefused};
pub use pending::{Executed, Pending, PendingMany};
pub use query::{Consistency, Queried};
pub use registry::Groups;
pub(crate) use registry::{Foundation, start};
pub(crate) use skipped::SkippedEntries;
pub use smalti_consensus::bonds::{
    BondInfo, BondRefusal, BondState, Config as BondsConfig, ConfigError as BondsConfigError,
};
pub use smalti_consensus::creation::Waiting;
pub use smalti_consensus::keys::{GroupKey, WriteKey, WriteKeyMismatch, WriteVerifier};
pub use smalti_consensus::{
    ApplyContext, Config as ConsensusConfig, ConfigError, Conflict, Difference, Generation, Index,
    LeadershipPreference, ParsePositionError, Position as Cursor, RestoreError, Role, StorageClass,
    StorageError, Term, TransferError, Version,
};
pub use view::{Bond, Bonds, Committed, Condition, GroupStatus, IndexRange, LeaderCondition, When};

pub use crate::admin::inspection::GroupReport;
pub use crate::admin::operations::{OperationError, VerifiedMember};
pub use crate::streams::Events;
