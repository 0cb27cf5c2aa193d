//! Readiness, shutdown, events and replica messages, as inputs and outputs of a single member.

use std::cell::RefCell;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{Digest, GroupId, PeerId};
use smalti_base::testing::Driver;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::WireVersion;
use smalti_base::{Machine, Mutant, assert_noticed};
use smalti_consensus::application::{
    ApplyContext, FrozenState, OutputsBuilder, ReplicatedState, StateDigest,
};
use smalti_consensus::config::{Config, Storage};
use smalti_consensus::driver::{Creation, Event, Input, Output, ReadId, StopReason, WriteId};
use smalti_consensus::entries::{Configuration, Entry, Payload};
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{Generation, Index, Member, Position, Run, Term};
use smalti_consensus::messages::{
    Append, AppendOutcome, AppendReply, Envelope, ForceReason, Intent, Message, ProbeMessage,
    RecoveryPromise, ReplicaDigest, VersionAnnouncement,
};
use smalti_consensus::storage::{ChunkReader, RestoreError};
use smalti_consensus::testing::{Boot, List};

use super::{hello, incarnation};

const ME: PeerId = PeerId::from_bytes([1; 32]);
const A: PeerId = PeerId::from_bytes([2; 32]);
const B: PeerId = PeerId::from_bytes([3; 32]);
const GENERATION: Generation = Generation(Digest::from_bytes([9; 32]));
const SECOND: Duration = Duration::from_secs(1);

/// A state machine whose digests the test provides.
#[derive(Default)]
struct State {
    list: List,
    digests: RefCell<Vec<(Index, StateDigest)>>,
}

impl ReplicatedState for State {
    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        self.list.apply(context, commands, outputs);
    }
    fn freeze(&self) -> Box<dyn FrozenState> {
        self.list.freeze()
    }
    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        self.list.restore(chunks)
    }
    fn take_digests(&self) -> Vec<(Index, StateDigest)> {
        self.digests.take()
    }
}

fn member(peer: PeerId) -> Member {
    let incarnation = incarnation(peer);
    Member { peer, incarnation }
}

fn messages(outputs: Vec<Output>) -> Vec<(PeerId, Message)> {
    let sent = outputs.into_iter().filter_map(|output| match output {
        Output::Send(to, envelope) => Some((to, envelope.message)),
        _ => None,
    });
    sent.collect()
}

fn events(outputs: Vec<Output>) -> Vec<Event> {
    let events = outputs.into_iter().filter_map(|output| match output {
        Output::Event(event) => Some(event),
        _ => None,
    });
    events.collect()
}

fn stop_reason(outputs: &[Output]) -> Option<StopReason> {
    outputs.iter().find_map(|output| match output {
        Output::Stopped(reason) => Some(reason.clone()),
        _ => None,
    })
}

/// The member under test. The test impersonates its peers and its disk.
type Subject = Driver<GroupMachine>;

fn start(storage: Storage) -> Subject {
    start_with(Config::default().with_storage(storage))
}

fn start_with(config: Config) -> Subject {
    let rng = ChaCha8Rng::seed_from_u64(1);
    let mut boot = Boot::new(GroupId::named("test"), ME, config, State::default(), rng);
    boot.options.checks_readiness = true;
    boot.options.holds_events = true;
    boot.options.application_version = Some(2);
    let machine = boot.build(Instant::ZERO, None).unwrap();
    Driver::new(machine, Instant::ZERO)
}

/// Returns an in-memory voter that follows `A`, and the outputs of `A`'s first append.
fn follower() -> (Subject, Vec<Output>) {
    follower_with(Config::default())
}

