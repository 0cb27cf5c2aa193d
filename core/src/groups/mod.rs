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
//! - A group is available while a majority of its voters can reach each other. A member without a
//!   connection to the leader serves no commands or strong queries.
//! - With [`Storage::Durable`], which is the default on a node with a data directory, acknowledged
//!   commands survive a restart of all nodes.
//! - A recovery or a split brain can [change the generation](GenerationChange), which may lose
//!   acknowledged commands.

// A module imports only from the modules that follow it in this table.
//
// | Module | Contents |
// | --- | --- |
// | `clients` | clients without a replica, and consumers of events |
// | `gateway` | a member's side of those clients |
// | `handles` | `Groups`, the builder, and the handles of a group |
// | `operations` | admin commands, backups, restores, and leaving a group |
// | `node` | the table of members, joining, stored groups, readiness and disk checks |
// | `worker` | the task that executes the outputs and jobs of one group's state machine |
// | `member` | the record of one member, its feature, and the requests to its worker |
// | `supervisor` | the decisions to start, share and stop the member of each group |
// | `status` | the status and the events that the worker publishes |
// | `state` | the traits that applications implement, and their adapter |
// | `admin` | the messages of admin commands, their credentials, and the format of backups |
// | `bonds` | bonds with the members of all groups |
// | `creation` | group creation |
// | `error` | error types |
//
// An application compiles `machine`, `adapter`, `pending` and a few lines of `builder`, `group`,
// `query` and `guarded` once per state machine type. Everything else, including consensus, is
// compiled once in this crate.

pub(crate) mod admin;
mod bonds;
pub(crate) mod clients;
mod creation;
mod error;
mod gateway;
mod handles;
mod member;
mod node;
mod operations;
mod state;
mod status;
mod supervisor;
#[cfg(test)]
mod tests;
mod worker;

pub use admin::authorization::GroupCredentials;
pub(crate) use admin::authorization::Keyring;
pub(crate) use admin::backup::{Backup, BackupError, BackupInfo};
pub(crate) use admin::operation::{ConsumerGroupChange, Operation, OperationRefused};
pub(crate) use admin::skipped::SkippedEntries;
pub(crate) use bonds::links::BondProtocol as BondLinks;
pub use clients::{Gateway, GroupClient};
pub(crate) use clients::{GroupAccess, MemberVerifier, WatchSlot, decode_parts};
pub(crate) use creation::{Registrations, Setup as CreationSetup, read_registrations};
pub(crate) use error::empty_key;
pub use error::{CommandError, QueryError, Stopped};
pub(crate) use gateway::server::serve as serve_clients;
pub use handles::admin::GroupAdmin;
pub use handles::builder::GroupBuilder;
pub use handles::conditions::{Committed, GroupConditions};
pub(crate) use handles::group::ClosingGuard;
pub use handles::group::Group;
pub use handles::registry::Groups;
pub(crate) use handles::registry::{GroupsSetup, start};
pub(crate) use member::commands::{COMMAND_TIMEOUT, CommandSender};
pub(crate) use member::feature::{Feature, FeatureReport};
pub(crate) use member::local::LocalMember;
pub use member::pending::{Executed, Pending, PendingMany};
pub use member::query::{Consistency, Queried};
pub(crate) use member::service::{
    ClientService, ClientWatches, ReadContext, ServiceError, ServiceResult, WatchEvent,
};
pub(crate) use member::storage::GroupStorage;
pub(crate) use node::client_links::ClientProtocol;
pub(crate) use node::credentials;
pub(crate) use node::options::LocalReplica;
pub(crate) use node::readiness::{ReadinessBlock, StartupDelay};
pub(crate) use node::table::ListedMember;
pub(crate) use operations::backups::{backup, restore};
pub(crate) use operations::operate::{force_creation, operate};
pub use smalti_consensus::application::{ApplyContext, Effects};
pub use smalti_consensus::bonds::{BondInfo, BondRefusal, BondState, Config as BondsConfig};
pub(crate) use smalti_consensus::clients::{ReadAnswer, ReadMode};
pub use smalti_consensus::config::{Config as ConsensusConfig, LeadershipPreference, Storage};
pub use smalti_consensus::creation::Waiting;
pub use smalti_consensus::driver::{MemberFlags, Role};
pub use smalti_consensus::entries::{Conflict, Difference};
pub use smalti_consensus::ids::{Generation, Index, Position as Cursor, Term, Version};
pub use smalti_consensus::keys::{GroupKey, WriteKey, WriteVerifier};
pub use smalti_consensus::storage::{ChunkReader, RestoreError};
pub(crate) use state::codec::{CommandCodec, CommandRefusal, push_output, push_refusal};
pub use state::harness::StateMachineHarness;
pub use state::machine::{NoOp, Serialized, Snapshot, StateMachine};
pub use status::event::GroupEvent;
pub use status::generation_changes::{GenerationChange, GenerationChangeCause};
pub(crate) use status::health::LEADER_TIMEOUT;
pub use status::health::Unavailable;
pub use status::{Bond, Bonds, GroupStatus, IndexRange};
pub(crate) use status::{commands, metrics};
pub(crate) use supervisor::ContentType;
#[cfg(feature = "testing")]
pub(crate) use {
    admin::backup::BackupRecord, member::machine_query::MachineQuery,
    node::stored::GroupDescriptor, state::adapter::Versions,
};

pub use crate::admin::inspection::ListedGroup;
pub use crate::streams::Events;
pub use crate::task::condition::Condition;
pub use smalti_consensus::entries::Retention;

/// The maximum length of a reported name, in bytes. Longer names are truncated, except for those of
/// consumer groups, which have their own limit.
pub(crate) const NAME_LEN_MAX: usize = 100;
