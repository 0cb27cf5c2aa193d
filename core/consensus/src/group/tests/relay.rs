//! Tests that members reach the leader through a relay, and that no other messages are relayed.

use smalti_base::id::{Digest, PeerId};
use smalti_base::time::Duration;

use super::{Net, envelope, hello, receive_in, single};
use crate::*;

/// The pairs of node indexes that are not connected.
type DisconnectedPairs = &'static [(usize, usize)];

/// Topologies in which any two nodes are connected directly or through one other node.
const NETWORKS: [(&str, usize, DisconnectedPairs); 6] = [
    ("a line of three", 3, &[(0, 2)]),
    ("a ring of four", 4, &[(0, 2), (1, 3)]),
    (
        "a ring of five",
        5,
        &[(0, 2), (0, 3), (1, 3), (1, 4), (2, 4)],
    ),
    ("two halves of five", 5, &[(0, 3), (0, 4), (1, 3), (1, 4)]),
    (
        "a star of five",
        5,
        &[(1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)],
    ),
    ("one disconnected pair", 5, &[(1, 4)]),
];

/// Disconnects the pairs in `disconnected`, with node indexes rotated by `rotation`, and checks
/// that every member can write and read.
fn assert_all_available(
    name: &str,
    count: usize,
    disconnected: DisconnectedPairs,
    rotation: usize,
) {
    let mut cluster = Net::new(count, Config::default());
    cluster.run(Duration::from_secs(8));
    let rotate = |it: usize| (it + rotation) % count;
    for (one, other) in disconnected
        .iter()
        .map(|(one, other)| (rotate(*one), rotate(*other)))
    {
        for (from, to) in [(one, other), (other, one)] {
            cluster.blocked_links.insert((from, to));
            cluster.unbond(from, to);
        }
    }
    // A leader that cannot reach a quorum is replaced first.
    cluster.run(Duration::from_secs(12));
    for n in 0..count {
        cluster.execute(n, n as u64);
        cluster.input(n, Input::Read(ReadId(n as u64)));
    }
    cluster.run(Duration::from_secs(2));
    assert_eq!(
        cluster.hooks.calls.len(),
        count,
        "{name} rotated by {rotation}"
    );
    assert_eq!(cluster.hooks.reads, count, "{name} rotated by {rotation}");
    let leader = cluster.leader();
    let term = |cluster: &Net| cluster.status(0).term;
    let before = term(&cluster);
    cluster.run(Duration::from_secs(60));
    assert_eq!(
        (cluster.leader(), term(&cluster)),
        (leader, before),
        "{name}"
    );
    for n in 0..count {
        assert_eq!(
            cluster.list(n).len(),
            count,
            "{name} rotated by {rotation}: {n}"
        );
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn all_members_write_and_read_if_any_two_share_a_neighbor() {
    for (name, count, disconnected) in NETWORKS {
        for rotation in 0..count {
            assert_all_available(name, count, disconnected, rotation);
        }
    }
}

const LEADER: u8 = 2;
const FOLLOWER: u8 = 3;
const READER: u8 = 4;
const ELSEWHERE: u8 = 5;
const UNKNOWN: u8 = 6;

fn id(n: u8) -> PeerId {
    PeerId::from_bytes([n; 32])
}

/// Delivers a message from `from` to a member that follows [`LEADER`] and is also connected to
/// [`FOLLOWER`], [`READER`] and [`ELSEWHERE`]. The message arrives `later` after the leader's last
/// append.
///
/// Returns the recipient and the relay header of the relayed message, and whether the member
/// reported a protocol violation.
fn try_relay(
    from: u8,
    relay: Relay,
    message: Message,
    later: Duration,
) -> (Option<(PeerId, Option<Relay>)>, bool) {
    let mut member = single();
    let generation = |from: u8| {
        let name = if from == ELSEWHERE { "another" } else { "one" };
        Some(Generation(Digest::of(name, &[])))
    };
    for n in [LEADER, FOLLOWER, READER, ELSEWHERE] {
        member.input(match n {
            READER => Input::BondedReader(id(n)),
            _ => Input::Bonded(id(n)),
        });
        let hello = Message::Hello(Box::new(hello()));
        receive_in(&mut member, id(n), hello, generation(n));
    }
    let append = Message::Append(Append {
        term: Term(1),
        previous: Position::ZERO,
        entries: Vec::new(),
        commit: Index::ZERO,
        first_retained: Index(1),
        round: 1,
        can_wait: false,
    });
    receive_in(&mut member, id(LEADER), append, generation(LEADER));
    let leader = member.machine.status().leader;
    assert_eq!(leader.map(|it| it.peer), Some(id(LEADER)));
    let envelope = Envelope {
        relay: Some(relay),
        ..envelope(&member, id(from), generation(from), message)
    };
    member.now += later;
    let (mut relayed, mut is_violation) = (None, false);
    for output in member.input(Input::Message(id(from), envelope)) {
        match output {
            Output::Send(to, envelope) if envelope.relay.is_some() => {
                relayed = Some((to, envelope.relay));
            }
            Output::AccessViolation(_) => is_violation = true,
            _ => {}
        }
    }
    (relayed, is_violation)
}

#[test]
fn messages_are_relayed_only_between_the_leader_and_connected_writers() {
    let read = || Message::ReadIndex { id: 1 };
    let vote = Message::RequestVote(VoteRequest {
        term: Term(2),
        last: Position::ZERO,
        transfer: false,
    });
    let to = |n| Relay::To(id(n));
    let as_of = |to, from| Some((id(to), Some(Relay::From(id(from)))));
    let (soon, late) = (Duration::ZERO, Config::default().election_timeout);
    let cases = [
        (
            FOLLOWER,
            Relay::ToLeader,
            read(),
            soon,
            as_of(LEADER, FOLLOWER),
        ),
        (FOLLOWER, to(LEADER), read(), soon, as_of(LEADER, FOLLOWER)),
        (LEADER, to(FOLLOWER), read(), soon, as_of(FOLLOWER, LEADER)),
        // The leader has timed out.
        (FOLLOWER, Relay::ToLeader, read(), late, None),
        // Election messages are not relayed.
        (FOLLOWER, to(LEADER), vote, soon, None),
        // Nothing is relayed to unknown peers, readers, other generations or back to the sender.
        (LEADER, to(UNKNOWN), read(), soon, None),
        (LEADER, to(READER), read(), soon, None),
        (LEADER, to(ELSEWHERE), read(), soon, None),
        (LEADER, Relay::ToLeader, read(), soon, None),
        (FOLLOWER, to(FOLLOWER), read(), soon, None),
        (ELSEWHERE, to(LEADER), read(), soon, None),
        // A relayed message is not relayed again.
        (FOLLOWER, Relay::From(id(UNKNOWN)), read(), soon, None),
    ];
    for (from, relay, message, later, expected) in cases {
        let case = format!("{relay:?} from {from}: {message:?}");
        let (relayed, is_violation) = try_relay(from, relay, message, later);
        assert_eq!(relayed, expected, "{case}");
        assert!(!is_violation, "{case}");
    }
    for relay in [Relay::ToLeader, to(LEADER), Relay::From(id(UNKNOWN))] {
        let answer = try_relay(READER, relay, read(), soon);
        assert_eq!(answer, (None, true), "{relay:?} from a read-only member");
    }
}