fn follower_with(config: Config) -> (Subject, Vec<Output>) {
    let mut subject = start_with(config);
    connect(&mut subject, A, GENERATION);
    connect(&mut subject, B, GENERATION);
    let voters = [subject.machine.status().me, member(A), member(B)].into();
    let entry = Entry {
        term: Term(1),
        index: Index(1),
        payload: Payload::Configuration(Configuration {
            voters,
            ..Configuration::default()
        }),
    };
    let confirmed = Entry {
        term: Term(1),
        index: Index(2),
        payload: Payload::Confirmed,
    };
    let outputs = receive(&mut subject, A, append(vec![entry, confirmed], false));
    (subject, outputs)
}

fn connect(subject: &mut Subject, peer: PeerId, generation: Generation) -> Vec<Output> {
    let mut outputs = subject.input(Input::Bonded(peer, WireVersion::LATEST));
    let mut hello = hello();
    hello.options.storage = subject.machine.config().storage;
    let mut envelope = envelope(subject, peer, Message::Hello(Box::new(hello)));
    envelope.generation = Some(generation);
    outputs.extend(subject.input(Input::Message(peer, envelope)));
    outputs
}

fn envelope(subject: &Subject, from: PeerId, message: Message) -> Envelope {
    let status = subject.machine.status();
    Envelope {
        from: incarnation(from),
        run: Run::default(),
        to: Some(status.me.incarnation),
        generation: status.generation,
        message,
    }
}

fn receive(subject: &mut Subject, from: PeerId, message: Message) -> Vec<Output> {
    subject.input(Input::Message(from, envelope(subject, from, message)))
}

fn next_timeout(subject: &mut Subject) -> Vec<Output> {
    let (at, _) = subject.machine.poll_timeout().unwrap();
    let outputs = subject.advance(at.since(subject.now));
    outputs.into_iter().map(|(_, output)| output).collect()
}

/// Acknowledges the appends in `outputs`, and returns the `can_wait` flag of each append.
fn acknowledge(subject: &mut Subject, outputs: Vec<Output>) -> Vec<bool> {
    let mut can_wait = Vec::new();
    for (to, message) in messages(outputs) {
        if let Message::Append(append) = message {
            can_wait.push(append.can_wait);
            let reply = AppendReply {
                is_fast: true,
                lacks_events: false,
                term: append.term,
                round: append.round,
                outcome: AppendOutcome::Matched(subject.machine.status().last.index),
                can_wait: append.can_wait,
            };
            let outputs = receive(subject, to, Message::AppendReply(reply));
            can_wait.extend(acknowledge(subject, outputs));
        }
    }
    can_wait
}

fn append(entries: Vec<Entry>, can_wait: bool) -> Message {
    Message::Append(Append {
        term: Term(1),
        previous: Position::ZERO,
        entries,
        commit: Index(2),
        first_retained: Index(1),
        round: 1,
        can_wait,
    })
}

#[test]
fn a_follower_is_ready_once_its_strong_read_completes_and_the_leader_clears_it() {
    let (mut subject, outputs) = follower();
    let id = messages(outputs).into_iter().find_map(|sent| match sent {
        (A, Message::ReadIndex { id }) => Some(id),
        _ => None,
    });
    assert!(!subject.machine.status().flags.is_ready);
    let id = id.unwrap();
    let index = Index(1);
    let outputs = receive(&mut subject, A, Message::ReadIndexReply { id, index });
    assert!(outputs.is_empty(), "the read is internal: {outputs:?}");
    let status = subject.machine.status();
    assert!(status.flags.awaits_vote && !status.flags.is_ready);
    receive(&mut subject, A, Message::Cleared(Intent::Starting));
    assert!(subject.machine.status().flags.is_ready);
    receive(&mut subject, A, Message::Leave);
    assert!(!subject.machine.status().flags.is_ready);
}

