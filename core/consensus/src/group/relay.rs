//! The way to a leader that a member does not reach: another member, which is connected to both, passes their messages on.
//!
//! A member that hears no leader says who it is to all that it is connected to, for their leader. A member that follows a leader passes that
//! on, and the leader answers by the same way. From then on each of the two takes the other for connected: commands, reads,
//! entries and acknowledgements go as they always do, and the leader neither misses the member nor is disturbed by it.
//!
//! Only who may write passes something on, and only between its own leader and one that it is connected to itself. So there is
//! one member in between, never two, and nothing goes round.
//!
//! What is passed on may come late, twice, and after what was sent later. The same is true of messages of which the connection was
//! replaced, so that nothing new is asked of the rules; and each message names the incarnation, the run and the generation
//! that it is from, which are looked at as if it had come by itself. By kind, in [`is_passed_on`]:

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Contact, Group};
use crate::raft::{Peer, Way};
use crate::{Envelope, Message, Output, Relay};

/// Members that one leader reaches by others, at most.
const RELAYED_MAX: usize = 256;

/// Whether a message may go by a third member.
const fn is_passed_on(message: &Message) -> bool {
    match message {
        // Numbered: of two the later one counts.
        Message::Hello(_) => true,
        // It names the entry that it follows on, and cuts off nothing that is there already. The commit index only grows.
        Message::Append(_) => true,
        // Of the same term. The highest index and the latest round count, and both stay true.
        Message::AppendReply(_) => true,
        // Commands are numbered within their session, and applied once and in order, however often they are in the log.
        Message::Forward { .. } => true,
        // For one run, which has one session.
        Message::OpenSession { .. } => true,
        // Commands are sent once more, at worst.
        Message::NotLeader { .. } => true,
        // The leader looks for the index after the question has come, and the first answer to a number counts: that has all
        // that was acknowledged before the question, however late it comes.
        Message::ReadIndex { .. } | Message::ReadIndexReply { .. } => true,
        // True of an incarnation for good.
        Message::Farewell => true,
        // It names the intent that it answers, and is repeated with each heartbeat.
        Message::Cleared(_) => true,
        // It is asked for again and again, and of no use for long.
        Message::AskToStop | Message::MayStop => true,
        // A leader reaches a majority itself: one that reached it by others would lose it with each of them.
        Message::PreVote(_)
        | Message::RequestVote(_)
        | Message::Vote(_)
        | Message::TimeoutNow { .. } => false,
        // A member that passes messages on has these as well.
        Message::Fetch { .. }
        | Message::Fetched { .. }
        | Message::Gone { .. }
        | Message::FetchManifest
        | Message::Manifest(_)
        | Message::FetchChunk { .. }
        | Message::Chunk { .. } => false,
        // Of members that may only read, for which nobody passes anything on.
        Message::Kept(_) => false,
        // For those who are connected.
        Message::Schema(_) | Message::Holds { .. } | Message::Sleep { .. } => false,
        // Not between a leader and a member of its generation.
        Message::Merge(_) | Message::FetchState { .. } | Message::Recovery(_) => false,
    }
}

impl Group {
    /// A message has come from `by`. Gives it back with its sender where it is for this member; what is for another is
    /// passed on.
    pub(super) fn arrived(
        &mut self,
        now: Instant,
        by: PeerId,
        envelope: Envelope,
    ) -> Option<(PeerId, Envelope)> {
        let Some(relay) = envelope.relay else {
            return Some((by, envelope));
        };
        let peer = self.ctx.peers.get(&by)?;
        // It could make up what others say.
        if !peer.may_write && !mutant!(self.config, ReaderRelays) {
            self.ctx.outputs.push_back(Output::Overstepped(by));
            return None;
        }
        let is_ours = envelope.generation == self.raft.generation();
        if !is_ours || !self.relays(&by) || !is_passed_on(&envelope.message) {
            return None;
        }
        match relay {
            Relay::From(sender) => self
                .is_reached(now, sender, by)
                .then_some((sender, envelope)),
            Relay::To(to) => self.send_on(now, by, Some(to), envelope),
            Relay::ToLeader => self.send_on(now, by, None, envelope),
        }
    }

