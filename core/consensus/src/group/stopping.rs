//! Decides whether a node may be stopped during a rolling restart.
//!
//! The leader grants permission to one member at a time, and only while all members are caught up.
//! The next member receives permission once the previous member has stopped and the group again has
//! as many caught-up members as before, or once the previous permission has expired.

use smalti_base::time::{Duration, Instant};

use super::state::Group;
use crate::raft::Context;
use crate::{LeadershipPreference, Member, Message, Run, Storage};

/// The time that a member has to stop and return before another member may stop.
const GRANT_DURATION: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct StopPermission {
    /// The time of the next request to the leader, if this member is waiting for permission.
    request_at: Option<Instant>,
    /// The time at which this member's permission expires.
    until: Option<Instant>,
    /// The permission that this member has granted as the leader.
    grant: Option<StopGrant>,
    /// A request that woke this leader from quiescence, and the time at which its sender will
    /// repeat it. The leader grants the request as soon as the followers have replied, without
    /// waiting for the repetition. Stopping is therefore as fast in an idle group as in an active
    /// one.
    deferred: Option<(Member, Instant)>,
}

#[derive(Clone, Copy, Debug)]
struct StopGrant {
    member: Member,
    /// The member's run at the time of the grant. A durable member returns as the same member in a
    /// new run.
    run: Run,
    until: Instant,
    /// The number of caught-up members at the time of the grant.
    count: usize,
    /// Whether the member has stopped since the grant.
    has_stopped: bool,
}

/// Returns the current run of a connected member.
fn run_of(ctx: &Context, member: &Member) -> Option<Run> {
    let peer = ctx.peers.get(&member.peer)?;
    (peer.incarnation == Some(member.incarnation)).then_some(peer.run)
}

impl Group {
    /// Starts to request permission to stop.
    pub(super) const fn request_stop(&mut self, now: Instant) {
        self.stopping.request_at = Some(now);
    }

    /// Returns whether this node may be stopped now.
    pub(super) fn may_stop(&self, now: Instant) -> bool {
        self.stopping.until.is_some_and(|until| now < until)
    }

    /// Returns the time of the next request or of the permission's expiry.
    pub(super) fn stopping_due_at(&self) -> Option<Instant> {
        let StopPermission {
            request_at, until, ..
        } = &self.stopping;
        [*request_at, *until].into_iter().flatten().min()
    }

    pub(super) fn advance_stop_request(&mut self, now: Instant) {
        if self.stopping.until.is_some_and(|until| until <= now) {
            self.stopping.until = None;
        }
        if let Some((member, until)) = self.stopping.deferred.take()
            && now < until
            && !self.try_grant_stop(now, member)
        {
            self.stopping.deferred = Some((member, until));
        }
        if self.stopping.request_at.is_none_or(|at| at > now) {
            return;
        }
        self.stopping.request_at = Some(now + self.config.heartbeat_interval);
        let me = self.raft.me();
        match self.raft.leader() {
            Some(leader) if leader == me => self.on_stop_request(now, me),
            Some(leader) => {
                self.expect_leader_response(now);
                self.send_to(leader, Message::RequestStop);
            }
            None => {}
        }
    }

    /// Handles the leader's permission to stop.
    pub(super) fn on_may_stop(&mut self, now: Instant) {
        if self.stopping.request_at.take().is_some() {
            // Expire earlier than the leader's grant, to allow for the message delay.
            self.stopping.until = Some(now + GRANT_DURATION / 2);
        }
    }

    /// Handles a member's request for permission to stop.
    pub(super) fn on_stop_request(&mut self, now: Instant, from: Member) {
        let is_waking = self
            .raft
            .leader_state()
            .is_some_and(|leading| leading.is_quiescent);
        if !self.try_grant_stop(now, from) && is_waking {
            self.stopping.deferred = Some((from, now + self.config.heartbeat_interval));
        }
    }

    /// Notifies `member` if it may stop now, and returns whether it may.
    fn try_grant_stop(&mut self, now: Instant, member: Member) -> bool {
        let is_granted = self.grant_stop(now, member);
        if is_granted && member == self.raft.me() {
            self.on_may_stop(now);
        } else if is_granted {
            self.send_to(member, Message::MayStop);
        }
        is_granted
    }

    /// Grants `member` exclusive permission to stop if that is safe, and returns whether it did.
    fn grant_stop(&mut self, now: Instant, member: Member) -> bool {
        let Some(count) = self.caught_up_count(now) else {
            return false;
        };
        if let Some(grant) = &mut self.stopping.grant
            && grant.member != member
            && now < grant.until
        {
            grant.has_stopped |= run_of(&self.ctx, &grant.member) != Some(grant.run)
                && grant.member != self.raft.me();
            if !grant.has_stopped || count < grant.count {
                return false;
            }
        }
        let is_safe = match self.config.storage {
            // A durable member returns with its log and its vote.
            Storage::Durable => true,
            // Another member must store a copy of the data.
            Storage::InMemory => count > 1,
        };
        if is_safe {
            self.stopping.grant = Some(StopGrant {
                member,
                run: run_of(&self.ctx, &member).unwrap_or_default(),
                until: now + GRANT_DURATION,
                count,
                has_stopped: false,
            });
        }
        is_safe
    }

    /// Returns the number of members that may vote, including this leader. Returns `None` unless
    /// all of them are caught up and the group is stable.
    fn caught_up_count(&self, now: Instant) -> Option<usize> {
        let leading = self.raft.leader_state()?;
        let timeout = self.config.election_timeout;
        // After quiescence, a member counts only once it has responded again. The failure detector
        // is not enough, because a node can be alive although this group has stopped on it.
        let has_answered = |round| !leading.is_quiescent && round >= leading.resumed_in;
        let is_settled = self.raft.has_committed_in_term()
            && self.raft.is_stable()
            && now.since(leading.since) >= timeout
            && self.generation_status.is_open();
        let is_caught_up = |member: &Member| {
            *member == self.raft.me()
                || leading.progress.get(member).is_some_and(|progress| {
                    progress.caught_up_since.is_some()
                        && has_answered(progress.round)
                        && !progress.is_suspect
                        && now.since(progress.last_contact) < timeout
                })
        };
        let voters = &self.raft.configuration().voters;
        let learners = self.members().filter(|(member, peer)| {
            let may_vote = peer.may_write && peer.preference != LeadershipPreference::Observer;
            may_vote && !voters.contains(member)
        });
        let all: Vec<Member> = learners
            .map(|(member, _)| member)
            .chain(voters.iter().copied())
            .collect();
        (is_settled && all.iter().all(is_caught_up)).then_some(all.len())
    }
}
