//! Blocks the commands of a new generation until the bootstrap quorum has confirmed it.
//!
//! The bootstrap quorum decides which node creates a group. The creator starts as the only voter,
//! and all other nodes join as learners. The creator's permission may expire while the creator is
//! paused, so the quorum must confirm that no rival has been created in the meantime.
//!
//! The leader then waits briefly for the other writers before it logs the confirmation, so that the
//! first commands have as many copies as the later ones.

use smalti_base::mutant;
use smalti_base::time::Instant;

use crate::config::Config;
use crate::context::Context;
use crate::driver::Unconfirmed;
use crate::entries::Payload;
use crate::raft::{Log, Raft};
use crate::replica::AppliedLog;

/// The number of election timeouts for which a confirmed generation waits for its connected
/// writers. The wait is limited, because a writer may be unable to catch up.
const WRITER_WAIT_TIMEOUTS: u32 = 2;

/// The verdict of the bootstrap quorum on this member's generation. Most members receive
/// none, and find [`Payload::Confirmed`] in the log instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum GenerationConfirmation {
    #[default]
    Awaited,
    /// This member has created the generation to restore a backup, which needs no confirmation.
    Restoring,
    /// This member has recovered the generation automatically, and its log has the confirmation of
    /// the ancestor. Without a new one, two members that cannot reach each other could both recover
    /// the group and accept writes. The writes of one member would later be lost.
    AwaitedForRecovery,
    Received {
        /// The time from which a leader logs the confirmation without further writers.
        deadline: Instant,
    },
}

impl GenerationConfirmation {
    pub(crate) fn received(now: Instant, config: &Config) -> Self {
        let deadline = now + WRITER_WAIT_TIMEOUTS * config.election_timeout;
        Self::Received { deadline }
    }

    /// Returns whether the log contains [`Payload::Confirmed`]. Even an uncommitted entry proves
    /// that the quorum has confirmed the generation.
    pub(crate) fn is_logged(log: &Log, applied: AppliedLog<'_>) -> bool {
        let mut entries = applied.remaining(log);
        applied.status.is_confirmed() || entries.any(|entry| entry.payload == Payload::Confirmed)
    }

    /// Lets an operator's `recover` override a pending confirmation of an automatic recovery.
    pub(crate) fn override_recovery(&mut self) {
        if *self == Self::AwaitedForRecovery {
            *self = Self::Awaited;
        }
    }

    /// Returns when this member appends the confirmation at the latest, if it must append it. Later
    /// leaders then find it in the log, and do not have to contact a bootstrap peer.
    pub(crate) fn deadline(self, raft: &Raft, applied: AppliedLog<'_>) -> Option<Instant> {
        let Self::Received { deadline } = self else {
            return None;
        };
        (raft.accepts_commands() && !Self::is_logged(raft.log(), applied)).then_some(deadline)
    }

    /// Returns whether this member must append the confirmation now.
    pub(crate) fn is_due(
        self,
        now: Instant,
        ctx: &Context,
        raft: &Raft,
        applied: AppliedLog<'_>,
    ) -> bool {
        // Safety: the creator is the only voter, so its failure would lose the first acknowledged
        // writes, although other writers had opened the group.
        self.deadline(raft, applied).is_some_and(|deadline| {
            now >= deadline
                || !raft.awaits_writers(ctx, now)
                || mutant!(ctx.config, ConfirmedWithOneCopy)
        })
    }

    /// Returns whether a leader may accept commands.
    pub(crate) fn allows_commands(
        self,
        config: &Config,
        log: &Log,
        applied: AppliedLog<'_>,
    ) -> bool {
        match self {
            Self::Restoring => true,
            Self::AwaitedForRecovery => false,
            Self::Awaited | Self::Received { .. } => {
                Self::is_logged(log, applied) || mutant!(config, CreationUnconfirmed)
            }
        }
    }

    /// Returns the confirmation that the member's claim requests.
    pub(crate) fn requested(self, log: &Log, applied: AppliedLog<'_>) -> Option<Unconfirmed> {
        match self {
            Self::Received { .. } => None,
            Self::AwaitedForRecovery => Some(Unconfirmed::Recovered),
            Self::Awaited | Self::Restoring => {
                (!Self::is_logged(log, applied)).then_some(Unconfirmed::Created)
            }
        }
    }
}
