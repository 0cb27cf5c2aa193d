//! Handles leadership preferences and requested transfers.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::{Event, LeadershipPreference, Term, TransferError};

/// The number of election timeouts after which a request fails: one for the target to catch up, and
/// one for its election.
const TRANSFER_TIMEOUT: u32 = 2;

/// A requested transfer whose result is not known yet. It outlasts the leader's term.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransferRequest {
    target: Option<PeerId>,
    term: Term,
    pub(super) until: Instant,
}

impl GroupMachine {
    pub(super) fn set_preference(&mut self, now: Instant, preference: LeadershipPreference) {
        let (raft, ctx) = (&mut self.group.raft, &mut self.group.ctx);
        let was_observer = raft.is_observer();
        if !raft.set_preference(ctx, now, preference) {
            return;
        }
        if was_observer {
            // The member may become a voter, so writers must know which commands it can decode.
            for peer in self.bonded_peers() {
                self.announce_versions(peer);
            }
        }
        // The leader selects voters and transfer targets by the preferences in the latest hellos.
        if !mutant!(self.group.config, PreferenceNotAnnounced) {
            self.group.broadcast_new_hello(now);
        }
    }

    pub(super) fn request_transfer(&mut self, now: Instant, target: Option<PeerId>) {
        if self.transfer.is_some() {
            return;
        }
        let (raft, ctx) = (&mut self.group.raft, &mut self.group.ctx);
        let me = raft.me().peer;
        if target == Some(me) && raft.accepts_commands() {
            return self.group.event(Event::TransferEnded(Ok(me)));
        }
        match raft.transfer(ctx, now, target) {
            Ok(()) => {
                self.transfer = Some(TransferRequest {
                    target,
                    term: raft.term(),
                    until: now + TRANSFER_TIMEOUT * self.group.config.election_timeout,
                });
            }
            Err(error) => self.group.event(Event::TransferEnded(Err(error))),
        }
    }

    /// Reports the result of the requested transfer, if it is known.
    pub(super) fn end_transfer(&mut self, now: Instant) {
        let Some(request) = self.transfer else {
            return;
        };
        let raft = &self.group.raft;
        let elected = raft.leader().filter(|_| raft.term() != request.term);
        let is_abandoned = raft.leader_state().is_some_and(|it| it.transfer.is_none());
        let result = match elected.map(|leader| leader.peer) {
            Some(leader)
                if request
                    .target
                    .map_or(leader != raft.me().peer, |it| it == leader) =>
            {
                Ok(leader)
            }
            Some(leader) => Err(TransferError::OtherElected(leader)),
            None if is_abandoned || now >= request.until => Err(TransferError::TimedOut),
            None => return,
        };
        self.transfer = None;
        self.group.event(Event::TransferEnded(result));
    }
}
