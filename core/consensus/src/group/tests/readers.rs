//! Tests that a read-only member cannot affect the state of other members.

use bytes::Bytes;
use smalti_base::Machine;
use smalti_base::id::{Digest, Incarnation, PeerId};
use smalti_base::time::Duration;

use smalti_base::testing::Driver;
use smalti_base::time::Instant;

use super::{Single, blank, boot, envelope, hello, position, receive_in};
use crate::common::access;
use crate::*;

const READER: PeerId = PeerId::from_bytes([2; 32]);
const WRITER: PeerId = PeerId::from_bytes([3; 32]);
const ELSEWHERE: Generation = Generation(Digest::from_bytes([9; 32]));

/// Returns a member that has a bond with a reader. With `reads`, the member is a reader too.
fn candidate(reads: bool) -> Single {
    let mut boot = boot(0, Config::default(), 1);
    if reads {
        boot.access = testing::Access::Reader;
    }
    let mut case = Driver::new(boot.build(Instant::ZERO, None).unwrap(), Instant::ZERO);
    case.input(Input::BondedReader(READER));
    case
}

/// Returns a member that has created the group alone, and has a bond with a reader.
fn leader() -> Single {
    let mut case = candidate(false);
    receive_hello(&mut case, READER, hello());
    case.input(Input::Create(Creation::default()));
    case.input(Input::Confirm(case.machine.status().generation.unwrap()));
    assert_eq!(case.machine.status().role, Role::Leader);
    receive_hello(&mut case, READER, Hello { ping: 2, ..hello() });
    case
}

fn receive_hello(case: &mut Single, peer: PeerId, hello: Hello) {
    receive(case, peer, Message::Hello(Box::new(hello)));
}

fn receive_hello_in(case: &mut Single, peer: PeerId, hello: Hello, generation: Option<Generation>) {
    receive_in(case, peer, Message::Hello(Box::new(hello)), generation);
}

fn receive(case: &mut Single, peer: PeerId, message: Message) -> Vec<Output> {
    let ours = case.machine.status().generation;
    receive_in(case, peer, message, ours)
}

/// Describes the observable state of a member.
fn describe(case: &Single) -> String {
    format!(
        "{:?} {:?}",
        case.machine.status(),
        case.machine.state().unwrap().downcast::<testing::List>()
    )
}

/// Returns one message of each type that readers must not send, with contents chosen by an
/// attacker.
fn writer_only_messages(victim: &Status<'_>) -> Vec<Message> {
    let (term, last) = (victim.term.next(), victim.last.index);
    let request = VoteRequest {
        term,
        last: position(last.0 + 100, term.0),
        transfer: true,
    };
    let ours = victim.generation.unwrap();
    let manifest = Manifest {
        generation: ours,
        position: position(last.0 + 100, term.0),
        configured_at: Index(1),
        configuration: Configuration::default(),
        chunks: Vec::new(),
    };
    let surviving = SurvivingState {
        is_suspended: false,
        has_leader: false,
        has_switched: true,
        sealed: Some(seal(ours)),
        log: None,
        bonded: Vec::new(),
        departed: Vec::new(),
        rolled_back: vec![victim.me],
        successors: Vec::new(),
    };
    vec![
        Message::PreVote(request),
        Message::RequestVote(request),
        Message::Vote(Vote {
            term,
            seen: Term(1_000),
            pre: false,
            is_granted: true,
        }),
        Message::TimeoutNow { term: victim.term },
        Message::Heartbeat { term, round: 1 },
        Message::ForwardProbe { id: 1 },
        Message::ForwardProbeReply { id: 1, last },
        Message::NotLeader {
            term: victim.term,
            leader: None,
        },
        Message::Append(Append {
            term,
            previous: victim.last,
            entries: vec![blank(last.0 + 1, term.0)],
            commit: last.next(),
            first_retained: Index(1),
            round: 1,
            can_wait: false,
        }),
        Message::Forward {
            batches: Vec::new(),
        },
        Message::OpenSession {
            client: None,
            run: Run::default(),
        },
        Message::ReadIndexReply {
            id: 0,
            index: Index::ZERO,
        },
        Message::Fetched {
            first: last.next(),
            entries: vec![blank(last.0 + 1, term.0)],
            commit: last.next(),
        },
        Message::EntriesUnavailable {
            first: last,
            first_retained: Index(u64::MAX),
            commit: Index(u64::MAX),
        },
        Message::Manifest(Some(Box::new(manifest))),
        Message::Chunk {
            position: victim.last,
            number: 0,
            bytes: Some(Bytes::from_static(b"anything")),
        },
        Message::Merge(Merge::Request { round: 1 }),
        Message::Merge(Merge::Resolve {
            keep: ours,
            discard: ELSEWHERE,
            epoch: 1,
        }),
        Message::Merge(Merge::Summary {
            round: 1,
            summary: Box::new(winning(ELSEWHERE)),
        }),
        Message::Recovery(Box::new(ProbeMessage::Request {
            of: ours,
            round: 1,
            floor: Position::ZERO,
            forced: Some(ForceReason::Operator),
            promise: None,
        })),
        Message::Recovery(Box::new(ProbeMessage::Response {
            of: ours,
            round: 1,
            surviving,
        })),
    ]
}

