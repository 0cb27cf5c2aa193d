//! The hello handshake, in which members exchange their identity, run and generation.
//!
//! A member numbers the versions of its hello (`ping`), and a peer acknowledges the highest number
//! that it has received (`pong`).

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Group, Handshake};
use crate::raft::RaftPeer;
use crate::{Config, Envelope, Generation, Hello, Member, Message, Run, Seal, TIME_MAX};

/// Returns the number of the first hello of `run`. The upper half identifies the run, and the lower
/// half counts its hellos.
pub(super) fn first_ping(config: &Config, run: Run) -> u64 {
    if mutant!(config, EarlierRunAcknowledged) {
        return 1;
    }
    (run.id >> 33 << 32) + 1
}

/// A received hello and the context that is needed to process it.
struct ReceivedHello<'a> {
    sender: Member,
    run: Run,
    generation: Option<Generation>,
    hello: &'a Hello,
    /// The highest hello number of this member's current incarnation and run that the sender has
    /// acknowledged.
    pong: u64,
    /// Whether the hello was addressed to an earlier incarnation of this member.
    is_for_another: bool,
}

impl Handshake {
    /// Returns whether the peer has acknowledged this member's hello with the number `ping`.
    pub(super) const fn has_acknowledged(&self, ping: u64) -> bool {
        self.ping > 0 && self.pong >= ping
    }
}

impl Group {
    // ---- Connections ----

    pub(crate) fn connected(&mut self, now: Instant, peer: PeerId) {
        if peer == self.raft.me().peer {
            return;
        }
        self.disconnected(now, peer);
        self.ctx.peers.insert(peer, RaftPeer::new());
        self.handshakes.insert(peer, Handshake::new(now));
    }

    pub(crate) fn disconnected(&mut self, now: Instant, peer: PeerId) {
        self.handshakes.remove(&peer);
        let known = self.ctx.peers.remove(&peer);
        if let Some(known) = &known {
            let voters = &self.raft.configuration().voters;
            let is_voter = |peer: &PeerId| voters.iter().any(|it| it.peer == *peer);
            self.ctx.record_disconnected(now, (peer, known), is_voter);
        }
        let last = self.raft.last().index;
        let Some((incarnation, known)) = known.and_then(|it| Some((it.incarnation?, it))) else {
            return;
        };
        let member = Member { peer, incarnation };
        if let Some(leading) = self.raft.leader_state_mut() {
            leading.lost(member, last);
        }
        let absent = &mut self.ctx.absent_voters;
        absent.insert(member, known);
        absent.retain(|member, _| self.raft.configuration().is_voter(member));
    }

    /// Returns whether a message comes from the sender's current run and is addressed to this
    /// incarnation.
    pub(crate) fn is_current(&mut self, now: Instant, id: PeerId, envelope: &Envelope) -> bool {
        let sender = Member {
            peer: id,
            incarnation: envelope.from,
        };
        // The incarnation has ended, so the message is stale.
        if self.recovering.has_ended(&sender) {
            return false;
        }
        let (Some(peer), Some(handshake)) =
            (self.ctx.peers.get_mut(&id), self.handshakes.get_mut(&id))
        else {
            return false;
        };
        peer.last_contact = now;
        // Votes and acknowledgements are valid only for one incarnation. A later incarnation has
        // lost the log and the votes of an earlier one.
        let is_known = peer.incarnation == Some(envelope.from) && peer.run == envelope.run;
        let is_for_us = envelope.to == Some(self.raft.me().incarnation);
        if !(is_known && is_for_us) && handshake.hello_at == Instant::FAR_FUTURE {
            // One side has an outdated identity of the other, so repeat the handshake.
            handshake.hello_at = now;
        }
        (is_known && is_for_us) || mutant!(self.config, IncarnationIgnored)
    }

    // ---- Sending hellos ----

    /// Schedules a new hello to all peers, because the contents of the hello have changed.
    pub(crate) fn broadcast_new_hello(&mut self, now: Instant) {
        self.ping += 1;
        for handshake in self.handshakes.values_mut() {
            handshake.hello_at = now;
        }
    }

    /// Resends the current hello to all voters, which wakes a quiescent leader.
    pub(super) fn resend_hello_to_voters(&mut self, now: Instant) {
        for voter in &self.raft.configuration().voters {
            if let Some(handshake) = self.handshakes.get_mut(&voter.peer) {
                handshake.hello_at = now;
            }
        }
    }

