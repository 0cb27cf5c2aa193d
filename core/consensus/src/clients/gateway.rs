//! A member's side of its clients, which forwards their commands and reports the outcomes.

use std::collections::BTreeMap;

use smalti_base::id::{Incarnation, PeerId};
use smalti_base::mutant;

use super::protocol::{ClientId, ClientMessage, GatewayMessage, GatewayRefusal, GatewayStatus};
use crate::config::Config;
use crate::entries::{Batch, COMMAND_LEN_MAX, CommandKind, Deletions, SessionId, SessionOwner};
use crate::ids::{Generation, Index, Member, Run, Sequence, Version};
use crate::replica::{Applied, Replica};

/// The size of the outputs in bytes at which a report is split.
const REPORT_BYTES: usize = 256 << 10;

/// A request that the member must pass to the leader.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Forwarded {
    Open(SessionOwner),
    Commands(Batch),
}

#[derive(Debug)]
struct AttachedClient {
    peer: PeerId,
    may_write: bool,
    /// The version and the session with which the client has attached, until it is served.
    attaching: Option<(Option<Version>, Option<SessionId>)>,
    /// Whether the client has received a status.
    is_served: bool,
    /// The owner of the requested session, until that session is open.
    opening: Option<SessionOwner>,
    session: Option<SessionId>,
    /// The id of a probe, and the index after which it is answered.
    probe: Option<(u64, Index)>,
}

/// The clients of one member.
#[derive(Debug, Default)]
pub(crate) struct GatewayMachine {
    clients: BTreeMap<ClientId, AttachedClient>,
    /// The stream that receives the reports of each session.
    sessions: BTreeMap<SessionId, ClientId>,
    status: Option<GatewayStatus>,
    /// The newest session at the last update. Sessions are evicted only if another one opens.
    newest: Option<SessionId>,
    /// Whether a client waits for the replica, so that the next update must visit the clients.
    has_waiting: bool,
    messages: Vec<(ClientId, GatewayMessage)>,
}

impl SessionOwner {
    /// Returns the owner of the session that the client `peer` has requested with `number`.
    pub(crate) const fn client(peer: PeerId, number: u64) -> Self {
        Self {
            member: Member {
                peer,
                incarnation: Incarnation::from_bytes([0; 16]),
            },
            run: Run {
                boot: 0,
                id: number,
            },
            is_client: true,
        }
    }
}

impl GatewayMachine {
    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Adds the stream of an authenticated client.
    pub(crate) fn add(&mut self, id: ClientId, peer: PeerId, may_write: bool) {
        let client = AttachedClient {
            peer,
            may_write,
            attaching: None,
            is_served: false,
            opening: None,
            session: None,
            probe: None,
        };
        self.clients.insert(id, client);
    }

    pub(crate) fn remove(&mut self, id: ClientId) {
        let session = self.clients.remove(&id).and_then(|client| client.session);
        // The client may have opened another stream before this one has ended.
        if let Some(session) = session.filter(|it| self.sessions.get(it) == Some(&id)) {
            self.sessions.remove(&session);
        }
    }

    /// Handles a message. `last` is the last index of the member's log.
    pub(crate) fn receive(
        &mut self,
        config: &Config,
        id: ClientId,
        message: ClientMessage,
        last: Index,
        deletions: &Deletions,
    ) -> Option<Forwarded> {
        let client = self.clients.get_mut(&id)?;
        // Safety: any node with the group key can be a client, and the leader trusts this member.
        let may_write = client.may_write || mutant!(config, ReadOnlyClientWrites);
        match message {
            // Safety: the client would otherwise continue with another group of the same name.
            ClientMessage::Attach {
                seen: Some(seen), ..
            } if deletions.contains(&seen.generation) && !mutant!(config, ClientMissesDeletion) => {
                let refused = GatewayMessage::Refused(GatewayRefusal::Deleted(seen.generation));
                self.messages.push((id, refused));
            }
            ClientMessage::Attach { seen, session } if !client.is_served => {
                client.attaching = Some((seen, session));
                self.has_waiting = true;
            }
            ClientMessage::Open(number) if client.is_served && may_write => {
                let owner = SessionOwner::client(client.peer, number);
                client.opening = Some(owner);
                self.has_waiting = true;
                return Some(Forwarded::Open(owner));
            }
            // A client cannot restore a backup or change the retention, which may be restricted to
            // named operators.
            ClientMessage::Submit(batch) if client.session == Some(batch.session) && may_write => {
                let is_valid = batch.is_valid()
                    && batch.commands.kind() == CommandKind::Application
                    && batch
                        .commands
                        .iter()
                        .flatten()
                        .all(|it| it.len() <= COMMAND_LEN_MAX);
                return is_valid.then_some(Forwarded::Commands(batch));
            }
            ClientMessage::Submit(batch) if client.is_served => {
                let unknown = GatewayMessage::Applied(Applied::UnknownSession(batch.session));
                self.messages.push((id, unknown));
            }
            ClientMessage::Probe(probe) => {
                client.probe.take_if(|(earlier, _)| *earlier != probe);
                client.probe.get_or_insert((probe, last));
                self.has_waiting = true;
            }
            ClientMessage::Close => {
                return client.session.map(Batch::closing).map(Forwarded::Commands);
            }
            // The driver runs the reads, and a client repeats a request that came too early.
            _ => {}
        }
        None
    }

