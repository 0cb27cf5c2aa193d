//! Generates the messages of a Byzantine member: boundary values, entries of all kinds, and
//! responses that no honest member would send.

mod generations;

use bytes::Bytes;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::{decode, encode};
use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::driver::Status;
use smalti_consensus::entries::{
    Batch, Commands, CommandsBuilder, Configuration, Entry, Genesis, Payload, Rules, SessionId,
    SessionOwner, SharedOptions, VoterChange, Winner,
};
use smalti_consensus::event_log::{EventEpoch, EventRange};
use smalti_consensus::ids::{Generation, Index, Member, Position, Run, Runs, Sequence, Term};
use smalti_consensus::messages::{
    Append, AppendOutcome, AppendReply, Envelope, EventsReply, Hello, Intent, Merge, Message,
    ProbeMessage, Vote, VoteRequest,
};
use smalti_consensus::storage::Manifest;
use smalti_consensus::testing::{Packet, peer};

use super::Group;
use crate::script::Script;

/// The bound on the number of entries in one message.
const ENTRIES_MAX: usize = 6;
/// The bound on the number of script bytes that are decoded as one message.
const DECODED_MAX: usize = 96;

/// A generator of forged messages, with access to the status of the receiver.
struct Forger<'a, 's, 'i> {
    group: &'a Group,
    from: usize,
    status: Status<'a>,
    script: &'s mut Script<'i>,
}

/// Returns an arbitrary message from `from` to `to`, or `None` if `to` is down.
pub(super) fn message(
    group: &Group,
    from: usize,
    to: usize,
    script: &mut Script<'_>,
) -> Option<Packet> {
    let mut forger = Forger::new(group, from, to, script)?;
    let message = forger.message();
    Some(forger.packet(to, message))
}

/// Returns a forged response to `incoming`, which appears to come from the receiver of that
/// message.
pub(super) fn answer(group: &Group, incoming: &Packet, script: &mut Script<'_>) -> Option<Packet> {
    let mut forger = Forger::new(group, incoming.to, incoming.from, script)?;
    let message = forger.answer(&incoming.payload.message)?;
    Some(forger.packet(incoming.from, message))
}

/// Decodes bytes of the script as a whole envelope, or as a message in an envelope of `from`.
pub(super) fn decoded(
    group: &Group,
    from: usize,
    to: usize,
    script: &mut Script<'_>,
) -> Option<Packet> {
    let is_whole = script.below(2) == 0;
    let len = script.below(DECODED_MAX);
    let bytes = script.take(len);
    if is_whole {
        let payload = decode(bytes).ok()?;
        return Some(Packet { from, to, payload });
    }
    let message = decode(bytes).ok()?;
    Some(Forger::new(group, from, to, script)?.packet(to, message))
}

/// Mutates a few bytes of a message. Returns `None` if the result cannot be decoded.
pub(super) fn mutated(packet: &Packet, script: &mut Script<'_>) -> Option<Packet> {
    let mut bytes = encode(&packet.payload).expect("the envelope can be encoded");
    for _ in 0..=script.below(3) {
        // Count the offset from the end, where the message is. Most of an envelope consists of the
        // ids at its start.
        let back = 1 + usize::from(script.byte());
        let at = bytes.len().saturating_sub(back);
        bytes[at] ^= script.byte();
    }
    Some(Packet {
        payload: decode(&bytes).ok()?,
        from: packet.from,
        to: packet.to,
    })
}

impl<'a, 's, 'i> Forger<'a, 's, 'i> {
    fn new(group: &'a Group, from: usize, to: usize, script: &'s mut Script<'i>) -> Option<Self> {
        let status = group.cluster.machine(to)?.status();
        Some(Self {
            group,
            from,
            status,
            script,
        })
    }

    fn chance(&mut self, of: usize) -> bool {
        self.script.below(of) == 0
    }

