//! Messages that describe a member's replica: the schema of its commands and digests of its state.
//!
//! These messages are independent of Raft. They need no handshake, are not relayed, and do not wake
//! a quiesced group.

use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::schema::TypeInfo;

use super::GroupMachine;
use crate::group::divergence::Divergence;
use crate::group::schemas::Decoders;
use crate::{
    CommandSchema, Envelope, Event, Generation, Index, Message, Output, StateMachine, StopReason,
};

impl<S: StateMachine> GroupMachine<S> {
    /// Announces the type of this member's commands to the other members, including those that
    /// connect later. Returns `false` and does nothing if a type has already been announced.
    pub fn announce_command_type(&mut self, command_type: TypeInfo) -> bool {
        if self.command_type.is_some() {
            return false;
        }
        self.command_type = Some(command_type);
        for peer in self.bonded_peers() {
            self.announce_schemas(peer);
        }
        true
    }

    /// Returns the members that must be able to decode new commands, if they or their command types
    /// have changed since the last call.
    pub fn poll_decoders(&mut self) -> Option<Decoders> {
        self.schemas.poll_decoders()
    }

    /// Processes the changes of the voters and of the local state at the end of a turn.
    pub(super) fn update_replica(&mut self) {
        // A voter stops at a command that it cannot decode. Its schema therefore counts even while
        // it is disconnected.
        if !mutant!(self.group.config, VersionsIgnored) {
            let voters = self.group.raft.configuration().voters.iter();
            self.schemas.set_voters(voters.map(|voter| voter.peer));
        }
        if !self.replica.is_lent() {
            self.announce_digests();
        }
    }

    /// Handles a message about the replica of `peer`. Returns `false` for all other messages.
    pub(super) fn handle_replica_message(&mut self, peer: PeerId, envelope: &Envelope) -> bool {
        match &envelope.message {
            _ if envelope.relay.is_some() => return false,
            Message::Schema(announcement) => self.receive_schema(peer, announcement),
            Message::StateDigest { index, digest } => {
                self.receive_digest(peer, envelope.generation, *index, *digest);
            }
            _ => return false,
        }
        true
    }

    /// Sends `peer` the schemas of the voters, and the local schema if this member may vote.
    pub(super) fn announce_schemas(&mut self, peer: PeerId) {
        let raft = &self.group.raft;
        let own = self.command_type.filter(|_| !raft.is_observer());
        let own = own.and_then(|own| {
            Some(CommandSchema {
                of: raft.me(),
                run: raft.run(),
                schema: own.schema.to_bytes()?.into(),
                filled: (own.filled)().to_vec(),
            })
        });
        let announcements = own.into_iter().chain(self.schemas.of_voters().cloned());
        for announcement in announcements.collect::<Vec<_>>() {
            self.send_unaddressed(peer, Message::Schema(Box::new(announcement)));
        }
    }

    fn receive_schema(&mut self, sender: PeerId, announcement: &CommandSchema) {
        // A reader never votes, and could block all writes by forging the schema of a voter.
        let peer = self.group.ctx.peers.get(&sender);
        if !peer.is_some_and(|peer| peer.may_write) {
            return;
        }
        let own = self.command_type.map(|own| own.schema.digest());
        let response = self.schemas.receive(sender, announcement, own);
        if response.reply {
            self.announce_schemas(sender);
        }
        if response.forward {
            for peer in self.bonded_peers().into_iter().filter(|it| *it != sender) {
                self.send_unaddressed(peer, Message::Schema(Box::new(announcement.clone())));
            }
        }
    }

    /// Sends new digests of the local state to all peers, and compares them with theirs.
    fn announce_digests(&mut self) {
        let digests = self.replica.state().take_digests();
        if digests.is_empty() {
            return;
        }
        for (index, digest) in digests {
            let generation = self.group.raft.generation();
            self.digests.record_own(generation, index, digest);
            for peer in self.bonded_peers() {
                self.send_unaddressed(peer, Message::StateDigest { index, digest });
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
        peers.filter(|it| !ctx.relayed.contains_key(it)).collect()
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
