//! Connects clients to gateways whose replicas apply one shared log.

use smalti_base::id::{Digest, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::{Mutant, assert_noticed};

use super::*;
use crate::application::VersionLimit;
use crate::config::{Config, InternalSettings};
use crate::driver::{CallId, Outcome};
use crate::entries::{Entry, Payload, SessionId, SessionOwner};
use crate::ids::{Generation, Index, Term, Version};
use crate::replica::Replica;
use crate::replica::testing::{TestList, batch, entry, genesis_with, owner};

const CLIENT: PeerId = PeerId::from_bytes([9; 32]);
const STREAM: ClientId = ClientId(0);
const NOW: Instant = Instant::ZERO;

/// A member with the stream of one client.
struct TestGateway {
    config: Config,
    replica: Replica,
    machine: GatewayMachine,
    status: GatewayStatus,
    /// The number of entries that the replica has applied, and the number that it may apply.
    applied: usize,
    committed: usize,
}

impl TestGateway {
    fn new(config: &Config, may_write: bool) -> Self {
        let mut machine = GatewayMachine::default();
        machine.add(STREAM, CLIENT, may_write);
        Self {
            config: config.clone(),
            replica: Replica::new(config.clone(), owner(1), Box::new(TestList::default())),
            machine,
            status: GatewayStatus {
                generation: Generation(Digest::from_bytes([1; 32])),
                signature: "list".into(),
                leader: Some((owner(1).member, Term(1))),
                lacks_voters: false,
                versions: VersionLimit::unknown(CLIENT),
            },
            applied: 0,
            committed: usize::MAX,
        }
    }

    /// Appends what the gateway forwards to `log`, applies the log, and returns the replies.
    fn turn(&mut self, log: &mut Vec<Entry>, messages: Vec<ClientMessage>) -> Vec<GatewayMessage> {
        for message in messages {
            let last = Index(log.len() as u64);
            match self.machine.receive(
                &self.config,
                STREAM,
                message,
                last,
                &crate::entries::Deletions::NONE,
            ) {
                Some(Forwarded::Open(owner)) => push(log, Payload::Open(owner)),
                Some(Forwarded::Commands(batch)) => push(log, Payload::Commands(batch)),
                None => {}
            }
        }
        let machine = &mut self.machine;
        let generation = self.status.generation;
        for entry in log.iter().take(self.committed).skip(self.applied) {
            self.replica
                .apply(entry, &mut |applied| machine.applied(generation, &applied));
            self.applied += 1;
        }
        let replies = machine.update(&self.config, Some(self.status), &self.replica);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }

    /// Exchanges messages with `client` until both sides are silent.
    fn serve(&mut self, log: &mut Vec<Entry>, client: &mut ClientMachine) {
        loop {
            let replies = self.turn(log, client.poll_commands(NOW));
            if replies.is_empty() {
                return;
            }
            replies
                .into_iter()
                .for_each(|reply| client.receive(NOW, reply));
        }
    }

    /// Attaches a client that claims to own `session`.
    fn attach(&mut self, log: &mut Vec<Entry>, session: u64) {
        let generation = self.status.generation;
        let index = Index::ZERO;
        let seen = Some(Version { generation, index });
        let session = Some(SessionId(Index(session)));
        self.turn(log, vec![ClientMessage::Attach { seen, session }]);
    }
}

fn push(log: &mut Vec<Entry>, payload: Payload) {
    log.push(entry(log.len() as u64 + 1, payload));
}

fn execute(client: &mut ClientMachine, call: u64) {
    client
        .execute(CallId(call), batch(0, 1, &[Some(b"command")]).commands)
        .expect("the client may write");
}

/// Returns the position in the list that the next completed command has output.
fn next_position(client: &mut ClientMachine) -> u8 {
    match client.poll_ended() {
        Some((_, Outcome::Applied(_, outputs))) => outputs.get(0).expect("an output")[0],
        other => panic!("the command has not been applied: {other:?}"),
    }
}

/// Returns a client whose first command has completed, and whose second one was applied by a
/// gateway that has crashed before it could reply.
fn interrupted(config: &Config) -> (Vec<Entry>, ClientMachine) {
    let mut log = vec![genesis_with(config)];
    let mut gateway = TestGateway::new(config, true);
    let mut client = ClientMachine::new(config.clone(), CLIENT, Duration::from_secs(30), 7);
    client.attach(NOW, true);
    execute(&mut client, 0);
    gateway.serve(&mut log, &mut client);
    assert_eq!(next_position(&mut client), 0);
    execute(&mut client, 1);
    gateway.turn(&mut log, client.poll_commands(NOW));
    client.attach(NOW, true);
    (log, client)
}

#[test]
fn a_client_between_two_gateways_ends_only_with_the_deletion_of_its_origin() {
    let config = &Config::default();
    let (_, mut client) = interrupted(config);
    let mut status = TestGateway::new(config, true).status;
    let unrelated = Generation(Digest::from_bytes([2; 32]));
    assert!(client.is_deleted_with(status.generation));
    assert!(client.is_deleted_with(unrelated.with_origin(status.generation.origin())));
    assert!(!client.is_deleted_with(unrelated));

    // A gateway reports the generation that it had when the stream began.
    status.generation = Generation(Digest::from_bytes([3; 32]));
    client.receive(NOW, GatewayMessage::Status(status));
    assert!(client.is_deleted_with(unrelated));
}

#[test]
fn a_lack_of_voters_rejects_only_the_commands_that_are_not_in_the_log() {
    let config = &Config::default();
    let (mut log, mut client) = interrupted(config);
    let mut gateway = TestGateway::new(config, true);
    // The leader drops the second command again, and the third one too.
    execute(&mut client, 2);
    for reply in gateway.turn(&mut log, client.poll_commands(NOW)) {
        client.receive(NOW, reply);
    }
    assert_eq!(client.poll_commands(NOW).len(), 2);
    gateway.status.lacks_voters = true;
    client.receive(NOW, GatewayMessage::Status(gateway.status));
    gateway.serve(&mut log, &mut client);
    assert_eq!(next_position(&mut client), 1);
    execute(&mut client, 3);
    gateway.serve(&mut log, &mut client);
    for call in [2, 3] {
        let rejected = Outcome::Rejected(crate::driver::Rejection::NotEnoughVoters);
        assert_eq!(client.poll_ended(), Some((CallId(call), rejected)));
    }
    assert_eq!(gateway.replica.commands(), 2);
}

#[test]
fn a_session_ends_with_its_client_or_else_drops_its_outputs_after_ten_minutes() {
    let config = &Config::default();
    let (mut log, mut client) = interrupted(config);
    let mut gateway = TestGateway::new(config, true);
    let session = SessionId(Index(2));
    for (minutes, is_retained) in [(9, true), (11, false)] {
        let mut later = batch(99, 1, &[None]);
        later.time.elapsed = minutes * 60_000_000;
        push(&mut log, Payload::Commands(later));
        gateway.turn(&mut log, Vec::new());
        let retained = gateway.replica.sessions().get(session).unwrap();
        assert_eq!(retained.outputs_bytes() > 0, is_retained);
    }
    gateway.serve(&mut log, &mut client);
    assert!(matches!(
        client.poll_ended(),
        Some((_, Outcome::OutputLost { .. }))
    ));
    gateway.turn(&mut log, vec![ClientMessage::Close]);
    assert!(gateway.replica.sessions().get(session).is_none());
}

#[test]
fn a_writer_prefers_the_leader_once_in_each_term_unless_a_result_is_arriving() {
    let config = &Config::default();
    let (mut log, mut client) = interrupted(config);
    let mut gateway = TestGateway::new(config, true);
    gateway.serve(&mut log, &mut client);
    let prefers_leader = |client: &mut ClientMachine, seconds| {
        let preference = client.poll_preference(NOW + Duration::from_secs(seconds));
        matches!(preference, Some(SelectionInput::Prefer(_)))
    };
    assert!(prefers_leader(&mut client, 0));
    assert!(!prefers_leader(&mut client, 29));
    assert!(prefers_leader(&mut client, 90));

    client.read(NOW, 0, ReadMode::Weak, bytes::Bytes::new());
    client.receive(NOW, GatewayMessage::Part(0, "first".into()));
    gateway.status.leader = Some((owner(2).member, Term(2)));
    gateway.serve(&mut log, &mut client);
    assert!(!prefers_leader(&mut client, 91));
    client.receive(NOW, GatewayMessage::Answered(0, Ok(None)));
    assert!(prefers_leader(&mut client, 91));
}

fn assert_lagging_gateway_waits(config: Config) {
    let config = &{ config };
    let (mut log, mut client) = interrupted(config);
    let mut next = TestGateway::new(config, true);
    next.committed = 1;
    next.serve(&mut log, &mut client);
    assert_eq!(client.status(), None, "a lagging gateway waits");

    next.committed = usize::MAX;
    next.serve(&mut log, &mut client);
    execute(&mut client, 2);
    next.serve(&mut log, &mut client);
    assert_eq!(
        [next_position(&mut client), next_position(&mut client)],
        [1, 2]
    );
}

#[test]
fn a_command_is_applied_once_after_the_next_gateway_has_caught_up() {
    assert_lagging_gateway_waits(Config::default());
}

fn assert_commands_end_with_generation(config: Config) {
    let config = &{ config };
    let (mut log, mut client) = interrupted(config);
    let entries = log.len();
    let mut next = TestGateway::new(config, true);
    next.status.generation = Generation(Digest::from_bytes([2; 32]));
    let status = next.turn(&mut log, client.poll_commands(NOW));
    status
        .into_iter()
        .for_each(|reply| client.receive(NOW, reply));
    assert_eq!(
        client.poll_ended(),
        Some((CallId(1), Outcome::Unknown)),
        "a command ends with its generation"
    );
    next.serve(&mut log, &mut client);
    assert_eq!(log.len(), entries);

    execute(&mut client, 2);
    next.serve(&mut log, &mut client);
    assert_eq!(next_position(&mut client), 2);
}

#[test]
fn a_pending_command_is_not_resent_to_another_generation() {
    assert_commands_end_with_generation(Config::default());
}

/// Returns whether a gateway forwards a command of the session that `owner` has opened.
fn forwards(config: &Config, owner: SessionOwner, may_write: bool) -> bool {
    let mut log = vec![genesis_with(config), entry(2, Payload::Open(owner))];
    let mut gateway = TestGateway::new(config, may_write);
    gateway.attach(&mut log, 2);
    gateway.turn(
        &mut log,
        vec![ClientMessage::Submit(batch(2, 1, &[Some(b"command")]))],
    );
    log.len() > 2
}

fn assert_only_the_owner_submits(config: Config) {
    let config = &{ config };
    assert!(forwards(config, SessionOwner::client(CLIENT, 0), true));
    assert!(
        !forwards(config, SessionOwner::client(owner(2).member.peer, 0), true),
        "a foreign session is refused"
    );
    assert!(
        !forwards(config, owner(9), true),
        "the node's session as a member is separate"
    );
    assert!(
        !forwards(config, SessionOwner::client(CLIENT, 0), false),
        "a read-only client cannot write"
    );
}

#[test]
fn a_client_needs_its_own_session_and_the_write_key() {
    assert_only_the_owner_submits(Config::default());
}

fn assert_clients_evict_only_clients(config: Config) {
    let config = config.with_sessions_max(2);
    let (mut log, mut client) = interrupted(&config);
    push(&mut log, Payload::Open(owner(2)));
    for number in 0..3 {
        push(
            &mut log,
            Payload::Open(SessionOwner::client(owner(3).member.peer, number)),
        );
    }
    let mut next = TestGateway::new(&config, true);
    next.serve(&mut log, &mut client);
    assert!(
        next.replica.sessions().of(owner(2)).is_some(),
        "a member's session is not evicted"
    );

    // The record of the command was evicted, so the client must not send it again.
    assert_eq!(client.poll_ended(), Some((CallId(1), Outcome::Unknown)));
    execute(&mut client, 2);
    next.serve(&mut log, &mut client);
    assert_eq!(next_position(&mut client), 2);
}

#[test]
fn an_evicted_client_reports_an_unknown_outcome_and_opens_another_session() {
    assert_clients_evict_only_clients(Config::default());
}

/// Returns a client that a gateway serves, and the status of that gateway.
fn served(config: &Config) -> (ClientMachine, GatewayStatus) {
    let status = TestGateway::new(config, true).status;
    let mut client = ClientMachine::new(config.clone(), CLIENT, Duration::from_secs(30), 7);
    client.attach(NOW, true);
    client.receive(NOW, GatewayMessage::Status(status));
    (client, status)
}

fn assert_moved_changes_are_requested_again(config: Config) {
    let (mut client, status) = served(&{ config });
    let at = |index| Version {
        generation: status.generation,
        index: Index(index),
    };
    for id in 0..2 {
        client.watch(id, bytes::Bytes::new(), Some(at(1)));
    }
    client.receive(NOW, GatewayMessage::Progress(2, at(5)));
    client.receive(NOW, GatewayMessage::Moved(0));
    client.receive(NOW, GatewayMessage::Progress(2, at(9)));
    client.attach(NOW, true);
    client.receive(NOW, GatewayMessage::Status(status));
    let watch = |id, index| ClientMessage::Watch {
        id,
        keys: bytes::Bytes::new(),
        since: Some(at(index)),
    };
    assert_eq!(
        client.poll_reads(NOW),
        [watch(0, 5), watch(1, 9)],
        "a watch skips no changes"
    );
}

#[test]
fn progress_that_overtakes_the_changes_of_a_watch_does_not_skip_them() {
    assert_moved_changes_are_requested_again(Config::default());
}

#[test]
fn a_result_that_overtakes_the_status_of_its_generation_counts_as_seen() {
    let (mut client, mut status) = served(&Config::default());
    status.generation = Generation(Digest::from_bytes([2; 32]));
    let version = Some(Version {
        generation: status.generation,
        index: Index(9),
    });
    client.read(NOW, 0, ReadMode::Weak, bytes::Bytes::new());
    client.receive(NOW, GatewayMessage::Answered(0, Ok(version)));
    client.receive(NOW, GatewayMessage::Status(status));
    assert_eq!(client.seen(), version);
}

#[test]
fn heartbeats_that_overtake_a_result_do_not_end_the_use_of_a_gateway() {
    let (mut client, _) = served(&Config::default());
    client.read(NOW, 0, ReadMode::Weak, bytes::Bytes::new());
    for (short, is_unheard) in [(100, false), (200, false), (300, false), (300, true)] {
        client.record_incomplete(NOW, IncompleteResults { short, long: 0 });
        client.receive(
            NOW,
            GatewayMessage::Idle {
                has_received: false,
            },
        );
        assert_eq!(client.is_unheard(), is_unheard);
    }
}

fn assert_only_long_results_extend_a_read(config: Config) {
    let config = &{ config };
    let midway = NOW + Duration::from_secs(20);
    let is_extended = |incomplete, part_lens: &[usize]| {
        let (mut client, _) = served(config);
        client.read(NOW, 0, ReadMode::Strong, bytes::Bytes::new());
        client.read(NOW, 1, ReadMode::Strong, bytes::Bytes::new());
        client.record_incomplete(midway, incomplete);
        for len in part_lens {
            client.receive(midway, GatewayMessage::Part(0, vec![0; *len].into()));
        }
        client.poll_reads(NOW + Duration::from_secs(30));
        client.poll_answer().is_none()
    };
    let none = IncompleteResults::default();
    let short = IncompleteResults { short: 100, ..none };
    assert!(!is_extended(short, &[]), "a short result extends no read");
    assert!(!is_extended(none, &[FRAGMENT_LEN]));
    assert!(is_extended(IncompleteResults { long: 100, ..none }, &[]));
    assert!(is_extended(none, &[FRAGMENT_LEN, 1]));
}

#[test]
fn only_long_results_extend_the_timeout_of_a_read() {
    assert_only_long_results_extend_a_read(Config::default());
}

#[test]
fn a_gateway_ends_a_link_whose_long_results_are_not_read() {
    let health = GatewayHealth {
        refusal: None,
        applied: Index::ZERO,
        committed: Index::ZERO,
    };
    for step in [0, 1] {
        let mut stream = ClientStream::new(NOW);
        let is_served = (0..40).all(|count| {
            let backlog = StreamBacklog {
                is_sending_long: true,
                long_messages: count * step,
                ..StreamBacklog::default()
            };
            stream.check(NOW, health, backlog).is_ok()
        });
        assert_eq!(is_served, step > 0);
    }
}

#[test]
fn the_tests_detect_the_mutants() {
    assert_noticed(
        &[
            (
                Mutant::LaggingGatewayServes,
                assert_lagging_gateway_waits,
                "a lagging gateway waits",
            ),
            (
                Mutant::SessionOutlivesGeneration,
                assert_commands_end_with_generation,
                "a command ends with its generation",
            ),
            (
                Mutant::ForeignSessionAccepted,
                assert_only_the_owner_submits,
                "a foreign session is refused",
            ),
            (
                Mutant::ReadOnlyClientWrites,
                assert_only_the_owner_submits,
                "a read-only client cannot write",
            ),
            (
                Mutant::MovedWatchProgresses,
                assert_moved_changes_are_requested_again,
                "a watch skips no changes",
            ),
            (
                Mutant::MovedWatchLosesProgress,
                assert_moved_changes_are_requested_again,
                "a watch skips no changes",
            ),
            (
                Mutant::ShortResultExtendsRead,
                assert_only_long_results_extend_a_read,
                "a short result extends no read",
            ),
            (
                Mutant::ClientEvictsMember,
                assert_clients_evict_only_clients,
                "a member's session is not evicted",
            ),
        ],
        |mutant| Config::default().with_mutant(Some(mutant)),
    );
}
