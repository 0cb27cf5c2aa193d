//! The hello handshake, in which members exchange their identity, run and generation.
//!
//! A member numbers the versions of its hello (`ping`), and a peer acknowledges the highest number
//! that it has received (`pong`).

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use crate::config::{Config, TIME_MAX};
use crate::context::{Context, ReportedVoters};
use crate::driver::Event;
use crate::entries::{Difference, Seal, SharedOptions, Winner};
use crate::ids::{Generation, Index, Member, Run};
use crate::messages::{Envelope, Hello};

/// The handshakes with all bonded peers.
pub(crate) struct Handshakes {
    peers: BTreeMap<PeerId, Handshake>,
    /// The number of this node's current hello. The upper half identifies the run, and the lower
    /// half counts its hellos.
    ping: u64,
    /// The latest known run of each voter, even if the voter is disconnected.
    runs: BTreeMap<Member, Run>,
}

/// The handshake state of a connected peer, and the peer's reports about generations.
#[derive(Clone, Debug, Default)]
struct Handshake {
    /// The shared option in which the peer differs from this node, if any.
    difference: Option<Difference>,
    /// Whether the peer belongs to a generation, even one that is incompatible with this node.
    is_formed: bool,
    /// The seal under which the peer has left this node's generation, if any.
    left_by: Option<Seal>,
    /// Set if the peer reports that its generation was recovered from this node's generation. Holds
    /// the generation that this node had announced to the peer.
    succeeds: Option<Generation>,
    /// The winner of a conflict that the peer's generation has lost. It is set while the conflict
    /// waits for an operator.
    winner: Option<Winner>,
    /// The highest hello number received from the peer.
    ping: u64,
    /// The number of the latest hello that the peer's current incarnation has acknowledged.
    pong: u64,
    /// The acknowledgement in the peer's latest hello.
    last_pong: u64,
    /// The time at which the next hello is sent to the peer.
    hello_at: Instant,
    /// The number of the first hello that this node sent after it noticed the peer's latest
    /// restart. An acknowledgement of this or a higher number comes from the restarted run or a
    /// later one.
    booted_at_ping: u64,
    /// The number of the first hello that this node sent after it began to suspect that the peer's
    /// store was rolled back while the peer was disconnected.
    suspected_at_ping: Option<u64>,
}

/// The result of checking a peer's hello.
pub(crate) enum HelloOutcome {
    /// The hello is stale, or cannot be verified yet.
    Ignored,
    Accepted {
        /// Whether the sender has restarted since its last hello.
        is_new_run: bool,
        /// Whether the sender's store was rolled back.
        is_rolled_back: bool,
        /// The sender's previous incarnation, if it has changed.
        replaced: Option<Member>,
    },
}

/// The order of a hello relative to the hellos that were already received from its sender.
enum HelloOrder {
    /// The hello may be older than one that was already received.
    Stale,
    /// The hello names an earlier run, although it was sent after a later one had started.
    RolledBack,
    /// No later hello is known.
    Latest,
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
    const fn has_acknowledged(&self, ping: u64) -> bool {
        self.ping > 0 && self.pong >= ping
    }
}

impl Handshakes {
    pub(super) fn new(ctx: &Context) -> Self {
        let ping = if mutant!(ctx.config, EarlierRunAcknowledged) {
            1
        } else {
            (ctx.run().id >> 33 << 32) + 1
        };
        Self {
            peers: BTreeMap::new(),
            ping,
            runs: BTreeMap::new(),
        }
    }

    // ---- Connections ----

    /// Starts a handshake with `peer`. The first hello is sent at `hello_at`, or as a reply.
    pub(crate) fn connected(&mut self, hello_at: Instant, peer: PeerId) {
        let handshake = Handshake {
            hello_at,
            ..Handshake::default()
        };
        self.peers.insert(peer, handshake);
    }

    pub(crate) fn disconnected(&mut self, peer: &PeerId) {
        self.peers.remove(peer);
    }

    /// Returns whether a message comes from the sender's current run and is addressed to this
    /// incarnation.
    pub(crate) fn is_current(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        id: PeerId,
        envelope: &Envelope,
    ) -> bool {
        let is_for_us = envelope.to == Some(ctx.me().incarnation);
        let (Some(peer), Some(handshake)) = (ctx.peers.get_mut(&id), self.peers.get_mut(&id))
        else {
            return false;
        };
        peer.last_contact = now;
        // Votes and acknowledgements are valid only for one incarnation. A later incarnation has
        // lost the log and the votes of an earlier one.
        let is_known = peer.incarnation == Some(envelope.from) && peer.run == envelope.run;
        if !(is_known && is_for_us) && handshake.hello_at == Instant::FAR_FUTURE {
            // One side has an outdated identity of the other, so repeat the handshake.
            handshake.hello_at = now;
        }
        (is_known && is_for_us) || mutant!(ctx.config, IncarnationIgnored)
    }

