//! Starts, shuts down and removes a member without endangering the quorum or the data.
//!
//! The member announces its [`Intent`] in its hello. It then waits until the leader has changed the
//! voters and has *cleared* the member, which permits it to proceed. If the member will never
//! return, its last message is a leave message, so that no other member waits for its vote.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Group, GroupStage};
use crate::raft::{Liveness, RaftPeer};
use crate::{
    Event, Generation, Index, Intent, LeadershipPreference, LeaveRefusal, Member, Message,
    StopReason, Storage,
};

/// The pending requests to end a member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Departure {
    /// The deadline of a request to leave. The request is refused at the deadline.
    leave_by: Option<Instant>,
    /// The deadline of a shutdown. The member stops at the deadline.
    stop_by: Option<Instant>,
    /// Whether the member has left permanently.
    pub(super) is_complete: bool,
}

impl Departure {
    pub(super) fn due_at(&self) -> Option<Instant> {
        let deadlines = [self.leave_by, self.stop_by].into_iter().flatten();
        deadlines.min().filter(|at| *at < Instant::FAR_FUTURE)
    }
}

/// Returns whether a connected peer responds and is not stopping.
fn is_available(peer: &RaftPeer) -> bool {
    peer.intent.stays() && peer.liveness != Liveness::Unreachable
}

impl Group {
    /// Begins to leave the group permanently. A repeated request does not extend the deadline.
    pub(crate) fn leave(&mut self, now: Instant, deadline: Instant) {
        self.departure.leave_by.get_or_insert(deadline);
        self.announce_intent(now);
        self.expect_leader_response(now);
    }

    /// Begins to shut down. A repeated request does not extend the deadline.
    pub(super) fn shut_down(&mut self, now: Instant, deadline: Instant) {
        self.departure.stop_by.get_or_insert(deadline);
        self.announce_intent(now);
        self.expect_leader_response(now);
    }

    /// Completes the startup once the leader has cleared this member. The node must not report that
    /// it is ready before it has its vote. Otherwise, an orchestrator could stop another voter and
    /// break the quorum.
    ///
    /// A running member that was demoted waits for the leader in the same way.
    pub(super) fn advance_start(&mut self, now: Instant) {
        if let Some(known) = &mut self.demotions {
            let demotions = self.raft.configuration().demotions_of(&self.raft.me().peer);
            self.is_rejoining |= std::mem::replace(known, demotions) < demotions;
        }
        if self.is_starting || self.is_rejoining {
            let is_cleared = self.raft.intent() == Intent::Starting && self.raft.is_cleared();
            if is_cleared || self.raft.is_observer() {
                (self.is_starting, self.is_rejoining) = (false, false);
            }
            self.announce_intent(now);
        }
    }

    /// Notifies all peers if the intent has changed.
    fn announce_intent(&mut self, now: Instant) {
        let intent = match (self.departure.leave_by, self.departure.stop_by) {
            (None, None) if self.is_starting || self.is_rejoining => Intent::Starting,
            (None, None) => Intent::Running,
            (None, Some(_)) if self.is_durable() => Intent::Stopping,
            // An in-memory member restarts as another member, so its shutdown is permanent.
            _ => Intent::Leaving,
        };
        if self.raft.set_intent(intent) {
            self.broadcast_new_hello(now);
        }
    }

    /// Ends the member permanently and immediately, even if the group needs it.
    pub(super) fn depart(&mut self) {
        if matches!(self.stage, GroupStage::Member) {
            let members: Vec<Member> = self.members().map(|(member, _)| member).collect();
            for member in members {
                self.send_durably(member.peer, Message::Leave);
            }
        }
        self.departure.is_complete = true;
        self.stop(StopReason::Left);
    }

