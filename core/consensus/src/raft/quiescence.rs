//! Quiescence: the leader of an idle group suspends its heartbeats, and its followers do not time
//! out.
//!
//! Each node runs a failure detector that monitors all nodes with which it shares a group. A group
//! [is notified](crate::driver::Input::Unreachable) when one of them becomes unreachable. One
//! heartbeat per pair of nodes therefore serves all their groups. A follower learns of its leader's
//! failure from this detector long before the group's own timeout expires, whether or not the group
//! is quiescent.
//!
//! Safety does not depend on quiescence. A quiescent leader relies only on acknowledgements, like
//! any other leader, and a follower that wrongly suspects its leader starts with a pre-vote.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::leader::LeaderState;
use super::state::{Raft, RoleState};
use crate::config::LeadershipPreference;
use crate::context::{Context, Liveness};
use crate::ids::{Member, Term};
use crate::messages::{Intent, Message};

/// The number of idle heartbeat intervals after which a leader quiesces.
const IDLE_INTERVALS: u32 = 4;
/// The factor by which a quiescent leader extends its heartbeat interval. The remaining heartbeats
/// compensate for lost messages.
const QUIESCENT_INTERVAL_FACTOR: u32 = 40;
/// The number of extended intervals for which followers wait.
const MISSED_HEARTBEATS_MAX: u32 = 3;
/// The maximum time for which a follower waits, regardless of the leader's request.
const LEADER_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The effect of an input on a quiescent leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputKind {
    /// The input wakes the leader.
    Waking,
    /// The input is a timer or a heartbeat reply.
    Quiet,
}

/// Rounds `at` up to a multiple of `step`. This aligns the groups that a node leads, so that their
/// heartbeats share packets.
fn next_multiple(at: Instant, step: Duration) -> Instant {
    let step = u64::try_from(step.as_nanos()).unwrap_or(u64::MAX);
    let multiple = at.as_nanos().checked_next_multiple_of(step);
    multiple.map_or(at, Instant::from_nanos)
}

impl LeaderState {
    /// Treats members as responsive while their nodes are reachable, because a quiescent leader
    /// receives no messages from them.
    ///
    /// A member may hang although its node is alive. If it has not answered the last heartbeat, it
    /// therefore gets only a quarter of `timeout` to answer the next one.
    fn refresh_from_liveness(&mut self, ctx: &Context, now: Instant, timeout: Duration) {
        for (member, progress) in &mut self.progress {
            let peer = ctx.peers.get(&member.peer);
            if peer.is_some_and(|peer| peer.liveness == Liveness::Reachable) {
                let has_answered = progress.round >= self.round;
                let last_contact = if has_answered {
                    now
                } else {
                    now - timeout * 3 / 4
                };
                progress.last_contact = progress.last_contact.max(last_contact);
            }
        }
        self.durable.1 = now;
    }
}

impl Raft {
    // ---- The leader ----

    /// Records an input.
    pub(crate) fn record_input(&mut self, ctx: &Context, now: Instant, kind: InputKind) {
        let wakes = kind == InputKind::Waking;
        self.backoff.decay(now, self.config.election_timeout);
        let timeout = self.reply_timeout();
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        if leading.is_quiescent {
            leading.refresh_from_liveness(ctx, now, timeout);
            if wakes {
                // Send a heartbeat now to wake the followers. The leader remains marked as
                // quiescent until then, so that it still notifies them if it steps down first.
                leading.heartbeat_at = now;
            }
        }
        if wakes {
            leading.active_at = now;
        }
    }

    /// Enters, continues or ends quiescence after a heartbeat. `may_quiesce` is set if nothing
    /// outside Raft prevents quiescence.
    pub(super) fn quiesce_if_idle(&mut self, ctx: &mut Context, now: Instant, may_quiesce: bool) {
        let is_idle = may_quiesce && self.is_idle(ctx, now);
        let usual = self.config.heartbeat_interval;
        let interval = usual.saturating_mul(QUIESCENT_INTERVAL_FACTOR);
        let interval = interval
            .min(LEADER_TIMEOUT_MAX / MISSED_HEARTBEATS_MAX)
            .max(usual);
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        leading.is_quiescent = is_idle;
        if !is_idle {
            return;
        }
        leading.heartbeat_at = next_multiple(now + interval, interval / 8);
        let members: Vec<Member> = leading.progress.keys().copied().collect();
        let message = Message::Quiesce {
            term: self.term,
            round: leading.round,
            leader_timeout: interval.saturating_mul(MISSED_HEARTBEATS_MAX),
        };
        for member in members {
            ctx.send_to(member, message.clone());
        }
    }

    /// Returns whether this member leads, has received no request recently, and has no request that
    /// waits for a follower.
    pub(super) fn is_quiet(&self, now: Instant) -> bool {
        let quiet_period = self
            .config
            .heartbeat_interval
            .saturating_mul(IDLE_INTERVALS);
        self.leader_state().is_some_and(|leading| {
            now.since(leading.active_at) >= quiet_period
                && self.commit == self.log.last().index
                && leading.reads.is_empty()
                && !leading.is_review_due
                && leading.transfer.is_none()
        })
    }