    /// Returns the members of `generation` to fetch from, each with its commit index.
    pub(crate) fn sources(
        &self,
        ctx: &Context,
        generation: Option<Generation>,
        leader: Option<Member>,
    ) -> Vec<(Member, Index)> {
        // Fetch only from peers that have received this member's hello, because a peer ignores
        // requests until then. The hello is sent only after a disk write, so a request could
        // otherwise overtake it.
        let knows_us = |member: &Member| {
            let handshake = self.peers.get(&member.peer);
            handshake.is_some_and(|it| it.pong > 0) || leader == Some(*member)
        };
        ctx.members_of(generation)
            .filter(|(member, _)| knows_us(member))
            .map(|(member, peer)| (member, peer.commit))
            .collect()
    }

    // ---- Reports about generations ----

    /// Records that `peer` has left this node's generation under `seal`.
    pub(crate) fn record_seal(&mut self, peer: PeerId, seal: Seal) {
        if let Some(handshake) = self.peers.get_mut(&peer) {
            handshake.left_by = Some(seal);
        }
    }

    /// Returns the peers that have left under a seal, each with that seal.
    pub(crate) fn seals(&self) -> impl Iterator<Item = (PeerId, Seal)> {
        let peers = self.peers.iter();
        peers.filter_map(|(id, handshake)| Some((*id, handshake.left_by?)))
    }

    /// Returns the peers whose generation was recovered from this node's.
    pub(crate) fn successors(&self, ctx: &Context) -> impl Iterator<Item = PeerId> {
        let ours = ctx.generation();
        let peers = self.peers.iter();
        peers.filter_map(move |(id, it)| (ours.is_some() && it.succeeds == ours).then_some(*id))
    }

    /// Returns each peer, and the winner of a conflict that its generation has lost.
    pub(crate) fn winners(&self) -> impl Iterator<Item = (PeerId, Option<Winner>)> {
        self.peers.iter().map(|(id, it)| (*id, it.winner))
    }

    // ---- Options that members must share ----

    /// Returns whether the peer and this node, which has the options `ours`, can be members of the
    /// same group. Reports each difference once.
    ///
    /// Incompatible nodes ignore each other. Neither node stops, because neither can determine
    /// which one is misconfigured. A node without a generation
    /// [waits](Self::incompatible_member) until the other node has disconnected or restarted.
    pub(crate) fn check_compatibility(
        &mut self,
        ctx: &mut Context,
        id: PeerId,
        generation: Option<Generation>,
        ours: SharedOptions,
        theirs: &SharedOptions,
    ) -> bool {
        let difference = ours.difference(theirs);
        let Some(handshake) = self.peers.get_mut(&id) else {
            return true;
        };
        let known = std::mem::replace(&mut handshake.difference, difference);
        handshake.is_formed = generation.is_some();
        if let Some(difference) = difference.filter(|it| Some(*it) != known) {
            ctx.event(Event::Differs(id, difference));
        }
        // Safety: in-memory acknowledgements would otherwise count as durable, one log would
        // produce two states, or a member would pass entries to nodes without a ticket.
        difference.is_none() || mutant!(ctx.config, DifferencesIgnored)
    }

    /// Forgets the incompatibilities of all peers, because the options of this node have changed.
    pub(crate) fn forget_differences(&mut self) {
        for handshake in self.peers.values_mut() {
            handshake.difference = None;
        }
    }

    /// Restarts the handshake with a peer that has become incompatible.
    pub(crate) fn restart(&mut self, now: Instant, config: &Config, id: PeerId) {
        if let Some(handshake) = self.peers.get_mut(&id) {
            *handshake = Handshake {
                difference: handshake.difference,
                is_formed: handshake.is_formed,
                // Delay the next hello, because the peer may answer each hello with another one.
                hello_at: now + config.heartbeat_interval,
                ..Handshake::default()
            };
        }
    }

    /// Returns a connected peer that has incompatible options and belongs to a generation. This
    /// node must not create the group in that case, because the result would be a second, empty
    /// generation.
    pub(crate) fn incompatible_member(&self) -> Option<(PeerId, Difference)> {
        let mut formed = self.peers.iter().filter(|(_, it)| it.is_formed);
        formed.find_map(|(id, handshake)| Some((*id, handshake.difference?)))
    }

    // ---- Sending hellos ----

    /// Schedules a new hello to all peers, because the contents of the hello have changed.
    pub(crate) fn announce(&mut self, now: Instant) {
        self.ping += 1;
        for handshake in self.peers.values_mut() {
            handshake.hello_at = now;
        }
    }