fn winning(generation: Generation) -> Summary {
    Summary {
        epoch: 9,
        last_write: position(1_000, 1),
        ..Summary::empty(generation)
    }
}

fn seal(generation: Generation) -> Seal {
    Seal {
        summary: winning(generation),
        commands: 1_000,
        into: ELSEWHERE,
        at: position(1_000, 1),
    }
}

#[test]
fn writer_only_messages_from_a_reader_change_nothing_and_end_the_bond() {
    let mut case = leader();
    let before = describe(&case);
    for message in writer_only_messages(&case.machine.status()) {
        for of in [case.machine.status().generation, Some(ELSEWHERE), None] {
            let outputs = receive_in(&mut case, READER, message.clone(), of);
            assert!(
                matches!(outputs[..], [Output::AccessViolation(READER)]),
                "{message:?}: {outputs:?}"
            );
            assert_eq!(describe(&case), before, "{message:?}");
        }
    }
}

#[test]
fn reader_never_sends_writer_only_messages() {
    let mut case = leader();
    for message in writer_only_messages(&case.machine.status()) {
        assert!(!access::reader_may_send(&message), "{message:?}");
    }
    // Send a reader every request that a writer would answer, and trigger every message that a
    // member sends unprompted.
    case = candidate(true);
    case.input(Input::Bonded(WRITER));
    receive_hello_in(&mut case, WRITER, hello(), Some(ELSEWHERE));
    let mut emitted = Vec::new();
    for message in writer_only_messages(&case.machine.status()) {
        emitted.extend(receive(&mut case, WRITER, message));
    }
    case.input(Input::Read(ReadId(1)));
    case.input(Input::Recover);
    case.input(Input::TransferLeadership(None));
    let later = case.advance(Duration::from_secs(60));
    emitted.extend(later.into_iter().map(|(_, output)| output));
    let mut kinds = 0;
    for output in emitted {
        if let Output::Send(_, envelope) = output {
            kinds += 1;
            assert!(access::reader_may_send(&envelope.message), "{envelope:?}");
        }
    }
    assert!(kinds > 10, "{kinds} messages");
}

#[test]
fn reader_is_served_but_its_term_is_ignored() {
    let mut case = leader();
    let (term, last) = (case.machine.status().term, case.machine.status().last);
    let answers = |outputs: Vec<Output>| -> Vec<Message> {
        let sent = outputs.into_iter().map(|output| match output {
            Output::Send(READER, envelope) => envelope.message,
            other => panic!("{other:?}"),
        });
        sent.collect()
    };
    let emitted = receive(&mut case, READER, Message::FetchManifest);
    assert_eq!(answers(emitted), [Message::Manifest(None)]);
    let (first, until) = (Index(1), last.index);
    let emitted = receive(&mut case, READER, Message::Fetch { first, last: until });
    assert!(
        matches!(&answers(emitted)[..], [Message::Fetched { entries, .. }] if !entries.is_empty())
    );
    let emitted = receive(&mut case, READER, Message::ReadIndex { id: 7 });
    let is_answer = |message: &Message| matches!(message, Message::ReadIndexReply { id: 7, .. });
    assert!(answers(emitted).iter().any(is_answer));
    let position = last;
    let emitted = receive(
        &mut case,
        READER,
        Message::FetchChunk {
            position,
            number: 0,
        },
    );
    assert!(matches!(
        answers(emitted)[..],
        [Message::Chunk { bytes: None, .. }]
    ));
    // A reader's reply with a higher term must not depose the leader, although a writer's would.
    let reply = Message::AppendReply(AppendReply {
        lacks_events: false,
        term: Term(1_000),
        round: 1,
        outcome: AppendOutcome::Matched(Index(1_000)),
        can_wait: false,
    });
    answers(receive(&mut case, READER, reply));
    let status = case.machine.status();
    assert_eq!((status.role, status.term), (Role::Leader, term));
}

