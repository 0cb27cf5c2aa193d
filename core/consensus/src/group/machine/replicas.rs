//! Messages that describe a member's replica: its application version and digests of its state.
//!
//! These messages are independent of Raft. They need no handshake, are not relayed, and do not wake
//! a quiesced group.

use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;

use super::GroupMachine;
use crate::group::divergence::Divergence;
use crate::group::versions::VersionLimit;
use crate::raft::RoleState;
use crate::{Envelope, Event, Generation, Index, Message, Output, StopReason, VersionAnnouncement};

impl GroupMachine {
    /// Sets the version of this member's application, which it announces to all peers.
    #[must_use]
    pub const fn with_application_version(mut self, version: u32) -> Self {
        self.versions.own = Some(version);
        self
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
            self.announce_digests();
        }
    }

    /// Handles a message about the replica of `peer`. Returns `false` for all other messages.
    pub(super) fn handle_replica_message(&mut self, peer: PeerId, envelope: &Envelope) -> bool {
        match &envelope.message {
            _ if envelope.relay.is_some() => return false,
            Message::AppVersion(announcement) => self.receive_version(peer, announcement),
            Message::StateDigest {
                index,
                version,
                digest,
            } => {
                // Another version may encode an equal state differently.
                if *version == self.replica.encoding_version() {
                    self.receive_digest(peer, envelope.generation, *index, *digest);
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
        // A reader never votes, and could block all writes by forging the version of a voter.
        let peer = self.group.ctx.peers.get(&sender);
        if !peer.is_some_and(|peer| peer.may_write) {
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
    fn announce_digests(&mut self) {
        let digests = self.replica.state().take_digests();
        if digests.is_empty() {
            return;
        }
        let version = self.replica.encoding_version();
        for (index, digest) in digests {
            let generation = self.group.raft.generation();
            self.digests.record_own(generation, index, digest);
            for peer in self.bonded_peers() {
                self.send_unaddressed(
                    peer,
                    Message::StateDigest {
                        index,
                        version,
                        digest,
                    },
                );
            }
        }
        self.compare_digests();
    }

    fn receive_digest(
        &mut self,
        sender: PeerId,
        generation: Option<Generation>,
        index: Index,
        digest: Digest,
    ) {
        let is_connected = self.group.ctx.peers.contains_key(&sender);
        if is_connected && generation == self.group.raft.generation() {
            self.digests.record_peer(generation, sender, index, digest);
            self.compare_digests();
        }
    }

    fn compare_digests(&mut self) {
        let voters = self.group.raft.configuration().voters.iter();
        let voters: Vec<PeerId> = voters.map(|voter| voter.peer).collect();
        match self.digests.compare(&voters) {
            Some(Divergence::FromMajority(index)) => self.group.stop(StopReason::Diverged(index)),
            Some(Divergence::FromPeer(index, peer)) => {
                self.group.event(Event::Diverged(peer, index));
            }
            None => {}
        }
    }

    pub(super) fn bonded_peers(&self) -> Vec<PeerId> {
        let ctx = &self.group.ctx;
        let peers = ctx.peers.keys().copied();
        peers
            .filter(|peer| !ctx.relayed.contains_key(peer))
            .collect()
    }

    /// Sends a message to any incarnation of `peer`.
    fn send_unaddressed(&mut self, peer: PeerId, message: Message) {
        let raft = &self.group.raft;
        let envelope = Envelope {
            from: raft.me().incarnation,
            run: raft.run(),
            to: None,
            generation: raft.generation(),
            relay: None,
            message,
        };
        let output = Output::Send(peer, envelope);
        self.group.ctx.outputs.push_back(output);
    }
}