    /// Whether a peer passes messages on, and has them passed on: it is connected itself, may write, and is of our generation.
    fn relays(&self, id: &PeerId) -> bool {
        let peer = self.ctx.peers.get(id);
        let is_direct = !self.ctx.relayed.contains_key(id);
        is_direct
            && peer.is_some_and(|peer| {
                let may_write = peer.may_write || mutant!(self.config, ReaderRelays);
                may_write && peer.generation.is_some() && peer.generation == self.raft.generation()
            })
    }

    /// Passes a message on that is for the leader, or from it. There is nothing to be given back.
    fn send_on(
        &mut self,
        now: Instant,
        from: PeerId,
        to: Option<PeerId>,
        envelope: Envelope,
    ) -> Option<(PeerId, Envelope)> {
        let leader = self.raft.leader().filter(|_| self.raft.hears_leader(now))?;
        let to = to.unwrap_or(leader.peer);
        let is_leaders = [from, to].contains(&leader.peer);
        if is_leaders && from != to && self.relays(&to) {
            let relay = Some(Relay::From(from));
            let envelope = Envelope { relay, ..envelope };
            self.ctx.outputs.push_back(Output::Send(to, envelope));
        }
        None
    }

    /// Whether messages with `peer` have to be passed on: one of the two leads, or may turn out to.
    fn needs_relay(&self, peer: &PeerId) -> bool {
        let leader = self.raft.leader();
        self.raft.leading().is_some() || leader.is_none_or(|leader| leader.peer == *peer)
    }

    /// Takes note that `peer` is reached by another member. `false` where that is not to be.
    fn is_reached(&mut self, now: Instant, peer: PeerId, by: PeerId) -> bool {
        if peer == self.raft.me().peer || !self.needs_relay(&peer) {
            return false;
        }
        if !self.ctx.relayed.contains_key(&peer) {
            // A connection of its own is better than any other way.
            let is_direct = self.ctx.peers.contains_key(&peer);
            if is_direct || self.ctx.relayed.len() >= RELAYED_MAX {
                return false;
            }
            self.connected(now, peer, true);
        }
        let way = Way { by, heard_at: now };
        self.ctx.relayed.insert(peer, way);
        true
    }

    /// Forgets those that nobody passes messages on to any more.
    pub(super) fn end_relays(&mut self, now: Instant) {
        let patience = self.raft.leader_timeout();
        let ended = self.ctx.relayed.iter().filter(|(peer, way)| {
            let is_silent = now.since(way.heard_at) >= patience;
            is_silent || !self.relays(&way.by) || !self.needs_relay(peer)
        });
        let ended: Vec<PeerId> = ended.map(|(peer, _)| *peer).collect();
        for peer in ended {
            self.disconnected(now, peer);
        }
    }

    /// No leader was heard for an election timeout: there may be one that this member is not connected to.
    pub(super) fn seek_leader(&mut self, now: Instant) {
        let voters = &self.raft.configuration().voters;
        let mut others = voters.iter().filter(|voter| **voter != self.raft.me());
        let reaches_all = !voters.is_empty() && others.all(|voter| self.ctx.is_connected(voter));
        if reaches_all || !self.raft.may_write() {
            return;
        }
        let relay = Some(Relay::ToLeader);
        let hello = self.hello_to(now, &Peer::new(true), &Contact::new(now));
        let hello = Envelope { relay, ..hello };
        let peers = self.ctx.peers.keys().copied();
        let peers: Vec<PeerId> = peers.filter(|peer| self.relays(peer)).collect();
        for peer in peers {
            let outputs = &mut self.ctx.outputs;
            self.ctx.disk.send_durably(peer, hello.clone(), outputs);
        }
    }

    /// The next output. What is for a member that is not connected goes to the one that passes it on.
    pub(super) fn next_output(&mut self) -> Option<Output> {
        loop {
            match self.ctx.outputs.pop_front()? {
                Output::Send(to, mut envelope) => {
                    let Some(way) = self.ctx.relayed.get(&to) else {
                        return Some(Output::Send(to, envelope));
                    };
                    if envelope.relay.is_none() && is_passed_on(&envelope.message) {
                        envelope.relay = Some(Relay::To(to));
                        return Some(Output::Send(way.by, envelope));
                    }
                }
                output => return Some(output),
            }
        }
    }
}
