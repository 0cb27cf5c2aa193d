//! Exchanges the digests of the state and of the events, to detect [divergence](super::divergence).
//!
//! These messages are independent of Raft. They need no handshake, and do not wake a quiesced
//! group.

use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;

use super::divergence::{DigestTable, Divergence, voter_peers};
use super::event_order::OrderDigests;
use crate::application::{EventCheckpoint, StateDigest};
use crate::context::Context;
use crate::driver::{Event, StopReason};
use crate::events::EventTracker;
use crate::ids::Index;
use crate::messages::{Message, ReplicaDigest};
use crate::raft::Raft;
use crate::replica::Replica;

/// The recent digests of the state and of the events.
#[derive(Debug, Default)]
pub(super) struct ReplicaDigests {
    state: DigestTable<Digest>,
    fingerprints: DigestTable<u64>,
    events: DigestTable<EventCheckpoint>,
    order: OrderDigests,
    /// See [`Status::diverged_at`](crate::driver::Status::diverged_at).
    diverged_at: Option<Index>,
}

impl ReplicaDigests {
    pub(super) const fn diverged_at(&self) -> Option<Index> {
        self.diverged_at
    }

    /// Sends the new digests of `replica` to the peers, and compares them with theirs.
    pub(super) fn announce(
        &mut self,
        ctx: &mut Context,
        raft: &Raft,
        replica: &Replica,
        events: &EventTracker,
    ) -> Result<(), StopReason> {
        if !replica.is_lent() {
            self.announce_state(ctx, raft, replica)?;
        }
        self.announce_events(ctx, raft, replica)?;
        // Compare the events up to the last applied command, if a peer has sent that digest.
        if let Some((index, checkpoint)) = replica.effects().last_checkpoint()
            && self.events.is_awaited(index)
        {
            self.events.record_own(index, checkpoint);
            self.compare(ctx, raft)?;
        }
        self.order.collect(replica.effects());
        if let Some(known_from) = events.order_known_from()
            && self.order.exchange(ctx, raft, known_from)?
        {
            self.update_divergence(ctx, &voter_peers(raft));
        }
        Ok(())
    }

    fn announce_state(
        &mut self,
        ctx: &mut Context,
        raft: &Raft,
        replica: &Replica,
    ) -> Result<(), StopReason> {
        let digests = replica.state().take_digests();
        if digests.is_empty() {
            return Ok(());
        }
        for (index, digest) in digests {
            let version = replica.encoding_version();
            let digest = match digest {
                StateDigest::Exact(digest) => {
                    self.state.record_own(index, digest);
                    ReplicaDigest::State(version, digest)
                }
                StateDigest::Fingerprint(fingerprint) => {
                    self.fingerprints.record_own(index, fingerprint);
                    ReplicaDigest::StateFingerprint(version, fingerprint)
                }
            };
            for peer in ctx.bonded_peers() {
                ctx.send_unaddressed(peer, Message::StateDigest { index, digest });
            }
        }
        self.compare(ctx, raft)
    }

    fn announce_events(
        &mut self,
        ctx: &mut Context,
        raft: &Raft,
        replica: &Replica,
    ) -> Result<(), StopReason> {
        let mut checkpoints = replica.effects().take_checkpoints();
        // A group that has been active for less than a second may have no periodic checkpoint.
        if checkpoints.is_empty() && self.events.latest().is_none() {
            let last = replica.effects().last_checkpoint();
            checkpoints.extend(last.filter(|(_, checkpoint)| checkpoint.end > 0));
        }
        if checkpoints.is_empty() {
            return Ok(());
        }
        // Only the digests of voters count. Another member sends its digest only to obtain the
        // first one of a voter.
        let voters = voter_peers(raft);
        let is_unknown_voter = |peer| voters.contains(&peer) && !self.events.knows(&peer);
        let mut peers = ctx.bonded_peers();
        peers.retain(|peer| raft.is_voter() || is_unknown_voter(*peer));
        for (index, checkpoint) in checkpoints {
            self.events.record_own(index, checkpoint);
            for peer in &peers {
                self.send_event_digest(ctx, *peer);
            }
        }
        self.compare(ctx, raft)
    }

