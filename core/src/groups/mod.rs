//! Raft groups, which replicate a state machine and elect a leader.
//!
//! Nodes that join with the same [`GroupKey`] find each other and form a group. The group orders
//! commands in a replicated log, and every member applies them to its own replica of a
//! [`StateMachine`]. Without a state machine, a group provides only membership and leader election.
//!
//! Start with [`Groups::with_key`], and use the resulting [`Group`] to [execute](Group::execute)
//! commands and run [queries](Group::query).
//!
//! # Examples
//! ```no_run
//! # async fn example<Counter>(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>>
//! # where
//! #     Counter: Default,
//! #     Counter: smalti::groups::StateMachine<Command = u64, Query = (), QueryResult = u64>,
//! # {
//! use smalti::groups::{Consistency, GroupKey};
//!
//! // `Counter` implements `StateMachine`.
//! let counter = network
//!     .groups()
//!     .with_key(GroupKey::named("counter"))
//!     .with_state_machine(Counter::default())
//!     .join()
//!     .await?;
//! counter.execute(5).await?;
//! let total = counter.query((), Consistency::Strong).await?;
//! println!("{}", total.result);
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - Within a [generation](Generation), commands and [strong](Consistency::Strong) queries are
//!   linearizable. [Weak](Consistency::Weak) queries may return stale data.
//! - A command is applied at most once, and exactly once if it succeeds.
//! - A group is available while a majority of its voters can reach each other.
//! - With [`Storage::Durable`], acknowledged commands survive a restart of all nodes.
//! - A recovery or a split brain can [change the generation](GenerationChange), which may lose
//!   acknowledged commands.

// | Module | Contents |
// | --- | --- |
// | `registry` | the node's groups, their catalog state and their shutdown |
// | `builder`, `join` | the options of a group, and the steps of joining it |
// | `handle` | the public handle |
// | `pending`, `query` | commands and queries, from submission to result |
// | `creation`, `waiting` | group creation, and the reasons why a node waits for a group |
// | `view`, `event` | status, conditions and events |
// | `generation_changes` | the history of generation changes |
// | `machine` | the traits that applications implement |
// | `adapter`, `codec` | the encoding and the versions of commands, replies and snapshots |
// | `harness` | the test harness for the state machines of applications |
// | `guarded`, `frozen` | the wrappers that catch panics and check snapshots |
// | `membership` | the state that the handles of a group share with its worker |
// | `worker`, `inbox`, `calls` | the task that runs one group's consensus |
// | `outputs` | the storage and transfer of emitted events |
// | `transfers` | the callers that wait for a leadership transfer |
// | `log` | the log lines for operators |
// | `error` | error types |
// | `backup` | taking and restoring backups |
// | `authorization` | the credentials that admin commands require |
// | `skipped` | the log entries that an operator has told this node to skip |
// | `multiplexer`, `links`, `peers` | bonds with the members of all groups |
//
// An application compiles `machine`, `adapter`, `pending` and a few lines of `builder`, `handle`,
// `query` and `guarded` once per state machine type. Everything else, including consensus, is
// compiled once in this crate.

mod adapter;
mod admin_handle;
mod announcement;
mod authorization;
mod backlog;
mod backup;
mod builder;
mod calls;
mod codec;
mod creation;
mod error;
mod event;
mod frozen;
mod generation_changes;
mod guarded;
mod handle;
mod harness;
mod health;
mod inbox;
mod join;
mod links;
mod log;
mod machine;
mod membership;
pub(crate) mod metrics;
mod multiplexer;
mod operation;
pub(crate) mod outputs;
mod peers;
mod pending;
mod placement;
mod query;
mod registry;
mod skipped;
#[cfg(test)]
mod tests;
mod transfers;
mod view;
mod waiting;
mod worker;

pub use admin_handle::GroupAdmin;
pub use authorization::GroupCredentials;
pub(crate) use authorization::Keyring;
pub use backup::{Backup, BackupError, InvalidBackup};
pub(crate) use builder::COMMAND_TIMEOUT;
pub use builder::GroupBuilder;
pub(crate) use codec::{CommandCodec, push_output, push_refusal};
pub(crate) use creation::{Registrations, Setup as CreationSetup, read_registrations};
pub use error::{CommandError, DeleteError, JoinError, LeaveError, QueryError, Stopped};
pub use event::{Discarded, GroupEvent, Recovery};
pub use generation_changes::GenerationChange;
pub use handle::Group;
pub use harness::StateMachineHarness;
pub use health::Unavailable;
pub use join::Storage;
pub(crate) use links::BondProtocol as BondLinks;
pub use machine::{NoOp, Serialized, Snapshot, StateMachine};
pub use operation::{Operation, OperationRefused};
pub use outputs::Retention;
pub use pending::{Executed, Pending, PendingMany};
pub use query::{Consistency, Queried};
pub use registry::Groups;
pub(crate) use registry::{GroupsSetup, start};
pub(crate) use skipped::SkippedEntries;
pub use smalti_consensus::bonds::{
    BondInfo, BondRefusal, BondState, BondsConfigError, Config as BondsConfig,
};
pub use smalti_consensus::creation::Waiting;
pub use smalti_consensus::keys::{GroupKey, WriteKey, WriteKeyMismatch, WriteVerifier};
pub use smalti_consensus::{
    ApplyContext, ChunkReader, Config as ConsensusConfig, ConfigError, Conflict, Difference,
    Effects, EmitError, Generation, Index, LeadershipPreference, ParsePositionError,
    Position as Cursor, RestoreError, Role, StorageClass, StorageError, Term, TooManyTimers,
    TransferError, Version,
};
pub use view::{Bond, Bonds, Committed, GroupConditions, GroupStatus, IndexRange};

pub use crate::admin::inspection::GroupReport;
pub use crate::admin::protocol::{OperationError, VerifiedMember};
pub use crate::streams::Events;
pub use crate::task::condition::Condition;