    /// Returns whether the leader has no work, and will have none until the next input.
    fn is_idle(&self, ctx: &Context, now: Instant) -> bool {
        let Some(leading) = self.leader_state() else {
            return false;
        };
        let last = self.log.last().index;
        if !(self.is_quiet(now) && ctx.disk.durable_last() == last && self.accepts_commands()) {
            return false;
        }
        // Every peer must be caught up and monitored. Without heartbeats, the failure of an
        // unmonitored peer would go unnoticed.
        let is_caught_up = |(id, peer): (&PeerId, &crate::context::RaftPeer)| {
            let member = peer.incarnation.map(|incarnation| Member {
                peer: *id,
                incarnation,
            });
            let progress = member.and_then(|member| leading.progress.get(&member));
            peer.liveness == Liveness::Reachable
                && peer.intent == Intent::Running
                && peer.generation == ctx.generation()
                && progress.is_some_and(|it| {
                    it.matched == last
                        && it.round + u64::from(IDLE_INTERVALS) > leading.round
                        && !it.is_suspect
                })
        };
        let mut voters = self.configuration().voters.iter();
        ctx.peers.iter().all(is_caught_up)
            && voters.all(|voter| *voter == self.me || ctx.is_connected(voter))
            && !self.is_change_ahead(ctx, now)
    }

    // ---- The followers ----

    /// Handles the leader's announcement that the group is quiescent.
    pub(crate) fn on_quiesce(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        term: Term,
        round: u64,
        timeout: Duration,
    ) {
        let peer = ctx.peers.get(&from.peer);
        let is_reachable = peer.is_some_and(|peer| peer.liveness == Liveness::Reachable);
        let is_current = self.leader_quiesced_in.is_none_or(|before| before <= round);
        if term == self.term && self.leader == Some(from) && is_reachable && is_current {
            self.leader_quiesced_in = Some(round);
            self.leader_timeout = timeout.min(LEADER_TIMEOUT_MAX).max(self.leader_timeout);
            self.last_leader_contact = Some(now);
            self.reset_election_timer(ctx, now);
        }
    }

    /// Restores the normal leader timeout, because a request is waiting for the leader's response.
    pub(crate) fn expect_response(&mut self, ctx: &mut Context, now: Instant) {
        if self.leader_quiesced_in.is_some() {
            // Restart the timeouts that measure how long the group has had no leader.
            self.record_leader();
            self.last_leader_contact = Some(now);
            self.expect_heartbeats(ctx);
            self.is_awaited = true;
            self.reset_election_timer(ctx, now);
        }
    }

    /// Handles an append from `round`. It ends the quiescence, unless the leader has quiesced since
    /// sending it.
    pub(super) fn on_leader_round(&mut self, ctx: &Context, round: u64) {
        if self
            .leader_quiesced_in
            .is_none_or(|quiesced_in| quiesced_in < round)
        {
            self.expect_heartbeats(ctx);
        }
    }

    /// Ends the quiescence on a follower.
    fn expect_heartbeats(&mut self, ctx: &Context) {
        if self.leader_quiesced_in.take().is_some() {
            self.leader_timeout = self.active_leader_timeout(ctx);
        }
        self.is_awaited = false;
        self.election_attempts = None;
    }

    /// Returns whether this member follows a quiescent leader.
    pub(crate) const fn follows_quiescent_leader(&self) -> bool {
        self.leader_quiesced_in.is_some()
    }

    /// Returns whether this member neither leads nor follows a quiescent leader.
    pub(crate) const fn expects_heartbeats(&self) -> bool {
        !self.is_leader() && !self.follows_quiescent_leader()
    }

    /// Records that a quiescent leader has timed out or has not woken for a request. The other
    /// members may not suspect the leader yet, so a failed election is retried soon.
    pub(super) fn suspect_quiescent_leader(&mut self, ctx: &Context) {
        if self.follows_quiescent_leader() || self.is_awaited {
            self.record_leader();
            self.expect_heartbeats(ctx);
            self.election_attempts = Some(0);
        }
    }

    /// Returns whether this member stopped following its leader because of the failure detector or
    /// a timeout during quiescence. The leader may then be alive and unaware that it is suspected.
    pub(crate) const fn leader_may_be_alive(&self) -> bool {
        self.election_attempts.is_some()
    }

    // ---- Failure detection ----

    /// Handles a report that the node of a peer is reachable.
    pub(crate) fn on_reachable(&mut self, ctx: &mut Context, now: Instant, id: PeerId) {
        if self.follows(id) && self.last_leader_contact.is_none() {
            // The peer may still lead, in which case its heartbeat arrives soon.
            let interval = self.config.heartbeat_interval;
            let jitter = self.config.heartbeat_jitter;
            self.election_at = now + ctx.jittered(interval, jitter);
        }
    }

    /// Handles a report that the node of a peer is unreachable or disconnected.
    ///
    /// If the peer is the leader, this member starts a pre-vote without waiting for the election
    /// timeout.
    pub(crate) fn on_unreachable(&mut self, ctx: &mut Context, now: Instant, id: PeerId) {
        self.review_soon();
        if !self.follows(id) || mutant!(self.config, SuspectedLeaderIgnored) {
            return;
        }
        // Restart the timeouts that measure how long the group has had no leader.
        self.record_leader();
        self.expect_heartbeats(ctx);
        self.last_leader_contact = None;
        self.election_attempts = Some(0);
        // All followers detect the failure simultaneously, so jitter is needed to avoid a split
        // vote.
        let spread = self.config.heartbeat_interval / 8;
        let mut soon = ctx.jittered(spread / 4, spread);
        if ctx.profile.preference != LeadershipPreference::Normal {
            soon += self.config.heartbeat_interval;
        }
        self.election_at = self.election_at.min(now + soon);
    }

    /// Returns whether the peer is the leader that this member follows.
    fn follows(&self, id: PeerId) -> bool {
        let leads = self.leader.is_some_and(|leader| leader.peer == id);
        leads && self.leader_state().is_none()
    }
}
