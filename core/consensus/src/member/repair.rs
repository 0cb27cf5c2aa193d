//! Repairs damaged data, and detects a history that contradicts the member's own.
//!
//! A running member has its log and its state in memory, and writes them again. It fetches damaged
//! events from other members. A member that finds damage when it starts is *suspended*: it
//! continues as a learner in a new incarnation, and catches up like a new member.

use std::collections::BTreeSet;

use smalti_base::mutant;
use smalti_base::time::Instant;

use crate::context::{Context, JobPurpose};
use crate::driver::{Job, StopReason, WriteId};
use crate::ids::Member;
use crate::messages::Append;
use crate::raft::{Log, Raft};
use crate::replica::Replica;

/// The repair of the log and the verification that are in progress.
#[derive(Default)]
pub(super) struct Repairs {
    /// The write that has last replaced the log.
    log_write: WriteId,
    /// The members that were leaving when the running verification began.
    leavers: BTreeSet<Member>,
}

impl Repairs {
    /// Replaces the stored log with the one in memory.
    pub(super) fn rewrite_log(&mut self, ctx: &mut Context, log: &Log) {
        let entries = log.slice(log.first_retained(), usize::MAX, usize::MAX);
        ctx.disk.rewrite(entries);
        self.log_write = ctx.disk.latest();
    }

    pub(super) fn is_rewriting_log(&self, ctx: &Context) -> bool {
        !ctx.disk.is_durable(self.log_write)
    }

    /// Starts the verification for which leaving members wait.
    pub(super) fn start_verification(&mut self, ctx: &mut Context, raft: &Raft) {
        if let Some(leavers) = raft.unverified_leavers()
            && !ctx.jobs.is_running(JobPurpose::Verify)
        {
            self.leavers.clone_from(leavers);
            ctx.start_job(JobPurpose::Verify, Job::Verify);
        }
    }

    pub(super) fn verified(&mut self, now: Instant, raft: &mut Raft) {
        raft.record_verified(now, std::mem::take(&mut self.leavers));
    }
}

/// Returns whether the group no longer depends on the data that a suspended member has lost. The
/// acknowledgements of its earlier incarnation count until that one's removal is committed.
pub(super) fn is_replaced(ctx: &Context, raft: &Raft) -> bool {
    let is_earlier = |voter: &Member| voter.peer == ctx.me().peer && *voter != ctx.me();
    raft.is_stable() && !raft.configuration().voters.iter().any(is_earlier)
}

/// Returns whether `append` contradicts the committed log.
///
/// # Errors
///
/// Stops the member once it has backed up its state, because a snapshot would otherwise replace the
/// writes that the others have lost.
pub(super) fn check_history(
    ctx: &mut Context,
    raft: &Raft,
    replica: &mut Replica,
    append: &Append,
) -> Result<bool, StopReason> {
    let index = raft.contradiction(append);
    let Some(index) = index.filter(|_| !mutant!(ctx.config, ContradictionIgnored)) else {
        return Ok(false);
    };
    // The files of a passive member remain, and it writes the backup once it has the state machine.
    if !ctx.is_passive {
        // The leader repeats its append until the backup can include all committed entries.
        if replica.is_lent() || replica.applied().index != raft.commit() {
            return Ok(true);
        }
        // The files remain even if the state cannot be encoded.
        replica.back_up();
        ctx.write_backups(replica.take_replaced());
    }
    Err(StopReason::HistoryConflict(index))
}
