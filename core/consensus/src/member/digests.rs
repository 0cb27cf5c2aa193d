//! Exchanges the digests of the state and of the events, to detect [divergence](super::divergence).
//!
//! These messages are independent of Raft. They need no handshake, and do not wake a quiesced
//! group.

use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;

use super::divergence::{DigestTable, Divergence};
use crate::application::EventCheckpoint;
use crate::context::Context;
use crate::driver::{Event, StopReason};
use crate::ids::Index;
use crate::messages::{Message, ReplicaDigest};
use crate::raft::Raft;
use crate::replica::Replica;

/// The recent digests of the state and of the events.
#[derive(Debug, Default)]
pub(super) struct ReplicaDigests {
    state: DigestTable<Digest>,
    events: DigestTable<EventCheckpoint>,
}

fn voter_peers(raft: &Raft) -> Vec<PeerId> {
    let voters = raft.configuration().voters.iter();
    voters.map(|voter| voter.peer).collect()
}

impl ReplicaDigests {
    /// Sends the new digests of `replica` to the peers, and compares them with theirs.
    pub(super) fn announce(
        &mut self,
        ctx: &mut Context,
        raft: &Raft,
        replica: &Replica,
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
            self.state.record_own(index, digest);
            let digest = ReplicaDigest::State(replica.encoding_version(), digest);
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
            ReplicaDigest::State(version, _) if version != replica.encoding_version() => {
                return Ok(());
            }
            ReplicaDigest::State(_, digest) => self.state.record_peer(sender, index, digest),
            ReplicaDigest::Events(checkpoint) => {
                let is_first = !self.events.knows(&sender);
                self.events.record_peer(sender, index, checkpoint);
                // The sender has no digest of this member if it had no generation when it
                // connected, or if this member has no events.
                if is_first {
                    self.send_event_digest(ctx, sender);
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
        Ok(())
    }
}