    /// Passes a report of the replica to the client whose session it concerns.
    pub(crate) fn applied(&mut self, generation: Generation, applied: &Applied) {
        // In another generation, the id of a session belongs to another owner.
        let is_current = self.status.is_some_and(|it| it.generation == generation);
        let Some(id) = self.sessions.get(&applied.session()).filter(|_| is_current) else {
            return;
        };
        let mut send = |applied| self.messages.push((*id, GatewayMessage::Applied(applied)));
        let Applied::Ended {
            session,
            first,
            outputs: Some(outputs),
        } = applied
        else {
            return send(applied.clone());
        };
        let mut start = 0;
        let mut bytes = 0;
        for (end, output) in (1..).zip(outputs.iter()) {
            bytes += output.map_or(0, <[u8]>::len);
            if bytes >= REPORT_BYTES || end == outputs.len() {
                send(Applied::Ended {
                    session: *session,
                    first: Sequence(first.0 + start as u64),
                    outputs: Some(outputs.slice(start..end)),
                });
                start = end;
                bytes = 0;
            }
        }
    }

    /// Returns the messages for the clients, after `replica` has applied the entries of a turn.
    /// `status` is `None` if the member has no state.
    pub(crate) fn update(
        &mut self,
        config: &Config,
        status: Option<GatewayStatus>,
        replica: &Replica,
    ) -> Vec<(ClientId, GatewayMessage)> {
        let previous = std::mem::replace(&mut self.status, status);
        if previous.map(|it| it.generation) != status.map(|it| it.generation) {
            self.sessions.clear();
            for client in self.clients.values_mut() {
                client.opening = None;
                client.session = None;
                client.probe = None;
            }
        }
        let newest = replica.sessions().newest();
        let has_opened = std::mem::replace(&mut self.newest, newest) != newest;
        if let Some(status) = status
            && (std::mem::take(&mut self.has_waiting) | has_opened | (previous != Some(status)))
        {
            for (id, client) in &mut self.clients {
                let session = client.session;
                let mut send = |message| self.messages.push((*id, message));
                if client.is_served && previous != Some(status) {
                    send(GatewayMessage::Status(status));
                }
                client.update(config, status, replica, &mut send);
                self.has_waiting |= client.attaching.is_some() || client.probe.is_some();
                if client.session != session {
                    session.and_then(|old| self.sessions.remove(&old));
                    self.sessions.extend(client.session.map(|new| (new, *id)));
                }
            }
        }
        std::mem::take(&mut self.messages)
    }
}

impl AttachedClient {
    fn update(
        &mut self,
        config: &Config,
        status: GatewayStatus,
        replica: &Replica,
        send: &mut impl FnMut(GatewayMessage),
    ) {
        let applied = replica.applied().index;
        let sessions = replica.sessions();
        if let Some((seen, session)) = self.attaching {
            let seen = seen.filter(|it| it.generation == status.generation);
            // Safety: the reads of the client would go backwards, and a session that this member
            // has not applied yet would appear to have ended.
            if seen.is_some_and(|it| it.index > applied) && !mutant!(config, LaggingGatewayServes) {
                return;
            }
            self.attaching = None;
            self.is_served = true;
            self.session = seen.and(session);
            send(GatewayMessage::Status(status));
        }
        if let Some((session, _)) = self.opening.and_then(|owner| sessions.of(owner))
            && let Some(owner) = self.opening.take()
        {
            self.session = Some(session);
            send(GatewayMessage::Opened(owner.run.id, session));
        }
        // Safety: a client could otherwise use up the sequence numbers of another session, whose
        // owner would receive the outputs of commands that it has not sent.
        let is_owner = |owner: SessionOwner| {
            (owner.is_client && owner.member.peer == self.peer)
                || mutant!(config, ForeignSessionAccepted)
        };
        // An idle client learns of an eviction here, so that its next command does not fail.
        let has_ended =
            |id: &mut SessionId| !sessions.get(*id).is_some_and(|it| is_owner(it.owner()));
        if let Some(session) = self.session.take_if(has_ended) {
            send(GatewayMessage::Applied(Applied::UnknownSession(session)));
        }
        if let Some((probe, _)) = self.probe.take_if(|(_, last)| *last <= applied) {
            send(GatewayMessage::Probed(probe));
        }
    }
}
