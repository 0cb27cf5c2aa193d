//! Members that do not reach the leader go on by one that does, and nothing else is passed on.

use bytes::Bytes;
use smalti_base::Machine;
use smalti_base::id::{Digest, Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};

use super::smoke::{Cluster, peer};
use super::{hello, machine};
use crate::testing::without_decider;
use crate::*;

/// Pairs that are not connected, by their places.
type Cuts = &'static [(usize, usize)];

/// Networks in which any two are connected, or have one between them that is connected to both.
const NETWORKS: [(&str, usize, Cuts); 6] = [
    ("a line of three", 3, &[(0, 2)]),
    ("a ring of four", 4, &[(0, 2), (1, 3)]),
    (
        "a ring of five",
        5,
        &[(0, 2), (0, 3), (1, 3), (1, 4), (2, 4)],
    ),
    ("two halves of five", 5, &[(0, 3), (0, 4), (1, 3), (1, 4)]),
    ("a star of four", 4, &[(1, 2), (1, 3), (2, 3)]),
    ("one pair apart", 5, &[(1, 4)]),
];

/// Lets `cuts` come true among members whose places are turned by `turn`, and has each write and read.
fn all_go_on(name: &str, count: usize, cuts: Cuts, turn: usize) {
    let mut cluster = Cluster::new(count, without_decider());
    cluster.run(Duration::from_secs(8));
    let place = |it: usize| (it + turn) % count;
    for (one, other) in cuts.iter().map(|(one, other)| (place(*one), place(*other))) {
        for (from, to) in [(one, other), (other, one)] {
            cluster.cut.push((from, to));
            cluster.input(from, Input::Unbonded(peer(to)));
        }
    }
    // A leader that reaches no majority is replaced first.
    cluster.run(Duration::from_secs(12));
    for n in 0..count {
        let command = Bytes::from(vec![n as u8]);
        cluster.input(n, Input::Execute(CallId(n as u64), command));
        cluster.input(n, Input::Read(ReadId(n as u64)));
    }
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.done.len(), count, "{name} turned by {turn}");
    assert_eq!(cluster.reads.len(), count, "{name} turned by {turn}");
    let leader = cluster.leader();
    let term = |cluster: &Cluster| cluster.nodes[0].as_ref().map(|it| it.status().term);
    let before = term(&cluster);
    cluster.run(Duration::from_secs(60));
    assert_eq!(
        (cluster.leader(), term(&cluster)),
        (leader, before),
        "{name}"
    );
    for n in 0..count {
        assert_eq!(cluster.list(n).len(), count, "{name} turned by {turn}: {n}");
    }
}

#[test]
fn all_members_write_and_read_where_one_lies_between_any_two() {
    for (name, count, cuts) in NETWORKS {
        for turn in 0..count {
            all_go_on(name, count, cuts, turn);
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

/// What a member that follows [`LEADER`] and is connected to the three after it makes of a message of `from`, `later` than it
/// has last heard the leader: to whom it passes it on, and as whose; and whether it shuts the sender out.
fn passed_on(
    from: u8,
    relay: Relay,
    message: Message,
    later: Duration,
) -> (Option<(PeerId, Option<Relay>)>, bool) {
    let mut machine = machine();
    let to = Some(machine.status().me.incarnation);
    let envelope = |from: u8, message| Envelope {
        from: Incarnation::from_bytes([from; 16]),
        run: Run::default(),
        to,
        generation: Some(Generation(Digest::of(
            if from == ELSEWHERE { "another" } else { "one" },
            &[],
        ))),
        relay: None,
        message,
    };
    let now = Instant::ZERO;
    for n in [LEADER, FOLLOWER, READER, ELSEWHERE] {
        machine.handle(
            now,
            match n {
                READER => Input::BondedReader(id(n)),
                _ => Input::Bonded(id(n)),
            },
        );
        let hello = Message::Hello(Box::new(hello()));
        machine.handle(now, Input::Message(id(n), envelope(n, hello)));
    }
    let append = Message::Append(Append {
        term: Term(1),
        previous: Position::ZERO,
        entries: Vec::new(),
        commit: Index::ZERO,
        kept_from: Index(1),
        round: 1,
    });
    machine.handle(now, Input::Message(id(LEADER), envelope(LEADER, append)));
    while machine.poll_output().is_some() {}
    assert_eq!(machine.status().leader.map(|it| it.peer), Some(id(LEADER)));
    let relay = Some(relay);
    let envelope = Envelope {
        relay,
        ..envelope(from, message)
    };
    machine.handle(now + later, Input::Message(id(from), envelope));
    let (mut passed, mut is_shut_out) = (None, false);
    while let Some(output) = machine.poll_output() {
        match output {
            Output::Send(to, envelope) if envelope.relay.is_some() => {
                passed = Some((to, envelope.relay));
            }
            Output::Overstepped(_) => is_shut_out = true,
            _ => {}
        }
    }
    (passed, is_shut_out)
}

#[test]
fn messages_are_passed_on_between_a_leader_and_who_is_connected() {
    let read = || Message::ReadIndex { id: 1 };
    let vote = Message::RequestVote(VoteRequest {
        term: Term(2),
        last: Position::ZERO,
        transfer: false,
    });
    let to = |n| Relay::To(id(n));
    let as_of = |to, from| Some((id(to), Some(Relay::From(id(from)))));
    let (soon, late) = (Duration::ZERO, without_decider().election_timeout);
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
        // The leader is not heard any more.
        (FOLLOWER, Relay::ToLeader, read(), late, None),
        // Nothing about elections.
        (FOLLOWER, to(LEADER), vote, soon, None),
        // Not to who is not there, may only read, or is of another generation, nor back.
        (LEADER, to(UNKNOWN), read(), soon, None),
        (LEADER, to(READER), read(), soon, None),
        (LEADER, to(ELSEWHERE), read(), soon, None),
        (LEADER, Relay::ToLeader, read(), soon, None),
        (FOLLOWER, to(FOLLOWER), read(), soon, None),
        (ELSEWHERE, to(LEADER), read(), soon, None),
        // What was passed on once is not passed on again.
        (FOLLOWER, Relay::From(id(UNKNOWN)), read(), soon, None),
    ];
    for (from, relay, message, later, expected) in cases {
        let case = format!("{relay:?} of {from}: {message:?}");
        let (passed, is_shut_out) = passed_on(from, relay, message, later);
        assert_eq!(passed, expected, "{case}");
        assert!(!is_shut_out, "{case}");
    }
    for relay in [Relay::ToLeader, to(LEADER), Relay::From(id(UNKNOWN))] {
        let answer = passed_on(READER, relay, read(), soon);
        assert_eq!(answer, (None, true), "{relay:?} of one that may only read");
    }
}