#[test]
fn joining_a_generation_is_reported_once_it_is_durable() {
    let joined = [Event::Joined(GENERATION)];
    let join = || {
        let mut subject = start(Storage::Durable);
        let outputs = connect(&mut subject, A, GENERATION);
        let write = outputs.iter().rev().find_map(|output| match output {
            Output::Persist(write, _) => Some(*write),
            _ => None,
        });
        assert_eq!(events(outputs), []);
        (subject, write.unwrap())
    };
    let (mut subject, write) = join();
    assert_eq!(events(subject.input(Input::Persisted(write))), joined);

    let (mut subject, write) = join();
    assert_eq!(subject.machine.take_held_events(WriteId(write.0 - 1)), []);
    assert_eq!(subject.machine.take_held_events(write), joined);
}

#[test]
fn an_in_memory_voter_that_is_not_released_departs_at_the_deadline() {
    let (mut subject, _) = follower();
    let deadline = subject.now + SECOND;
    let mut outputs = subject.input(Input::ShutDownBy(deadline));
    while stop_reason(&outputs).is_none() {
        outputs.extend(next_timeout(&mut subject));
    }
    assert_eq!(subject.now, deadline);
    assert_eq!(stop_reason(&outputs), Some(StopReason::Left));
    let sent = messages(outputs);
    let leaves =
        |it: &_| matches!(it, (A, Message::Hello(hello)) if hello.intent == Intent::Leaving);
    assert!(sent.iter().any(leaves) && sent.contains(&(B, Message::Leave)));
    assert!(subject.machine.ends_permanently());
}

#[test]
fn a_durable_member_keeps_its_store_unless_it_leaves() {
    let deadline = Instant::ZERO + SECOND;
    for (input, reason, is_permanent) in [
        (Input::ShutDownBy(deadline), StopReason::ShutDown, false),
        (Input::LeaveBy(deadline), StopReason::Left, true),
    ] {
        let mut subject = start(Storage::Durable);
        connect(&mut subject, A, GENERATION);
        assert_eq!(stop_reason(&subject.input(input)), Some(reason));
        assert_eq!(subject.machine.ends_permanently(), is_permanent);
        assert_eq!(subject.machine.must_delete_store(), is_permanent);
    }
}

#[test]
fn deliberate_bugs_are_detected() {
    let mut subject = start_with(
        Config::default()
            .with_storage(Storage::Durable)
            .with_mutant(Some(Mutant::StoreRetainedAfterLeave)),
    );
    subject.input(Input::Leave);
    assert!(subject.machine.ends_permanently() && !subject.machine.must_delete_store());
}

#[test]
fn a_voter_stops_if_a_majority_of_its_generation_has_another_state() {
    let (mut subject, _) = follower();
    let index = Index(1);
    let [own, other] = [1, 2].map(|n| Digest::from_bytes([n; 32]));
    let holds = |digest| Message::StateDigest {
        index,
        digest: ReplicaDigest::State(0, digest),
    };
    subject
        .machine
        .state()
        .unwrap()
        .downcast::<State>()
        .digests
        .replace(vec![(index, StateDigest::Exact(own))]);
    let sent = messages(subject.input(Input::Reachable(A)));
    assert_eq!(sent, [(A, holds(own)), (B, holds(own))]);

    let outputs = receive(&mut subject, A, holds(other));
    assert_eq!(events(outputs), [Event::Diverged(A, index)]);
    let mut elsewhere = envelope(&subject, B, holds(other));
    elsewhere.generation = None;
    assert!(subject.input(Input::Message(B, elsewhere)).is_empty());
    let upgraded = Message::StateDigest {
        index,
        digest: ReplicaDigest::State(1, other),
    };
    assert!(receive(&mut subject, B, upgraded).is_empty());
    let outputs = receive(&mut subject, B, holds(other));
    assert_eq!(stop_reason(&outputs), Some(StopReason::Diverged(index)));
}

