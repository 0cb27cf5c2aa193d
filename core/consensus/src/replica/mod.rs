//! The replicated state, which applies each client command exactly once.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `apply` | The state machine and its snapshots. |
//! | `applier`, `jobs` | Applies committed entries, in a turn or in a job. |
//! | `sessions` | The session table, which deduplicates commands. |
//! | `calls` | This node's pending commands. |
//! | `conflict_state` | The generation's phase and conflict state. |
//! | `restoring` | The parts of a backup that is being restored. |
//!
//! This module applies the entries that [`raft`](super::raft) has committed, and does not depend on
//! [`group`](super::group).

mod applier;
mod apply;
mod calls;
mod conflict_state;
mod jobs;
mod restoring;
mod sessions;
mod snapshot;

pub(crate) use self::applier::{AppliedLog, Applier};
pub use self::apply::Applied;
#[cfg(test)]
pub(crate) use self::apply::testing;
pub(crate) use self::apply::{RecoveryStart, Replica};
pub(crate) use self::calls::SessionClient;
pub(crate) use self::conflict_state::ConflictState;
pub(crate) use self::jobs::{Capture, FinishedWork, StateOutcome, StateWork};
#[cfg(feature = "testing")]
pub(crate) use self::sessions::EncodedSession;
#[cfg(feature = "testing")]
pub(crate) use self::snapshot::SnapshotHeader;
pub(crate) use self::snapshot::{DownloadedSnapshot, Frozen};
