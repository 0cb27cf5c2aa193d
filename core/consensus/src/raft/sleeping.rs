//! Groups in which nothing happens sleep: their leader leaves out its heartbeats, and nobody misses them.
//!
//! A node hears all nodes that it shares a group with, and [is told](crate::Input::Silent) when it does not hear one any
//! more. So one heartbeat for each pair of nodes serves all their groups: a follower learns from it that its leader is gone, asleep or
//! not, long before it would miss the heartbeats of the group.
//!
//! Nothing that is safe rests on any of this: a leader that sleeps counts only on what the others have acknowledged, like any leader, and a
//! follower that takes a live leader for dead asks the others first.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::context::{Context, Pulse};
use super::leading::Leading;
use super::state::{Raft, State};
use crate::{Intent, LeadershipPreference, Member, Message, Term};

/// A leader falls asleep once nothing has happened for so many heartbeat intervals.
const AWAKE_FOR: u32 = 4;
/// One that sleeps leaves out all heartbeats but one in so many. It is there for what was lost on its way.
const LEFT_OUT: u32 = 40;
/// Its followers wait for so many of these.
const MISSED: u32 = 3;
/// No follower waits longer, whatever its leader says.
const PATIENCE_MAX: Duration = Duration::from_secs(600);

/// The first multiple of `step` from `at` on. So the groups that a node leads wake together, and their heartbeats share packets.
fn next_multiple(at: Instant, step: Duration) -> Instant {
    let step = u64::try_from(step.as_nanos()).unwrap_or(u64::MAX);
    let multiple = at.as_nanos().checked_next_multiple_of(step);
    multiple.map_or(at, Instant::from_nanos)
}

impl Leading {
    /// A leader that sleeps hears nothing of its group, so a member counts as heard while its node is. One that has not answered the last heartbeat has a quarter of `timeout`
    /// left to answer the next: its group may hang though its node lives.
    fn hear_nodes(&mut self, ctx: &Context, now: Instant, timeout: Duration) {
        for (member, progress) in &mut self.progress {
            let peer = ctx.peers.get(&member.peer);
            if peer.is_some_and(|peer| peer.pulse == Pulse::Heard) {
                let has_answered = progress.round >= self.round;
                let heard_at = if has_answered {
                    now
                } else {
                    now - timeout * 3 / 4
                };
                progress.heard_at = progress.heard_at.max(heard_at);
            }
        }
        self.durable.1 = now;
    }
}

impl Raft {
    // ---- The leader ----

    /// Something happens to this member. `wakes`: it is more than the passing of time, or the answer to a heartbeat.
    pub(crate) fn note_input(&mut self, ctx: &Context, now: Instant, wakes: bool) {
        let timeout = self.config.election_timeout;
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        if leading.is_asleep {
            leading.hear_nodes(ctx, now, timeout);
            if wakes {
                // This heartbeat wakes the others. Until it is sent the leader counts as asleep: if it steps down before, it tells them.
                leading.heartbeat_at = now;
            }
        }
        if wakes {
            leading.busy_at = now;
        }
    }

    /// After a heartbeat: the leader falls asleep, sleeps on, or is awake from now on. `may_sleep`: nothing but Raft's rules would want it to say more.
    pub(super) fn sleep_if_idle(&mut self, ctx: &mut Context, now: Instant, may_sleep: bool) {
        let is_idle = may_sleep && self.is_idle(ctx, now);
        let usual = self.config.heartbeat_interval;
        let interval = usual.saturating_mul(LEFT_OUT);
        let interval = interval.min(PATIENCE_MAX / MISSED).max(usual);
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        if std::mem::replace(&mut leading.is_asleep, is_idle) && !is_idle {
            leading.awake_in = leading.round;
        }
        if !is_idle {
            return;
        }
        leading.heartbeat_at = next_multiple(now + interval, interval / 8);
        let members: Vec<Member> = leading.progress.keys().copied().collect();
        let message = Message::Sleep {
            term: self.term,
            round: leading.round,
            patience: interval.saturating_mul(MISSED),
        };
        for member in members {
            self.send_to(ctx, member, message.clone());
        }
    }

    /// Returns whether this member leads, has received no request recently, and has no request that
    /// waits for a follower.
    pub(super) fn is_quiet(&self, now: Instant) -> bool {
        let quiet_period = self.config.heartbeat_interval.saturating_mul(AWAKE_FOR);
        self.leading().is_some_and(|leading| {
            now.since(leading.busy_at) >= quiet_period
                && self.commit == self.log.last().index
                && leading.reads.is_empty()
                && !leading.is_review_due
                && leading.transfer.is_none()
        })
    }