#[test]
fn generation_claims_of_a_reader_are_ignored() {
    let mut case = leader();
    let ours = case.machine.status().generation.unwrap();
    let before = describe(&case);
    let mut lie = Hello {
        ping: 3,
        commit: Index(1_000),
        sealed: Some(seal(ours)),
        succeeds: Some(ours),
        ..hello()
    };
    receive_hello_in(&mut case, READER, lie.clone(), Some(ELSEWHERE));
    assert_eq!(describe(&case), before);
    // A reader is never promoted to a voter, regardless of its preference.
    lie.ping = 4;
    receive_hello(&mut case, READER, lie.clone());
    for round in 0..100 {
        let status = case.machine.status();
        let reply = Message::AppendReply(AppendReply {
            lacks_events: false,
            term: status.term,
            round,
            outcome: AppendOutcome::Matched(status.last.index),
            can_wait: false,
        });
        receive(&mut case, READER, reply);
        case.advance(Duration::from_millis(500));
    }
    assert_eq!(case.machine.status().configuration.voters.len(), 1);

    // A candidate neither joins nor waits for a generation that a reader announces.
    let mut case = candidate(false);
    receive_hello_in(&mut case, READER, lie.clone(), Some(ELSEWHERE));
    assert_eq!(case.machine.status().generation, None);
    case.input(Input::Create(Creation::default()));
    let joined = case.machine.status().generation;
    assert!(joined.is_some_and(|joined| joined != ELSEWHERE));
    // A candidate does join a generation that a writer announces.
    let mut case = candidate(false);
    case.input(Input::Bonded(WRITER));
    receive_hello_in(&mut case, WRITER, hello(), Some(ELSEWHERE));
    assert_eq!(case.machine.status().generation, Some(ELSEWHERE));
}

#[test]
fn reader_cannot_starve_other_reads_or_trigger_hellos_to_other_peers() {
    let mut case = leader();
    // All requests arrive in one turn, and are answered once a heartbeat round has confirmed them.
    let generation = case.machine.status().generation;
    for id in 0..100_000 {
        let message = Message::ReadIndex { id };
        let input = Input::Message(READER, envelope(&case, READER, generation, message));
        case.machine.handle(case.now, input);
    }
    let outputs = case.input(Input::Read(ReadId(1)));
    let is_answered = |output: &Output| matches!(output, Output::ReadReady(ReadId(1), _));
    assert!(outputs.iter().any(is_answered), "{} outputs", outputs.len());
    let answers = outputs.iter().filter(|output| {
        let Output::Send(_, envelope) = output else {
            return false;
        };
        matches!(envelope.message, Message::ReadIndexReply { .. })
    });
    assert_eq!(answers.count(), 32_768);
    // Answered requests no longer count towards the limit.
    let emitted = receive(&mut case, READER, Message::ReadIndex { id: 1 });
    let is_reply = |output: &Output| match output {
        Output::Send(_, envelope) => matches!(envelope.message, Message::ReadIndexReply { .. }),
        _ => false,
    };
    assert!(emitted.iter().any(is_reply));

    // If a reader changes its run or incarnation, only that reader is sent a hello.
    case.input(Input::Bonded(WRITER));
    receive_hello(&mut case, WRITER, hello());
    case.advance(Duration::from_secs(1));
    for incarnation in 10..200 {
        let envelope = Envelope {
            from: Incarnation::from_bytes([incarnation / 2; 16]),
            run: Run {
                boot: 0,
                id: u64::from(incarnation),
            },
            ..envelope(&case, READER, generation, Message::Hello(Box::new(hello())))
        };
        for output in case.input(Input::Message(READER, envelope)) {
            if let Output::Send(peer, envelope) = output
                && matches!(envelope.message, Message::Hello(_))
            {
                assert_eq!(peer, READER);
            }
        }
    }
}