    /// Wraps a message in an envelope that the receiver usually accepts.
    fn packet(&mut self, to: usize, message: Message) -> Packet {
        let unknown = (Incarnation::from_bytes([0; 16]), Run::default(), None);
        let (mut from, mut run, theirs) = self
            .group
            .cluster
            .hooks
            .0
            .get(&self.from)
            .copied()
            .unwrap_or(unknown);
        let mut generation = self.status.generation;
        match self.script.below(16) {
            0 => from = Incarnation::from_bytes([self.script.byte(); 16]),
            1 => run.boot = self.number(run.boot),
            4 => run.id = self.number(run.id),
            2 => generation = theirs,
            3 => generation = Some(self.generation()),
            _ => {}
        }
        let envelope = Envelope {
            from,
            run,
            to: Some(self.status.me.incarnation),
            generation,
            message,
        };
        Packet {
            from: self.from,
            to,
            payload: envelope,
        }
    }

    fn number(&mut self, near: u64) -> u64 {
        match self.script.below(12) {
            0 => 0,
            1 => 1,
            2 => near.saturating_sub(1),
            3 | 4 => near.saturating_add(1),
            5 => u64::from(self.script.byte()),
            6 => near.saturating_add(2_000),
            7 => u64::MAX,
            8 => u64::MAX - 1,
            _ => near,
        }
    }

    fn index(&mut self) -> Index {
        let near = match self.script.below(4) {
            0 => self.status.commit,
            1 => self.status.first_retained,
            _ => self.status.last.index,
        };
        Index(self.number(near.0))
    }

    fn term(&mut self) -> Term {
        Term(self.number(self.status.term.0))
    }

    fn position(&mut self) -> Position {
        if self.chance(2) {
            return self.status.last;
        }
        let index = self.index();
        let certified = self.group.cluster.machine(self.from);
        let entry = certified.and_then(|machine| machine.entry(index));
        match entry {
            Some(entry) if self.chance(2) => entry.position(),
            _ => Position {
                term: self.term(),
                index,
            },
        }
    }

    fn generation(&mut self) -> Generation {
        Generation(Digest::of("hostile", &[&[self.script.below(2) as u8]]))
    }

    fn member(&mut self) -> Member {
        if self.chance(4) {
            return self.status.me;
        }
        let node = self.script.below(self.group.size);
        let header = self.group.cluster.hooks.0.get(&node).copied();
        let incarnation = match header {
            Some((incarnation, ..)) if !self.chance(4) => incarnation,
            _ => Incarnation::from_bytes([self.script.byte(); 16]),
        };
        Member {
            peer: peer(node),
            incarnation,
        }
    }

    fn members(&mut self) -> Vec<Member> {
        let count = self.script.below(10);
        (0..count).map(|_| self.member()).collect()
    }

    fn change(&mut self) -> VoterChange {
        if self.chance(2) {
            return VoterChange::default();
        }
        let [incoming, outgoing, demoted] = [(); 3].map(|()| [self.member()].into());
        VoterChange {
            incoming,
            outgoing,
            demoted,
        }
    }

    fn intent(&mut self) -> Intent {
        use Intent::{Leaving, Running, Starting, Stopping};
        [Running, Running, Starting, Stopping, Leaving][self.script.below(5)]
    }

    fn configuration(&mut self) -> Configuration {
        let voters = self.members().into_iter().collect();
        let mut configuration = Configuration {
            voters,
            change: self.change(),
            ..Configuration::default()
        };
        if self.chance(2) {
            let demotions = self.number(3) as u32;
            let peer = self.member().peer;
            configuration.demotions.insert(peer, demotions);
        }
        configuration
    }

    fn rules(&mut self) -> Rules {
        Rules {
            release: 1 + u16::from(self.chance(16)),
            sessions_max: self.number(2) as u32,
            session_bytes_max: self.number(2) as u32,
            snapshot_interval: self.number(2),
            snapshot_bytes: self.number(2),
            ..Rules::default()
        }
    }