    /// Schedules the first hello of a new incarnation, of which no peer knows.
    pub(super) fn announce_incarnation(&mut self, now: Instant) {
        for handshake in self.peers.values_mut() {
            handshake.pong = 0;
        }
        self.announce(now);
    }

    /// Resends the current hello to `members`, which wakes a quiescent leader among them.
    pub(crate) fn resend_to(&mut self, now: Instant, members: &BTreeSet<Member>) {
        for member in members {
            if let Some(handshake) = self.peers.get_mut(&member.peer) {
                handshake.hello_at = now;
            }
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let next = self.peers.values().map(|it| it.hello_at).min();
        next.filter(|at| *at < Instant::FAR_FUTURE)
    }

    /// Returns the peers to which a hello is due, and schedules a retry for each unacknowledged
    /// one.
    pub(super) fn take_due(&mut self, now: Instant, config: &Config) -> Vec<PeerId> {
        let due = self.peers.iter_mut().filter(|(_, it)| it.hello_at <= now);
        let due = due.map(|(id, handshake)| {
            handshake.hello_at = if handshake.has_acknowledged(self.ping) {
                Instant::FAR_FUTURE
            } else {
                now + config.heartbeat_interval
            };
            *id
        });
        let due: Vec<PeerId> = due.collect();
        #[cfg(feature = "testing")]
        let due = in_hash_order(config, due);
        due
    }

    /// Returns the fields `ping`, `pong` and `awaits_ack` of the hello for `peer`.
    pub(super) fn numbers_for(&self, peer: &PeerId) -> Option<(u64, u64, bool)> {
        let handshake = self.peers.get(peer)?;
        let awaits_ack = !handshake.has_acknowledged(self.ping);
        Some((self.ping, handshake.ping, awaits_ack))
    }

    // ---- Receiving hellos ----

    /// Forgets the runs of disconnected members other than the committed `voters`. Safety does not
    /// depend on their votes or acknowledgements.
    pub(crate) fn forget_runs(&mut self, ctx: &Context, voters: &BTreeSet<Member>) {
        self.runs
            .retain(|member, _| voters.contains(member) || ctx.is_connected(member));
    }

    /// Handles a peer's hello, and records its contents in `ctx`. `is_ancestor` specifies whether
    /// this node's generation was recovered from the sender's.
    pub(crate) fn on_hello(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        id: PeerId,
        envelope: &Envelope,
        hello: &Hello,
        is_ancestor: bool,
    ) -> HelloOutcome {
        let ours = ctx.me().incarnation;
        // A delayed hello may acknowledge a hello from before this member's restart. If that
        // acknowledgement counted, a delayed hello from a peer's earlier run would appear to be
        // recent, and this member would conclude that the peer's store was rolled back.
        let is_for_this_run = envelope.to == Some(ours) && hello.pong >> 32 == self.ping >> 32;
        let received = ReceivedHello {
            sender: Member {
                peer: id,
                incarnation: envelope.from,
            },
            run: envelope.run,
            generation: envelope.generation,
            hello,
            pong: if is_for_this_run { hello.pong } else { 0 },
            is_for_another: envelope.to.is_some_and(|to| to != ours),
        };
        let is_rolled_back = match self.check_order(now, ctx, &received) {
            HelloOrder::Stale => None,
            // Liveness: the run is accepted, because it is the sender's current one. The known run
            // may come from a delayed hello, in which case no new bond would replace it.
            HelloOrder::RolledBack => Some(true),
            HelloOrder::Latest => self.is_rolled_back_since(now, ctx, &received),
        };
        let Some(is_rolled_back) = is_rolled_back else {
            return HelloOutcome::Ignored;
        };
        let before = ctx.peers.get(&id).and_then(|peer| peer.incarnation);
        let is_new_run = self.record_hello(now, ctx, &received, is_ancestor);
        if let Some((name, uptime)) = hello.name {
            // Safety: a successor must have started after the last message from its predecessor. A
            // duplicate name could otherwise fork the group during a partition.
            let ignores_uptime = mutant!(ctx.config, SuccessorStartedEarlier);
            let started_at = if ignores_uptime { now } else { now - uptime };
            ctx.names.insert(id, name, started_at, now);
        }
        ctx.names.insert_reported(now, &hello.voters);
        if let Some(generation) = envelope.generation {
            ctx.record_reported_voters(ReportedVoters {
                generation,
                commit: hello.commit,
                voters: hello.voters.iter().map(|it| it.member).collect(),
            });
        }
        let replaced = before.filter(|before| *before != envelope.from);
        HelloOutcome::Accepted {
            is_new_run,
            is_rolled_back,
            replaced: replaced.map(|incarnation| Member {
                peer: id,
                incarnation,
            }),
        }
    }

    /// Compares a hello with those that were already received from the peer. A hello from an
    /// earlier run of the peer was either delayed, or sent after the peer's store was rolled back.
    fn check_order(
        &mut self,
        now: Instant,
        ctx: &Context,
        received: &ReceivedHello<'_>,
    ) -> HelloOrder {
        let id = received.sender.peer;
        let (Some(peer), Some(handshake)) = (ctx.peers.get(&id), self.peers.get_mut(&id)) else {
            return HelloOrder::Stale;
        };
        let is_same = peer.incarnation == Some(received.sender.incarnation);
        if is_same && received.run.is_rolled_back_from(peer.run) {
            // The hello names an earlier run, so it was usually sent before the peer's restart.
            // However, if it acknowledges a hello that this member sent after that restart, it is
            // not a delayed message, and the peer's store was rolled back.
            if received.pong >= handshake.booted_at_ping {
                return HelloOrder::RolledBack;
            }
            if self.ping < handshake.booted_at_ping {
                self.announce(now);
            }
            return HelloOrder::Stale;
        }
        if received.is_for_another {
            // The peer knows only an earlier incarnation of this member.
            handshake.hello_at = now;
        }
        let is_late = is_same && received.run == peer.run && received.hello.ping < handshake.ping;
        if is_late {
            handshake.pong = handshake.pong.max(received.pong);
            return HelloOrder::Stale;
        }
        HelloOrder::Latest
    }

    /// Returns whether the sender's store was rolled back while the sender was disconnected, or
    /// `None` if another round of hellos must decide this first.
    fn is_rolled_back_since(
        &mut self,
        now: Instant,
        ctx: &Context,
        received: &ReceivedHello<'_>,
    ) -> Option<bool> {
        let sender = received.sender;
        let peer = ctx.peers.get(&sender.peer)?;
        let handshake = self.peers.get_mut(&sender.peer)?;
        if peer.incarnation != Some(sender.incarnation) || peer.run != received.run {
            handshake.pong = 0;
        }
        // Check whether the peer's store still records the last run that this member saw. Comparing
        // boot numbers is not enough, because a store that was rolled back reaches a higher boot
        // number again after enough restarts.
        let lacks = |before: &Run| {
            if mutant!(ctx.config, RunsComparedByNumberOnly) {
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
                self.announce(now);
                None
            }
            Some(ping_number) => (received.pong >= ping_number).then_some(true),
        }
    }

    /// Records the contents of a hello, and schedules a reply if one is needed. Returns whether the
    /// sender has restarted since its last hello.
    fn record_hello(
        &mut self,
        now: Instant,
        ctx: &mut Context,
        received: &ReceivedHello<'_>,
        is_ancestor: bool,
    ) -> bool {
        let sender = received.sender;
        let hello = received.hello;
        let is_sealed = |of| ctx.hard_state().seal_of(&of).is_some();
        let has_ended = is_ancestor || received.generation.is_some_and(is_sealed);
        let (Some(peer), Some(handshake)) = (
            ctx.peers.get_mut(&sender.peer),
            self.peers.get_mut(&sender.peer),
        ) else {
            return false;
        };
        self.runs.insert(sender, received.run);
        let is_same = peer.incarnation == Some(sender.incarnation);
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
        let has_forgotten = received.pong < self.ping;
        let is_idle = handshake.hello_at == Instant::FAR_FUTURE;
        if is_new || (is_idle && (repeats || has_forgotten)) {
            handshake.hello_at = now;
        }
        if is_new_run {
            // Messages from an earlier run may still be in flight on an earlier connection. Record
            // the next hello number, because an acknowledgement of that number certainly comes from
            // the peer's latest run.
            handshake.booted_at_ping = self.ping + 1;
        }
        // Use a new hello number to notify a peer that its generation has ended. The current number
        // would not do, because the peer may have acknowledged it before the hello reported the
        // end.
        if (is_new_run && is_same) || (has_ended && is_elsewhere) {
            self.announce(now);
        }
        is_new_run
    }
}

/// Returns `peers` in the nondeterministic order of a `HashSet` if the corresponding deliberate bug
/// is enabled.
#[cfg(feature = "testing")]
#[allow(clippy::disallowed_types)]
fn in_hash_order(config: &Config, peers: Vec<PeerId>) -> Vec<PeerId> {
    if !mutant!(config, DefaultHashedOrder) {
        return peers;
    }
    let set: std::collections::HashSet<_> = peers.into_iter().collect();
    set.into_iter().collect()
}