    /// Starts to compare the events with `peer`, which has just connected.
    ///
    /// Safety: an upgraded member must notice that it replays other events even if the group is
    /// idle. Otherwise, the upgrade would continue until the upgraded members were the majority.
    pub(super) fn connected(&mut self, ctx: &mut Context, replica: &Replica, peer: PeerId) {
        if mutant!(ctx.config, EventDigestsNotExchanged) {
            return;
        }
        self.order.connected(ctx, peer);
        // The peer may have restarted with another version, so its earlier digests are obsolete.
        let is_current = |other: &PeerId| *other != peer && ctx.peers.contains_key(other);
        self.events.retain_peers(is_current);
        self.send_event_digest(ctx, peer);
        // No periodic checkpoint covers the last commands before the group became idle.
        if let Some((index, checkpoint)) = replica.effects().last_checkpoint()
            && self
                .events
                .latest()
                .is_some_and(|(latest, _)| latest < index)
        {
            self.events.record_own(index, checkpoint);
            self.send_event_digest(ctx, peer);
        }
    }

    /// Sends `peer` the latest digest of the events, unless no member is known to have events.
    fn send_event_digest(&self, ctx: &mut Context, peer: PeerId) {
        if let Some((index, checkpoint)) = self.events.latest()
            && (checkpoint.end > 0 || self.events.knows_any_peer())
        {
            let digest = ReplicaDigest::Events(checkpoint);
            ctx.send_unaddressed(peer, Message::StateDigest { index, digest });
        }
    }

    /// Handles a digest from another member of the generation.
    pub(super) fn receive(
        &mut self,
        ctx: &mut Context,
        raft: &Raft,
        replica: &Replica,
        sender: PeerId,
        index: Index,
        digest: ReplicaDigest,
    ) -> Result<(), StopReason> {
        match digest {
            // Another version may encode an equal state differently.
            ReplicaDigest::State(version, _) | ReplicaDigest::StateFingerprint(version, _)
                if version != replica.encoding_version() =>
            {
                return Ok(());
            }
            ReplicaDigest::State(_, digest) => self.state.record_peer(sender, index, digest),
            ReplicaDigest::StateFingerprint(..)
                if mutant!(ctx.config, StateFingerprintsIgnored) => {}
            ReplicaDigest::StateFingerprint(_, fingerprint) => {
                self.fingerprints.record_peer(sender, index, fingerprint);
            }
            ReplicaDigest::EventOrder(digest) => {
                self.order.receive(sender, index, digest);
                return Ok(());
            }
            ReplicaDigest::Events(checkpoint) => {
                let is_first = !self.events.knows(&sender);
                self.events.record_peer(sender, index, checkpoint);
                // The sender has no digest of this member if it had no generation when it
                // connected, or if this member has no events.
                if is_first {
                    self.send_event_digest(ctx, sender);
                    self.order.resend(sender);
                }
            }
        }
        self.compare(ctx, raft)
    }

    fn compare(&mut self, ctx: &mut Context, raft: &Raft) -> Result<(), StopReason> {
        let voters = voter_peers(raft);
        // Safety: consumers switch between members, so they would lose or repeat events if a member
        // with other events continued to serve them.
        let of_events = self.events.compare(&voters);
        match of_events.filter(|_| !mutant!(ctx.config, EventDigestsIgnored)) {
            Some(Divergence::FromMajority(index)) => {
                let confirmed = self.events.confirmed_before(index, &voters);
                let offset = confirmed.map_or(0, |checkpoint| checkpoint.end);
                return Err(StopReason::EventsDiffer { offset });
            }
            Some(Divergence::FromPeer(index, peer)) => ctx.event(Event::Diverged(peer, index)),
            None => {}
        }
        match self.state.compare(&voters) {
            Some(Divergence::FromMajority(index)) => return Err(StopReason::Diverged(index)),
            Some(Divergence::FromPeer(index, peer)) => ctx.event(Event::Diverged(peer, index)),
            None => {}
        }
        // Every member that has ever connected would otherwise retain an entry.
        self.fingerprints
            .retain_peers(|peer| voters.contains(peer) || ctx.peers.contains_key(peer));
        // Safety: nothing else shows that strong reads on two members return different results.
        while let Some(Divergence::FromPeer(index, peer)) =
            self.fingerprints.compare_with_peers(&voters)
        {
            ctx.event(Event::Diverged(peer, index));
        }
        self.update_divergence(ctx, &voters);
        Ok(())
    }

    fn update_divergence(&mut self, ctx: &Context, voters: &[PeerId]) {
        let me = ctx.me().peer;
        self.diverged_at = (self.state.disputed(me, voters))
            .max(self.fingerprints.disputed(me, voters))
            .max(self.events.disputed(me, voters))
            .max(self.order.disputed(me, voters));
    }
}