    /// Returns the shared options of an honest member, with occasional deviations.
    fn shared_options(&mut self) -> SharedOptions {
        let shared_options = SharedOptions {
            storage: self.group.config.storage,
            ..SharedOptions::default()
        };
        if !self.chance(16) {
            return shared_options;
        }
        SharedOptions {
            storage: if self.chance(2) {
                Storage::InMemory
            } else {
                Storage::Durable
            },
            knows: self.script.byte().into(),
            uses: self.script.byte().into(),
            ..shared_options
        }
    }

    fn genesis(&mut self) -> Genesis {
        let creator = Member {
            peer: peer(self.from),
            ..self.member()
        };
        Genesis {
            retention: smalti_consensus::entries::Retention::default(),
            rules: self.rules(),
            group: GroupId::from("fuzz"),
            nonce: [self.script.byte(); 32],
            creator,
            epoch: self.number(2) as u32,
            created_at: WallTime::from_micros(self.number(2)),
            parent: None,
        }
    }

    fn commands(&mut self) -> Commands {
        if self.chance(3) {
            let len = self.script.below(8);
            let bytes = Bytes::copy_from_slice(self.script.take(len));
            let count = self.number(2) as u32;
            let encoded = encode(&(count, 0_u64, bytes)).expect("numbers and bytes can be encoded");
            return decode(&encoded).expect("the tuple has the layout of commands");
        }
        let mut commands = CommandsBuilder::default();
        for _ in 0..self.script.below(4) {
            match self.script.below(3) {
                0 => commands.push_cancelled(),
                _ => commands.push(&[self.script.byte(), 0, 0, 0]),
            }
        }
        commands.take()
    }

    fn batch(&mut self) -> Batch {
        let session = SessionId(Index(self.number(2)));
        Batch {
            session,
            first: Sequence(self.number(1)),
            acked_through: Sequence(self.number(0)),
            time: smalti_consensus::ids::LogTime::default(),
            commands: self.commands(),
        }
    }

    fn payload(&mut self, index: Index) -> Payload {
        if index == Index(1) && !self.chance(4) {
            let creation = (0..self.group.size).find_map(|node| {
                let entry = self.group.cluster.machine(node)?.entry(index)?;
                Some(entry.payload.clone())
            });
            if let Some(creation) = creation {
                return creation;
            }
        }
        match self.script.below(16) {
            12 => Payload::Resolved {
                discard: self.known_generation(),
                epoch: self.number(1) as u32,
            },
            13 => Payload::Established,
            14 => Payload::SharedName(self.name()),
            15 => Payload::Tick(
                smalti_consensus::ids::LogTime {
                    wall: WallTime::from_micros(self.number(1)),
                    elapsed: self.number(1),
                },
                Box::new(smalti_consensus::entries::EventLimits {
                    floor: self.number(0),
                    retention: if self.chance(2) {
                        smalti_consensus::entries::Retention::default().max_messages(self.number(0))
                    } else {
                        smalti_consensus::entries::Retention::default()
                    },
                }),
            ),
            0 => Payload::Genesis(Box::new(self.genesis())),
            1 => Payload::Configuration(self.configuration()),
            2 => Payload::Open(SessionOwner {
                member: self.member(),
                run: Run {
                    boot: self.number(1),
                    id: self.number(0),
                },
                is_client: false,
            }),
            3..=5 => Payload::Commands(self.batch()),
            6 if self.chance(2) => Payload::Confirmed,
            6 if self.chance(4) => Payload::EventsLost(self.number(0)..self.number(4)),
            6 => Payload::SnapshotPoint,
            11 => Payload::Rules(self.rules()),
            7 => Payload::RetainingSeal {
                target: self.summary(),
            },
            8 => Payload::Sealed {
                target: self.summary(),
            },
            9 | 10 => Payload::Reopened {
                seal: self.position(),
            },
            _ => Payload::Blank,
        }
    }

