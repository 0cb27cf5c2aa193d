//! Relays messages between a leader and a member that have no direct connection.
//!
//! A member without a leader sends a hello for the leader to all its peers. A peer that follows a
//! leader forwards the hello, and the leader replies on the same path. The member and the leader
//! then treat each other as connected. Commands, reads, entries and acknowledgements flow as usual,
//! so the leader does not consider the member failed and the member does not disrupt the leader.
//!
//! Only writers relay, and only between their own leader and a directly connected member. A path
//! therefore has exactly one relay and cannot loop.
//!
//! Relayed messages may be delayed, duplicated or reordered. This can also happen when a connection
//! is replaced, so the protocol needs no additional rules. Each message names its sender's
//! incarnation, run and generation, which are checked as for a direct message. [`is_relayable`]
//! explains why each type of message is safe to relay.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Group, Handshake};
use crate::raft::{Path, RaftPeer};
use crate::{Envelope, Message, Output, Relay};

/// The maximum number of members that one leader reaches through relays.
const RELAYED_MAX: usize = 256;

/// Returns whether `message` may be relayed.
const fn is_relayable(message: &Message) -> bool {
    match message {
        // Hellos are numbered, and the higher number wins.
        Message::Hello(_) => true,
        // An append names its previous entry and never truncates matching entries. The commit index
        // only increases.
        Message::Append(_) => true,
        // Within a term, the leader uses only the highest index and the latest round, and a delay
        // invalidates neither.
        Message::AppendReply(_) | Message::Heartbeat { .. } | Message::HeartbeatReply { .. } => {
            true
        }
        // Commands are numbered within their session. They are applied once and in order, even if
        // the log contains duplicates.
        Message::Forward { .. } => true,
        // The request names a run, and each run has only one session.
        Message::OpenSession { .. } => true,
        // At worst, the receiver resends its commands.
        Message::NotLeader { .. }
        | Message::ForwardProbe { .. }
        | Message::ForwardProbeReply { .. } => true,
        // The leader determines the read index after the request arrives, and only the first
        // response to a request counts. However late that response is, it covers all writes that
        // were acknowledged before the request.
        Message::ReadIndex { .. } | Message::ReadIndexReply { .. } => true,
        // An incarnation that has left never returns.
        Message::Leave => true,
        // The message names the intent that it answers, and is repeated with each heartbeat.
        Message::Cleared(_) => true,
        // The request is repeated, and the permission expires soon.
        Message::RequestStop | Message::MayStop => true,
        // The leader checks the request, so a duplicate has no effect.
        Message::DeclareEventsLost(_) | Message::Delete => true,
        // A deletion is never undone.
        Message::Deleted(_) => true,
        // A leader must reach a quorum directly. A leader that depended on relays would lose its
        // quorum whenever one of them failed.
        Message::PreVote(_)
        | Message::RequestVote(_)
        | Message::Vote(_)
        | Message::TimeoutNow { .. } => false,
        // The member can fetch entries and snapshots from the relay itself.
        Message::Fetch { .. }
        | Message::Fetched { .. }
        | Message::EntriesUnavailable { .. }
        | Message::FetchManifest
        | Message::Manifest(_)
        | Message::FetchChunk { .. }
        | Message::Chunk { .. }
        | Message::FetchEvents { .. }
        | Message::Events { .. } => false,
        // These messages apply only to directly connected peers.
        Message::AppVersion(_) | Message::StateDigest { .. } | Message::Quiesce { .. } => false,
        // These messages are not exchanged between a leader and a member of its generation.
        Message::Merge(_) | Message::FetchState { .. } | Message::Recovery(_) => false,
    }
}

impl Group {
    /// Routes a message that was received from `by`. Returns the message and its original sender if
    /// it is for this member, and otherwise relays or drops it.
    pub(super) fn route_incoming(
        &mut self,
        now: Instant,
        by: PeerId,
        envelope: Envelope,
    ) -> Option<(PeerId, Envelope)> {
        let Some(relay) = envelope.relay else {
            return Some((by, envelope));
        };
        let peer = self.ctx.peers.get(&by)?;
        // A read-only member could forge the messages of other members.
        if !peer.may_write && !mutant!(self.config, ReaderRelays) {
            self.ctx.outputs.push_back(Output::AccessViolation(by));
            return None;
        }
        let is_ours = envelope.generation == self.raft.generation();
        if !is_ours || !self.can_relay(&by) || !is_relayable(&envelope.message) {
            return None;
        }
        match relay {
            Relay::From(sender) => self
                .accept_relayed_path(now, sender, by)
                .then_some((sender, envelope)),
            Relay::To(to) => self.relay_message(now, by, Some(to), envelope),
            Relay::ToLeader => self.relay_message(now, by, None, envelope),
        }
    }

