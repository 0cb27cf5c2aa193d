//! The rules by which a member confirms, recovers, merges and leaves its generation.
//!
//! A new generation starts when a group is created or recovers from quorum loss. Members also
//! switch generations when two generations of one group meet. Each generation has its own log and
//! voters. A node enters each generation as a new member, which has cast no vote and acknowledged
//! no entry.
//!
//! | Subject | Module |
//! | --- | --- |
//! | Confirming a new generation | `confirmation` |
//! | Merging two generations, and conflicts that need an operator | `merging` |
//! | The seals under which a member may leave | `seals` |
//! | Recovering from quorum loss | `recovery`, `recovery_probe` |
//! | Yielding to a group that was created again | `stale_copy` |
//! | Recognizing a restarted node by its name | `successors` |
//! | Downloading the snapshot of another generation | `switching` |
//!
//! These modules make the decisions. `member::replacement` then replaces the member's state.

mod confirmation;
mod merging;
mod recovery;
mod recovery_probe;
mod seals;
mod stale_copy;
mod successors;
mod switching;

use smalti_base::time::Instant;

pub(crate) use self::confirmation::GenerationConfirmation;
pub(crate) use self::merging::{MergeState, ReleaseNeeded, admits_members};
pub(crate) use self::recovery::{EmptyLog, RecoveryDecision, RecoveryState};
pub(crate) use self::seals::on_seal_reported;
pub(crate) use self::stale_copy::{StaleCopy, summary_for};
pub(crate) use self::successors::reported_voters;
pub(crate) use self::switching::{DownloadedSwitch, GenerationSwitch, SwitchReason};
use crate::ids::Generation;
use crate::node::LocalNode;
use crate::raft::Raft;
use crate::replica::AppliedLog;

/// The components of a member on which the rules of this module act.
pub(crate) struct GenerationScope<'a> {
    pub(crate) now: Instant,
    pub(crate) generation: Generation,
    pub(crate) node: &'a mut LocalNode,
    pub(crate) raft: &'a mut Raft,
    pub(crate) applied: AppliedLog<'a>,
}
