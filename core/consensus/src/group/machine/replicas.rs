//! Messages that describe a member's replica: its application version and digests of its state and
//! events.
//!
//! These messages are independent of Raft. They need no handshake, and do not wake a quiesced
//! group.

use smalti_base::id::PeerId;
use smalti_base::mutant;

use super::GroupMachine;
use crate::group::divergence::Divergence;
use crate::group::versions::VersionLimit;
use crate::raft::RoleState;
use crate::{
    Envelope, Event, EventCheckpoint, Index, Message, Output, ReplicaDigest, StopReason,
    VersionAnnouncement,
};

impl GroupMachine {
    /// Returns a connected member of an existing generation whose options exclude this node.
    #[must_use]
    pub fn incompatible_member(&self) -> Option<(PeerId, crate::Difference)> {
        self.group.incompatible_member()
    }

    /// Returns the limit for the application version that a new command may require.
    #[must_use]
    pub fn version_limit(&self) -> VersionLimit {
        self.versions.limit()
    }

    /// Returns the [version limit](Self::version_limit) if it may have changed since the last call.
    pub fn poll_version_limit(&mut self) -> Option<VersionLimit> {
        self.versions.poll_limit()
    }

    /// Processes the changes of the voters and of the local state at the end of a turn.
    pub(super) fn update_replica(&mut self) {
        // A voter stops at a command that requires a later version. Its version therefore counts
        // even while it is disconnected.
        if !mutant!(self.group.config, VersionsIgnored) {
            let voters = self.group.raft.configuration().voters.iter();
            let is_changed = self.versions.set_voters(voters.map(|voter| voter.peer));
            // A member that is not connected to a new voter would assume that it has version 0.
            if is_changed
                && matches!(self.group.raft.state(), RoleState::Leader(_))
                && self.versions.of_voters().any(|voter| voter.version > 0)
            {
                for peer in self.bonded_peers() {
                    self.announce_versions(peer);
                }
            }
        }
        if !self.replica.is_lent() {
            let in_use = self.replica.state().highest_required_version();
            self.versions.set_in_use(in_use);
            self.announce_state_digests();
        }
        self.announce_event_digests();
        self.compare_last_events();
    }

    /// Handles a message about the replica of `peer`. Returns `false` for all other messages.
    pub(super) fn handle_replica_message(&mut self, peer: PeerId, envelope: &Envelope) -> bool {
        match &envelope.message {
            Message::AppVersion(announcement) => self.receive_version(peer, announcement),
            Message::StateDigest { index, digest } => {
                let is_connected = self.group.ctx.peers.contains_key(&peer);
                if is_connected && envelope.generation == self.group.raft.generation() {
                    self.receive_digest(peer, *index, *digest);
                }
            }
            _ => return false,
        }
        true
    }

    /// Sends `peer` the versions of the voters, and the local version if this member may vote.
    pub(super) fn announce_versions(&mut self, peer: PeerId) {
        let raft = &self.group.raft;
        let own = self.versions.own.filter(|_| !raft.is_observer());
        let own = own.map(|version| VersionAnnouncement {
            of: raft.me(),
            run: raft.run(),
            version,
        });
        let announcements = own.into_iter().chain(self.versions.of_voters().cloned());
        for announcement in announcements.collect::<Vec<_>>() {
            self.send_unaddressed(peer, Message::AppVersion(Box::new(announcement)));
        }
    }

    fn receive_version(&mut self, sender: PeerId, announcement: &VersionAnnouncement) {
        if !self.group.ctx.peers.contains_key(&sender) {
            return;
        }
        let response = self.versions.receive(sender, announcement);
        if response.reply {
            self.announce_versions(sender);
        }
        if response.forward {
            for peer in self
                .bonded_peers()
                .into_iter()
                .filter(|peer| *peer != sender)
            {
                self.send_unaddressed(peer, Message::AppVersion(Box::new(announcement.clone())));
            }
        }
    }

    /// Sends new digests of the local state to all peers, and compares them with theirs.
    fn announce_state_digests(&mut self) {
        let digests = self.replica.state().take_digests();
        if digests.is_empty() {
            return;
        }
        let version = self.replica.encoding_version();
        for (index, digest) in digests {
            let generation = self.group.raft.generation();
            self.digests.state.record_own(generation, index, digest);
            let digest = ReplicaDigest::State(version, digest);
            for peer in self.bonded_peers() {
                self.send_unaddressed(peer, Message::StateDigest { index, digest });
            }
        }
        self.compare_digests();
    }

    /// Sends new digests of the local events to the peers, and compares them with theirs.
    fn announce_event_digests(&mut self) {
        let mut checkpoints = self.replica.effects().take_checkpoints();
        let generation = self.group.raft.generation();
        // A group that has been active for less than a second may have no periodic checkpoint.
        if checkpoints.is_empty() && self.digests.events.latest(generation).is_none() {
            let last = self.last_event_checkpoint();
            checkpoints.extend(last.filter(|(_, checkpoint)| checkpoint.end > 0));
        }
        if checkpoints.is_empty() || self.replica.generation() != generation {
            return;
        }
        // Only the digests of voters count. Another member sends its digest only to obtain the
        // first one of a voter.
        let voters = self.voter_peers();
        let is_voter = self.group.raft.is_voter();
        let is_unknown_voter = |peer| voters.contains(&peer) && !self.digests.events.knows(&peer);
        let mut peers = self.bonded_peers();
        peers.retain(|peer| is_voter || is_unknown_voter(*peer));
        for (index, checkpoint) in checkpoints {
            self.digests
                .events
                .record_own(generation, index, checkpoint);
            for peer in &peers {
                self.send_event_digest(*peer);
            }
        }
        self.compare_digests();
    }

