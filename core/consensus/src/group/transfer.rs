//! Tracks a leadership transfer that the application has requested.

use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use crate::context::Context;
use crate::driver::{Event, TransferError};
use crate::ids::Term;
use crate::raft::Raft;

/// The number of election timeouts after which a request fails: one for the target to catch up, and
/// one for its election.
const TRANSFER_TIMEOUT: u32 = 2;

/// A requested transfer whose result is not known yet. It outlasts the leader's term.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransferRequest {
    target: Option<PeerId>,
    term: Term,
    until: Instant,
}

impl TransferRequest {
    /// Starts a transfer, or reports its result if that is known immediately.
    pub(super) fn start(
        now: Instant,
        ctx: &mut Context,
        raft: Option<&mut Raft>,
        target: Option<PeerId>,
    ) -> Option<Self> {
        let me = ctx.me().peer;
        let result = match raft {
            None => Err(TransferError::NotLeader),
            Some(raft) if target == Some(me) && raft.accepts_commands() => Ok(me),
            Some(raft) => match raft.transfer(ctx, now, target) {
                Ok(()) => {
                    return Some(Self {
                        target,
                        term: raft.term(),
                        until: now + TRANSFER_TIMEOUT * ctx.config.election_timeout,
                    });
                }
                Err(error) => Err(error),
            },
        };
        ctx.event(Event::TransferEnded(result));
        None
    }

    pub(super) const fn deadline(self) -> Instant {
        self.until
    }

    /// Reports the result of the transfer if it is known, and returns whether it is.
    pub(super) fn report(self, now: Instant, ctx: &mut Context, raft: Option<&Raft>) -> bool {
        let elected = raft.and_then(|raft| raft.leader().filter(|_| raft.term() != self.term));
        let is_target = |leader| {
            self.target
                .map_or(leader != ctx.me().peer, |it| it == leader)
        };
        let is_abandoned = raft.is_some_and(Raft::leads_without_transfer);
        let result = match elected.map(|leader| leader.peer) {
            Some(leader) if is_target(leader) => Ok(leader),
            Some(leader) => Err(TransferError::OtherElected(leader)),
            None if is_abandoned || now >= self.until => Err(TransferError::TimedOut),
            None => return false,
        };
        ctx.event(Event::TransferEnded(result));
        true
    }
}