    /// Whether the leader has nothing to do, and will have nothing to do as long as nothing happens.
    fn is_idle(&self, ctx: &Context, now: Instant) -> bool {
        let Some(leading) = self.leading() else {
            return false;
        };
        let last = self.log.last().index;
        if !(self.is_quiet(now) && ctx.disk.durable_last() == last && self.takes_commands()) {
            return false;
        }
        // Nobody else would say that a node is gone, or tell one that is passed on to what it lacks.
        let is_level = |(id, peer): (&PeerId, &super::Peer)| {
            let member = peer.incarnation.map(|incarnation| Member {
                peer: *id,
                incarnation,
            });
            let progress = member.and_then(|member| leading.progress.get(&member));
            peer.pulse == Pulse::Heard
                && peer.intent == Intent::Running
                && peer.generation == self.generation
                && progress.is_some_and(|it| {
                    it.matched == last
                        && it.round + u64::from(AWAKE_FOR) > leading.round
                        && !it.is_suspect
                })
        };
        let mut voters = self.configuration().voters.iter();
        ctx.relayed.is_empty()
            && ctx.peers.iter().all(is_level)
            && voters.all(|voter| *voter == self.me || ctx.is_connected(voter))
            && !self.is_change_ahead(ctx, now)
    }

    // ---- The followers ----

    /// The leader sleeps from now on.
    pub(crate) fn on_sleep(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        (term, round, patience): (Term, u64, Duration),
    ) {
        let peer = ctx.peers.get(&from.peer);
        let is_heard = peer.is_some_and(|peer| peer.pulse == Pulse::Heard);
        let is_news = self.leader_sleeps.is_none_or(|before| before <= round);
        if term == self.term && self.leader == Some(from) && is_heard && is_news {
            self.leader_sleeps = Some(round);
            self.leader_timeout = patience.min(PATIENCE_MAX).max(self.leader_timeout);
            self.leader_heard_at = Some(now);
            self.await_leader(ctx, now);
        }
    }

    /// The leader is to answer, and so to be awake: its silence means something from now on.
    pub(crate) fn expect_answer(&mut self, ctx: &mut Context, now: Instant) {
        if self.leader_sleeps.is_some() {
            // Those who wait for a leader count from now on.
            self.note_leader();
            self.leader_heard_at = Some(now);
            self.expect_heartbeats(ctx);
            self.is_awaited = true;
            self.await_leader(ctx, now);
        }
    }

    /// The leader has said something in this round. It is awake, unless it has fallen asleep since.
    pub(super) fn heard_in(&mut self, ctx: &Context, round: u64) {
        if self.leader_sleeps.is_none_or(|asleep| asleep < round) {
            self.expect_heartbeats(ctx);
        }
    }

    /// The leader is awake.
    fn expect_heartbeats(&mut self, ctx: &Context) {
        if self.leader_sleeps.take().is_some() {
            self.leader_timeout = self.usual_patience(ctx);
        }
        self.is_awaited = false;
        self.rounds = None;
    }

    /// Whether it follows a leader that sleeps.
    pub(crate) const fn follows_a_sleeper(&self) -> bool {
        self.leader_sleeps.is_some()
    }

    /// Takes note that a leader that sleeps was waited for in vain, or has not woken where it was to answer. The others have not waited yet.
    pub(super) fn give_sleeper_up(&mut self, ctx: &Context) {
        if self.follows_a_sleeper() || self.is_awaited {
            self.note_leader();
            self.expect_heartbeats(ctx);
            self.rounds = Some(0);
        }
    }

    /// Whether the leader was lost because its node fell silent, or while it slept: it may live, and not know that it is missed.
    pub(crate) const fn may_be_missed_unawares(&self) -> bool {
        self.rounds.is_some()
    }

    // ---- Nodes that fall silent ----

    /// The node of a peer is heard, as far as that is known of it.
    pub(crate) fn on_heard(&mut self, ctx: &mut Context, now: Instant, id: PeerId) {
        if let Some(peer) = ctx.peers.get_mut(&id) {
            peer.pulse = Pulse::Heard;
        }
        if self.follows(id) && self.leader_heard_at.is_none() {
            // It may have gone on leading, and says so soon.
            let (interval, jitter) = (self.config.heartbeat_interval, self.config.heartbeat_jitter);
            self.election_at = now + ctx.jittered(interval, jitter);
        }
    }

    /// The node of a peer is not heard any more, or there is no connection with it any more.
    ///
    /// Where it is that of the leader, this member asks the others at once whether they hear it, and does not wait until it misses heartbeats.
    pub(crate) fn on_silent(&mut self, ctx: &mut Context, now: Instant, id: PeerId) {
        if let Some(peer) = ctx.peers.get_mut(&id) {
            peer.heard_at = peer.alive_at(now);
            peer.pulse = Pulse::Silent;
        }
        self.review_soon();
        if !self.follows(id) || mutant!(self.config, SilentLeaderNotMissed) {
            return;
        }
        // Those who wait for a leader count from now on.
        self.note_leader();
        self.expect_heartbeats(ctx);
        self.leader_heard_at = None;
        self.rounds = Some(0);
        // All miss it at the same time, and each votes for itself first.
        let spread = self.config.heartbeat_interval / 8;
        let mut soon = ctx.jittered(spread / 4, spread);
        if self.preference != LeadershipPreference::Normal {
            soon += self.config.heartbeat_interval;
        }
        self.election_at = self.election_at.min(now + soon);
    }

    /// Whether the peer is the leader that this member follows.
    fn follows(&self, id: PeerId) -> bool {
        let leads = self.leader.is_some_and(|leader| leader.peer == id);
        leads && self.leading().is_none()
    }
}