    /// Returns whether a peer may relay messages and have its messages relayed. The peer must be a
    /// directly connected writer of this generation.
    fn can_relay(&self, id: &PeerId) -> bool {
        let peer = self.ctx.peers.get(id);
        let is_direct = !self.ctx.relayed.contains_key(id);
        is_direct
            && peer.is_some_and(|peer| {
                let may_write = peer.may_write || mutant!(self.config, ReaderRelays);
                may_write && peer.generation.is_some() && peer.generation == self.raft.generation()
            })
    }

    /// Relays a message to or from the leader. Always returns `None`, because the message is not
    /// for this member.
    fn relay_message(
        &mut self,
        now: Instant,
        from: PeerId,
        to: Option<PeerId>,
        envelope: Envelope,
    ) -> Option<(PeerId, Envelope)> {
        let leader = self
            .raft
            .leader()
            .filter(|_| self.raft.has_live_leader(now))?;
        let to = to.unwrap_or(leader.peer);
        let involves_leader = [from, to].contains(&leader.peer);
        if involves_leader && from != to && self.can_relay(&to) {
            let relay = Some(Relay::From(from));
            let envelope = Envelope { relay, ..envelope };
            self.ctx.outputs.push_back(Output::Send(to, envelope));
        }
        None
    }

    /// Returns whether a relayed path to `peer` is needed, because this member or `peer` is or may
    /// be the leader.
    fn needs_relay(&self, peer: &PeerId) -> bool {
        let leader = self.raft.leader();
        self.raft.leader_state().is_some() || leader.is_none_or(|leader| leader.peer == *peer)
    }

    /// Records that `peer` is reachable through the relay `by`. Returns `false` if the path is
    /// rejected.
    fn accept_relayed_path(&mut self, now: Instant, peer: PeerId, by: PeerId) -> bool {
        if peer == self.raft.me().peer || !self.needs_relay(&peer) {
            return false;
        }
        if !self.ctx.relayed.contains_key(&peer) {
            // A direct connection takes precedence over a relayed path.
            let is_direct = self.ctx.peers.contains_key(&peer);
            if is_direct || self.ctx.relayed.len() >= RELAYED_MAX {
                return false;
            }
            self.connected(now, peer, true);
        }
        let path = Path {
            via: by,
            last_contact: now,
        };
        self.ctx.relayed.insert(peer, path);
        true
    }

    /// Disconnects the peers whose relayed path has timed out, has lost its relay or is no longer
    /// needed.
    pub(super) fn expire_relayed_paths(&mut self, now: Instant) {
        let timeout = self.raft.leader_timeout();
        let ended = self.ctx.relayed.iter().filter(|(peer, path)| {
            let has_timed_out = now.since(path.last_contact) >= timeout;
            has_timed_out || !self.can_relay(&path.via) || !self.needs_relay(peer)
        });
        let ended: Vec<PeerId> = ended.map(|(peer, _)| *peer).collect();
        for peer in ended {
            self.disconnected(now, peer);
        }
    }

    /// Searches for a leader through relays after an election timeout, because this member may have
    /// no connection to the leader.
    pub(super) fn seek_leader(&mut self, now: Instant) {
        let voters = &self.raft.configuration().voters;
        let mut others = voters.iter().filter(|voter| **voter != self.raft.me());
        let reaches_all = !voters.is_empty() && others.all(|voter| self.ctx.is_connected(voter));
        if reaches_all || !self.raft.may_write() {
            return;
        }
        let relay = Some(Relay::ToLeader);
        let unknown = (self.raft.me().peer, &RaftPeer::new(true));
        let hello = self.build_hello(now, unknown, &Handshake::new(now));
        let hello = Envelope { relay, ..hello };
        let peers = self.ctx.peers.keys().copied();
        let peers: Vec<PeerId> = peers.filter(|peer| self.can_relay(peer)).collect();
        for peer in peers {
            let outputs = &mut self.ctx.outputs;
            self.ctx.disk.send_durably(peer, hello.clone(), outputs);
        }
    }

    /// Returns the next output. A message for a member without a direct connection is addressed to
    /// that member's relay.
    pub(super) fn next_output(&mut self) -> Option<Output> {
        loop {
            match self.ctx.outputs.pop_front()? {
                Output::Send(to, mut envelope) => {
                    let Some(path) = self.ctx.relayed.get(&to) else {
                        return Some(Output::Send(to, envelope));
                    };
                    if envelope.relay.is_none() && is_relayable(&envelope.message) {
                        envelope.relay = Some(Relay::To(to));
                        return Some(Output::Send(path.via, envelope));
                    }
                }
                output => return Some(output),
            }
        }
    }
}