/// Makes the state of `subject` return a fingerprint, and returns the peers that receive it.
fn announce_fingerprint(subject: &mut Subject, index: Index, fingerprint: u64) -> Vec<PeerId> {
    let state = subject.machine.state().unwrap().downcast::<State>();
    let digest = StateDigest::Fingerprint(fingerprint);
    state.digests.replace(vec![(index, digest)]);
    let sent = messages(subject.input(Input::Reachable(A))).into_iter();
    let sent = sent.filter(|(_, message)| matches!(message, Message::StateDigest { .. }));
    sent.map(|(peer, _)| peer).collect()
}

#[test]
fn a_different_fingerprint_is_reported_and_stops_no_member() {
    fn check(config: Config) {
        let (mut subject, _) = follower_with(config);
        let index = Index(1);
        let holds = |version, fingerprint| Message::StateDigest {
            index,
            digest: ReplicaDigest::StateFingerprint(version, fingerprint),
        };
        assert_eq!(announce_fingerprint(&mut subject, index, 1), [A, B]);
        assert!(receive(&mut subject, A, holds(1, 2)).is_empty());
        assert_eq!(subject.machine.status().diverged_at, None);
        for peer in [A, B] {
            let reported = events(receive(&mut subject, peer, holds(0, 2)));
            assert_eq!(reported, [Event::Diverged(peer, index)], "not reported");
            assert_eq!(subject.machine.status().diverged_at, Some(index));
        }
    }
    check(Config::default());
    let mutant = Mutant::StateFingerprintsIgnored;
    assert_noticed(&[(mutant, check, "not reported")], breaking);
}

#[test]
fn a_peer_receives_no_message_of_a_later_wire_version() {
    fn check(config: Config) {
        let (mut subject, _) = follower_with(config);
        subject.input(Input::Bonded(B, WireVersion::V17));
        let receivers = announce_fingerprint(&mut subject, Index(1), 1);
        assert_eq!(receivers, [A], "sent to an old peer");
    }
    check(Config::default());
    let mutant = Mutant::NewMessageSentToOldPeer;
    assert_noticed(&[(mutant, check, "sent to an old peer")], breaking);
}

fn breaking(mutant: Mutant) -> Config {
    Config::default().with_mutant(Some(mutant))
}

#[test]
fn versions_are_exchanged_on_connection_and_forwarded() {
    let announced = |outputs| -> Vec<(PeerId, PeerId)> {
        let versions = messages(outputs).into_iter().filter_map(|sent| match sent {
            (to, Message::AppVersion(version)) => Some((to, version.of.peer)),
            _ => None,
        });
        versions.collect()
    };
    let version_of_a = Message::AppVersion(Box::new(VersionAnnouncement {
        of: member(A),
        run: Run::default(),
        version: 1,
    }));
    let mut subject = start(Storage::InMemory);
    assert_eq!(
        announced(subject.input(Input::Bonded(A, WireVersion::LATEST))),
        [(A, ME)]
    );
    assert_eq!(
        announced(subject.input(Input::Bonded(B, WireVersion::LATEST))),
        [(B, ME)]
    );

    assert!(subject.machine.poll_version_limit().is_none());
    let outputs = receive(&mut subject, A, version_of_a);
    assert_eq!(announced(outputs), [(A, ME), (B, A)]);
    let limit = subject.machine.poll_version_limit().unwrap();
    assert_eq!(limit.check(2).unwrap_err().peer, A);
}

#[test]
fn a_reply_can_wait_only_if_its_append_can() {
    let (mut subject, _) = follower();
    for can_wait in [true, false] {
        let outputs = receive(&mut subject, A, append(Vec::new(), can_wait));
        assert!(matches!(&outputs[..], [Output::Send(A, reply)] if reply.can_wait() == can_wait));
    }
}

