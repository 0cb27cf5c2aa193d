//! Serves the [clients](crate::clients) that use this member as their gateway.

use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::clients::{ClientId, ClientMessage, Forwarded, GatewayMessage, GatewayStatus};
use crate::{Member, Message, Payload};

impl GroupMachine {
    /// Adds the stream of an authenticated client, which may have proved the write key.
    pub fn add_client(&mut self, id: ClientId, peer: PeerId, may_write: bool) {
        self.gateway.add(id, peer, may_write);
    }

    /// Removes the stream of a client. Its session remains.
    pub fn remove_client(&mut self, id: ClientId) {
        self.gateway.remove(id);
    }

    /// Handles a message from a client. A request that the leader cannot take now is dropped, and
    /// the client repeats it.
    pub fn handle_client(&mut self, now: Instant, id: ClientId, message: ClientMessage) {
        (self.now, self.is_turn_open) = (now, true);
        let last = self.group.raft.last().index;
        let forwarded = self
            .gateway
            .receive(&self.group.config, (id, message), last);
        let Some((forwarded, leader)) = forwarded.zip(self.leader_for_clients()) else {
            return;
        };
        self.group.raft.record_input(&self.group.ctx, now, true);
        self.group.expect_leader_response(now);
        match (forwarded, leader == self.group.raft.me()) {
            (_, true) if self.is_full() => {}
            (Forwarded::Open(owner), true) => {
                self.group.append_own(Payload::Open(owner));
            }
            (Forwarded::Commands(batch), true) => self.append_commands(batch),
            (Forwarded::Open(owner), false) => {
                let (run, client) = (owner.run, Some(owner.member.peer));
                self.group
                    .send_to(leader, Message::OpenSession { run, client });
            }
            (Forwarded::Commands(batch), false) => self.forward(leader, &[batch]),
        }
    }

    /// Returns the messages for the clients. Call this after the outputs of a turn are drained, and
    /// after the applied state has been published.
    pub fn take_client_messages(&mut self) -> Vec<(ClientId, GatewayMessage)> {
        if self.gateway.is_empty() {
            return Vec::new();
        }
        let generation = self.replica.generation().filter(|_| !self.group.is_passive);
        let status = generation.map(|generation| GatewayStatus {
            generation,
            signature: self.group.capabilities.machine,
            leader: self
                .leader_for_clients()
                .map(|it| (it, self.group.raft.term())),
            lacks_voters: self.voter_wait.is_some_and(|until| until <= self.now),
            versions: self.version_limit(),
        });
        self.gateway
            .update(&self.group.config, status, &self.replica)
    }

    /// Returns the leader, if this member would submit its own commands to it.
    fn leader_for_clients(&self) -> Option<Member> {
        let (group, raft) = (&self.group, &self.group.raft);
        // Safety: the ids of the sessions belong to the generation of the replica.
        let is_usable = !group.is_stopped()
            && self.participates()
            && self.replica.generation() == raft.generation()
            && self.voter_wait.is_none_or(|until| until <= self.now);
        let leader = raft.reachable_leader(&group.ctx).filter(|_| is_usable)?;
        let state = self.replica.conflict_state();
        let accepts = match leader == raft.me() {
            true => group.accepts_commands(),
            false => state.is_confirmed() && state.is_open(),
        };
        accepts.then_some(leader)
    }
}
