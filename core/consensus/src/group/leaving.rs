//! Leaving the group for good, without taking its quorum along.
//!
//! A voter that leaves waits until another member has taken its place and the others have committed that. Its last message is a
//! farewell: it says that nothing of this incarnation follows, so that nobody has to wait for it.

use smalti_base::time::Instant;

use super::state::{Group, Leaving, Stage};
use crate::raft::Peer;
use crate::{LeadershipPreference, Member, Message, StopReason};

impl Group {
    /// Leaves the group for good.
    pub(super) fn leave(&mut self, now: Instant) {
        if self.leaving.is_none() {
            self.leaving = Some(Leaving {
                again_at: now,
                asked: None,
                is_released: false,
            });
            // Nobody is to promote it again.
            self.introduce_anew(now);
        }
    }

    /// Ends at once, whether or not others can go on without it.
    pub(super) fn depart(&mut self) {
        if matches!(self.stage, Stage::Member) {
            let members: Vec<Member> = self.members().map(|(member, _)| member).collect();
            for member in members {
                self.send_durably(member.peer, Message::Farewell);
            }
        }
        self.stop(StopReason::Left);
    }

    /// The leader makes no voter of this member any more.
    pub(super) fn on_released(&mut self, from: Member) {
        if let Some(leaving) = &mut self.leaving {
            leaving.is_released |= self.raft.leader() == Some(from);
        }
    }

    /// Whether a voter that votes alone may be making a voter of this member just now. It needs one of the two that it
    /// makes voters of: were both gone before they hear of it, it would wait for them for ever.
    fn may_be_needed(&self, now: Instant, is_released: bool) -> bool {
        let is_alone = self.raft.configuration().voters.len() == 1;
        is_alone && !self.raft.is_observer() && !is_released && self.raft.hears_leader(now)
    }

    /// Whether a member is there that this voter can hand over to, or that still lacks something that only this one may have.
    fn is_needed_by_others(&self) -> bool {
        let last = self.raft.last().index;
        let leading = self.raft.leading();
        let lacks_entries = |member: &Member| {
            let progress = leading.and_then(|leading| leading.progress.get(member));
            progress.is_some_and(|progress| progress.matched < last)
        };
        let lacks_something = self.members().any(|(member, _)| lacks_entries(&member));
        // Those that look for the group join it in a moment.
        let can_vote = |peer: &Peer| {
            let is_here = peer.generation.is_none() || peer.generation == self.raft.generation();
            is_here && peer.may_write && peer.preference != LeadershipPreference::Observer
        };
        lacks_something || self.ctx.peers.values().any(can_vote)
    }

    /// Goes on with leaving for good.
    pub(super) fn go_on_leaving(&mut self, now: Instant) {
        let Some(mut leaving) = self.leaving else {
            return;
        };
        let is_voter = self.raft.is_voter();
        let is_settled = self.raft.log().configured_at() <= self.raft.commit();
        let is_last = is_voter && self.raft.configuration().voters.len() == 1;
        // A voter that is none any more was removed because it leaves.
        leaving.is_released |= is_voter;
        let is_free = !is_voter && is_settled && !self.may_be_needed(now, leaving.is_released);
        if self.raft.generation().is_none() || is_free || (is_last && !self.is_needed_by_others()) {
            self.depart();
            return;
        }
        let leader = self.raft.leader().map(|leader| (leader, self.raft.term()));
        // Another leader has not been told yet, nor has the same one in another term.
        let is_told = leaving.asked == leader;
        if now >= leaving.again_at || !is_told {
            leaving.again_at = now + self.config.heartbeat_interval;
            leaving.asked = leader;
            self.ask_to_leave(now);
        }
        self.leaving = Some(leaving);
    }

    fn ask_to_leave(&mut self, now: Instant) {
        match self.raft.leader() {
            _ if self.raft.leading().is_some() => {
                self.raft.leave_as_leader();
                // Where one is dead and the others could not go on, this leader removes it first: the next one would have to miss it anew.
                if self.raft.others_keep_up(now) {
                    self.raft.transfer(&mut self.ctx, now);
                }
            }
            Some(leader) => {
                self.await_answer(now);
                self.send_to(leader, Message::Leave);
            }
            None => {}
        }
    }
}