#[test]
fn idle_heartbeats_can_wait_and_the_round_of_a_strong_read_cannot() {
    let mut subject = start(Storage::InMemory);
    subject.input(Input::Create(Creation::default()));
    let generation = subject.machine.status().generation.unwrap();
    subject.input(Input::Confirm(generation));
    let outputs = connect(&mut subject, A, generation);
    assert!(!acknowledge(&mut subject, outputs).contains(&true));
    let idle_at = subject.now + 5 * SECOND;
    let mut can_wait = Vec::new();
    while subject.now < idle_at {
        let outputs = next_timeout(&mut subject);
        can_wait.extend(acknowledge(&mut subject, outputs));
    }
    assert_eq!((can_wait[0], can_wait.last()), (false, Some(&true)));
    let outputs = subject.input(Input::Read(ReadId(0), Duration::ZERO));
    assert_eq!(acknowledge(&mut subject, outputs), [false]);
}

#[test]
fn a_message_of_another_generation_is_ignored() {
    assert_other_generation_is_ignored(Config::default());
}

#[test]
#[should_panic(expected = "another generation has changed the term")]
fn a_processed_message_of_another_generation_is_detected() {
    let mutant = Some(Mutant::GenerationIgnored);
    assert_other_generation_is_ignored(Config::default().with_mutant(mutant));
}

fn assert_other_generation_is_ignored(config: Config) {
    let (mut subject, _) = follower_with(config);
    let heartbeat = Message::Heartbeat {
        term: Term(3),
        round: 7,
        commit: Position::ZERO,
    };
    let mut foreign = envelope(&subject, A, heartbeat);
    foreign.generation = Some(Generation(Digest::from_bytes([8; 32])));
    subject.input(Input::Message(A, foreign));
    let term = subject.machine.status().term;
    assert_eq!(term, Term(1), "another generation has changed the term");
}

#[test]
fn a_round_of_an_earlier_term_is_not_echoed() {
    assert_stale_round_is_not_echoed(Config::default());
}

#[test]
#[should_panic(expected = "the round was echoed")]
fn an_echoed_round_of_an_earlier_term_is_detected() {
    let mutant = Some(Mutant::StaleRoundEchoed);
    assert_stale_round_is_not_echoed(Config::default().with_mutant(mutant));
}

fn assert_stale_round_is_not_echoed(config: Config) {
    let (mut subject, _) = follower_with(config);
    let heartbeat = |term| Message::Heartbeat {
        term: Term(term),
        round: 7,
        commit: Position::ZERO,
    };
    let reply = Message::HeartbeatReply {
        term: Term(3),
        round: 7,
    };
    let outputs = receive(&mut subject, A, heartbeat(3));
    assert_eq!(messages(outputs)[0], (A, reply));
    assert_eq!(messages(receive(&mut subject, A, heartbeat(1))), []);
    // The heartbeat has overtaken an append from the same leader's first term.
    let replies = messages(receive(&mut subject, A, append(Vec::new(), false)));
    let [(A, Message::AppendReply(reply))] = replies[..] else {
        panic!("{replies:?}");
    };
    assert_eq!(reply.term, Term(3));
    assert_eq!(reply.round, Append::NO_ROUND, "the round was echoed");
}

#[test]
fn a_peer_cannot_start_an_automatic_recovery_on_a_durable_member() {
    for storage in [Storage::InMemory, Storage::Durable] {
        for forced in [None, Some(ForceReason::Timeout)] {
            let (mut subject, _) = follower_with(Config::default().with_storage(storage));
            subject.advance(3 * SECOND);
            let promise = RecoveryPromise {
                participants: [subject.machine.status().me, member(A), member(B)].into(),
                ended: [].into(),
            };
            let request = ProbeMessage::Request {
                of: GENERATION,
                round: 1,
                floor: Position::ZERO,
                forced,
                promise: forced.is_none().then_some(promise),
            };
            receive(&mut subject, B, Message::Recovery(Box::new(request)));
            subject.advance(10 * SECOND);
            receive(&mut subject, A, append(Vec::new(), false));
            let follows = subject.machine.status().leader == Some(member(A));
            assert_eq!(
                follows,
                storage == Storage::Durable,
                "{storage:?}, {forced:?}"
            );
        }
    }
}