    /// Completes or refuses the pending requests, if their outcome is decided.
    pub(super) fn advance_departure(&mut self, now: Instant) {
        if self.is_stopped() || self.raft.intent().stays() {
            return;
        }
        if self.raft.intent() == Intent::Leaving && self.may_leave() {
            return self.depart();
        }
        if let Some(deadline) = self.departure.leave_by {
            let is_sole_voter = self.raft.is_voter() && self.raft.configuration().voters.len() == 1;
            let is_last_copy = is_sole_voter && self.is_durable();
            if now >= deadline || (is_last_copy && !self.has_replacement()) {
                self.departure.leave_by = None;
                self.event(Event::LeaveRefused(match is_last_copy {
                    true => LeaveRefusal::LastCopy,
                    false => LeaveRefusal::NoQuorum,
                }));
                self.announce_intent(now);
                // A member without a generation has no timer that would cause another turn.
                self.update_claim();
            }
        }
        match self.departure.stop_by {
            Some(deadline) if !self.is_durable() && now >= deadline => self.depart(),
            Some(deadline) if self.is_durable() && (now >= deadline || self.may_shut_down()) => {
                self.stop(StopReason::ShutDown);
            }
            _ => {}
        }
    }

    /// Returns whether this member can end permanently without harming the group.
    fn may_leave(&self) -> bool {
        let raft = &self.raft;
        let has_no_vote = !raft.is_voter() && raft.is_stable();
        // The damaged files may hold the last copy of some data.
        if raft.is_suspended() && !raft.is_cleared() {
            return false;
        }
        // Even a learner must be cleared first, because the leader may already have appended the
        // learner's promotion.
        if raft.generation().is_none() || (has_no_vote && raft.is_cleared()) {
            return true;
        }
        // A durable member that has data must not leave without being cleared. Only a leader can
        // confirm that other members store the data.
        let has_data = raft.last().index > Index::ZERO;
        if self.is_durable() && has_data && !mutant!(self.config, LastCopyDeleted) {
            return false;
        }
        match raft.leader_state() {
            // The group can later be restored from its observers, so the leader stays until they
            // have the whole log.
            Some(leading) => {
                let has_log = |(member, peer): (Member, &RaftPeer)| {
                    let progress = leading.progress.get(&member);
                    !is_available(peer) || progress.is_none_or(|it| it.matched >= raft.last().index)
                };
                !self.has_replacement() && self.members().all(has_log)
            }
            None => !self.has_leader() && (has_no_vote || !self.has_replacement()),
        }
    }

    /// Returns whether a durable member has no reason to delay its shutdown.
    fn may_shut_down(&self) -> bool {
        let raft = &self.raft;
        let is_present = |voter: &Member| {
            *voter == raft.me()
                || self
                    .ctx
                    .peer(voter)
                    .is_some_and(|it| it.liveness != Liveness::Unreachable)
        };
        let has_quorum = raft.configuration().is_quorum(is_present);
        // A follower that has a leader waits until the leader clears it. Any other voter waits only
        // if a quorum is reachable and another member could take over its vote.
        let waits = match raft.leader_state() {
            None if self.has_leader() => true,
            None if !raft.is_voter() => false,
            _ => has_quorum && self.has_replacement(),
        };
        !waits || (raft.is_cleared() && raft.intent() == Intent::Stopping)
    }

    fn has_leader(&self) -> bool {
        self.raft.reachable_leader(&self.ctx).is_some()
    }

    /// Returns whether a connected peer keeps running and could take over this member's vote.
    fn has_replacement(&self) -> bool {
        // The survivors of a recovery are about to switch to this generation. If its creator did
        // not wait for them, it would leave with the only copy of the recovered state.
        let is_ours = |of: Generation| {
            Some(of) == self.raft.generation()
                || (self.generation_status.descends_from(&of)
                    && !mutant!(self.config, SurvivorsNotAwaited))
        };
        self.ctx.peers.values().any(|peer| {
            // A peer without a generation is about to join this one.
            peer.generation.is_none_or(is_ours)
                && peer.preference != LeadershipPreference::Observer
                && is_available(peer)
        })
    }

    fn is_durable(&self) -> bool {
        self.config.storage == Storage::Durable
    }
}