    fn entries(&mut self, first: Index) -> Vec<Entry> {
        let mut next = first;
        let mut entries = Vec::new();
        for _ in 0..self.script.below(ENTRIES_MAX) {
            let index = if self.chance(16) { self.index() } else { next };
            let term = if self.chance(4) {
                self.term()
            } else {
                self.status.term
            };
            let payload = self.payload(index);
            entries.push(Entry {
                term,
                index,
                payload,
            });
            next = index.next();
        }
        entries
    }

    fn hello(&mut self) -> Hello {
        Hello {
            options: self.shared_options(),
            leader_timeout: match self.script.below(8) {
                0 => Duration::MAX,
                _ => Duration::from_millis(self.number(2)),
            },
            preference: match self.script.below(4) {
                0 => LeadershipPreference::Observer,
                1 => LeadershipPreference::Reluctant {
                    factor: self.number(3) as u32,
                },
                _ => LeadershipPreference::Normal,
            },
            intent: self.intent(),
            disk: match self.script.below(8) {
                6 => smalti_consensus::limits::DiskLevel::Low,
                7 => smalti_consensus::limits::DiskLevel::Exhausted,
                _ => smalti_consensus::limits::DiskLevel::Normal,
            },
            ping: self.number(2),
            pong: self.number(2),
            awaits_ack: self.chance(2),
            zone: (self.status.term.0 % 2 == 1).then(|| smalti_consensus::ids::Zone::of("forged")),
            is_standby: self.status.term.0 % 3 == 2,
            voters: Vec::new(),
            clock: None,
            runs: Runs::NONE.then(self.number(4)),
            recovered: self.index(),
            leader: self.chance(2).then(|| self.member().peer),
            sealed: self.chance(16).then(|| self.seal()),
            commit: self.index(),
            succeeds: self.chance(8).then(|| self.known_generation()),
            winner: self.chance(8).then(|| Winner {
                generation: self.known_generation(),
                epoch: self.number(1) as u32,
            }),
            name: self
                .chance(4)
                .then(|| (self.name(), Duration::from_secs(self.number(2)))),
        }
    }

    fn known_generation(&mut self) -> Generation {
        let ours = self.status.generation.filter(|_| self.chance(2));
        ours.unwrap_or_else(|| self.generation())
    }

    fn vote_request(&mut self) -> VoteRequest {
        VoteRequest {
            term: self.term(),
            last: self.position(),
            transfer: self.chance(2),
        }
    }

    fn append(&mut self) -> Append {
        let previous = self.position();
        Append {
            term: self.term(),
            previous,
            entries: self.entries(previous.index.next()),
            commit: self.index(),
            first_retained: self.index(),
            round: self.number(1),
            can_wait: false,
        }
    }

    fn append_reply(&mut self) -> AppendReply {
        AppendReply {
            term: self.term(),
            lacks_events: self.chance(8),
            is_fast: true,
            round: self.number(1),
            can_wait: false,
            outcome: if self.chance(2) {
                AppendOutcome::Matched(self.index())
            } else {
                AppendOutcome::Conflict {
                    rejected: self.index(),
                    hint: self.position(),
                    catching_up: self.chance(2),
                }
            },
        }
    }

    fn vote(&mut self, term: Term, pre: bool) -> Message {
        Message::Vote(Vote {
            term,
            seen: if self.chance(4) {
                self.term()
            } else {
                Term::ZERO
            },
            pre,
            is_granted: self.script.below(4) > 1,
        })
    }

    /// Returns a refusal to send the events in `range`. Mutated messages cover the other responses.
    fn events(&mut self, range: EventRange) -> Message {
        let end = self.number(range.end);
        let reply = match self.script.below(4) {
            0 => EventsReply::Trimmed { end },
            1 => EventsReply::Missing { end },
            2 => EventsReply::Batches(Vec::new()),
            _ => EventsReply::Behind,
        };
        Message::Events { range, reply }
    }

