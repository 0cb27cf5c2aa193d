//! Starts, shuts down and removes a member without endangering the quorum or the data.
//!
//! The member announces its [`Intent`] in its hello. It then waits until the leader has changed the
//! voters and has *cleared* the member, which permits it to proceed. If the member will never
//! return, its last message is a leave message, so that no other member waits for its vote.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::stage::{Ending, Stage};
use crate::config::LeadershipPreference;
use crate::context::{Context, Liveness, RaftPeer};
use crate::driver::{Event, LeaveRefusal};
use crate::generations::admits_members;
use crate::ids::{Generation, Index, Member};
use crate::member::GroupMember;
use crate::messages::Intent;
use crate::node::LocalNode;

/// Whether a member waits for the leader to decide about its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoteWait {
    /// The member has not been ready yet.
    Starting,
    /// The member was demoted or has given up its vote while it was running.
    Rejoining,
    Over,
}

/// The node's progress in starting, and its pending requests to end.
pub(super) struct Lifecycle {
    wait: VoteWait,
    /// The number of this node's demotions at the last check, if readiness is checked.
    demotions: Option<u32>,
    /// The deadline of a request to leave. The request is refused at the deadline.
    leave_by: Option<Instant>,
    /// The deadline of a shutdown. The member stops at the deadline.
    stop_by: Option<Instant>,
    /// The time until which a restarted member does not conclude that it has the last copy. Its log
    /// does not list the learners, which have yet to connect.
    reconnect_by: Option<Instant>,
}

impl Lifecycle {
    pub(super) const fn new(checks_readiness: bool, reconnect_by: Option<Instant>) -> Self {
        let (wait, demotions) = if checks_readiness {
            (VoteWait::Starting, Some(0))
        } else {
            (VoteWait::Over, None)
        };
        Self {
            wait,
            demotions,
            leave_by: None,
            stop_by: None,
            reconnect_by,
        }
    }

    pub(super) fn is_starting(&self) -> bool {
        self.wait == VoteWait::Starting
    }

    pub(super) fn awaits_vote(&self) -> bool {
        self.wait != VoteWait::Over
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let reconnect_by = self.leave_by.and(self.reconnect_by);
        let deadlines = [self.leave_by, self.stop_by, reconnect_by]
            .into_iter()
            .flatten();
        deadlines.min().filter(|at| *at < Instant::FAR_FUTURE)
    }

    /// Begins to leave the group permanently. A repeated request does not extend the deadline.
    pub(super) fn leave(&mut self, deadline: Instant) {
        self.leave_by.get_or_insert(deadline);
    }

    /// Begins to shut down. A repeated request does not extend the deadline.
    pub(super) fn shut_down(&mut self, deadline: Instant) {
        self.stop_by.get_or_insert(deadline);
    }

    /// Notifies all peers if the intent has changed.
    pub(super) fn announce_intent(&self, now: Instant, node: &mut LocalNode, stage: &mut Stage) {
        let must_rejoin = stage.active().is_some_and(|it| it.must_rejoin(&node.ctx));
        let intent = match (self.leave_by, self.stop_by) {
            (None, None) if must_rejoin => Intent::Leaving,
            (None, None) if self.awaits_vote() => Intent::Starting,
            (None, None) => Intent::Running,
            (None, Some(_)) if node.ctx.disk.is_persistent() => Intent::Stopping,
            // An in-memory member restarts as another member, so its shutdown is permanent.
            _ => Intent::Leaving,
        };
        if std::mem::replace(&mut node.ctx.profile.intent, intent) != intent {
            node.handshakes.announce(now);
            if let Some(member) = stage.active_mut() {
                member.raft_mut().on_intent_changed(intent);
            }
        }
    }

    /// Completes the startup once the leader has cleared this member. The node must not report that
    /// it is ready before it has its vote. Otherwise, an orchestrator could stop another voter and
    /// break the quorum.
    ///
    /// A running member that was demoted waits for the leader in the same way.
    pub(super) fn advance_start(&mut self, now: Instant, node: &mut LocalNode, stage: &mut Stage) {
        let ctx = &node.ctx;
        if let Some(known) = &mut self.demotions {
            let demotions = stage.configuration().demotions_of(&ctx.me().peer);
            let has_lost_vote = std::mem::replace(known, demotions) < demotions
                || stage.active().is_some_and(|it| it.must_rejoin(ctx));
            if has_lost_vote && self.wait == VoteWait::Over {
                self.wait = VoteWait::Rejoining;
            }
        }
        if self.awaits_vote() {
            let is_cleared = stage
                .raft()
                .is_some_and(|it| it.is_cleared(ctx, Intent::Starting));
            if is_cleared || ctx.profile.is_observer() {
                self.wait = VoteWait::Over;
            }
        }
        self.announce_intent(now, node, stage);
    }