    /// Starts to compare the events with `peer`, which has just connected.
    ///
    /// Safety: an upgraded member must notice that it replays other events even if the group is
    /// idle. Otherwise, the upgrade would continue until the upgraded members were the majority.
    pub(super) fn exchange_event_digests(&mut self, peer: PeerId) {
        if mutant!(self.group.config, EventDigestsNotExchanged) {
            return;
        }
        // The peer may have restarted with another version, so its earlier digests are obsolete.
        let connected = &self.group.ctx.peers;
        let is_current = |other: &PeerId| *other != peer && connected.contains_key(other);
        self.digests.events.retain_peers(is_current);
        self.send_event_digest(peer);
        // No periodic checkpoint covers the last commands before the group became idle.
        let generation = self.group.raft.generation();
        let latest = self.digests.events.latest(generation);
        if let Some((index, checkpoint)) = self.last_event_checkpoint()
            && latest.is_some_and(|(latest, _)| latest < index)
        {
            let events = &mut self.digests.events;
            events.record_own(generation, index, checkpoint);
            self.send_event_digest(peer);
        }
    }

    fn last_event_checkpoint(&self) -> Option<(Index, EventCheckpoint)> {
        let is_current = self.replica.generation() == self.group.raft.generation();
        let checkpoint = self.replica.effects().last_checkpoint();
        checkpoint.filter(|_| is_current)
    }

    /// Compares the events up to the last applied command, if a peer has sent that digest.
    fn compare_last_events(&mut self) {
        if let Some((index, checkpoint)) = self.last_event_checkpoint()
            && self.digests.events.is_awaited(index)
            && !self.group.is_stopped()
        {
            let generation = self.group.raft.generation();
            let events = &mut self.digests.events;
            events.record_own(generation, index, checkpoint);
            self.compare_digests();
        }
    }

    /// Sends `peer` the latest digest of the events, unless no member is known to have events.
    fn send_event_digest(&mut self, peer: PeerId) {
        let events = &self.digests.events;
        if let Some((index, checkpoint)) = events.latest(self.group.raft.generation())
            && (checkpoint.end > 0 || events.knows_any_peer())
        {
            let digest = ReplicaDigest::Events(checkpoint);
            self.send_unaddressed(peer, Message::StateDigest { index, digest });
        }
    }

    fn receive_digest(&mut self, sender: PeerId, index: Index, digest: ReplicaDigest) {
        let generation = self.group.raft.generation();
        match digest {
            // Another version may encode an equal state differently.
            ReplicaDigest::State(version, _) if version != self.replica.encoding_version() => {
                return;
            }
            ReplicaDigest::State(_, digest) => {
                self.digests
                    .state
                    .record_peer(generation, sender, index, digest);
            }
            ReplicaDigest::Events(checkpoint) => {
                let events = &mut self.digests.events;
                let is_first = !events.knows(&sender);
                events.record_peer(generation, sender, index, checkpoint);
                // The sender has no digest of this member if it had no generation when it
                // connected, or if this member has no events.
                if is_first {
                    self.send_event_digest(sender);
                }
            }
        }
        self.compare_digests();
    }

    fn compare_digests(&mut self) {
        let voters = self.voter_peers();
        // Safety: consumers switch between members, so they would lose or repeat events if a member
        // with other events continued to serve them.
        let of_events = self.digests.events.compare(&voters);
        let of_events = of_events.filter(|_| !mutant!(self.group.config, EventDigestsIgnored));
        if let Some(Divergence::FromMajority(index)) = of_events {
            let confirmed = self.digests.events.confirmed_before(index, &voters);
            let offset = confirmed.map_or(0, |checkpoint| checkpoint.end);
            return self.group.stop(StopReason::EventsDiffer { offset });
        }
        for divergence in of_events
            .into_iter()
            .chain(self.digests.state.compare(&voters))
        {
            match divergence {
                Divergence::FromMajority(index) => self.group.stop(StopReason::Diverged(index)),
                Divergence::FromPeer(index, peer) => self.group.event(Event::Diverged(peer, index)),
            }
        }
    }

    fn voter_peers(&self) -> Vec<PeerId> {
        let voters = self.group.raft.configuration().voters.iter();
        voters.map(|voter| voter.peer).collect()
    }

    pub(super) fn bonded_peers(&self) -> Vec<PeerId> {
        self.group.ctx.peers.keys().copied().collect()
    }

    /// Sends a message to any incarnation of `peer`.
    pub(super) fn send_unaddressed(&mut self, peer: PeerId, message: Message) {
        let raft = &self.group.raft;
        let envelope = Envelope {
            from: raft.me().incarnation,
            run: raft.run(),
            to: None,
            generation: raft.generation(),
            message,
        };
        let output = Output::Send(peer, envelope);
        self.group.ctx.outputs.push_back(output);
    }
}