    /// Returns the chunks of a forged snapshot. The sessions and the state are derived from the
    /// position, so that later chunk requests get matching responses.
    fn chunks(&self, position: Position) -> Vec<Bytes> {
        let edge = if position.term.0.is_multiple_of(2) {
            u64::MAX
        } else {
            3
        };
        let session = (
            SessionId(Index(1)),
            SessionOwner {
                member: self.status.me,
                run: self
                    .group
                    .cluster
                    .hooks
                    .0
                    .get(&self.from)
                    .copied()
                    .map_or(Run::default(), |header| header.1),
                is_client: false,
            },
            Sequence(edge),
            position.index,
            edge,
            Vec::<(Index, Option<Bytes>)>::new(),
        );
        let sessions = encode(&vec![session]).expect("numbers can be encoded");
        let mut first = encode(&(edge, 1_u32)).expect("numbers can be encoded");
        first.extend_from_slice(&sessions);
        let state = encode(&(Vec::<u32>::new(), [1_u8; 32])).expect("numbers can be encoded");
        vec![first.into(), state.into()]
    }

    fn manifest(&mut self) -> Manifest {
        let position = self.position();
        let chunks = self.chunks(position);
        let mut digests: Vec<_> = chunks
            .iter()
            .map(|chunk| Digest::of("smalti snapshot chunk", &[chunk]))
            .collect();
        if self.chance(8) {
            digests.rotate_left(1);
        }
        Manifest {
            generation: self.status.generation.unwrap_or_else(|| self.generation()),
            position,
            configuration: self.configuration(),
            configured_at: if self.chance(2) {
                Index(1)
            } else {
                self.index()
            },
            chunks: digests,
            len: chunks.iter().map(|chunk| chunk.len() as u64).sum(),
        }
    }

    fn chunk(&mut self, position: Position, number: u32) -> Message {
        let chunks = self.chunks(position);
        Message::Chunk {
            position,
            number,
            bytes: chunks
                .get(number as usize)
                .filter(|_| !self.chance(8))
                .cloned(),
        }
    }

    fn fetched(&mut self, first: Index) -> Message {
        if self.chance(4) {
            return Message::EntriesUnavailable {
                first,
                first_retained: self.index(),
                commit: self.index(),
            };
        }
        Message::Fetched {
            first,
            entries: self.entries(first),
            commit: if self.chance(2) {
                Index(u64::MAX)
            } else {
                self.index()
            },
        }
    }

    fn answer(&mut self, incoming: &Message) -> Option<Message> {
        let answer = match incoming {
            Message::PreVote(request) => self.vote(request.term, true),
            Message::RequestVote(request) => self.vote(request.term, false),
            Message::Append(append) => {
                let end = append
                    .previous
                    .index
                    .0
                    .saturating_add(append.entries.len() as u64);
                Message::AppendReply(AppendReply {
                    term: append.term,
                    lacks_events: self.chance(8),
                    is_fast: true,
                    round: self.number(append.round),
                    can_wait: append.can_wait,
                    outcome: match self.script.below(4) {
                        0 => self.append_reply().outcome,
                        _ => AppendOutcome::Matched(Index(end)),
                    },
                })
            }
            Message::Forward { .. } | Message::OpenSession { .. } => Message::NotLeader {
                term: self.term(),
                leader: self.chance(2).then(|| self.member()),
            },
            Message::ReadIndex { id } => Message::ReadIndexReply {
                id: self.number(*id),
                index: self.index(),
            },
            Message::Heartbeat { term, round, .. } => Message::HeartbeatReply {
                term: *term,
                round: self.number(*round),
            },
            Message::ForwardProbe { id } => Message::ForwardProbeReply {
                id: self.number(*id),
                last: self.index(),
            },
            Message::Fetch { first, .. } => self.fetched(*first),
            Message::FetchManifest => {
                let manifest = self.manifest();
                Message::Manifest((!self.chance(8)).then(|| Box::new(manifest)))
            }
            Message::FetchChunk { position, number } => self.chunk(*position, *number),
            Message::FetchEvents { range, .. } => self.events(*range),
            Message::Quiesce { .. } => self.sleep(),
            Message::Hello(hello) => Message::Hello(Box::new(Hello {
                pong: hello.ping,
                ..self.hello()
            })),
            Message::AppVersion(_)
            | Message::Delete
            | Message::Deleted(_)
            | Message::StateDigest { .. }
            | Message::Vote(_)
            | Message::AppendReply(_)
            | Message::TimeoutNow { .. }
            | Message::NotLeader { .. }
            | Message::ReadIndexReply { .. }
            | Message::HeartbeatReply { .. }
            | Message::ForwardProbeReply { .. }
            | Message::Cleared(_)
            | Message::Removed(_)
            | Message::Leave
            | Message::Fetched { .. }
            | Message::EntriesUnavailable { .. }
            | Message::Manifest(_)
            | Message::Chunk { .. }
            | Message::Events { .. }
            | Message::DeclareEventsLost(_)
            | Message::Merge(Merge::Summary { .. } | Merge::Resolve { .. }) => return None,
            Message::Merge(Merge::Request { round }) => Message::Merge(Merge::Summary {
                round: *round,
                summary: self.summary(),
            }),
            Message::FetchState { .. } => Message::Manifest(Some(Box::new(self.manifest()))),
            Message::Recovery(recover) => match &**recover {
                ProbeMessage::Request { of, round, .. } => {
                    Message::Recovery(Box::new(ProbeMessage::Response {
                        of: *of,
                        round: *round,
                        surviving: self.surviving_state(),
                    }))
                }
                ProbeMessage::Response { .. } => return None,
            },
        };
        Some(answer)
    }