    /// Refuses a request to leave, or returns how the node ends, if the outcome is decided.
    pub(super) fn advance_departure(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        stage: &mut Stage,
    ) -> Option<Ending> {
        let ctx = &node.ctx;
        let member = stage.member();
        let is_durable = ctx.disk.is_persistent();
        self.reconnect_by.take_if(|at| *at <= now);
        // A member that leaves only to rejoin does not end.
        self.leave_by.or(self.stop_by)?;
        if ctx.profile.intent == Intent::Leaving && may_leave(ctx, member) {
            return Some(Ending::Left);
        }
        if let Some(deadline) = self.leave_by {
            let is_sole_voter = |it: &&GroupMember| {
                it.raft().is_voter() && it.raft().configuration().voters.len() == 1
            };
            let last_copy = member.filter(is_sole_voter).filter(|_| is_durable);
            let is_alone = |it| {
                self.reconnect_by.is_none() && !has_replacement(ctx, it) && !awaits_replies(ctx, it)
            };
            if now >= deadline || last_copy.is_some_and(is_alone) {
                self.leave_by = None;
                let refusal = match last_copy {
                    Some(_) => LeaveRefusal::LastCopy,
                    None => observed_obstacle(ctx, member),
                };
                node.ctx.event(Event::LeaveRefused(refusal));
                self.announce_intent(now, node, stage);
                // A member without a generation has no timer that would cause another turn.
                stage.update_claim(node);
            }
        }
        let is_due = now >= self.stop_by?;
        let may_stop = || stage.member().is_none_or(|it| may_shut_down(&node.ctx, it));
        if is_durable {
            (is_due || may_stop()).then_some(Ending::Halted)
        } else {
            is_due.then_some(Ending::Left)
        }
    }
}

/// Returns whether a connected peer responds and is not stopping.
fn is_available(peer: &RaftPeer) -> bool {
    peer.intent.stays() && peer.liveness != Liveness::Unreachable
}

/// Returns the reason for a request to leave that has timed out, as far as this node can see one.
fn observed_obstacle(ctx: &Context, member: Option<&GroupMember>) -> LeaveRefusal {
    let Some(raft) = member.map(GroupMember::raft) else {
        return LeaveRefusal::NoLeader;
    };
    let voters = raft.configuration().voters.iter();
    let remaining = Vec::from_iter(voters.filter(|it| **it != ctx.me()));
    let reachable = remaining.iter().filter_map(|it| ctx.peer(it));
    let reachable = reachable.filter(|it| it.liveness != Liveness::Unreachable);
    // Only a voter has a bond with every other voter.
    if raft.is_voter() && !remaining.is_empty() && 2 * reachable.count() <= remaining.len() {
        LeaveRefusal::NoQuorum
    } else if raft.reachable_leader(ctx).is_none() {
        LeaveRefusal::NoLeader
    } else {
        LeaveRefusal::Unconfirmed
    }
}

/// Returns whether this node can end permanently without harming the group.
fn may_leave(ctx: &Context, member: Option<&GroupMember>) -> bool {
    let is_cleared = member.is_some_and(|it| it.raft().is_cleared(ctx, Intent::Leaving));
    // The damaged files may hold the last copy of some data.
    if ctx.hard_state().is_suspended && !is_cleared {
        return false;
    }
    let Some((member, raft)) = member.map(|it| (it, it.raft())) else {
        return true;
    };
    let has_no_vote = raft.is_removed();
    // Even a learner must be cleared first, because the leader may already have appended the
    // learner's promotion.
    if has_no_vote && is_cleared {
        return true;
    }
    // A durable member that has data must not leave without being cleared. Only a leader can
    // confirm that other members store the data.
    let has_data = raft.last().index > Index::ZERO;
    if ctx.disk.is_persistent() && has_data && !mutant!(ctx.config, LastCopyDeleted) {
        return false;
    }
    if !raft.is_leader() {
        let has_leader = raft.reachable_leader(ctx).is_some();
        return !has_leader && (has_no_vote || !has_replacement(ctx, member));
    }
    // The group can later be restored from its observers, so the leader stays until they have the
    // whole log.
    let has_log = |(other, peer): (Member, &RaftPeer)| {
        let progress = raft.progress_of(&other);
        !is_available(peer) || progress.is_none_or(|it| it.matched >= raft.last().index)
    };
    !has_replacement(ctx, member) && ctx.members().all(has_log)
}

/// Returns whether a durable member has no reason to delay its shutdown.
fn may_shut_down(ctx: &Context, member: &GroupMember) -> bool {
    let raft = member.raft();
    let is_present = |voter: &Member| {
        let peer = ctx.peer(voter);
        *voter == ctx.me() || peer.is_some_and(|it| it.liveness != Liveness::Unreachable)
    };
    // A follower that has a leader waits until the leader clears it. Any other voter waits only if
    // a quorum is reachable and another member could take over its vote.
    let waits = match raft.is_leader() {
        false if raft.reachable_leader(ctx).is_some() => true,
        false if !raft.is_voter() => false,
        _ => raft.configuration().is_quorum(is_present) && has_replacement(ctx, member),
    };
    !waits || raft.is_cleared(ctx, Intent::Stopping)
}

/// Returns whether a reader may have become a writer before this member began to leave. The hello
/// that announces the change precedes the reader's next reply.
fn awaits_replies(ctx: &Context, member: &GroupMember) -> bool {
    let mut others = ctx.members();
    others.any(|(other, peer)| is_available(peer) && member.raft().awaits_reply_to_leave(&other))
}

/// Returns whether a connected peer keeps running and could take over this member's vote.
fn has_replacement(ctx: &Context, member: &GroupMember) -> bool {
    // The survivors of a recovery are about to switch to this generation. If its creator did not
    // wait for them, it would leave with the only copy of the recovered state.
    let is_ours = |of: Generation| {
        of == member.generation()
            || (member.applied().status.descends_from(&of)
                && !mutant!(ctx.config, SurvivorsNotAwaited))
    };
    // A peer without a generation is about to join this one, if it may.
    let is_joinable = admits_members(&ctx.config, member.applied().status.winner());
    ctx.peers.values().any(|peer| {
        peer.generation.map_or(is_joinable, is_ours)
            && peer.preference != LeadershipPreference::Observer
            && is_available(peer)
    })
}