    /// Sends the hellos that are due, and schedules a retry for each unacknowledged one.
    pub(super) fn send_due_hellos(&mut self, now: Instant) {
        let ping = self.ping;
        let retry = self.config.heartbeat_interval;
        let handshakes = self.handshakes.iter_mut();
        let due = handshakes.filter(|(_, handshake)| handshake.hello_at <= now);
        let due = due.map(|(id, handshake)| {
            handshake.hello_at = if handshake.has_acknowledged(ping) {
                Instant::FAR_FUTURE
            } else {
                now + retry
            };
            *id
        });
        let due: Vec<PeerId> = due.collect();
        #[cfg(feature = "testing")]
        let due = in_hash_order(&self.config, due);
        for peer in due {
            self.send_hello(now, peer);
        }
    }

    fn send_hello(&mut self, now: Instant, id: PeerId) {
        let (Some(peer), Some(handshake)) = (self.ctx.peers.get(&id), self.handshakes.get(&id))
        else {
            return;
        };
        let raft = &self.raft;
        let hello = Hello {
            options: self.shared_options(),
            leader_timeout: self.config.min_leader_timeout(),
            preference: raft.preference(),
            intent: raft.intent(),
            disk: self.ctx.limits.disk.level,
            ping: self.ping,
            pong: handshake.ping,
            awaits_ack: !handshake.has_acknowledged(self.ping),
            runs: raft.runs(),
            recovered: raft.recovered(),
            leader: raft.leader().map(|leader| leader.peer),
            commit: raft.commit(),
            sealed: peer.generation.and_then(|of| raft.seal_of(&of)),
            succeeds: (peer.generation).filter(|of| self.generation_status.descends_from(of)),
            winner: self.generation_status.winner(),
            name: self.name_and_uptime(now),
            voter_names: self.voter_names(now, id),
            clock: self.time.report(now, self.is_passive, &self.config),
            zone: raft.zone(),
            is_standby: raft.is_standby(),
        };
        let envelope = Envelope {
            from: raft.me().incarnation,
            run: raft.run(),
            to: peer.incarnation,
            generation: raft.generation(),
            message: Message::Hello(Box::new(hello)),
        };
        // Send the hello only after earlier writes are durable. The hello promises that this
        // incarnation will not help to form another generation, and a crash must not undo that
        // promise.
        let outputs = &mut self.ctx.outputs;
        self.ctx.disk.send_durably(id, envelope, outputs);
    }

    // ---- Receiving hellos ----

    /// Probes a quiescent leader if the sender of `hello` reports that it has no leader. A
    /// non-voter has no other means to report the loss of a quiescent leader.
    pub(super) fn on_leader_report(
        &mut self,
        now: Instant,
        generation: Option<Generation>,
        hello: &Hello,
    ) {
        if hello.leader.is_none()
            && generation == self.raft.generation()
            && self.raft.follows_quiescent_leader()
        {
            self.probe_quiescent_leader(now);
        }
    }

    /// Handles a peer's hello. Returns `false` if the hello is stale or cannot be verified yet.
    pub(super) fn on_hello(
        &mut self,
        now: Instant,
        id: PeerId,
        envelope: &Envelope,
        hello: &Hello,
    ) -> bool {
        self.forget_removed_voters();
        let received = self.received(id, envelope, hello);
        let is_old = self.recovering.has_ended(&received.sender)
            || !self.ctx.peers.contains_key(&id)
            || self.is_late(now, &received);
        if is_old {
            return false;
        }
        let Some(is_rolled_back) = self.is_rolled_back_since(now, &received) else {
            return false;
        };
        let is_new_run = self.record_hello(now, &received);
        if let Some(named) = hello.name {
            self.record_name(now, id, named);
        }
        self.ctx.names.insert_reported(now, &hello.voter_names);
        // A restarted member adopts the elapsed time of the running members. Rolling restarts would
        // otherwise postpone timers indefinitely.
        if let Some(report) = hello.clock
            && received.generation.is_some()
            && self
                .raft
                .generation()
                .is_none_or(|own| Some(own) == received.generation)
            && !mutant!(self.config, RestartLosesTime)
        {
            self.time.record_report(now, received.generation, report);
        }
        let is_certain = self.track_member(now, &received, is_new_run);
        if is_rolled_back || is_certain {
            // Record the rollback beyond the current term, because the lost data affects every
            // later leader too.
            self.raft.record_rolled_back(received.sender);
        }
        let is_own = received.generation.is_some() && received.generation == self.raft.generation();
        if is_new_run && is_own {
            self.raft.repeat_transfer_request(&mut self.ctx, now);
            if hello.leader.is_none() {
                self.raft.on_peer_without_leader(&mut self.ctx, now);
            }
        }
        true
    }