    fn sleep(&mut self) -> Message {
        Message::Quiesce {
            term: self.term(),
            round: self.number(1),
            leader_timeout: Duration::from_millis(self.number(1)),
        }
    }

    fn message(&mut self) -> Message {
        match self.script.below(32) {
            0 | 15 => Message::Hello(Box::new(self.hello())),
            21 => {
                let generation = self.manifest().generation;
                let range = EventRange {
                    epoch: EventEpoch::new(generation, self.term()),
                    first: self.number(0),
                    end: self.number(4),
                };
                Message::FetchEvents { generation, range }
            }
            22 => Message::DeclareEventsLost(self.number(0)..self.number(4)),
            1 => Message::PreVote(self.vote_request()),
            2 => Message::RequestVote(self.vote_request()),
            3 => {
                let term = self.term();
                let pre = self.chance(2);
                self.vote(term, pre)
            }
            4..=8 => Message::Append(self.append()),
            9 => Message::AppendReply(self.append_reply()),
            10 => Message::TimeoutNow {
                term: self.term(),
                probations: Vec::new(),
            },
            11 => Message::Forward {
                batches: (0..self.script.below(4)).map(|_| self.batch()).collect(),
            },
            12 => Message::OpenSession {
                client: (self.script.below(4) == 0).then(|| PeerId::from_bytes([7; 32])),
                run: Run {
                    boot: self.number(2),
                    id: self.number(1),
                },
            },
            13 => Message::ReadIndex { id: self.number(1) },
            14 => Message::ReadIndexReply {
                id: self.number(1),
                index: self.index(),
            },
            16 => Message::Fetch {
                first: self.index(),
                last: self.index(),
            },
            17 => {
                let first = self.index();
                self.fetched(first)
            }
            18 => Message::FetchManifest,
            19 => Message::Manifest(Some(Box::new(self.manifest()))),
            20 => Message::FetchChunk {
                position: self.position(),
                number: self.number(1) as u32,
            },
            23 => Message::Merge(self.merge()),
            24 => Message::Recovery(Box::new(self.probe_message())),
            25 => Message::Cleared(self.intent()),
            27 => Message::Leave,
            28 => self.sleep(),
            29 => Message::Heartbeat {
                commit: self.position(),
                term: self.term(),
                round: self.number(1),
            },
            30 => Message::ForwardProbe { id: self.number(1) },
            26 => Message::FetchState {
                above: self.chance(2).then(|| self.summary()),
            },
            _ => Message::NotLeader {
                term: self.term(),
                leader: Some(self.member()),
            },
        }
    }
}
