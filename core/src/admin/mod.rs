//! Inspections, admin commands, backups and restores.
//!
//! [`Network::admin`](crate::Network::admin) returns an [`Admin`] handle, with which an application
//! performs the tasks of `smalti inspect` and `smalti group`. To monitor or leave a group of which
//! the application has a handle, use [`GroupAdmin`](crate::groups::GroupAdmin).
//!
//! # Examples
//! ```no_run
//! # async fn example(
//! #     network: smalti::Network,
//! #     group: smalti::Group,
//! # ) -> Result<(), Box<dyn std::error::Error>> {
//! let mut file = tokio::fs::File::create_new("prices.backup").await?;
//! network.admin().backup(group.id(), &mut file).await?;
//! file.sync_all().await?;
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - A node accepts an admin command only from a [named
//!   operator](crate::NetworkBuilder::with_operators) or, if it names none, from a peer with the
//!   credentials of a writer.
//! - A backup includes every write that was acknowledged before it was requested.
//! - Every member of the network may inspect a node, and the reports are not authenticated.

mod client;
mod handle;
pub(crate) mod inspection;
pub(crate) mod protocol;
mod server;

pub use handle::Admin;
pub use inspection::{FunctionReport, GroupReport, HistoryReport, Inspection, StreamReport};
pub use protocol::VerifiedMember;
pub(crate) use server::start;

pub use crate::groups::admin::backup::{Backup, BackupInfo};
pub use crate::groups::admin::operation::{ConsumerGroupChange, Operation};
pub use crate::groups::metrics::StateMachineReport;