    fn received<'a>(
        &self,
        peer: PeerId,
        envelope: &Envelope,
        hello: &'a Hello,
    ) -> ReceivedHello<'a> {
        let sender = Member {
            peer,
            incarnation: envelope.from,
        };
        let ours = self.raft.me().incarnation;
        // A delayed hello may acknowledge a hello from before this member's restart. If that
        // acknowledgement counted, a delayed hello from a peer's earlier run would appear to be
        // recent, and this member would conclude that the peer's store was rolled back.
        let is_for_this_run = envelope.to == Some(ours) && hello.pong >> 32 == self.ping >> 32;
        ReceivedHello {
            sender,
            run: envelope.run,
            generation: envelope.generation,
            hello,
            pong: if is_for_this_run { hello.pong } else { 0 },
            is_for_another: envelope.to.is_some_and(|to| to != ours),
        }
    }

    /// Forgets the runs of disconnected members that no longer vote. Safety does not depend on
    /// their votes or acknowledgements.
    fn forget_removed_voters(&mut self) {
        self.raft.prune_rolled_back();
        let log = self.raft.log();
        if log.configured_at() <= self.raft.commit() {
            let voters = &log.configuration().voters;
            let ctx = &self.ctx;
            self.runs
                .retain(|member, _| voters.contains(member) || ctx.is_connected(member));
        }
    }

    /// Returns whether a hello is older than one that was already received from the peer. A hello
    /// from an earlier run of the peer was either delayed, or sent after the peer's store was
    /// rolled back. If the hello cannot have been delayed and this member leads, it records the
    /// rollback.
    fn is_late(&mut self, now: Instant, received: &ReceivedHello<'_>) -> bool {
        let sender = received.sender;
        let (Some(peer), Some(handshake)) = (
            self.ctx.peers.get(&sender.peer),
            self.handshakes.get_mut(&sender.peer),
        ) else {
            return true;
        };
        let is_same = peer.incarnation == Some(sender.incarnation);
        if is_same && received.run.is_rolled_back_from(peer.run) {
            // The hello names an earlier run, so it was usually sent before the peer's restart.
            // However, if it acknowledges a hello that this member sent after that restart, it is
            // not a delayed message, and the peer's store was rolled back.
            if received.pong < handshake.booted_at_ping {
                if self.ping < handshake.booted_at_ping {
                    self.broadcast_new_hello(now);
                }
            } else if let Some(leading) = self.raft.leader_state_mut() {
                leading.suspect(sender);
                self.raft.record_rolled_back(sender);
            }
            return true;
        }
        if received.is_for_another {
            // The peer knows only an earlier incarnation of this member.
            handshake.hello_at = now;
        }
        let is_late = is_same && received.run == peer.run && received.hello.ping < handshake.ping;
        if is_late {
            handshake.pong = handshake.pong.max(received.pong);
        }
        is_late
    }

    /// Returns whether the sender's store was rolled back while the sender was disconnected, or
    /// `None` if another round of hellos must decide this first.
    fn is_rolled_back_since(&mut self, now: Instant, received: &ReceivedHello<'_>) -> Option<bool> {
        let sender = received.sender;
        let peer = self.ctx.peers.get(&sender.peer)?;
        let handshake = self.handshakes.get_mut(&sender.peer)?;
        if peer.incarnation != Some(sender.incarnation) || peer.run != received.run {
            handshake.pong = 0;
        }
        // Check whether the peer's store still records the last run that this member saw. Comparing
        // boot numbers is not enough, because a store that was rolled back reaches a higher boot
        // number again after enough restarts.
        let lacks = |before: &Run| {
            if mutant!(self.config, RunsComparedByNumberOnly) {
                received.run.is_rolled_back_from(*before)
            } else {
                received.hello.runs.lack(received.run.boot, *before)
            }
        };
        if !self.runs.get(&sender).is_some_and(lacks) {
            return Some(false);
        }
        // The hello may be a delayed message from before the peer's last start, so it does not
        // prove a rollback yet. Send a new hello, and wait for its acknowledgement, which certainly
        // reflects the peer's current store.
        match handshake.suspected_at_ping {
            None => {
                handshake.suspected_at_ping = Some(self.ping + 1);
                self.broadcast_new_hello(now);
                None
            }
            Some(ping_number) => (received.pong >= ping_number).then_some(true),
        }
    }

    /// Records the contents of a hello, and schedules a reply if one is needed. Returns whether the
    /// sender has restarted since its last hello.
    fn record_hello(&mut self, now: Instant, received: &ReceivedHello<'_>) -> bool {
        let (sender, hello) = (received.sender, received.hello);
        let our_ping = self.ping;
        let has_ended = received.generation.is_some_and(|of| {
            self.raft.seal_of(&of).is_some() || self.generation_status.descends_from(&of)
        });
        let (Some(peer), Some(handshake)) = (
            self.ctx.peers.get_mut(&sender.peer),
            self.handshakes.get_mut(&sender.peer),
        ) else {
            return false;
        };
        self.runs.insert(sender, received.run);
        let before = peer.incarnation;
        let is_same = before == Some(sender.incarnation);
        let is_new_run = !is_same || received.run != peer.run;
        let is_elsewhere = peer.generation != received.generation;
        peer.incarnation = Some(sender.incarnation);
        peer.run = received.run;
        peer.commit = if is_same && !is_elsewhere {
            peer.commit.max(hello.commit)
        } else {
            hello.commit
        };
        peer.generation = received.generation;
        peer.preference = hello.preference;
        peer.intent = hello.intent;
        peer.disk = hello.disk;
        peer.zone = hello.zone;
        peer.is_standby = hello.is_standby;
        peer.leader_timeout = hello.leader_timeout.min(TIME_MAX);
        peer.supported_release = hello.options.knows;

        let is_new = is_new_run || hello.ping > handshake.ping;
        // A peer that has returned to a generation no longer counts as having left it.
        let has_returned = |seal: &mut Seal| received.generation == Some(seal.generation());
        handshake.left_by.take_if(has_returned);
        handshake.succeeds = hello.succeeds;
        handshake.winner = hello.winner;
        handshake.ping = hello.ping;
        handshake.pong = handshake.pong.max(received.pong);
        // A repeated hello means that this member's reply was lost, so resend the reply. Otherwise,
        // a peer that acknowledged this member's latest hello and then changed its incarnation
        // would never get a reply.
        let repeats = !is_new && hello.awaits_ack && hello.pong == handshake.last_pong;
        handshake.last_pong = hello.pong;
        // Also resend if the peer has not acknowledged this member's current hello. The peer may
        // have received it on an earlier connection and forgotten it.
        let has_forgotten = received.pong < our_ping;
        let is_idle = handshake.hello_at == Instant::FAR_FUTURE;
        if is_new || (is_idle && (repeats || has_forgotten)) {
            handshake.hello_at = now;
        }
        if is_new_run {
            // Messages from an earlier run may still be in flight on an earlier connection. Record
            // the next hello number, because an acknowledgement of that number certainly comes from
            // the peer's latest run.
            handshake.booted_at_ping = our_ping + 1;
        }
        // Use a new hello number to notify a peer that its generation has ended. The current number
        // would not do, because the peer may have acknowledged it before the hello reported the
        // end.
        if (is_new_run && is_same) || (has_ended && is_elsewhere) {
            self.broadcast_new_hello(now);
        }
        let last = self.raft.last().index;
        if let Some(incarnation) = before.filter(|_| !is_same)
            && let Some(leading) = self.raft.leader_state_mut()
        {
            let before = Member {
                incarnation,
                ..sender
            };
            leading.lost(before, last);
        }
        is_new_run
    }

    /// Updates a leader's progress for a member of its generation. Returns whether the member's
    /// store was certainly rolled back.
    fn track_member(
        &mut self,
        now: Instant,
        received: &ReceivedHello<'_>,
        is_new_run: bool,
    ) -> bool {
        let is_ours = received.generation == self.raft.generation()
            || (received.generation.is_some() && mutant!(self.config, GenerationIgnored));
        let (last, commit) = (self.raft.last().index, self.raft.commit());
        let Some(leading) = self.raft.leader_state_mut().filter(|_| is_ours) else {
            return false;
        };
        let runs = (received.run, &received.hello.runs);
        let known = (received.hello.recovered, commit);
        let is_certain = leading.joined(now, received.sender, last, is_new_run, runs, known);
        // Safety: the rollback is remembered in later terms, or the member could vote twice in one.
        is_certain && !mutant!(self.config, SuspicionEndsWithTerm)
    }
}

/// Returns `peers` in the nondeterministic order of a `HashSet` if the corresponding deliberate bug
/// is enabled.
#[cfg(feature = "testing")]
#[allow(clippy::disallowed_types)]
pub(super) fn in_hash_order(config: &Config, peers: Vec<PeerId>) -> Vec<PeerId> {
    if !smalti_base::mutant!(config, DefaultHashedOrder) {
        return peers;
    }
    let set: std::collections::HashSet<_> = peers.into_iter().collect();
    set.into_iter().collect()
}
